//! Starts a node: opens the data directory, obtains an identity, opens Raft, and spawns the background tasks. Nothing
//! is served before the node has an identity, and has applied a format level that opens `cluster::level_gate`.
//!
//! The caller's peer listener must serve [`Node::peer_handler`] before [`Node::start`] is called.

use std::sync::Arc;
use std::time::Duration;

use super::open::open_directory;
use super::rejoin::QuarantineCollector;
use super::start_error::StartError;
use super::{Startup, lockout};
use crate::audit::AuditLog;
use crate::host::data_files::VERIFY;
use crate::host::tasks::Task;
use crate::node::alarms::AlarmChecks;
use crate::node::archiving::{Archiving, ConfiguredArchives, DataProfile, Directories};
use crate::node::changes::{CACHE_BYTES_DEFAULT, Changes};
use crate::node::cluster::format_level;
use crate::node::cluster::leader_transfer::Transfers;
use crate::node::cluster::monitor::Monitor;
use crate::node::cluster::neighbours::Neighbours;
use crate::node::cluster::resumption_check::ResumptionCheck;
use crate::node::cluster::view::ViewHandler;
use crate::node::datadir::directory::Identity;
use crate::node::datadir::quarantine;
use crate::node::events::observer;
use crate::node::kv::key_count;
use crate::node::kv::leases::LeaseManager;
use crate::node::lifecycle::config::{NodeConfig, Origin};
use crate::node::membership::Membership;
use crate::node::options::NodeOptions;
use crate::node::peer_query::{PeerQueries, QueryLimiter};
use crate::node::peer_rpc::RunningHandlers;
use crate::node::trends::sampler::{Sampler, SamplerParts};
use crate::node::verify::Verifier;
use crate::node::witness_stores::StoreOpener;
use crate::node::{DirectoryError, Node};
use crate::raft::RaftNode;
use crate::telemetry::Metrics;
use crate::transport::Transport;
use crate::types::limits::FIRST_IDS;

impl Node {
    /// Opens the data directory. The node responds from now on, mostly with "not ready", until [`Node::start`] returns.
    ///
    /// # Errors
    /// [`StartError::Directory`] or [`StartError::NoIdentity`].
    pub fn open(config: &NodeConfig, transport: Arc<dyn Transport>) -> Result<Self, StartError> {
        Self::open_with(NodeOptions::default(), config, transport)
    }

    /// As [`Self::open`], with optional features.
    pub(crate) fn open_with(
        options: NodeOptions,
        config: &NodeConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        let (local, pending_start) = open_directory(config, &options)?;
        let audit = options.audit_bytes_max.map(|limit| AuditLog::open(&config.data_dir, &config.member.name, limit));
        let audit = audit.transpose().map_err(|(path, source)| DirectoryError::Io { action: "write", path, source })?;
        Ok(Self::assemble(config, transport, Arc::new(local), pending_start, audit, options))
    }

    /// Whether [`Self::start`] would bootstrap a cluster of one at the address of a running cluster's member. Such a
    /// node knows no other member, so it waits `delay` for that cluster's calls.
    pub(crate) async fn would_split_cluster(&self, delay: Duration) -> bool {
        if delay.is_zero() || !self.0.pending_start.bootstraps_alone {
            return false;
        }
        tracing::info!(?delay, "waiting for calls from a running cluster before bootstrapping a new one");
        tokio::time::sleep(delay).await;
        self.0.peer_router.was_called_as_member()
    }

