//! Decides which web pages may call the API: only the console of this node.
//!
//! Browsers send `Origin` with every request that can write. It is not enough that it equals `Host`: after DNS
//! rebinding, a foreign page is same-origin under the attacker's name. So the name must also be one that no attacker
//! can point here.

use http::request::Parts;
use url::{Host, Url};

/// Marks a request with an `Origin` header that arrived over TLS.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OverTls;

/// The origins that the operator has named: the advertised client URL, and `--console-origin`.
#[derive(Debug, Default)]
pub(in crate::api) struct AllowedOrigins(Vec<String>);

impl AllowedOrigins {
    /// The origins of these URLs. Anything but an HTTP or HTTPS URL is ignored.
    pub(in crate::api) fn new(urls: &[&str]) -> Self {
        let urls = urls.iter().filter_map(|url| Url::parse(url).ok());
        let of_pages = urls.filter(|url| matches!(url.scheme(), "http" | "https"));
        Self(of_pages.map(|url| url.origin().ascii_serialization()).collect())
    }

    /// Whether a page from `origin` may send this request, which is addressed to `host`.
    pub(in crate::api) fn allows(&self, origin: &[u8], host: &[u8], head: &Parts) -> bool {
        let (Ok(origin), Ok(host)) = (str::from_utf8(origin), str::from_utf8(host)) else { return false };
        // A proxy may have changed the scheme and the host of a named origin.
        if self.0.iter().any(|allowed| allowed == origin) {
            return true;
        }
        let is_tls = head.extensions.get::<OverTls>().is_some();
        let scheme = if is_tls { "https" } else { "http" };
        let Ok(own) = Url::parse(&format!("{scheme}://{host}")) else { return false };
        // Over TLS, the browser has checked the name against this node's certificate.
        let cannot_be_rebound =
            is_tls || matches!(own.host(), Some(Host::Ipv4(_) | Host::Ipv6(_) | Host::Domain("localhost")));
        cannot_be_rebound && own.origin().ascii_serialization() == origin
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(allowed: &AllowedOrigins, origin: &str, host: &str, is_tls: bool) -> bool {
        let (mut head, ()) = http::Request::new(()).into_parts();
        if is_tls {
            head.extensions.insert(OverTls);
        }
        allowed.allows(origin.as_bytes(), host.as_bytes(), &head)
    }

    #[test]
    fn a_same_origin_request_to_an_ip_address_or_localhost_is_allowed() {
        for host in ["127.0.0.1:7480", "10.0.0.5", "[::1]:7480", "localhost:9000"] {
            assert!(allows(&AllowedOrigins::default(), &format!("http://{host}"), host, false), "{host}");
        }
    }

    #[test]
    fn another_host_port_or_scheme_is_another_origin() {
        let others =
            ["null", "", "http://evil.example", "http://127.0.0.1:3000", "http://127.0.0.1", "http://localhost:7480"];
        for origin in others.into_iter().chain(["https://127.0.0.1:7480", "http://127.0.0.1:7480.evil.example"]) {
            assert!(!allows(&AllowedOrigins::default(), origin, "127.0.0.1:7480", false), "{origin}");
        }
        assert!(!allows(&AllowedOrigins::default(), "http://127.0.0.1:7480", "127.0.0.1:7480", true));
    }

    #[test]
    fn a_host_name_open_to_dns_rebinding_is_allowed_as_origin_only_with_tls() {
        let allowed = AllowedOrigins::default();
        for host in ["db.example:7480", "db:7480", "localhost.evil.example:7480", "127.0.0.1.evil.example:7480"] {
            assert!(!allows(&allowed, &format!("http://{host}"), host, false), "{host}");
            assert!(!allows(&allowed, &format!("https://{host}"), host, false), "{host}");
            assert!(allows(&allowed, &format!("https://{host}"), host, true), "{host}");
            assert!(!allows(&allowed, "https://evil.example", host, true), "{host}");
        }
    }

    #[test]
    fn a_configured_origin_is_normalized_and_allowed_through_a_proxy() {
        let allowed = AllowedOrigins::new(&["HTTPS://Console.Example:443/", "", "file:///x"]);
        assert!(allows(&allowed, "https://console.example", "10.0.0.5:7480", false));
        for origin in ["http://console.example", "https://console.example:8443", "null", ""] {
            assert!(!allows(&allowed, origin, "console.example", false), "{origin}");
        }
    }
}
