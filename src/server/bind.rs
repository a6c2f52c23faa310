//! Binds the listen URLs of a member: for clients, for peers or for metrics.

use std::io;
use std::path::Path;

use crate::net::{self, Listeners, Schemes};
use crate::types::{ListenAddress, ListenUrl};

/// Binds all URLs, or returns the first that fails. As in etcd, a repeated address is bound once, and serves the
/// schemes of all its URLs.
pub(super) async fn bind_urls(urls: &[ListenUrl]) -> Result<Listeners, (&ListenUrl, io::Error)> {
    let mut listeners = Listeners::default();
    for (index, url) in urls.iter().enumerate() {
        if urls[..index].iter().any(|earlier| earlier.address() == url.address()) {
            continue;
        }
        let has = |uses_tls| urls.iter().any(|other| other.address() == url.address() && other.uses_tls() == uses_tls);
        let schemes = Schemes { tls: has(true), plaintext: has(false) };
        add(&mut listeners, url.address(), schemes).await.map_err(|error| (url, error))?;
    }
    Ok(listeners)
}

async fn add(listeners: &mut Listeners, address: &ListenAddress, schemes: Schemes) -> io::Result<()> {
    let listener = match address {
        ListenAddress::Unix(path) => return listeners.add_unix(Path::new(path), schemes).await,
        ListenAddress::Tcp(address) if address.is_unspecified() => net::listen_on_all_addresses(address.port())?,
        ListenAddress::Tcp(address) => net::listen_preferring_ipv4(&address.to_string()).await?,
    };
    listeners.add_tcp(listener, schemes);
    Ok(())
}
