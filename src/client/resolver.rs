//! Makes HTTP clients resolve names as the rest of the process does (`net::names`).

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use url::{Host, Url};

use crate::net::names::{Names, Server};

pub(super) struct Resolver(pub(super) Server);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let server = self.0;
        Box::pin(
            async move { Ok(Box::new(Names::system().resolve(name.as_str(), server).await?.into_iter()) as Addrs) },
        )
    }
}

/// Waits for the first lookup of an endpoint's host, which would otherwise count against the connect timeout.
pub(super) async fn prepare(endpoint: &str) -> std::io::Result<()> {
    match Url::parse(endpoint).ok().as_ref().and_then(Url::host) {
        Some(Host::Domain(host)) => Names::system().prepare(host, Server::Verified).await,
        _ => Ok(()),
    }
}
