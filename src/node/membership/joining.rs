//! The joining node's side of a join: asks existing members to add it, until one does.
//!
//! The node tries the given addresses in turn. The member that responds forwards the request to the leader, which calls
//! the node back, assigns its id and replicates the log to it.
//!
//! Temporary failures are retried, also after a crash. A permanent refusal ends the start with the leader's error,
//! unless there is another kind of join request to try. A node of another cluster, such as an old member after a
//! recovery, is skipped, unless all addresses lead to such nodes. A node that is not admitted waits without a time limit,
//! because an operator can add only a node that runs.

use std::sync::Arc;
use std::time::Duration;

use super::conflict::ConflictKind;
use super::{
    Change, ChangeOptions, ChangeOutcome, ChangeRequest, Evidence, MemberError, MemberRef, NewMember,
    describe_decode_error,
};
use crate::clock;
use crate::node::lifecycle::bootstrap::{BootstrapError, LocalIdentity};
use crate::node::peer_call::call_any;
use crate::transport::Transport;
use crate::types::ClusterId;

/// How long one join request may take: the leader calls this node twice and commits two entries meanwhile.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Pause between attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(500);

/// A warning with the reasons is logged once per this many failed attempts.
const ATTEMPTS_PER_NOTICE: u32 = 10;

/// A node that is not admitted repeats that in its log once per this many attempts: about once a minute.
const ATTEMPTS_PER_REFUSAL_NOTICE: u32 = 120;

/// How a node joins an existing cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    /// Peer addresses of members, to be asked in this order.
    pub addresses: Vec<String>,
    /// Whether the node becomes a voter once it has caught up.
    pub votes: bool,
    /// The name of the member that it then replaces. A member that lost its data gives its own name, and gets its old
    /// role.
    pub replaces: Option<String>,
}

impl Join {
    /// The request of a node that was a member, or may still be one. It keeps its role.
    pub(in crate::node) fn returning(addresses: Vec<String>, name: &str) -> Self {
        Self { addresses, votes: true, replaces: Some(name.to_owned()) }
    }
}

/// Why a node has not joined. Each variant holds a [`BootstrapError::NotTaken`].
#[derive(Debug, thiserror::Error)]
pub(in crate::node) enum JoinError {
    /// The leader has refused the node's id, because that member was removed.
    #[error(transparent)]
    Removed(BootstrapError),
    /// Any other failure. It can be transient: a stale name may have led this node's request, or the leader's probe, to
    /// the wrong node.
    #[error(transparent)]
    Other(BootstrapError),
}

impl From<JoinError> for BootstrapError {
    fn from(error: JoinError) -> Self {
        let (JoinError::Removed(error) | JoinError::Other(error)) = error;
        error
    }
}

