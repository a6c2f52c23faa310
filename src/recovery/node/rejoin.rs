//! `quorate node rejoin`: makes this node a member of the cluster that a recovery has created on another node.
//!
//! The command chooses the cluster, saves the writes that it lacks, and leaves a request in the data directory. The
//! node moves its old data aside when that cluster has admitted it.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use super::check::{self, Check};
use super::nodes::{self, Nodes};
use super::site::Site;
use crate::encryption::DataFile;
use crate::host::data_files::UNRECOVERED;
use crate::migrate::formats::Format;
use crate::migrate::formats::write::{WriteError, Writer};
use crate::node::{self, Ancestor, NodeDescription, RecoverySource, Relation, StoredMember, Successor, Survivor};
use crate::raft::LogConfig;
use crate::recovery::error::Error;
use crate::state::{Change, RangeRead, StateReader};
use crate::types::{ClusterId, Key, KeyRange, Revision};

/// The result of a rejoin.
#[derive(Debug)]
pub(crate) struct Rejoined {
    pub(crate) cluster: ClusterId,
    /// Whether the node belonged to that cluster before this run.
    pub(crate) was_member: bool,
    /// Whether the node had the data of another cluster.
    pub(crate) had_data: bool,
    /// What the old data has and the cluster lacks, or why that is unknown. `None` if this run has not read old data.
    pub(crate) unrecovered: Option<Result<Unrecovered, String>>,
    /// The files with such writes from earlier runs.
    pub(crate) saved_earlier: Vec<PathBuf>,
    /// `None` if the operator must start the node.
    pub(crate) check: Option<Check>,
}

/// Joins the recovered cluster, and checks the result. `via` is the peer address of one of its members.
pub(crate) async fn rejoin(site: &Site<'_>, via: Option<&str>) -> Result<Rejoined, Error> {
    if node::has_unfinished_swap(&site.data_dir) {
        return Err(Error::refused(
            "a recovery on this node was interrupted; nothing was changed. Run that command again to finish it",
        ));
    }
    site.unlock()?;
    let stored = site.stored_member()?;
    let successor = stored.as_ref().and_then(|stored| Successor::read(&site.data_dir, stored.cluster));
    // A first member that has bootstrapped again knows its real cluster only from that one's call.
    let original = successor.filter(|successor| successor.relation == Relation::Original);
    let nodes = Nodes::ask(site, stored.as_ref(), via.or(original.as_ref().map(|original| &*original.address))).await;
    let original = original.filter(|original| nodes.of(original.cluster).any(nodes::serves));
    let cluster = match &original {
        Some(original) => original.cluster,
        None => choose(&nodes, stored.as_ref(), via)?,
    };
    let saved_earlier = earlier_files(&site.data_dir);
    let mut unrecovered = None;
    let was_member = stored.as_ref().is_some_and(|stored| stored.cluster == cluster);
    // A member that does not serve may be corrupt, or may have been removed. The node finds that out when it starts.
    let is_done = was_member && nodes.own().is_some_and(nodes::serves);
    if !is_done && node::requested_join(&site.data_dir) != Some(cluster) {
        let addresses: Vec<String> = nodes.of(cluster).map(|node| node.peer_addr.clone()).collect();
        site.stop()?;
        if let Some(stored) = stored.as_ref().filter(|_| !was_member) {
            // Corrupt data must not keep the node out. It is kept in any case.
            let recovered = match original {
                Some(_) => Some(Ancestor { cluster: stored.cluster, end: None, revision: Some(Revision::ZERO) }),
                None => recovered_part(&nodes, cluster, stored.cluster),
            };
            unrecovered = Some(Box::pin(save_unrecovered(&site.data_dir, stored.cluster, recovered)).await);
        }
        node::request_join(&site.data_dir, cluster, &addresses)?;
    }
    let check = match site.enable()? {
        true => Some(Box::pin(check::run(site, cluster, stored.as_ref(), false)).await?),
        false => None,
    };
    Ok(Rejoined { cluster, was_member, had_data: stored.is_some() && !was_member, unrecovered, saved_earlier, check })
}

