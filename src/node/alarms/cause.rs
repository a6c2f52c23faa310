//! The cause of an alarm, as the parts of a node report it.

use crate::types::{AlarmName, WallTime};

/// The cause of an alarm, at this moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::node) struct Cause {
    pub(in crate::node) name: AlarmName,
    /// When the problem began, if known. Otherwise the alarm starts when the cause is first reported.
    pub(in crate::node) since: Option<WallTime>,
    pub(in crate::node) detail: String,
    pub(in crate::node) action: &'static str,
}

/// Alarm causes, each with the alarm's subject, such as the name of a member.
pub(in crate::node) type Causes = Vec<(String, Cause)>;