/// Asks to join until the node is added, or until `timeout` if there is one. If a request is refused, the next one in
/// `requests` is tried.
pub(in crate::node) async fn join(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    requests: &[Join],
    timeout: Option<Duration>,
) -> Result<(), JoinError> {
    let had_identity = local.identity().is_some();
    let not_taken = |why: String| BootstrapError::NotTaken { name: local.member().name.clone(), why };
    let not_joined = |why: String| JoinError::Other(not_taken(why));
    let [join, others @ ..] = requests else { return Err(not_joined("it knows no other member".into())) };
    let mut until = timeout.map(|timeout| clock::now() + timeout);
    for attempt in 1_u32.. {
        let mut reasons = Vec::new();
        // The number of addresses at which a member of this node's cluster may be.
        let mut candidates = join.addresses.len();
        let mut refusal = None;
        for address in &join.addresses {
            match ask(local, &**transport, local.cluster(), address, join).await {
                Ok(Ok(_)) if local.identity().is_some() => {
                    local.record_membership(&join.addresses);
                    return Ok(());
                }
                Ok(Ok(_)) => return Err(not_joined(another_process(local))),
                Ok(Err(error)) if ConflictKind::of(&error) == Some(ConflictKind::OtherCluster) && candidates > 1 => {
                    candidates -= 1;
                    reasons.push(format!("{address}: {error}"));
                }
                Ok(Err(error)) if ConflictKind::of(&error) == Some(ConflictKind::NotAdmitted) => {
                    refusal = Some(error.to_string());
                }
                Ok(Err(error @ (MemberError::Conflict(_) | MemberError::UnknownMember { .. }))) => {
                    if others.is_empty() {
                        return Err(match ConflictKind::of(&error) {
                            Some(ConflictKind::Removed) => JoinError::Removed(not_taken(error.to_string())),
                            _ => not_joined(error.to_string()),
                        });
                    }
                    tracing::info!(%error, "asking to join as a new member");
                    return Box::pin(self::join(local, transport, others, timeout)).await;
                }
                Ok(Err(error)) => reasons.push(format!("{address}: {error}")),
                Err(why) => reasons.push(format!("{address}: {why}")),
            }
            // The node got an id, from an operator's request or a partly completed attempt. `continue_joining` does the
            // rest.
            if !had_identity && local.identity().is_some() {
                return Ok(());
            }
        }
        let is_new = local.note_refusal(refusal.as_deref());
        if let Some(why) = refusal {
            // The operator may take days, and the cluster may be without a leader at times.
            until = None;
            if is_new || attempt % ATTEMPTS_PER_REFUSAL_NOTICE == 0 {
                tracing::warn!(why, "this node waits to be admitted");
            }
        } else if until.is_some_and(|until| clock::now() >= until) {
            let mut why = reasons.join("; ");
            if candidates < join.addresses.len() {
                why += ". If that cluster was recovered from this node's, run 'quorate node rejoin'";
            }
            return Err(not_joined(format!(
                "{why}. Rejoining needs a majority of the other members: start them, then start this node again. If \
                 too many of them are lost as well, leave all directories as they are, and see \"The quorum is lost\" \
                 in docs/operate/recovery.md"
            )));
        } else if attempt % ATTEMPTS_PER_NOTICE == 0 {
            tracing::warn!(why = reasons.join("; "), "this node has not joined the cluster yet");
        }
        tokio::time::sleep(ATTEMPT_PAUSE).await;
    }
    unreachable!("the range of attempts has no end")
}

/// Asks the member of `cluster` at `address` once. If a request is refused, the next one in `requests` is tried.
pub(in crate::node) async fn join_once(
    local: &LocalIdentity,
    transport: &dyn Transport,
    cluster: ClusterId,
    address: &str,
    requests: &[Join],
) -> Result<(), String> {
    let mut refusal = String::new();
    local.note_refusal(None);
    for join in requests {
        match ask(local, transport, Some(cluster), address, join).await? {
            Ok(_) if local.identity().is_some() => {
                local.record_membership(&join.addresses);
                return Ok(());
            }
            Ok(_) => return Err(another_process(local)),
            Err(error) if ConflictKind::of(&error) == Some(ConflictKind::NotAdmitted) => {
                local.note_refusal(Some(&error.to_string()));
                return Err(error.to_string());
            }
            Err(error @ (MemberError::Conflict(_) | MemberError::UnknownMember { .. })) => {
                tracing::debug!(%error, replaces = ?join.replaces, "a join request was refused");
                refusal = error.to_string();
            }
            Err(error) => return Err(error.to_string()),
        }
    }
    Err(refusal)
}

/// The leader has called this node's address, and reached another process that is a member.
fn another_process(local: &LocalIdentity) -> String {
    format!("another process answers at {} in its name; stop that one", local.member().peer_addr)
}

async fn ask(
    local: &LocalIdentity,
    transport: &dyn Transport,
    cluster: Option<ClusterId>,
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
    let proof = local.access().setup_proof(&new.name, &new.peer_addr);
    request_through(transport, address, cluster, &Change::Add(new), proof).await
}

