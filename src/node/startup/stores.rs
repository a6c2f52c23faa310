//! The step of a start that creates the log if necessary, and opens Raft.
//!
//! The existence of the log is recorded before the log can hold a vote, so a lost log is detected.

use std::io;
use std::time::Duration;

use super::start_error::StartError;
use super::{PeerWait, Startup};
use crate::host;
use crate::host::runtime_thread::run_on;
use crate::node::datadir::directory::Identity;
use crate::node::lifecycle::etcd_origin::EtcdOrigin;
use crate::raft::{LogStore, OpenError, RaftIdentity, RaftNode, lack_at_start, mark_catch_up_reserve};
use crate::telemetry::Metrics;
use crate::types::limits::FIRST_IDS;

/// The first and the longest pause of a start that waits for disk space.
const SPACE_PAUSE_MIN: Duration = Duration::from_secs(1);
const SPACE_PAUSE_MAX: Duration = Duration::from_secs(16);

impl Startup<'_> {
    /// Waits for as long as the disk is too full to open the stores, because exiting would free nothing.
    pub(super) async fn open_raft(&self, metrics: &Metrics) -> Result<(Identity, RaftNode), StartError> {
        let mut pause = SPACE_PAUSE_MIN;
        let mut waiting = None;
        loop {
            let lack = match lack_at_start(&self.config.raft.data_dir) {
                Some(lack) => lack,
                None => match Box::pin(self.try_open_raft(metrics)).await {
                    Err(StartError::Raft(error)) if error.is_no_space() => {
                        // Each attempt reads the whole log.
                        pause = (pause * 2).min(SPACE_PAUSE_MAX);
                        error.to_string()
                    }
                    opened => {
                        *self.context.start_obstacle.lock() = None;
                        return opened;
                    }
                },
            };
            if self.context.start_obstacle.lock().replace(lack.clone()).as_ref() != Some(&lack) {
                tracing::error!(reason = lack, "the start waits for disk space, and then continues by itself");
            }
            waiting.get_or_insert_with(|| PeerWait::begin(self.context));
            tokio::time::sleep(pause).await;
        }
    }

    async fn try_open_raft(&self, metrics: &Metrics) -> Result<(Identity, RaftNode), StartError> {
        let identity = self.create_log().await?;
        let raft_identity = RaftIdentity {
            cluster: identity.cluster,
            me: identity.id,
            zone: self.config.member.zone.clone(),
            transport: self.context.transport.clone(),
        };
        let config = self.config.raft.fitted_to_disk();
        let metrics = metrics.clone();
        let fatal = self.context.fatal.clone();
        let serving = self.raft_runtime.map(|_| tokio::runtime::Handle::current());
        // Raft's tasks run on the runtime that opens it.
        let opening = Box::pin(async move { RaftNode::open(serving, &config, raft_identity, &metrics, fatal).await });
        let ended = || OpenError::Io(io::Error::other("Raft's thread failed during the start; see the log"));
        let raft = match self.raft_runtime {
            Some(runtime) => run_on(runtime, opening).await.ok_or_else(ended)??,
            None => opening.await?,
        };
        Ok((identity, raft))
    }

    /// Creates the log, then records in the identity that it exists. In this order, a crash in between does not look
    /// like a lost log. Writing the identity also fsyncs the data directory, and with it the log's entry.
    pub(in crate::node) async fn create_log(&self) -> Result<Identity, StartError> {
        let config = self.config;
        let no_identity = || StartError::NoIdentity(config.data_dir.clone());
        let identity = self.context.local.identity().ok_or_else(no_identity)?;
        if !identity.has_log {
            let dir = config.raft.data_dir.join("log");
            let log = config.raft.log.clone();
            let is_new_with_peers = identity.id.get() <= FIRST_IDS
                && self.context.local.first_members().is_some_and(|first| first.len() > 1)
                && EtcdOrigin::read(&config.data_dir)?.is_none();
            let creating = host::blocking(move || {
                drop(LogStore::open(&dir, log)?);
                // A new cluster's first writes may come before a measurement has seen its state small. If this fails,
                // the measurements decide.
                if is_new_with_peers {
                    mark_catch_up_reserve(&dir);
                }
                Ok(())
            });
            creating.await.map_err(|error| OpenError::Io(error.into()))?.map_err(OpenError::Log)?;
        }
        self.context.local.mark_log()?.ok_or_else(no_identity)
    }
}
