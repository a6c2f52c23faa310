//! What a node lets anonymous callers do, as far as joins and its own start depend on it. `service` enforces it for
//! clients.

use ring::hmac;

use crate::transport::PeerCaller;

/// Where a client without credentials or a certificate is served while authentication is disabled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OpenTo {
    Nobody,
    #[default]
    ThisMachine,
    Network,
}

/// The settings that decide who is let in without credentials.
#[derive(Clone, Default)]
pub(crate) struct AccessPolicy {
    /// `--allow-anonymous`.
    pub(crate) allows_anonymous: bool,
    pub(crate) open_to: OpenTo,
    /// Whether protected mode would refuse clients that can connect, although the operator has not chosen that.
    pub(crate) is_undecided: bool,
    /// The digest of the setup secret.
    pub(crate) setup_key: Option<[u8; 32]>,
    /// Whether a node with a new name always needs `member add`, as in etcd.
    pub(crate) needs_member_add: bool,
}

impl AccessPolicy {
    /// Shows that the node with this name and peer address has the setup secret, and does not reveal the secret.
    pub(super) fn setup_proof(&self, name: &str, peer_addr: &str) -> Option<Vec<u8>> {
        Some(hmac::sign(&self.key()?, &signed_text(name, peer_addr)).as_ref().to_vec())
    }

    /// Whether a joining node could make admin requests to this member while authentication is disabled.
    pub(super) fn is_open_to(&self, caller: &PeerCaller, name: &str, peer_addr: &str, proof: Option<&[u8]>) -> bool {
        match self.key() {
            Some(key) => proof.is_some_and(|proof| hmac::verify(&key, &signed_text(name, peer_addr), proof).is_ok()),
            None => self.open_to >= if caller.is_local { OpenTo::ThisMachine } else { OpenTo::Network },
        }
    }

    fn key(&self) -> Option<hmac::Key> {
        self.setup_key.map(|key| hmac::Key::new(hmac::HMAC_SHA256, &key))
    }
}

fn signed_text(name: &str, peer_addr: &str) -> Vec<u8> {
    format!("join\n{name}\n{peer_addr}").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setup_proof_holds_only_for_its_secret_name_and_address() {
        let with =
            |key| AccessPolicy { setup_key: Some([key; 32]), open_to: OpenTo::Network, ..AccessPolicy::default() };
        let proof = with(1).setup_proof("n4", "h4:1");
        let is_open = |key, name, address| with(key).is_open_to(&PeerCaller::LOCAL, name, address, proof.as_deref());
        assert!(is_open(1, "n4", "h4:1"));
        assert!(!is_open(2, "n4", "h4:1") && !is_open(1, "n5", "h4:1") && !is_open(1, "n4", "h5:1"));
        assert!(!with(1).is_open_to(&PeerCaller::LOCAL, "n4", "h4:1", None));
    }
}
