//! Runs the steps of a node's start that come before its data is opened, for `quorate config check`.
//!
//! It creates and changes nothing.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};

use socket2::{Domain, Socket, Type};

use super::etcd::data::refuse_etcd_directory;
use super::logs::init_logs;
use super::member::{member_config, member_config_with_secrets};
use super::serve::raise_file_limit;
use crate::config::{ResolvedConfig, secret_file};
use crate::node::{self, AccessPolicy};
use crate::recovery::Error;
use crate::server::{MemberConfig, Schemes, ServerError};

/// Everything on this machine that would keep the node from starting.
pub(crate) fn problems(config: &ResolvedConfig, warnings: &mut Vec<String>) -> Vec<Error> {
    let server = member_config(config.clone());
    warnings.extend(config.memory_warnings());
    let is_running = node::is_directory_in_use(&config.data_dir);
    let secret_files = secret_file::require_all(config).map_err(Error::from);
    let has_secret_files = secret_files.is_ok();
    let mut results = vec![
        init_logs(config.log_format, "warn", None),
        raise_file_limit(std::slice::from_ref(config)),
        server.api.validate().map_err(|error| Error::usage(error.to_string())),
        secret_files,
        refuse_etcd_directory(&config.data_dir),
    ];
    // Skip these checks if a secret file is missing: their errors show its path, which may be the secret itself.
    if has_secret_files {
        let complete = member_config_with_secrets(config);
        // Without the certificates, it is not known which clients the node accepts.
        let access = complete.as_ref().map(|member| member.access(client_sockets(config))).unwrap_or_default();
        results.extend([complete.map(drop), check_data(config, &server, &access, warnings)]);
    }
    let listen = &config.listen;
    let mut addresses = vec![
        (listen.clients.is_empty().then_some(&config.client_addr), "clients", "--client-addr"),
        (listen.peers.is_empty().then_some(&config.peer_addr), "members", "--peer-addr"),
        (config.probe_listen.as_ref(), "probes", "--probe-listen"),
    ];
    addresses.extend(listen.clients.iter().map(|url| (url.host_port(), "clients", "--client-listen")));
    addresses.extend(listen.peers.iter().map(|url| (url.host_port(), "members", "--peer-listen")));
    addresses.extend(listen.metrics.iter().map(|url| (url.host_port(), "metrics", "--metrics-listen")));
    for (address, purpose, flag) in addresses {
        let Some(address) = address.map(ToString::to_string) else { continue };
        results.push(match check_address(&address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_running => {
                warnings.push(format!("{address} is in use; assuming that the running node has it"));
                Ok(())
            }
            result => result
                .map_err(|source| Error::usage(ServerError::Listen { address, purpose, flag, source }.to_string())),
        });
    }
    results.into_iter().filter_map(Result::err).collect()
}

/// The TCP addresses that the node would bind for clients.
fn client_sockets(config: &ResolvedConfig) -> impl Iterator<Item = (Option<SocketAddr>, Schemes)> {
    let urls = &config.listen.clients;
    let of_urls = urls
        .iter()
        .filter_map(|url| Some((url.host_port()?, Schemes { tls: url.uses_tls(), plaintext: !url.uses_tls() })));
    let listeners = of_urls.chain(urls.is_empty().then_some((&config.client_addr, Schemes::DEFAULT)));
    listeners
        .map(|(address, schemes)| (address.to_string().to_socket_addrs().ok().and_then(|mut all| all.next()), schemes))
}

fn check_data(
    config: &ResolvedConfig,
    server: &MemberConfig,
    access: &AccessPolicy,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    let masters = config.encryption_key.as_ref().map(|source| source.read_for(&config.data_dir)).transpose();
    let masters = masters.map_err(|error| Error::usage(error.to_string()))?;
    let warning =
        node::check_directory(&server.node, &server.search, server.etcd.member_updates, masters.as_ref(), access);
    warnings.extend(warning.map_err(|error| Error::usage(error.to_string()))?);
    Ok(())
}

/// Binds an address without listening, so that the check does not block a node that is starting.
fn check_address(address: &str) -> io::Result<()> {
    let bind = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())
    };
    let results = address.to_socket_addrs()?.map(bind);
    results.reduce(Result::or).unwrap_or_else(|| Err(io::Error::other("the name has no address")))
}
