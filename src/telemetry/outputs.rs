//! The destinations of the log, as etcd's `--log-outputs` names them.

use std::fs::File;
use std::io;
use std::sync::Arc;

use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};

/// A writer to all outputs, and the files that can't be opened. It includes standard error if there is such a file, or
/// no output.
pub(super) fn open(outputs: &[String]) -> (BoxMakeWriter, Vec<(&str, io::Error)>) {
    let mut writers = Vec::new();
    let mut failures = Vec::new();
    let mut has_stderr = false;
    for output in outputs {
        match output.as_str() {
            // systemd sends standard error to the journal.
            "stderr" | "default" | "systemd/journal" => has_stderr = true,
            "stdout" => writers.push(BoxMakeWriter::new(io::stdout)),
            path => match File::options().create(true).append(true).open(path) {
                Ok(file) => writers.push(BoxMakeWriter::new(Arc::new(file))),
                Err(error) => failures.push((path, error)),
            },
        }
    }
    let stderr = || BoxMakeWriter::new(io::stderr);
    writers.extend((has_stderr || !failures.is_empty()).then(stderr));
    let joined = writers.into_iter().reduce(|one, other| BoxMakeWriter::new(one.and(other)));
    (joined.unwrap_or_else(stderr), failures)
}
