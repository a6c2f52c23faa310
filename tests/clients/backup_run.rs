//! `backup run --wait` follows a change of the archiver.

use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;

use crate::fake::{self, Server};

#[apply(concurrent_test!)]
fn a_requested_snapshot_is_requested_again_from_a_new_archiver() {
    // Node 1 accepts the first request, and stops archiving before it uploads. Node 2 uploads at the second request.
    let runs = AtomicU64::new(0);
    let server = Server::start(move |_, request| {
        if request.method == "POST" {
            let node = runs.fetch_add(1, Ordering::SeqCst) + 1;
            return fake::json(202, &json!({ "name": "main", "node": node }).to_string());
        }
        let revision = if runs.load(Ordering::SeqCst) < 2 { 5 } else { 9 };
        let backup = json!({
            "name": "main", "url": "s3://bucket", "encrypted": true, "durable": true, "active": 2, "candidates": [1, 2],
            "full": { "revision": revision, "time_unix_ms": revision, "bytes": 100 }, "full_under_way": false,
            "objects": 1, "bytes": 100, "troubles": [], "origin": "api", "errors": 0,
        });
        fake::json(200, &json!({ "backups": [backup] }).to_string())
    });
    let arguments = ["backup", "run", "main", "--wait", "--endpoint", &server.url];
    let output = Command::new(env!("CARGO_BIN_EXE_quorate")).env_clear().args(arguments).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "archived at revision 9, 100 bytes\n", "{output:?}");
}
