//! The commands that set up, inspect and change a cluster.

pub(super) mod alarms;
pub(super) mod doctor;
pub(super) mod init;
pub(super) mod level;
pub(super) mod member;
pub(super) mod quota;
pub(super) mod status;
pub(super) mod verify;
