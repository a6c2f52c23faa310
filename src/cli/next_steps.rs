//! The commands that the operator runs after `recover` or `restore`, with the new cluster's values filled in.

use std::path::Path;

use super::failure::note;
use crate::migrate::cluster::EtcdDirectory;
use crate::node::NewCluster;
use crate::raft::Recovered;
use crate::types::Revision;
use crate::{clock, encryption};

/// Quotes a word for the shell, if needed.
fn quoted(word: &str) -> String {
    match word.chars().all(|character| character.is_ascii_alphanumeric() || "/:._-".contains(character)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// Warns if the new revision is ahead of this machine's clock. Uses standard error, so it shows with JSON output too.
pub(super) fn warn_of_clock(created: &NewCluster) {
    if created.made.as_ref().is_some_and(|made| made.revision > Revision::at_time(clock::wall())) {
        note(
            "warning: the new revision is ahead of this machine's clock, so a later recovery from other data may reuse \
             revisions. Check the clock; see docs/operate/recovery.md#revisions-after-a-recovery",
        );
    }
}

/// Whether the directory is the one that a migration in place has created inside etcd's.
fn is_migrated(data_dir: &Path) -> bool {
    data_dir.parent().map(EtcdDirectory).is_some_and(|etcd| etcd.migrated() == data_dir && etcd.marker().exists())
}

/// The first two steps in etcd mode, where a member must be added before it joins.
fn etcd_steps(others: &str) -> [String; 4] {
    [
        "1. Start it with its usual etcd flags.".to_owned(),
        format!("2. Add {others}, one at a time. Never start one with its old data."),
        "     etcdctl member add NAME --peer-urls URL".to_owned(),
        "   Move that member's whole --data-dir away, and start it with the settings that etcdctl prints.".to_owned(),
    ]
}

/// `others` are the names of the former members, if they are known.
pub(super) fn describe(created: &NewCluster, data_dir: &Path, others: &[String]) -> String {
    let absolute = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let (member, dir) = (&created.founder.member, quoted(absolute.display().to_string().trim_end_matches('/')));
    // After an interrupted attempt the member's address is unknown, so print a placeholder.
    let (name, address) =
        (&member.name, quoted(if member.peer_addr.is_empty() { "HOST:PORT" } else { &member.peer_addr }));
    let endpoint = match member.client_url.as_str() {
        "" => String::new(),
        url => format!(" --endpoint {}", quoted(url)),
    };
    let key = if encryption::keyring_of(data_dir).is_some() { ", and the same --encryption-key-from" } else { "" };
    // A snapshot file does not say which member it came from.
    let others: Vec<&str> = others.iter().filter(|other| *other != name).map(String::as_str).collect();
    let others = if others.is_empty() { "each other node".to_owned() } else { others.join(", ") };
    let mut lines = vec![
        format!(
            "\n{name} is the only member of a new cluster. Give 'quorate' your usual --context, or --cacert and token.\n"
        ),
        format!("1. Start it as before. It needs --name {name} --data-dir {dir} --advertise-peer-addr {address}{key}."),
        format!("     systemctl enable --now quorate && quorate status --wait 10m{endpoint}"),
        format!(
            "2. Join {others} with an empty directory. Never start one with its old data. Its --initial-cluster or"
        ),
        format!("   --join must contain {address}. On each of those machines, with that node's directory:"),
        format!("     mv -T {dir} {dir}.old; test ! -e {dir} && systemctl enable --now quorate"),
        "   If the directory is a mount point, move its contents away instead.".to_owned(),
    ];
    if is_migrated(&absolute) {
        lines.splice(1.., etcd_steps(&others));
    }
    let unknown = || vec!["NAME".to_owned()];
    let [targets, syncs] = Recovered::suspended(data_dir).unwrap_or_else(|_| [unknown(), unknown()]);
    let resume = if targets.is_empty() && syncs.is_empty() { "" } else { " Then resume what was active before:" };
    lines.push(format!("3. Check the data.{resume}"));
    lines.extend(targets.iter().map(|target| format!("     quorate backup set {target}{endpoint}")));
    lines.extend(syncs.iter().map(|sync| format!("     quorate sync resume {sync}{endpoint}")));
    lines.extend(created.aside.iter().map(|aside| format!("4. Remove {}, and the old directories.", aside.display())));
    if created.made.as_ref().is_some_and(|made| made.revision == made.revision_before) {
        lines
            .push("No revisions were skipped. Restart clients that remember revisions, such as Kubernetes.".to_owned());
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_with_spaces_or_quotes_stays_one_word() {
        assert_eq!(["/var/lib/quorate", "a b", "it's"].map(quoted), ["/var/lib/quorate", "'a b'", r"'it'\''s'"]);
    }
}
