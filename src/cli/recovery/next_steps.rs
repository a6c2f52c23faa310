//! The commands that the operator runs after `recover` or `restore`, with the new cluster's values filled in.
//!
//! A command is printed only if it is known to be right for the directory. Otherwise the step is a sentence.

use std::path::Path;

use crate::encryption;
use crate::node::NewCluster;
use crate::raft::Recovered;
use crate::recovery::start::{SERVICE_CONFIG, Start, is_migrated, service_owner};
use crate::types::{Member, escape};

/// Addresses for a copy. They are not the defaults, because the node may be running.
const LOOPBACK_FLAGS: &str = "--client-addr 127.0.0.1:7490 --peer-addr 127.0.0.1:7491";

fn quoted(word: &str) -> String {
    escape::quoted(word.as_ref())
}

fn quoted_path(path: &Path) -> String {
    quoted(path.display().to_string().trim_end_matches('/'))
}

/// The first two steps in etcd mode, where a member must be added before it joins.
fn etcd_steps(others: &str) -> Vec<String> {
    vec![
        "1. Start it with its usual etcd flags.".to_owned(),
        format!("2. Add {others}, one at a time. Never start one with its old data."),
        "     etcdctl member add NAME --peer-urls URL".to_owned(),
        "   Move that member's whole --data-dir away, and start it with the settings that etcdctl prints.".to_owned(),
    ]
}

/// The values that the steps are filled in with.
struct NewMember<'a> {
    member: &'a Member,
    /// The absolute path of the data directory.
    data_dir: &'a Path,
    /// The `--endpoint` option with a leading space; empty if the member's URL is unknown.
    endpoint: &'a str,
    is_encrypted: bool,
}

impl NewMember<'_> {
    fn peer_addr(&self) -> String {
        // After an interrupted attempt the member's address is unknown, so print a placeholder.
        quoted(if self.member.peer_addr.is_empty() { "HOST:PORT" } else { &self.member.peer_addr })
    }

    /// The options that make a node open this directory.
    fn flags(&self) -> String {
        format!("--name {} --data-dir {}", self.member.name, quoted_path(self.data_dir))
    }

    /// Explains that the configuration `file` has the data directory `configured`, and lists the choices.
    fn other_directory_warning(&self, file: &Path, configured: &Path) -> Vec<String> {
        let file = file.display();
        let configured = configured.display();
        let mut lines = vec![
            format!(
                "Do not start the service: it would start the old data, because {file} has the directory {configured}."
            ),
            "- To replace the cluster there, use 'quorate node recover' instead. See".to_owned(),
            "  docs/runbooks.md#recovering-or-restoring-the-cluster.".to_owned(),
        ];
        if self.is_encrypted {
            lines.push("- To look at this copy, serve it on loopback, with the same --encryption-key-from.".to_owned());
        } else {
            lines.push("- To look at this copy, serve it on loopback:".to_owned());
            lines.push(format!("     quorate serve {} {LOOPBACK_FLAGS}", self.flags()));
        }
        lines.push("- To serve clients from this copy, stop all old members, and follow these steps.\n".to_owned());
        lines
    }

    /// The command that gives the files to the service's user, if root has written them.
    fn chown(&self, config: &Path) -> Option<String> {
        let owner = service_owner(self.data_dir, config)?;
        Some(format!("chown -R {owner} {}", quoted_path(self.data_dir)))
    }

    fn start_step(&self, start: &Start) -> Vec<String> {
        let wait = format!("quorate status --wait 10m{}", self.endpoint);
        let mut lines = Vec::new();
        match start {
            Start::Service(file) => {
                let chown = self.chown(file).map(|command| command + " && ").unwrap_or_default();
                lines.push("1. Start the service, as root:".to_owned());
                lines.push(format!("     {chown}systemctl enable --now quorate && {wait}"));
                if file != Path::new(SERVICE_CONFIG) {
                    lines
                        .push(format!("   If no service uses that file: quorate serve --config {}", quoted_path(file)));
                }
                return lines;
            }
            Start::Serve(file) => {
                lines.push(
                    "1. Start it. The service may have another directory, and would start the old data.".to_owned(),
                );
                lines.push(format!("     quorate serve --config {}", quoted_path(file)));
            }
            Start::OtherDirectory { .. } | Start::Unknown => {
                let key = if self.is_encrypted { ", and the same --encryption-key-from" } else { "" };
                let flags = format!("{} --advertise-peer-addr {}", self.flags(), self.peer_addr());
                lines.push(format!("1. Start it with its usual settings. It needs {flags}{key}."));
                lines.push("   A service that has another data directory would start the old data.".to_owned());
            }
        }
        lines.extend(["   Then wait for it:".to_owned(), format!("     {wait}")]);
        lines
    }

    fn join_step(&self, start: &Start, others: &str) -> Vec<String> {
        if matches!(start, Start::Service(_)) {
            return vec![
                format!("2. Join {others}. Never start one with its old data. On each of those machines, as root:"),
                "     quorate node rejoin".to_owned(),
            ];
        }
        vec![
            format!(
                "2. Join {others} with an empty directory. Never start one with its old data. Its --initial-cluster or"
            ),
            format!("   --join must contain {}. Stop it, move its data away, and start it again.", self.peer_addr()),
        ]
    }
}

/// `others` are the names of the former members, if they are known. `config` is the file in `--config`.
pub(in crate::cli) fn describe(
    created: &NewCluster,
    data_dir: &Path,
    others: &[String],
    config: Option<&Path>,
    is_copy: bool,
) -> String {
    let absolute = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let member = &created.founder.member;
    let name = &member.name;
    let endpoint = match member.client_url.as_str() {
        "" => String::new(),
        url => format!(" --endpoint {}", quoted(url)),
    };
    // A snapshot file does not say which member it came from.
    let others: Vec<&str> = others.iter().filter(|other| *other != name).map(String::as_str).collect();
    let others = if others.is_empty() { "each other node".to_owned() } else { others.join(", ") };
    let mut lines = vec![format!(
        "\n{name} is the only member of a new cluster. Give 'quorate' your usual --context, or --cacert and token.\n"
    )];
    if is_copy {
        lines.push(
            "This is a copy beside the old cluster. Start it without [[backup]] and [[sync]] blocks, and at addresses \
             of its own.\nFollow the steps below only if it must replace that cluster, after you have stopped all old \
             members.\n"
                .to_owned(),
        );
    }
    if is_migrated(&absolute) {
        lines.extend(etcd_steps(&others));
    } else {
        let is_encrypted = encryption::keyring_of(data_dir).is_some();
        let new = NewMember { member, data_dir: &absolute, endpoint: &endpoint, is_encrypted };
        let start = Start::of(member, &absolute, config, Path::new(SERVICE_CONFIG));
        if let Start::OtherDirectory { file, configured } = &start {
            lines.extend(new.other_directory_warning(file, configured));
        }
        lines.extend(new.start_step(&start));
        lines.extend(new.join_step(&start, &others));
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