/// The part of the history of `old` that `cluster` has.
fn recovered_part(nodes: &Nodes, cluster: ClusterId, old: ClusterId) -> Option<Ancestor> {
    let parts = nodes.of(cluster).flat_map(|node| &node.ancestors).filter(|ancestor| ancestor.cluster == old);
    parts.copied().max_by_key(|part| (part.end, part.revision))
}

/// The cluster that this node should belong to, which may be its own. It is never an older one.
fn choose(nodes: &Nodes, stored: Option<&StoredMember>, via: Option<&str>) -> Result<ClusterId, Error> {
    let serving = || nodes.all.iter().filter(|node| nodes::serves(node));
    let is_asked = |node: &&NodeDescription| via.is_none_or(|via| node.peer_addr == via);
    // A recovery raises the revision, so the newest cluster has the highest one.
    let newest = serving().filter(is_asked).max_by_key(|node| revision(node));
    let Some((node, cluster)) = newest.and_then(|node| Some((node, node.cluster?))) else {
        return Err(none_serves(nodes, via));
    };
    let Some(stored) = stored else { return Ok(cluster) };
    let own_revision = nodes.own().and_then(|own| own.state.as_ref()).map(|state| state.revision);
    let name = &node.name;
    // A member that has just joined may not know its cluster's parent yet.
    let parent = nodes.of(cluster).find_map(|member| member.parent);
    // Of two recoveries of one cluster, the later one may hold back, although it has the higher revision.
    let is_idle_sibling = parent == stored.parent && !nodes.own().is_some_and(nodes::serves);
    let is_undecided = (own_revision.is_none() || is_idle_sibling) && Some(cluster) != stored.parent;
    match (parent, own_revision) {
        (Some(_), _) if cluster == stored.cluster => Ok(cluster),
        (None, _) if stored.parent.is_none() => Err(Error::refused(format!(
            "{name} serves cluster {cluster}, which no recovery has created; nothing was changed. First run \
             'quorate node recover' on one node"
        ))),
        (Some(parent), _) if parent == stored.cluster => Ok(cluster),
        (Some(_), _) if recovered_part(nodes, cluster, stored.cluster).is_some() => Ok(cluster),
        (Some(_), Some(own)) if revision(node) > own => Ok(cluster),
        (Some(_), _) if is_undecided => via.map(|_| cluster).ok_or_else(|| {
            Error::refused(format!(
                "{name} serves cluster {cluster}, which was not recovered from this node's cluster {}; nothing was \
                 changed. If it is the right one, run: quorate node rejoin {}",
                stored.cluster, node.peer_addr
            ))
        }),
        _ => Err(Error::refused(format!(
            "{name} serves cluster {cluster}, which is older than this node's cluster {}; nothing was changed. Start this \
             node, and run this command on {name} instead",
            stored.cluster
        ))),
    }
}

fn none_serves(nodes: &Nodes, via: Option<&str>) -> Error {
    let has_sibling = |node: &&NodeDescription| {
        let is_sibling = |other: &NodeDescription| other.parent == node.parent && other.cluster != node.cluster;
        node.parent.is_some() && nodes.all.iter().any(is_sibling)
    };
    let siblings = nodes::names(nodes.all.iter().filter(has_sibling));
    if !siblings.is_empty() && !nodes.all.iter().any(nodes::serves) {
        return Error::refused(format!(
            "{} were recovered separately, and none serves; nothing was changed. Stop all but one, and restart that \
             one. Then run on the others, with its peer address: quorate node rejoin HOST:PORT",
            siblings.join(", ")
        ));
    }
    let place = via.map_or_else(|| "the addresses that this node knows".to_owned(), str::to_owned);
    Error::unavailable(format!(
        "no cluster serves at {place}; nothing was changed. If one serves elsewhere, give a member's peer address: \
         quorate node rejoin HOST:PORT. If none does, first run 'quorate node recover' on one node"
    ))
}

