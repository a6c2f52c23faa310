//! The error that the steps of startup return.

use std::path::PathBuf;

use crate::node::datadir::error::DirectoryError;
use crate::node::lifecycle::bootstrap::BootstrapError;
use crate::raft::OpenError;
use crate::types::ClusterId;

/// Why a node can't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The directory can't be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The directory has no identity, and the configuration gives no way to get one.
    #[error("{0} has no identity; give --initial-cluster to bootstrap a cluster, or --join to join one")]
    NoIdentity(PathBuf),
    /// The cluster can't be bootstrapped.
    #[error(transparent)]
    Forming(#[from] BootstrapError),
    /// Consensus can't start.
    #[error(transparent)]
    Raft(#[from] OpenError),
    /// Protected mode would refuse clients that an earlier release has served.
    #[error(
        "authentication is disabled, and this release would refuse the clients on other machines that the previous one \
         served, so it does not start. To go on serving them, set allow_anonymous: use the variable \
         QUORATE_ALLOW_ANONYMOUS=true, which the previous release ignores after a downgrade. Set it to false to serve \
         only this machine, or if authentication was enabled while this node was down. Or enable authentication before \
         the upgrade"
    )]
    WouldLockOut,
    /// These members run a release before 0.4.0, and have a quorum.
    #[error(
        "the cluster still runs on a release before 0.4.0 ({0}), which allows no rolling upgrade to this one; the data \
         was not changed. Stop all members, then start them with this release. To upgrade without downtime, go to 0.4.0 \
         first, and run 'quorate level raise' there. See docs/operate/upgrade.md"
    )]
    OutdatedQuorum(String),
    /// The local data is corrupt or missing, and the node could not rejoin.
    #[error("{lost}; {why}")]
    NotTakenAnew {
        /// What is wrong with the data.
        lost: Box<StartError>,
        /// Why the node could not rejoin.
        why: String,
    },
}

impl StartError {
    /// The error of a node that has lost its data and is configured not to rejoin.
    pub(in crate::node) fn rejoin_disabled(lost: Self) -> Self {
        let why = "it does not rejoin automatically because of --rejoin=false: start it without that flag, or move \
         its directory away, and start it with --join";
        Self::NotTakenAnew { lost: Box::new(lost), why: why.into() }
    }

    /// Whether the error means corrupt data or a fault of this machine, as opposed to a wrong setting.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Directory(error) => error.is_damage(),
            Self::Raft(error) => error.is_damage(),
            Self::NotTakenAnew { lost, .. } => lost.is_damage(),
            Self::NoIdentity(_) | Self::Forming(_) | Self::WouldLockOut | Self::OutdatedQuorum(_) => false,
        }
    }

    /// This node's former cluster, if the error names it.
    pub(in crate::node) fn cluster(&self) -> Option<ClusterId> {
        if let Self::Forming(BootstrapError::Wiped { cluster, .. }) = self { Some(*cluster) } else { None }
    }
}
