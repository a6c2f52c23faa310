//! Why a peer message was rejected.
//!
//! Every release sends the reason as text. It becomes a [`PeerRefusal`] when it is decoded, so no other code reads it.

use serde::{Deserialize, Serialize};

use crate::replica::space::NO_SPACE;

/// How the texts of `MessageError::OtherNode` and `MessageError::OtherCluster` begin.
const MISDIRECTED: [&str; 2] = ["the message is for node ", "the message is from cluster "];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "String", into = "String")]
pub(in crate::raft) enum PeerRefusal {
    /// The recipient's disk is too full for the entries or the snapshot.
    #[error("{}", NO_SPACE)]
    NoSpace,
    /// The request has reached another node than its recipient.
    #[error("{0}")]
    Misdirected(String),
    #[error("{0}")]
    Other(String),
}

impl From<String> for PeerRefusal {
    fn from(text: String) -> Self {
        if text == NO_SPACE {
            Self::NoSpace
        } else if MISDIRECTED.iter().any(|start| text.starts_with(start)) {
            Self::Misdirected(text)
        } else {
            Self::Other(text)
        }
    }
}

impl From<&str> for PeerRefusal {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<PeerRefusal> for String {
    fn from(refusal: PeerRefusal) -> Self {
        refusal.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_releases_are_recognized_and_sent_unchanged() {
        let other_node = "the message is for node 2, this is node 1";
        let other_cluster = "the message is from cluster 8, this is cluster 7";
        for (text, refusal) in [
            ("this member's disk is nearly full; free disk space on it", PeerRefusal::NoSpace),
            (other_node, PeerRefusal::Misdirected(other_node.to_owned())),
            (other_cluster, PeerRefusal::Misdirected(other_cluster.to_owned())),
            ("the file is corrupt", PeerRefusal::Other("the file is corrupt".to_owned())),
        ] {
            let bytes = postcard::serialize_with_flavor(text, Vec::new()).unwrap();
            assert_eq!(postcard::from_bytes::<PeerRefusal>(&bytes).unwrap(), refusal);
            assert_eq!(postcard::serialize_with_flavor(&refusal, Vec::new()).unwrap(), bytes);
        }
    }
}
