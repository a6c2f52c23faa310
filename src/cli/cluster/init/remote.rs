//! What `init` asks of a running cluster: whether its members run their folders, and a token for a standby's mirror.

use futures::future::join_all;
use tokio::net::TcpStream;

use super::cluster::Cluster;
use super::cluster::KeyKind;
use super::files::{self, CA, CERTIFICATE, MIRROR_TOKEN, MIRROR_USER, SYNC_FILES, usage};
use super::node::Node;
use super::{folders, rotation};
use crate::cli::support::connect::Global;
use crate::cli::support::connection::Connection;
use crate::cli::{Failure, context};
use crate::tls::{self, ClientTls};
use crate::types::UserName;
use crate::wire::{NewTokenRequest, SetUserRequest};

/// Which members run the round that their folders have.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) confirmed: Vec<String>,
    /// A sentence for each of the other members.
    pub(super) lacking: Vec<String>,
    /// The folders of nodes that are not members.
    pub(super) unchecked: Vec<String>,
}

/// The connection to the members that have a folder, by default as the administrator that `init` has created.
fn connection(global: &Global, cluster: &Cluster) -> Result<Connection, Failure> {
    let mut connection = context::for_cluster(global.given(), &cluster.name, cluster.endpoints(), &global.sources)?;
    connection.cacert = Some(cluster.file(CA));
    if connection.token_file.is_none() && connection.login.is_none() {
        connection.token_file = Some(cluster.file(files::TOKEN));
    }
    Ok(connection)
}

impl Survey {
    /// Asks every member of the cluster.
    pub(super) async fn add(&mut self, global: &Global, cluster: &Cluster, kind: KeyKind) -> Result<(), Failure> {
        let connection = connection(global, cluster)?;
        let name = &cluster.name;
        let listed = connection.client_of(&connection.endpoints)?.cluster().await;
        let listed =
            listed.map_err(|error| Failure::from(error).with(&format!("the members of {name} can't be checked")))?;
        let members: Vec<String> = listed.value.members.into_iter().map(|member| member.name).collect();
        let (nodes, others): (Vec<Node>, Vec<Node>) =
            cluster.nodes().into_iter().partition(|node| members.contains(&node.name.to_string()));
        self.unchecked.extend(others.iter().map(|node| cluster.folder(node).display().to_string()));
        for member in members.iter().filter(|member| nodes.iter().all(|node| node.name.as_str() != member.as_str())) {
            self.lacking.push(format!("{member} of {name} has no folder, or its replacement has not joined yet"));
        }
        let checks = nodes.iter().map(|node| Box::pin(runs_round(&connection, cluster, node, kind)));
        for (node, result) in nodes.iter().zip(join_all(checks).await) {
            match result {
                Ok(true) => self.confirmed.push(node.name.to_string()),
                Ok(false) => self.lacking.push(format!("{} of {name} has not installed its folder", node.name)),
                Err(failure) => self.lacking.push(format!("{} of {name} can't be checked: {failure}", node.name)),
            }
        }
        Ok(())
    }
}

async fn runs_round(connection: &Connection, cluster: &Cluster, node: &Node, kind: KeyKind) -> Result<bool, Failure> {
    let (target, evidence) = match kind {
        KeyKind::Ca => return shows_certificate(connection, cluster, node).await,
        KeyKind::DataKey => {
            if !shows_certificate(connection, cluster, node).await? {
                return Ok(false);
            }
            let fingerprint = folders::key_fingerprint(&cluster.folder(node))?;
            ("/metrics", format!("quorate_encryption_key_available{{fingerprint=\"{fingerprint}\"}} 1"))
        }
        KeyKind::BackupKey => ("/v1/settings", rotation::backup_recipients(cluster)?.remove(0)),
    };
    let client = connection.client_once(&node.client_url())?;
    let text = Box::pin(client.document(target, |_| Ok(()))).await?;
    Ok(text.contains(&evidence))
}

/// Whether a node presents the certificate of its folder. It has then loaded the folder's CA file too.
async fn shows_certificate(connection: &Connection, cluster: &Cluster, node: &Node) -> Result<bool, Failure> {
    let identity = connection.cert.as_deref().zip(connection.cert_key.as_deref());
    let client = ClientTls::new(connection.cacert.as_deref(), identity).map_err(usage)?;
    let certificate = cluster.folder(node).join(CERTIFICATE);
    let host = node.host();
    let handshake = Box::pin(async {
        let stream = TcpStream::connect(node.client.to_string()).await?;
        client.is_shown(&certificate, &host, stream).await
    });
    let timeout = connection.timeout;
    match tokio::time::timeout(timeout, handshake).await {
        Ok(shown) => {
            shown.map_err(|error| Failure::unavailable(tls::describe(&error).unwrap_or_else(|| error.to_string())))
        }
        Err(_) => Err(Failure::unavailable(format!("no response within {timeout:?}"))),
    }
}

/// Creates the user and the token of the mirror at the primary, unless its folder has a token. A switchover needs an
/// administrator.
pub(super) async fn create_mirror_token(global: &Global, primary: &Cluster) -> Result<(), Failure> {
    let file = primary.file(SYNC_FILES).join(MIRROR_TOKEN);
    if file.exists() {
        return Ok(());
    }
    let connection = connection(global, primary)?;
    let client = connection.client_of(&connection.endpoints)?;
    let user = MIRROR_USER.parse::<UserName>().map_err(usage)?;
    let failed = |error: crate::client::Error| {
        Failure::from(error).with(&format!("{} must be running, with authentication enabled", primary.name))
    };
    let roles = vec!["admin".to_owned()];
    let users = Box::pin(client.users()).await.map_err(failed)?.value.users;
    if users.iter().any(|known| known.name == MIRROR_USER && known.roles != roles) {
        return Err(Failure::refused(format!(
            "{} has a user {MIRROR_USER} with other roles than admin; remove it, or put an administrator's token in {}",
            primary.name,
            file.display()
        )));
    }
    let request = SetUserRequest { roles: Some(roles), password: None };
    Box::pin(client.put_user(&user, &request)).await.map_err(failed)?;
    let note = "for the mirror between this cluster and its standby".to_owned();
    let request = NewTokenRequest { user: Some(MIRROR_USER.to_owned()), ttl_seconds: None, note };
    let token = Box::pin(client.create_token(&request)).await.map_err(failed)?.value.token;
    files::write(&file, token + "\n")
}