fn revision(node: &NodeDescription) -> Revision {
    node.state.as_ref().map(|state| state.revision).unwrap_or_default()
}

/// The most records, and the most bytes, that are read at a time.
const PAGE_RECORDS: usize = 1_000;
const PAGE_BYTES: usize = 4 << 20;

/// What only the old cluster has.
#[derive(Debug)]
pub(crate) struct Unrecovered {
    /// The number of revisions, except those of which a compaction has left nothing. `None` if it is unknown which
    /// ones the new cluster has, so that all keys are saved.
    pub(crate) writes: Option<usize>,
    /// The file with the last value of each key that was written, for `import`, and the number of these keys.
    pub(crate) saved: Option<(PathBuf, usize)>,
    pub(crate) deleted: BTreeSet<Key>,
}

/// Reads the stopped member of `cluster` in `dir`. The error says why its data can't be read or saved.
///
/// The file is in the data directory, so it is encrypted if that is.
pub(super) async fn save_unrecovered(
    dir: &Path,
    cluster: ClusterId,
    recovered: Option<Ancestor>,
) -> Result<Unrecovered, String> {
    let source = Survivor::open(dir, LogConfig::default()).await.map_err(|error| error.to_string())?;
    let RecoverySource::Survivor(survivor) = source else { return Err("a recovery is unfinished".to_owned()) };
    let path = dir.join(format!("{}{cluster}.jsonl", UNRECOVERED.name));
    let saved = survivor.read_unrecovered(recovered, |state, shared| write_file(state, shared, &path)).await;
    let nothing = || Ok(Unrecovered { writes: Some(0), saved: None, deleted: BTreeSet::new() });
    let saved = saved.map_err(|error| error.to_string())?.unwrap_or_else(nothing);
    saved.map_err(|error| format!("can't write {}: {error}", path.display()))
}

/// The files that earlier runs have saved.
pub(super) fn earlier_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let saved = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(UNRECOVERED.name.as_bytes()));
    Vec::from_iter(saved.map(|entry| entry.path()).collect::<BTreeSet<_>>())
}

fn write_file(state: &StateReader, shared: Option<Revision>, path: &Path) -> io::Result<Unrecovered> {
    let after = shared.unwrap_or_default();
    let (mut revisions, deleted) = shared.map(|after| read_history(state, after)).transpose()?.unwrap_or_default();
    let mut writer = Writer::new(Format::Jsonl, BufWriter::new(DataFile::create(path)?))?;
    let view = state.view();
    let mut read =
        RangeRead { limit: PAGE_RECORDS, bytes_max: PAGE_BYTES, keys_only: false, ..RangeRead::keys(KeyRange::all()) };
    loop {
        let page = view.range(&read).map_err(io::Error::other)?;
        for record in page.records.iter().filter(|record| record.meta.mod_revision > after) {
            revisions.insert(record.meta.mod_revision);
            let written = writer.put(record.key.as_bytes(), &record.value, record.meta.lease.get());
            written.map_err(|error| match error {
                WriteError::Failed(error) => error,
                WriteError::Unsupported(error) => io::Error::other(error.to_string()),
            })?;
        }
        let Some(last) = page.records.last().filter(|_| page.more) else { break };
        read.range = KeyRange::new([last.key.as_bytes(), &b"\0"[..]].concat(), None).map_err(io::Error::other)?;
    }
    let count = writer.written();
    Ok(Unrecovered {
        writes: shared.map(|_| revisions.len()),
        saved: finish(writer.finish()?, path.to_owned(), count)?,
        deleted,
    })
}

