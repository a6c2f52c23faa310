//! Turns a node's settings into the configuration of its member.

use crate::api::{ApiConfig, JwtKeys, SetupSecret};
use crate::config::{Addresses, ResolvedConfig};
use crate::node::{Join, MemberPolicy, NodeConfig, Origin, SearchSettings};
use crate::raft::{Engines, LogConfig, RaftConfig, Timers};
use crate::recovery::Error;
use crate::server::MemberConfig;
use crate::state::StateConfig;
use crate::tls::NodeTls;
use crate::types::Member;

/// Reads the certificates, the JWT keys and the setup secret.
pub(super) fn member_config_with_secrets(config: &ResolvedConfig) -> Result<MemberConfig, Error> {
    let jwt = config.jwt.clone().map(JwtKeys::open).transpose().map_err(|error| Error::usage(error.to_string()))?;
    let setup_secret = config.setup_secret_file.as_deref().map(SetupSecret::read).transpose();
    let setup_secret = setup_secret.map_err(|error| Error::usage(error.to_string()))?;
    let tls =
        NodeTls::from_settings(&config.tls, config.name.as_str()).map_err(|error| Error::usage(error.to_string()))?;
    Ok(MemberConfig { tls, jwt, setup_secret, ..member_config(config.clone()) })
}

/// The configuration without the parts that are read from files.
pub(super) fn member_config(config: ResolvedConfig) -> MemberConfig {
    let base =
        MemberConfig::of_node(node_config(&config), config.client_addr.to_string(), config.peer_addr.to_string());
    let tuning = config.tuning;
    MemberConfig {
        settings: config.effective_settings(),
        search: SearchSettings {
            peers: config.peers.iter().flat_map(Addresses::all).map(ToString::to_string).collect(),
            is_learner: config.learner,
            ignores_archive: config.ignores_archive,
            replaces: config.replaces.as_ref().map(ToString::to_string),
        },
        watch_cache_bytes: Some(config.memory.watch_cache_bytes()),
        client_memory_bytes: Some(config.memory.client_bytes()),
        backup_buffer_bytes: Some(config.memory.backup_buffer_bytes()),
        api: ApiConfig {
            value_bytes_max: tuning.value_bytes_max,
            connections_max: tuning.connections_max,
            connections_per_ip_max: tuning.connections_per_ip_max,
            in_flight_bytes_max: tuning.in_flight_bytes_max,
            answer_bytes_max: usize::try_from(config.response_memory.0).unwrap_or(usize::MAX),
            write_time_target: tuning.write_time_target,
            ..ApiConfig::default()
        },
        client_listen: config.listen.clients,
        peer_listen: config.listen.peers,
        metrics_listen: config.listen.metrics,
        etcd: config.etcd,
        cluster_token: config.initial_cluster_token,
        encryption_key: config.encryption_key,
        audit: Some(config.audit),
        require_auth: config.require_auth,
        allow_anonymous: config.allow_anonymous,
        client_rate_max: config.client_rate_max,
        sync_files: config.sync_files,
        syncs: config.syncs.into_iter().map(|sync| (sync.name, sync.declaration)).collect(),
        verify: Some(config.verify),
        read_leases: config.read_leases,
        local_reads: config.local_reads,
        peer_source_ip: config.peer_source_ip,
        peers_use_socket_files: config.peers_use_socket_files,
        ignore_witness_floor: config.ignore_witness_floor,
        history: Some(config.history),
        advertised: Some(config.advertised),
        console_origins: config.console_origins,
        etcd_cors_origins: config.etcd_cors_origins,
        slow_request_threshold: Some(config.slow_request_threshold),
        ..base
    }
}

fn node_config(config: &ResolvedConfig) -> NodeConfig {
    let bytes = |size: u64| usize::try_from(size).unwrap_or(usize::MAX);
    let tuning = &config.tuning;
    let raft = RaftConfig {
        data_dir: config.data_dir.clone(),
        timers: Timers::for_rtt(config.rtt),
        log: LogConfig {
            chunk_bytes: tuning.log_chunk_bytes(),
            cache_bytes: tuning.log_cache_bytes,
            ..LogConfig::default()
        },
        state: StateConfig::new(bytes(tuning.write_buffer_bytes), bytes(tuning.value_cache_bytes)),
        engine_cache_bytes: bytes(tuning.state_cache_bytes),
        snapshot_log_bytes: tuning.snapshot_log_bytes,
        catchup_bytes_per_second: tuning.catchup_bytes_per_second,
        engines: Engines::Sled,
    };
    let member = Member {
        name: config.name.to_string(),
        peer_addr: config.advertise_peer_addr.to_string(),
        client_url: config.advertise_client_url.to_string(),
        zone: config.zone.clone(),
        ..Member::default()
    };
    let origin = match (&config.initial_cluster, &config.join) {
        (_, Some(join)) => Origin::Join(Join {
            addresses: join.all().iter().map(ToString::to_string).collect(),
            votes: !config.learner,
            replaces: config.replaces.as_ref().map(ToString::to_string),
        }),
        (Some(cluster), None) => {
            let members = cluster.members().iter();
            Origin::FirstMembers(
                members.map(|member| (member.name.to_string(), member.peer_addr.to_string())).collect(),
            )
        }
        (None, None) => Origin::Directory,
    };
    let policy =
        MemberPolicy { remove_silent_after: config.remove_silent_after, voters_min: config.remove_silent_floor };
    let data_dir = config.data_dir.clone();
    let archive = config.archive.clone();
    NodeConfig { data_dir, member, origin, rejoins: config.rejoins, policy, raft, archive }
}
