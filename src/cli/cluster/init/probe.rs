//! What `install.sh` asks the node on its own machine: whether it serves, and whether it can be restarted now.
//!
//! A node has no token, so members can't take a lock. They take turns by the wall clock instead: each may begin a
//! restart only in the first half of its turn, and only if the cluster has a quorum without it. Restarts therefore do
//! not overlap while the clocks agree within half a turn.

use std::path::Path;
use std::time::Duration;

use toml::Value;

use super::document::Document;
use super::files::usage;
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::connection::Connection;
use crate::client::{Client, Error};
use crate::clock;
use crate::config::{CLIENT_PORT_DEFAULT, NodeSettings};

const TURN_MS: u64 = 4_000;
const POLL: Duration = Duration::from_millis(200);

/// The longest wait for one response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A member's place in the order of restarts.
#[derive(Clone, Copy)]
pub(super) struct Turn {
    position: u64,
    members: u64,
}

impl Turn {
    /// Reads the order from the configuration in a folder. All folders of one update have the same.
    pub(super) fn read(file: &Path) -> Result<Self, Failure> {
        let config = Document::read(file)?;
        let peers = config.value("peers");
        let own = config.value("advertise_peer_addr");
        let peers = peers.as_ref().and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        let position = peers.iter().position(|peer| Some(peer) == own.as_ref());
        let missing = || usage(format!("peers in {} lacks this node; run 'quorate init --update'", file.display()));
        Ok(Self { position: position.ok_or_else(missing)? as u64, members: peers.len() as u64 })
    }

    fn cycle(self) -> Duration {
        Duration::from_millis(self.members * TURN_MS)
    }

    /// How long from this wall time until the member may begin a restart.
    fn wait(self, now_ms: u64) -> Duration {
        let cycle = self.members * TURN_MS;
        let since = (now_ms % cycle + cycle - self.position * TURN_MS) % cycle;
        Duration::from_millis(if since < TURN_MS / 2 { 0 } else { cycle - since })
    }
}

/// The URL at which a node with these settings serves its own machine. It may not reach its advertised address.
fn local_url(settings: &NodeSettings) -> String {
    let listed = settings.client_listen.iter().flat_map(|urls| &urls.0).find(|url| url.host_port().is_some());
    let scheme = if listed.is_none_or(|url| url.uses_tls()) { "https" } else { "http" };
    match listed.and_then(|url| url.host_port()).or(settings.client_addr.as_ref()) {
        Some(address) if !address.is_unspecified() => format!("{scheme}://{address}"),
        Some(address) if listed.is_none() && address.host() == "[::]" => format!("{scheme}://[::1]:{}", address.port()),
        address => format!("{scheme}://127.0.0.1:{}", address.map_or(CLIENT_PORT_DEFAULT, |address| address.port())),
    }
}

/// A client without credentials, which therefore needs to verify no certificate.
fn client(global: &Global, config: &Path) -> Result<Client, Failure> {
    let settings = NodeSettings::from_file(config)?;
    let given = global.given();
    let connection = Connection {
        endpoints: vec![local_url(&settings)],
        timeout: REQUEST_TIMEOUT,
        cert: given.cert.or(settings.tls_cert),
        cert_key: given.cert_key.or(settings.tls_key),
        insecure_skip_tls_verify: true,
        ..Connection::default()
    };
    connection.client_once(&connection.endpoints[0])
}

/// Waits until the node that runs with `config` is ready. With a turn, also until it can be restarted.
pub(super) async fn wait(global: &Global, config: &Path, turn: Option<Turn>) -> Result<(), Failure> {
    let client = client(global, config)?;
    let began = clock::now();
    let timeout = global.timeout.0;
    let target = format!("/readyz?redundant={}", turn.is_some());
    let until_turn = || turn.map_or(Duration::ZERO, |turn| turn.wait(clock::wall().get()));
    loop {
        let asked = clock::now();
        let was_its_turn = until_turn().is_zero();
        match Box::pin(client.document(&target, |_| Ok(()))).await {
            Ok(_) => {
                let Some(turn) = turn else { return Ok(()) };
                if was_its_turn && until_turn().is_zero() && asked.elapsed() < Duration::from_millis(TURN_MS / 2) {
                    return Ok(());
                }
                if began.elapsed() > timeout + 2 * turn.cycle() {
                    return Err(Failure::unavailable("the node responds too slowly; check the load of its machine"));
                }
                tokio::time::sleep(until_turn()).await;
            }
            Err(Error::Unavailable { last, .. }) if began.elapsed() >= timeout => {
                return Err(Failure::unavailable(last));
            }
            Err(Error::Unavailable { .. }) => tokio::time::sleep(POLL).await,
            Err(Error::Refused(problem)) if problem.is_certificate_rejection() => {
                return Err(Failure::refused(format!("{}; set QUORATE_CERT and QUORATE_CERT_KEY", problem.detail)));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_members_never_may_restart_within_half_a_turn_of_each_other() {
        let turns = [0, 1, 2].map(|position| Turn { position, members: 3 });
        for now in (0..7 * TURN_MS).step_by(100) {
            for turn in turns {
                let begins = now + turn.wait(now).as_millis() as u64;
                assert!(turn.wait(begins).is_zero() && turn.wait(now) < turn.cycle());
                let mut others = turns.iter().filter(|other| other.position != turn.position);
                assert!(others.all(|other| other.wait(begins) > Duration::from_millis(TURN_MS / 2)));
            }
        }
    }

    #[test]
    fn a_node_is_asked_at_an_address_that_it_listens_on() {
        for (listen, url) in [
            ("client_addr = '0.0.0.0:1'", "https://127.0.0.1:1"),
            ("client_addr = '[::]:1'", "https://[::1]:1"),
            ("client_addr = '127.0.0.2:1'", "https://127.0.0.2:1"),
            ("client_listen = 'unix:///a,https://[::]:2'", "https://127.0.0.1:2"),
        ] {
            assert_eq!(local_url(&NodeSettings::from_toml(listen, Path::new("")).unwrap()), url);
        }
    }
}
