//! The log filters of a node, and the start of its logging.

use crate::config::{LogFormat, LogLevel, ResolvedConfig};
use crate::recovery::Error;
use crate::telemetry;

/// The log filter if `RUST_LOG` is not set: only problems of libraries. [`log_filter`] adds Quorate's level.
///
/// The targets that are off log "Raft has stopped" as an error at every shutdown; the cause is logged elsewhere. The
/// last target would warn at every start that `log/end` is not a chunk file.
const LOG_LIBRARIES: &str = "warn,openraft=error,openraft::raft=off,openraft::core::heartbeat=off,\
    raft_log=warn,chunked_wal=warn,chunked_wal::wal::chunked_wal=error";

/// The log filter of `dev`, which keeps the developer's terminal quiet.
pub(super) const LOG_DEV: &str = "warn,openraft=error,openraft::raft=off,openraft::core::heartbeat=off,\
    quorate::node::lifecycle::bootstrap=error,chunked_wal::wal::chunked_wal=error";

fn log_filter(level: LogLevel) -> String {
    let filter = format!("quorate={},{LOG_LIBRARIES}", level.as_str());
    if level == LogLevel::Error { filter.replace("warn", "error") } else { filter }
}

pub(super) fn init_node_logs(config: &ResolvedConfig, etcd_outputs: Option<&[String]>) -> Result<(), Error> {
    init_logs(config.log_format, &log_filter(config.log_level), etcd_outputs)
}

pub(super) fn init_logs(
    format: LogFormat,
    default_directive: &str,
    etcd_outputs: Option<&[String]>,
) -> Result<(), Error> {
    let format = match format {
        LogFormat::Text => telemetry::LogFormat::Text,
        LogFormat::Json => telemetry::LogFormat::Json,
    };
    telemetry::init(format, default_directive, etcd_outputs).map_err(|error| Error::usage(error.to_string()))
}
