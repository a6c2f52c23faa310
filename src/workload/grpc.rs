//! Opens gRPC connections to etcd's API, in plaintext or with TLS.

use std::io;

use tonic::metadata::MetadataValue;

use super::connection::dial;
use super::plan::Endpoint;
use crate::etcd_proto::Client;
use crate::tls::ClientTls;

/// Connects at once. If the connection breaks, the next call opens a new one. A call is never retried.
pub(super) async fn connect(endpoint: &Endpoint) -> io::Result<Client> {
    let host = endpoint.host.clone();
    let port = endpoint.port;
    let tls = endpoint.tls.as_ref().map(ClientTls::for_http2);
    let scheme = if tls.is_some() { "https" } else { "http" };
    let connector = tower::service_fn(move |_| dial(host.clone(), port, tls.clone()));
    let url = format!("{scheme}://{}", endpoint.authority.to_str().map_err(io::Error::other)?);
    let target = tonic::transport::Endpoint::from_shared(url).map_err(io::Error::other)?;
    let mut client = Client::new(target.connect_with_connector(connector).await.map_err(io::Error::other)?);
    if let Some(token) = endpoint.authorization.as_ref().and_then(|value| value.as_bytes().strip_prefix(b"Bearer ")) {
        client.metadata.insert("token", MetadataValue::try_from(token).map_err(io::Error::other)?);
    }
    Ok(client)
}

/// Makes calls fail, and streams end, while the node has no leader.
pub(super) fn require_leader(client: &mut Client) {
    client.metadata.insert("hasleader", MetadataValue::from_static("true"));
}
