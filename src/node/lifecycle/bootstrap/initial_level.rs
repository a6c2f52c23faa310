//! The format level that a new cluster starts at.
//!
//! The coordinator determines it while all initial members are up, and appends it to each identity that it assigns.
//! Each member marks its directory with it. Any leader can then raise the level, even if a member has died since.

use futures::future::try_join_all;

use super::{CALL_TIMEOUT, FirstMembers, Request, Response, describe_decode_error};
use crate::clock;
use crate::node::datadir::directory::Identity;
use crate::node::peer_call::{MessageType, PeerRequest};
use crate::state::Level;
use crate::transport::{Channel, Transport};

/// The newest level that all members support. Fails while a member runs an outdated release.
pub(super) async fn determine(transport: &dyn Transport, others: &[(&String, &String)]) -> Result<Level, String> {
    let mut calls = Vec::new();
    for (name, address) in others {
        calls.push(supported_level(transport, name, address));
    }
    Ok(try_join_all(calls).await?.into_iter().fold(Level::NEWEST, Level::min))
}

/// Sends the probe of `cluster::probes`, which every release answers before it has an identity.
async fn supported_level(transport: &dyn Transport, name: &str, address: &str) -> Result<Level, String> {
    let probe = MessageType::Probe.encode(&[0_u8; 8]);
    let reply = transport.ask_anybody(address, Channel::Control, probe, clock::now() + CALL_TIMEOUT).await;
    let reply = reply.map_err(|error| format!("{name} at {address}: {error}"))?;
    match MessageType::Probe.decode::<([u8; 8], Level)>(&reply) {
        Ok(((_, level), _)) if level >= Level::LOWEST_SERVED => Ok(level),
        _ => Err(format!("{name} at {address}: it runs a release before 0.4.0; upgrade it")),
    }
}

/// Assigns an identity and the initial level to the node at `address`, as one of the `members`.
pub(super) async fn assign(
    transport: &dyn Transport,
    address: &str,
    identity: Identity,
    level: Level,
    members: &FirstMembers,
) -> Result<Response, String> {
    let request = Request::Adopt(identity);
    let message = Request::TYPE.encode(&(&request, level, members));
    let reply = transport.ask_anybody(address, request.channel(), message, clock::now() + CALL_TIMEOUT).await;
    Request::decode_response(&reply.map_err(|error| error.to_string())?).map_err(describe_decode_error)
}

/// The level after a [`Request::Adopt`]. A join has none.
pub(super) fn read(message: &[u8]) -> Level {
    Request::TYPE.decode::<(Request, Level)>(message).map_or(Level::FIRST, |((_, level), _)| level)
}

/// The initial members after that level. Neither a join nor 0.4.0 sends them.
pub(super) fn read_members(message: &[u8]) -> Option<FirstMembers> {
    Request::TYPE.decode::<(Request, Level, FirstMembers)>(message).ok().map(|((.., members), _)| members)
}