/// The revisions after `after`, and the keys whose last change among them is a deletion.
fn read_history(state: &StateReader, mut after: Revision) -> io::Result<(BTreeSet<Revision>, BTreeSet<Key>)> {
    let mut revisions = BTreeSet::new();
    let mut deleted = BTreeSet::new();
    after = after.max(state.applied().compacted);
    while after < state.applied().revision {
        let page = state.changes_after(after, PAGE_RECORDS, PAGE_BYTES).map_err(io::Error::other)?;
        let (records, end) = page.map_err(io::Error::other)?;
        for record in records {
            revisions.insert(record.revision);
            match record.change {
                Change::Delete => deleted.insert(record.key),
                Change::Put { .. } => deleted.remove(&record.key),
            };
        }
        after = end;
    }
    Ok((revisions, deleted))
}

/// Makes a file durable, or removes it if it has no key.
fn finish(out: BufWriter<DataFile>, path: PathBuf, keys: usize) -> io::Result<Option<(PathBuf, usize)>> {
    let mut file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    if keys == 0 {
        return std::fs::remove_file(&path).map(|()| None);
    }
    file.flush()?;
    file.sync_all()?;
    Ok(Some((path, keys)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::node::nodes::tests::{id, member, nodes};

    #[test]
    fn a_second_recovery_of_the_same_cluster_can_be_given_up() {
        let own = NodeDescription { parent: Some(id(1)), ..member("n1", 3, false) };
        let stored = StoredMember { name: "n1".into(), cluster: id(3), parent: own.parent, peer_addrs: Vec::new() };
        let chosen = |serves: bool, via: Option<&str>| {
            choose(&nodes(&[own.clone(), member("n2", 2, serves)]), Some(&stored), via)
        };
        assert!(chosen(false, None).unwrap_err().message.starts_with("n1, n2 were recovered separately"));
        assert!(chosen(true, None).unwrap_err().message.ends_with("quorate node rejoin n2"));
        assert_eq!(chosen(true, Some("n2")), Ok(id(2)));
    }

    #[test]
    fn a_node_joins_only_a_newer_recovered_cluster() {
        let old = member("n3", 1, true);
        let recovered = member("n2", 2, true);
        for (running, own, via, expected) in [
            (vec![old.clone(), recovered.clone()], Some(1), None, Ok(2)),
            (vec![old.clone(), recovered.clone()], None, None, Ok(2)),
            (vec![old.clone(), recovered.clone()], Some(2), None, Ok(2)),
            (vec![old.clone()], Some(1), None, Err("no recovery has created")),
            (vec![member("n2", 2, false)], Some(1), None, Err("no cluster serves")),
            (vec![recovered.clone()], Some(1), Some("n3"), Err("no cluster serves at n3")),
            (vec![old.clone()], Some(2), None, Err("is older")),
            (vec![old, recovered.clone()], Some(2), Some("n3"), Err("is older")),
            (vec![recovered.clone()], Some(3), Some("n2"), Err("is older")),
            (vec![recovered, member("n1", 4, false)], Some(4), Some("n2"), Err("is older")),
            (vec![member("n2", 3, true), member("n1", 1, false)], Some(1), None, Ok(3)),
            (vec![member("n2", 3, true)], Some(1), None, Err("run: quorate node rejoin n2")),
            (vec![member("n2", 3, true)], Some(1), Some("n2"), Ok(3)),
        ] {
            let stored = own.map(|cluster| StoredMember {
                name: "n1".into(),
                cluster: id(cluster),
                parent: member("n1", cluster, true).parent,
                peer_addrs: Vec::new(),
            });
            match (choose(&nodes(&running), stored.as_ref(), via), expected) {
                (Ok(cluster), Ok(expected)) if cluster == id(expected) => {}
                (Err(error), Err(text)) if error.message.contains(text) => {}
                other => panic!("{other:?} for cluster {own:?}, via {via:?}, with {running:?}"),
            }
        }
    }
}