    /// Bootstraps or joins the cluster if necessary, then starts Raft and the background tasks.
    ///
    /// A bootstrap waits without a time limit for the other initial members, and so does the search for a cluster.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(&self, config: &NodeConfig, metrics: &Metrics) -> Result<(), StartError> {
        let context = &self.0.context;
        let startup = Startup { context, config };
        Box::pin(startup.refuse_outdated_quorum()).await?;
        quarantine::remove_quarantined_state(&context.tasks, &config.data_dir);
        let peers = &context.search.settings.peers;
        let neighbours = Neighbours {
            context: self.0.context.clone(),
            prober: self.0.prober.clone(),
            configured: config.addresses_of_others(peers),
        };
        let survey = self.0.pending_start.take_survey();
        let started = Box::pin(startup.execute(survey, &neighbours, metrics)).await?;
        let identity = started.identity;
        let raft = started.raft;
        self.open_verifier(config, &raft, metrics);
        if let Err(refusal) =
            lockout::check_running(context.local.directory(), context.local.access(), &identity, &raft)
        {
            raft.stop().await;
            return Err(refusal);
        }
        raft.set_witness_stores(Arc::new(StoreOpener::new(&config.archive)));
        ResumptionCheck::load(context);
        // Set before anything can fail, so that stopping the node stops Raft.
        let raft = context.set_raft(raft);
        let initialized = Box::pin(startup.is_initialized(raft)).await?;
        // A node that joined may have an id, and even a log, without being a member: the leader that assigned the id
        // may have failed before the change was replicated.
        let has_joined_later = identity.id.get() > FIRST_IDS;
        let is_member = raft.committed_roster().members.contains_key(&identity.id);
        let belongs = if has_joined_later { is_member || context.local.was_member() } else { initialized };
        context.local.set_initialized(belongs);
        if initialized || has_joined_later {
            context.local.end_bootstrap();
        }
        let running = self.open_parts(config, raft, metrics);
        if has_joined_later && !is_member {
            startup.continue_joining(&identity, raft);
        } else if !has_joined_later && !initialized {
            startup.initialize(started.first_membership, &identity, raft).await?;
        }
        if config.origin == Origin::Directory && peers.is_empty() && !belongs && !has_joined_later {
            tracing::warn!(
                "this node has an identity but no log entry yet; if that lasts, start it with the options of its \
                 bootstrap, or with --join if the cluster exists"
            );
        }
        self.spawn_tasks(config, &identity, raft, &running, metrics);
        self.spawn_event_tasks(raft);
        let survey = Task::restarting("neighbours", (neighbours, raft.clone()), |(others, raft)| others.run(raft));
        context.tasks.spawn_until_stopped(survey);
        tracing::info!(cluster = identity.cluster.get(), id = identity.id.get(), name = identity.name, "node started");
        Ok(())
    }

    fn new_transfers(&self, raft: &RaftNode) -> Transfers {
        Transfers::new(self.0.context.peers(raft), self.0.prober.clone())
    }

    /// Creates the verifier. It restores a quarantine, so it comes before Raft is available to anything else.
    fn open_verifier(&self, config: &NodeConfig, raft: &RaftNode, metrics: &Metrics) {
        let parts = &*self.0;
        let peers = parts.context.peers(raft);
        let settings = parts.context.options.verify.unwrap_or_default();
        let name = &config.member.name;
        let bandwidth = config.raft.catchup_bytes_per_second;
        let open = || Verifier::open(settings, name, &config.data_dir, bandwidth, peers, metrics);
        parts.peer_router.verifier.get_or_init(open);
    }

    /// Creates the parts that need Raft, and enables their peer RPCs.
    fn open_parts(&self, config: &NodeConfig, raft: &RaftNode, metrics: &Metrics) -> RunningParts<'_> {
        let parts = &*self.0;
        let peers = parts.context.peers(raft);
        let cluster = peers.cluster;
        let transport = &parts.context.transport;
        let transfers = self.new_transfers(raft);
        let membership =
            parts.membership.get_or_init(|| Membership::new(peers.clone(), transfers.clone(), &parts.context));
        let archiving = parts.archiving.get_or_init(|| {
            ConfiguredArchives::of(&config.archive).record(&config.data_dir);
            let board = parts.alarms.clone();
            let directories = Directories::new(raft.clone(), self.1.clone());
            let data = DataProfile::of(parts.context.local.directory());
            Archiving::new(&config.archive, peers.clone(), directories, data, board, metrics)
        });
        let leases = parts
            .leases
            .get_or_init(|| LeaseManager::start(&parts.context.tasks, cluster, raft.clone(), transport.clone()));
        parts.peer_router.queries.get_or_init(|| PeerQueries {
            context: parts.context.clone(),
            peers: peers.clone(),
            leases: leases.clone(),
            mirrors: parts.mirrors.clone(),
            archiving: archiving.clone(),
            events: parts.events.log.clone(),
            in_flight: QueryLimiter::default(),
        });
        parts.peer_router.open(RunningHandlers {
            cluster,
            raft: raft.handler(),
            view: ViewHandler::new(peers),
            transfers,
            membership: membership.clone(),
            archiving: archiving.clone(),
            leases: leases.clone(),
        });
        RunningParts { membership, archiving, leases }
    }

    fn spawn_event_tasks(&self, raft: &RaftNode) {
        let context = &self.0.context;
        let events = self.0.events.clone();
        let router = self.0.peer_router.clone();
        observer::record_start(&events.log, &context.member.name);
        let inputs = (events.log.clone(), raft.clone(), context.member.name.clone());
        let observe = Task::restarting("events", inputs, |(log, raft, name)| observer::observe(log, raft, name));
        context.tasks.spawn_until_stopped(observe);
        let exchange = Task::restarting("event exchange", (events, router), |(events, router)| async move {
            events.run(router.queries.get().expect("the parts are opened first")).await;
        });
        context.tasks.spawn_until_stopped(exchange);
    }

    /// Spawns the background tasks of all parts, and registers their metrics.
    fn spawn_tasks(
        &self,
        config: &NodeConfig,
        identity: &Identity,
        raft: &RaftNode,
        running: &RunningParts<'_>,
        metrics: &Metrics,
    ) {
        let parts = &*self.0;
        let submitter = &self.1;
        let data_dir = &config.data_dir;
        let context = &parts.context;
        let tasks = &parts.context.tasks;
        quarantine::prune_quarantine(tasks, data_dir, raft);
        metrics.register(|registry| registry.register_collector(Box::new(QuarantineCollector(data_dir.clone()))));
        let check = ResumptionCheck { context: context.clone(), prober: parts.prober.clone(), raft: raft.clone() };
        tasks.spawn_until_stopped(Task::restarting("resumption check", check, ResumptionCheck::run));
        running.membership.spawn_tasks(context, &config.policy);
        format_level::spawn_level_marker(tasks, raft, context.local.clone());
        parts.auth.spawn_refresh(raft);
        parts.quotas.spawn_counting(submitter.clone(), raft);
        running.leases.spawn_expiry(tasks, submitter.clone());
        parts.changes.get_or_init(|| {
            Changes::start(tasks, raft, context.options.watch_cache_bytes.unwrap_or(CACHE_BYTES_DEFAULT))
        });
        let verifier = parts.peer_router.verifier.get().expect("the verifier is opened first");
        verifier.spawn(tasks, parts.alarms.clone(), self.new_transfers(raft));
        let monitor = Monitor {
            transfers: self.new_transfers(raft),
            level: parts.level.clone(),
            submitter: submitter.clone(),
            datadir: parts.datadir.clone(),
        };
        tasks.spawn_until_stopped(Task::restarting("member probes", monitor, Monitor::run));
        let sampled = SamplerParts {
            context: context.clone(),
            raft: raft.clone(),
            prober: parts.prober.clone(),
            trends: parts.trends.clone(),
            board: parts.alarms.clone(),
            data_dir: data_dir.clone(),
        };
        Sampler::new(sampled).spawn(metrics);
        let checks = AlarmChecks {
            context: context.clone(),
            raft: raft.clone(),
            prober: parts.prober.clone(),
            mirrors: parts.mirrors.clone(),
            quotas: parts.quotas.clone(),
        };
        checks.spawn(parts.alarms.clone(), data_dir, metrics);
        parts.quotas.register_metrics(metrics);
        parts.mirrors.register_metrics(metrics);
        if context.options.counts_keys {
            key_count::register(tasks, raft.clone(), metrics);
        }
        metrics.register(|registry| running.leases.register_metrics(registry));
        running.archiving.spawn(context, &identity.name, &VERIFY.at(data_dir), verifier.clone());
    }
}