/// Sends a change to a node, which forwards it to the leader if necessary. The outer error means no valid response.
pub(super) async fn request_through(
    transport: &dyn Transport,
    address: &str,
    cluster: Option<ClusterId>,
    change: &Change,
    setup_proof: Option<Vec<u8>>,
) -> Result<Result<ChangeOutcome, MemberError>, String> {
    let request = ChangeRequest {
        cluster,
        to: None,
        change: change.clone(),
        options: ChangeOptions::default(),
        timeout_ms: u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
        evidence: setup_proof.map(Evidence::SetupProof),
    };
    let response = call_any(transport, address, &request, clock::now() + REQUEST_TIMEOUT).await;
    response.map_err(|error| error.to_string())?.map_err(describe_decode_error)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use parking_lot::Mutex;

    use super::*;
    use crate::node::datadir::directory::{Directory, Identity};
    use crate::node::membership::{Quorums, other_cluster};
    use crate::node::peer_call::PeerRequest as _;
    use crate::transport::memory::Network;
    use crate::transport::{BoxFuture, Channel, PeerHandler};
    use crate::types::{Member, NodeId};

    type Answer = Result<ChangeOutcome, MemberError>;

    /// Gives its answers in turn, and repeats the last one.
    struct Answers(Mutex<Vec<Answer>>);

    impl PeerHandler for Answers {
        fn handle(&self, _channel: Channel, _request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
            let mut answers = self.0.lock();
            let response = ChangeRequest::encode_response(&answers[0]);
            if answers.len() > 1 {
                let _ = answers.remove(0);
            }
            Box::pin(std::future::ready(Some(response)))
        }
    }

    async fn join_through(nodes: Vec<Vec<Answer>>) -> Result<(), JoinError> {
        let network = Network::new();
        let dir = crate::test_support::files::store_dir().unwrap();
        let addresses: Vec<String> = (0..nodes.len()).map(|number| format!("h{number}:1")).collect();
        for (address, answers) in addresses.iter().zip(nodes) {
            network.serve(address, Arc::new(Answers(Mutex::new(answers))));
        }
        let identity =
            Identity { cluster: ClusterId::new(7), id: NodeId::new(1_004), name: "n3".into(), has_log: true };
        let directory = Arc::new(Directory::open(dir.path()).unwrap());
        let local = LocalIdentity::new(Member::default(), None, directory, Some(identity));
        let transport: Arc<dyn Transport> = Arc::new(network.endpoint("own:1"));
        let requests = [Join::returning(addresses, "n3")];
        join(&local, &transport, &requests, Some(REQUEST_TIMEOUT)).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_of_another_cluster_ends_a_join_only_if_all_addresses_are_such_nodes() {
        let foreign = || vec![Err(MemberError::Conflict(other_cluster(ClusterId::new(7), ClusterId::new(8))))];
        let busy_once = || {
            let before = Quorums { voters: 1, needed: 1, reachable: 1, zones: Vec::new() };
            let after = before.clone();
            let added = ChangeOutcome { id: None, done: true, before, after, warnings: Vec::new(), position: None };
            vec![Err(MemberError::Busy), Ok(added)]
        };
        join_through(vec![busy_once(), foreign()]).await.unwrap();
        join_through(vec![foreign(), busy_once()]).await.unwrap();

        let error = join_through(vec![foreign(), foreign()]).await.unwrap_err();
        assert!(matches!(error, JoinError::Other(_)), "{error}");
        let error = error.to_string();
        assert!(error.contains("the request is for cluster 7, this is cluster 8"), "{error}");
        assert!(!error.contains("Rejoining needs a majority"), "{error}");

        let error = join_through(vec![foreign(), vec![Err(MemberError::NoLeader)]]).await.unwrap_err().to_string();
        assert!(error.contains("run 'quorate node rejoin'"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_refusal_of_a_removed_id_proves_a_removal() {
        for (why, expected) in [
            ("n3 was member 1004 of this cluster and has been removed; ids are never reused", true),
            ("the node at h3:1 is f1, not n3; nothing was changed", false),
            ("the directory of n3 belongs to cluster 8, this is cluster 7; give it an empty one", false),
        ] {
            let error = join_through(vec![vec![Err(MemberError::Conflict(why.into()))]]).await.unwrap_err();
            assert_eq!(matches!(error, JoinError::Removed(_)), expected, "{error}");
        }
    }
}
