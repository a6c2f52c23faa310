//! Makes HTTP clients resolve names as the rest of the process does (`names`).

use rand::seq::SliceRandom as _;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use url::{Host, Url};

use super::names::{Names, Server};

/// A lookup that outlasts the client's connect timeout serves its next attempt.
#[derive(Clone, Copy)]
pub(crate) struct HttpResolver {
    pub(crate) server: Server,
    /// Whether connections are spread over a name's addresses.
    pub(crate) shuffles: bool,
}

impl Resolve for HttpResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let Self { server, shuffles } = *self;
        Box::pin(async move {
            let mut addresses = Names::system().resolve(name.as_str(), server).await?;
            if shuffles {
                addresses.shuffle(&mut rand::rng());
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// Waits for the first lookup of an endpoint's host, which would otherwise count against the connect timeout.
pub(crate) async fn prepare(endpoint: &str) -> std::io::Result<()> {
    match Url::parse(endpoint).ok().as_ref().and_then(Url::host) {
        Some(Host::Domain(host)) => Names::system().prepare(host, Server::Verified).await,
        _ => Ok(()),
    }
}
