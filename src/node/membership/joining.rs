//! The joining node's side of a join: asks existing members to add it, until one does.
//!
//! The node tries the given addresses in turn. The member that responds forwards the request to the leader, which calls
//! the node back, assigns its id and replicates the log to it.
//!
//! Temporary failures are retried, also after a crash. A permanent refusal ends the start with the leader's error,
//! unless there is another kind of join request to try.

use std::sync::Arc;
use std::time::Duration;

use super::{Change, ChangeOptions, ChangeOutcome, ChangeRequest, MemberError, MemberRef, NewMember, decode, encode};
use crate::clock;
use crate::node::lifecycle::bootstrap::{BootstrapError, LocalIdentity};
use crate::transport::{Channel, Transport};
use crate::types::ClusterId;

/// How long one join request may take: the leader calls this node twice and commits two entries meanwhile.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Pause between attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(500);

/// After this many attempts without success the operator is told what stands in the way, and again each as many.
const ATTEMPTS_PER_NOTICE: u32 = 10;

/// How a node joins an existing cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    /// Peer addresses of members, to be asked in this order.
    pub addresses: Vec<String>,
    /// Whether the node becomes a voter once it has caught up.
    pub votes: bool,
    /// The name of the member that it then replaces. A member that lost its data gives its own name, and gets its old role.
    pub replaces: Option<String>,
}

impl Join {
    /// The request of a node that was a member, or may still be one. It keeps its role.
    pub(in crate::node) fn returning(addresses: Vec<String>, name: &str) -> Self {
        Self { addresses, votes: true, replaces: Some(name.to_owned()) }
    }
}

/// Asks until it is taken in, no longer than `patience` if there is a limit. Of several `ways` to ask, the next is gone once one
/// is refused.
///
/// # Errors
/// [`BootstrapError::NotTaken`].
pub(in crate::node) async fn join(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    ways: &[Join],
    patience: Option<Duration>,
) -> Result<(), BootstrapError> {
    let had_identity = local.identity().is_some();
    let not_taken = |why: String| BootstrapError::NotTaken { name: local.member().name.clone(), why };
    let [join, others @ ..] = ways else { return Err(not_taken("it knows no other member".into())) };
    let until = patience.map(|patience| clock::now() + patience);
    for attempt in 1_u32.. {
        let mut reasons = Vec::new();
        for address in &join.addresses {
            match ask(local, &**transport, address, join).await {
                Ok(Ok(_)) if local.identity().is_some() => {
                    local.note_member(&join.addresses);
                    return Ok(());
                }
                // Who was dialled is a member, and is not this node.
                Ok(Ok(_)) => {
                    let address = &local.member().peer_addr;
                    return Err(not_taken(format!("another process answers at {address} in its name; stop that one")));
                }
                Ok(Err(error @ (MemberError::Conflict(_) | MemberError::UnknownMember { .. }))) => {
                    if others.is_empty() {
                        return Err(not_taken(error.to_string()));
                    }
                    tracing::info!(%error, "asking to join as a new member");
                    return Box::pin(self::join(local, transport, others, patience)).await;
                }
                Ok(Err(error)) => reasons.push(format!("{address}: {error}")),
                Err(why) => reasons.push(format!("{address}: {why}")),
            }
            // Somebody else has given the order, or this one has come half way: what it comes to is asked for otherwise then.
            if !had_identity && local.identity().is_some() {
                return Ok(());
            }
        }
        if until.is_some_and(|until| clock::now() >= until) {
            let why = reasons.join("; ");
            return Err(not_taken(format!(
                "{why}. Rejoining needs a majority of the other members: start them, then start this node again. If \
                 too many of them are lost as well, leave all directories as they are, and see \"The quorum is lost\" \
                 in docs/operate/recovery.md"
            )));
        }
        if attempt % ATTEMPTS_PER_NOTICE == 0 {
            tracing::warn!(why = reasons.join("; "), "this node has not joined the cluster yet");
        }
        tokio::time::sleep(ATTEMPT_PAUSE).await;
    }
    unreachable!("attempts are not counted to their end within the age of the universe")
}

async fn ask(
    local: &LocalIdentity,
    transport: &dyn Transport,
    address: &str,
    join: &Join,
) -> Result<Result<ChangeOutcome, MemberError>, String> {
    let member = local.member();
    let new = NewMember {
        name: member.name.clone(),
        peer_addr: member.peer_addr.clone(),
        client_url: Some(member.client_url.clone()),
        zone: Some(member.zone.clone()),
        votes: join.votes,
        replaces: join.replaces.clone().map(MemberRef::Name),
        ..NewMember::default()
    };
    request_through(transport, address, local.cluster(), &Change::Add(new)).await
}

/// Gives an order to a node, which passes it on if it does not lead. An error outside means that there was no answer.
pub(super) async fn request_through(
    transport: &dyn Transport,
    address: &str,
    cluster: Option<ClusterId>,
    change: &Change,
) -> Result<Result<ChangeOutcome, MemberError>, String> {
    let order = ChangeRequest {
        cluster,
        to: None,
        change: change.clone(),
        options: ChangeOptions::default(),
        timeout_ms: u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
    };
    let call = transport.ask_anybody(address, Channel::Forward, encode(&order), clock::now() + REQUEST_TIMEOUT);
    let answer = call.await.map_err(|error| error.to_string())?;
    decode(&answer)
}
