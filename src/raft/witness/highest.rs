//! Persists the highest number of the series, and exchanges it with the voters. The store alone can't show that its
//! newest objects were deleted.
//!
//! The file `snapshots/highest.witness` holds `FOLDER NUMBER`. No write to the series waits for it.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use futures::future::join_all;

use super::series::Series;
use crate::host;
use crate::raft::config::TICK;
use crate::raft::context::RaftContext;
use crate::raft::membership::quorum::voters;
use crate::raft::peer::messages::{Request, Response};
use crate::transport::Channel;
use crate::types::{Member, NodeId};

const FILE: &str = host::data_files::WITNESS_HIGHEST.name;
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The saved number for the witness in `folder`, or 0.
pub(super) async fn load(dir: &Path, folder: &str) -> u64 {
    let path = dir.join(FILE);
    let read = async {
        let text = host::blocking(move || fs::read_to_string(path)).await??;
        let (saved_folder, number) = text.trim_end().split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
        if saved_folder == folder { number.parse().map_err(io::Error::other) } else { Ok(0) }
    };
    read.await.unwrap_or_else(|error: io::Error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(file = FILE, %error, "can't read the witness's highest number; asking the other voters");
        }
        0
    })
}

pub(super) async fn keep_saved(dir: &Path, folder: &str, series: &Series, mut saved: u64) {
    loop {
        tokio::time::sleep(TICK).await;
        let highest = series.highest();
        if highest == saved {
            continue;
        }
        let dir = dir.to_owned();
        let text = format!("{folder} {highest}\n");
        let result = host::blocking(move || host::replace_file(&dir, FILE, text.as_bytes())).await;
        match result.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => saved = highest,
            Err(error) => {
                tracing::warn!(file = FILE, %error, "can't save the witness's highest number");
                tokio::time::sleep(SAVE_RETRY_DELAY).await;
            }
        }
    }
}

pub(super) async fn exchange(node: &RaftContext, witness: NodeId, series: &Series) {
    loop {
        let membership = node.leadership.membership();
        let mut calls = Vec::new();
        for (id, member) in voters(&membership) {
            calls.extend((id != node.peers.me).then(|| ask(node, witness, id, member)));
        }
        series.raise_highest(join_all(calls).await.into_iter().flatten().max().unwrap_or(0));
        tokio::time::sleep(EXCHANGE_INTERVAL).await;
    }
}

async fn ask(node: &RaftContext, witness: NodeId, id: NodeId, member: &Member) -> Option<u64> {
    let timeout = node.peers.contacts.call_timeout(id);
    match node.peers.call_located(id, member, Channel::Control, &Request::WitnessHighest(witness), timeout).await {
        Ok(Response::WitnessHighest(number)) => Some(number),
        Ok(_) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_intact_file_of_the_same_witness_counts() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path(), "w").await, 0);
        for (text, expected) in [("w 7\n", 7), ("replaced 7\n", 0), ("w x\n", 0), ("", 0)] {
            fs::write(dir.path().join(FILE), text).unwrap();
            assert_eq!(load(dir.path(), "w").await, expected, "{text}");
        }
    }
}
