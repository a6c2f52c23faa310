//! Revisions never go back across restores and recoveries.
//!
//! The real binary works on a copy of the simulated archive. It restores the latest point, recovers the result as
//! another cluster, and then restores an earlier point. The archive does not record the revisions of these new
//! clusters.

use std::path::Path;
use std::process::Command;

use futures::TryStreamExt as _;
use object_store::ObjectStoreExt as _;
use serde_json::Value;

use super::Violation;
use super::reference::Summary;
use crate::sim::store::Store;

const NAME: &str = "revisions never go back";

pub(super) async fn copy_archive(store: &Store, home: &Path) -> object_store::Result<()> {
    let objects = store.sound();
    for object in objects.list(None).try_collect::<Vec<_>>().await? {
        let path = home.join("copy").join(object.location.as_ref());
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("a writable folder");
        std::fs::write(path, objects.get(&object.location).await?.bytes().await?).expect("a writable folder");
    }
    Ok(())
}

/// `points` are log indexes with their true states, the newest first.
pub(super) fn check(home: &Path, points: [(u64, Summary); 2]) -> Result<(), Violation> {
    let mut revisions = vec![Some(points[0].1.revision.get())];
    for (nth, (index, state)) in points.into_iter().enumerate() {
        let node = format!("--data-dir new{nth} --name n1 --peer-addr 127.0.0.1:1");
        let restored = run(home, &format!("restore --to-index {index} {node} --from"), &[&home.join("copy")])?;
        if restored["state_hash"] != format!("{:032x}", state.hash) {
            return Err(Violation::new("a restore gives the true state", format!("{restored}, not {state:?}")));
        }
        revisions.push(restored["revision"].as_u64());
        if nth == 0 {
            let files = std::fs::read_dir(home.join("new0/snapshots")).expect("it was restored").flatten();
            let snapshot =
                files.map(|file| file.path()).find(|path| path.extension().is_some_and(|end| end == "snapshot"));
            let line = "recover --as-new-cluster --data-dir recovered --name n1 --peer-addr 127.0.0.1:1 --from";
            revisions.push(run(home, line, &[&snapshot.expect("a new cluster has one")])?["revision"].as_u64());
        }
    }
    match revisions.is_sorted_by(|earlier, later| earlier < later) {
        true => Ok(()),
        false => Err(Violation::new(NAME, format!("the cluster and its successors had {revisions:?}"))),
    }
}

fn run(home: &Path, line: &str, paths: &[&Path]) -> Result<Value, Violation> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.current_dir(home).env_clear().args(line.split(' ')).args(paths).args([
        "--rehearse",
        "--yes",
        "--output",
        "json",
    ]);
    let output = command.output().expect("the program is built");
    let result = serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success());
    result.ok_or_else(|| Violation::new(NAME, format!("{line}: {}", String::from_utf8_lossy(&output.stderr))))
}