/// The parts that exist once Raft runs.
struct RunningParts<'a> {
    membership: &'a Membership,
    archiving: &'a Archiving,
    leases: &'a LeaseManager,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::node::{ArchiveConfig, MemberPolicy};
    use crate::raft::RaftConfig;
    use crate::transport::memory::Network;
    use crate::types::{ClusterId, Member, NodeId};

    fn open(config: &NodeConfig) -> Result<Node, StartError> {
        Node::open(config, Arc::new(Network::new().endpoint("n1")))
    }

    /// Creates the log of n1, which is configured as one of `members` initial members. The node then crashes.
    async fn crash_after_log_creation(dir: &std::path::Path, id: u64, members: usize) -> NodeConfig {
        let first = (1..=members).map(|at| (format!("n{at}"), format!("127.0.0.1:{at}")));
        let config = NodeConfig {
            data_dir: dir.to_owned(),
            member: Member { name: "n1".into(), ..Member::default() },
            origin: Origin::FirstMembers(BTreeMap::from_iter(first)),
            rejoins: true,
            policy: MemberPolicy::default(),
            raft: RaftConfig::small(dir),
            archive: ArchiveConfig::default(),
        };
        let node = open(&config).unwrap();
        let identity = Identity { cluster: ClusterId::new(7), id: NodeId::new(id), name: "n1".into(), has_log: false };
        node.0.context.local.adopt(identity).unwrap();
        let startup = Startup { context: &node.0.context, config: &config };
        assert!(startup.create_log().await.unwrap().has_log);
        config
    }

    #[tokio::test]
    async fn a_crash_right_after_log_creation_is_not_mistaken_for_a_lost_log() {
        let dir = crate::test_support::files::store_dir().unwrap();
        assert!(open(&crash_after_log_creation(dir.path(), 1, 1).await).is_ok());
    }

    #[tokio::test]
    async fn only_a_new_cluster_of_several_members_reserves_space_for_a_catch_up_before_its_first_entry() {
        for (id, members, reserves) in [(1, 3, true), (1, 1, false), (FIRST_IDS + 21, 3, false)] {
            let dir = crate::test_support::files::store_dir().unwrap();
            crash_after_log_creation(dir.path(), id, members).await;
            assert_eq!(dir.path().join("log/reserves-catch-up").exists(), reserves, "id {id}, {members} members");
        }
    }
}
