//! The process of a node: its settings, logs, runtimes and signals, its service manager, and etcd mode.
//!
//! The module prints nothing. It logs, and returns a [`recovery::Error`](crate::recovery::Error), whose kind is the
//! exit code.

pub(crate) mod check;
pub(crate) mod dev;
pub(crate) mod drill;
pub(crate) mod etcd;
mod logs;
pub(crate) mod machine;
mod member;
pub(crate) mod permissions;
mod runtime;
pub(crate) mod serve;
pub(crate) mod settings;
pub(crate) mod signals;
mod systemd;
