//! How a node describes itself to the recovery commands, which call its peer port with a node's certificate.
//!
//! ```text
//! 0xFD | version (1) | nothing, or postcard of MemberState
//! ```
//!
//! The caller need not be a member, so the response has no keys, values or secrets.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::clock;
use crate::node::archiving::Archiving;
use crate::node::context::Context;
use crate::node::datadir::lineage::Ancestor;
use crate::node::lifecycle::bootstrap::{Request, Response, ask_with_profile};
use crate::node::peer_call::{MessageType, PeerRequest, call_any};
use crate::raft::{FormerMembers, WitnessLocation};
use crate::transport::{Channel, Transport};
use crate::types::{ClusterId, LogPosition, Revision};

/// How long a member tries to prove that it serves.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// What the node at a peer address reports.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeDescription {
    /// Its name, or its address while it is starting.
    pub(crate) name: String,
    pub(crate) peer_addr: String,
    /// `None` while the node has no identity.
    pub(crate) cluster: Option<ClusterId>,
    /// The cluster from whose data its cluster was recovered or restored.
    pub(crate) parent: Option<ClusterId>,
    /// That cluster, and those that earlier recoveries have replaced.
    pub(crate) ancestors: Vec<Ancestor>,
    /// The number of the parent's voters. Only the node that was recovered knows it, for a week.
    pub(crate) former_voters: usize,
    /// `None` before its Raft runs, and for a release before 0.4.0.
    pub(crate) state: Option<MemberState>,
}

/// The part of a description that needs a running member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberState {
    /// Why the member does not serve; `None` if it does.
    pub(crate) not_ready: Option<String>,
    pub(crate) revision: Revision,
    pub(crate) last_entry: Option<LogPosition>,
    pub(crate) members: Vec<ListedMember>,
    pub(crate) witness: Option<WitnessLocation>,
    /// The parent's witness. Only the node that was recovered knows it.
    pub(crate) former_witness: Option<WitnessLocation>,
    /// The stored declarations of the backup targets.
    pub(crate) declarations: Vec<Vec<u8>>,
    pub(crate) suspended_targets: Vec<String>,
    pub(crate) paused_syncs: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedMember {
    pub(crate) name: String,
    pub(crate) peer_addr: String,
    pub(crate) votes: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Describe;

impl PeerRequest for Describe {
    const TYPE: MessageType = MessageType::Describe;
    type Address = ();
    type Response = MemberState;
    const CHANNEL: Channel = Channel::Forward;
}

/// Asks the node at a peer address. Fails with the reason if no node responds there.
pub(crate) async fn describe_node(transport: &dyn Transport, peer_addr: &str) -> Result<NodeDescription, String> {
    let (response, profile) = ask_with_profile(transport, peer_addr, &Request::Probe, None).await?;
    let (name, cluster) = match response {
        Response::Identified { member, identity, .. } => (member.name, Some(identity.cluster)),
        Response::Pristine { member, .. } => (member.name, None),
        _ => (peer_addr.to_owned(), profile.cluster),
    };
    let state = match cluster {
        Some(_) => {
            call_any(transport, peer_addr, &Describe, clock::now() + CALL_TIMEOUT).await.ok().and_then(Result::ok)
        }
        None => None,
    };
    Ok(NodeDescription {
        name,
        peer_addr: peer_addr.to_owned(),
        cluster,
        parent: profile.lineage.parent,
        ancestors: profile.lineage.ancestors().collect(),
        former_voters: profile.former_members.map_or(0, |former| former.voters),
        state,
    })
}

/// Responds to [`describe_node`].
pub(in crate::node) async fn handle(context: &Context, archiving: &Archiving, request: &[u8]) -> Option<Bytes> {
    Describe::decode(request).ok()?;
    let raft = context.started()?;
    let not_ready = Box::pin(context.ready(clock::now() + READY_TIMEOUT)).await.err();
    let applied = raft.reader().applied();
    let members = raft.status().members().into_iter();
    let paused = applied.mirrors.iter().filter(|(_, mirror)| mirror.is_paused);
    Some(Describe::encode_response(&MemberState {
        not_ready,
        revision: applied.revision,
        last_entry: raft.last_entry(),
        members: members
            .map(|(_, member, votes)| ListedMember { name: member.name, peer_addr: member.peer_addr, votes })
            .collect(),
        witness: raft.witness().map(|(_, location)| location),
        former_witness: FormerMembers::read_witness(context.local.directory().path()),
        declarations: applied.targets.iter().map(|(_, declaration)| declaration.to_vec()).collect(),
        suspended_targets: archiving.suspended_targets(),
        paused_syncs: paused.map(|(name, _)| name.to_owned()).collect(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::peer_call::tests::{assert_request, assert_response};

    #[test]
    fn the_bytes_of_a_description_are_stable() {
        assert_request((), Describe, Channel::Forward, b"\xFD\x01");
        let state = MemberState {
            revision: Revision::new(9),
            members: vec![ListedMember { name: "n".into(), peer_addr: "a".into(), votes: true }],
            paused_syncs: vec!["s".into()],
            ..MemberState::default()
        };
        assert_response::<Describe>(state, b"\xFD\x01\x00\x09\x00\x01\x01n\x01a\x01\x00\x00\x00\x00\x01\x01s");
    }
}
