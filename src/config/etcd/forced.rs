//! The options of `quorate recover` that `--force-new-cluster` has too. etcd has none of them.

use std::path::PathBuf;

use crate::config::error::{ConfigError, invalid};

/// What the command line has given. No variable and no file sets them, because each is meant for one start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ForcedOptions {
    pub(crate) fence_witness: bool,
    pub(crate) keep_witness: bool,
    pub(crate) ignore_members: bool,
    pub(crate) ignore_archive: Vec<String>,
    pub(crate) identity: Vec<PathBuf>,
    pub(crate) cluster: Option<String>,
}

impl ForcedOptions {
    /// The options, if `--force-new-cluster` is set. A leftover option must not keep a node from starting.
    pub(super) fn if_forced(self, is_forced: bool, warnings: &mut Vec<String>) -> Result<Option<Self>, ConfigError> {
        if is_forced && self.fence_witness && self.keep_witness {
            return invalid("--fence-witness and --keep-witness contradict each other; give one of them");
        }
        if !is_forced && self != Self::default() {
            warnings.push("the options of a recovery have no effect without --force-new-cluster".to_owned());
        }
        Ok(is_forced.then_some(self))
    }
}
