//! The internal items that the `quorate` program and the tests in `tests/` need. They can change in any release.

#![allow(missing_docs, reason = "each module has the documentation of its own name")]

pub mod harness;

pub use crate::types::units::rfc3339;

macro_rules! expose {
    ($($module:ident),+) => {
        $(pub mod $module {
            pub use crate::$module::*;
        })+
    };
}

expose!(api, audit, backup, cli, clock, codec, config, encryption, etcd_proto, host, latest_value, node);
expose!(raft, state, storage, sync, telemetry, tls, transport, workload);
