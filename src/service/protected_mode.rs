//! Protected mode: which callers are served while authentication is disabled.
//!
//! Those are callers with a client certificate or the setup secret, and callers on this machine. A browser on this
//! machine is no such caller if it acts for a foreign page (DNS rebinding), which its `Host` header shows.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::net::Trust;

/// Where a request comes from, as far as protected mode depends on it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Sender<'a> {
    Trusted,
    /// A local client that a web page may control, with the host that it has addressed.
    Local(&'a [u8]),
    Remote,
}

impl<'a> Sender<'a> {
    pub(crate) fn of_http(trust: Trust, host: Option<&'a [u8]>) -> Self {
        if trust != Trust::LocalPlaintext {
            return Self::of_grpc(trust);
        }
        // Browsers always send a host.
        host.map_or(Self::Trusted, Self::Local)
    }

    /// Browsers don't speak plaintext HTTP/2, so the authority of a gRPC call is not checked.
    pub(crate) fn of_grpc(trust: Trust) -> Self {
        if trust == Trust::Remote { Self::Remote } else { Self::Trusted }
    }
}

/// Why a caller is not served while authentication is disabled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Untrusted {
    #[error(
        "authentication is disabled, so this node serves only clients on its own machine (protected mode); run 'quorate \
         auth enable' there, or start all nodes with --allow-anonymous to give all data to anyone who reaches them"
    )]
    Remote,
    #[error(
        "authentication is disabled, so this node does not accept the host name {0} (protected mode); use its IP address \
         or advertised name, or start it with --console-origin http://{0}"
    )]
    ForeignHost(String),
}

/// The settings of protected mode.
#[derive(Debug, Default)]
pub(crate) struct ProtectedMode {
    /// `--allow-anonymous`.
    pub(crate) is_off: bool,
    /// The host names that the operator has given to this node, without ports.
    pub(crate) host_names: Vec<String>,
}

impl ProtectedMode {
    pub(super) fn trusts(&self, sender: Sender<'_>) -> bool {
        match sender {
            _ if self.is_off => true,
            Sender::Trusted => true,
            Sender::Local(host) => host_name(host).is_some_and(|name| {
                cannot_be_rebound(name) || self.host_names.iter().any(|own| own.eq_ignore_ascii_case(name))
            }),
            Sender::Remote => false,
        }
    }
}

impl Untrusted {
    /// The refusal for a sender that is not trusted. There is none if it has addressed the host of `own_url`.
    pub(super) fn of(sender: Sender<'_>, own_url: &str) -> Option<Self> {
        let Sender::Local(host) = sender else { return Some(Self::Remote) };
        let url = url::Url::parse(own_url).ok();
        let own = url.as_ref().and_then(url::Url::host_str);
        let is_own = host_name(host).zip(own).is_some_and(|(name, own)| own.eq_ignore_ascii_case(name));
        (!is_own).then(|| Self::ForeignHost(format!("{:.256}", host.escape_ascii().to_string())))
    }
}

/// A host without its port.
fn host_name(host: &[u8]) -> Option<&str> {
    let host = str::from_utf8(host).ok().filter(|host| host.is_ascii())?;
    Some(host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).map_or(host, |(name, _)| name))
}

/// Whether no public DNS server decides where a name leads: an IP address, a name without a dot, or one in `.localhost`.
fn cannot_be_rebound(name: &str) -> bool {
    if let Some(bracketed) = name.strip_prefix('[') {
        return bracketed.strip_suffix(']').is_some_and(|address| address.parse::<Ipv6Addr>().is_ok());
    }
    match name.rsplit_once('.') {
        None => !name.is_empty(),
        Some((_, last)) => name.parse::<Ipv4Addr>().is_ok() || last.eq_ignore_ascii_case("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_sender_is_trusted_unless_its_host_name_allows_dns_rebinding() {
        let mode = ProtectedMode { is_off: false, host_names: vec!["db.example".into()] };
        let trusts = |host: &str| mode.trusts(Sender::Local(host.as_bytes()));
        for host in
            ["127.0.0.1:7480", "10.0.0.1", "LOCALHOST", "[::1]:7480", "[::1]", "box:1", "a.localhost", "DB.example:9"]
        {
            assert!(trusts(host), "{host}");
        }
        for host in
            ["evil.example:7480", "localhost.evil.example", "127.0.0.1.evil.example", "a.db.example", "[evil]", "", "ü"]
        {
            assert!(!trusts(host), "{host}");
        }
    }

    #[test]
    fn the_client_url_in_the_membership_is_an_advertised_name() {
        let refusal = |sender| Untrusted::of(sender, "http://db.example:7480");
        assert_eq!(refusal(Sender::Local(b"db.example:1")), None);
        assert_eq!(refusal(Sender::Local(b"evil.example")), Some(Untrusted::ForeignHost("evil.example".into())));
        assert_eq!(refusal(Sender::Remote), Some(Untrusted::Remote));
    }
}
