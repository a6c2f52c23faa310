//! What `restore` takes from `--config`, and the commands that it and `recover` print for the next steps.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, Settings, address};
use crate::cluster_process::restore::{ENTRIES, lost, value};
use crate::fake::{self, Server};

/// Writes the configuration of a node to `quorate.toml`, beside its directory.
fn configure(node: &Member, more: &str) {
    let Member { name, dir, peer_addr, client_addr, .. } = node;
    let settings = format!(
        "name = '{name}'\ndata_dir = '{}'\npeer_addr = '{peer_addr}'\nclient_addr = '{client_addr}'\n{more}",
        dir.display()
    );
    fs::write(dir.with_file_name("quorate.toml"), settings).unwrap();
}

/// Makes the node start with the `quorate serve` command in the printed steps.
fn use_printed_command(node: &mut Member, steps: &str) {
    let flags = steps.lines().find_map(|line| line.split_once("quorate serve ")).expect(steps).1;
    let flags = flags.replace("127.0.0.1:7490", &node.client_addr).replace("127.0.0.1:7491", &node.peer_addr);
    node.settings.prelude = Some(format!("exec \"$0\" serve {flags}"));
}

fn assert_uses_the_service(steps: &str) {
    // On a machine with the packaged service, that service has another directory.
    let is_service = !Path::new("/etc/quorate.toml").exists();
    for command in ["systemctl enable --now quorate", "quorate node rejoin"] {
        assert_eq!(steps.contains(command), is_service, "{command}: {steps}");
    }
    assert!(!steps.contains("mv "), "{steps}");
}

#[apply(concurrent_test!)]
async fn a_restore_prints_systemctl_only_for_the_configured_directory() {
    let site = lost().await;
    let mut node = site.first("configured");
    // The private key comes from the block too.
    configure(
        &node,
        &format!("[[backup]]\nname = 'main'\nurl = '{}/'\nidentity_file = '{}'", site.url, site.key.display()),
    );
    let restore = format!("restore --from {} --yes", site.url);
    let steps = quorate(&node, "", &format!("{restore} --config quorate.toml")).unwrap();
    assert_uses_the_service(&steps);
    use_printed_command(&mut node, &steps);

    let mut copy = site.first("copy");
    let elsewhere = format!("{restore} --name n1 --peer-addr {} --data-dir", node.peer_addr);
    let steps = quorate(&node, "", &format!("{elsewhere} copy --config quorate.toml")).unwrap();
    assert!(steps.contains("Do not start the service") && steps.contains("quorate node recover"), "{steps}");
    let unconfigured = quorate(&node, "", &format!("{elsewhere} other --identity key.txt")).unwrap();
    for steps in [&steps, &unconfigured] {
        assert!(steps.contains("would start the old data"), "{steps}");
        assert!(!steps.contains("systemctl") && !steps.contains("node rejoin"), "{steps}");
    }
    (copy.client_addr, copy.peer_addr) = (address(), address());
    use_printed_command(&mut copy, &steps);
    node.start();
    copy.start();
    node.ready().await;
    copy.ready().await;
    assert!(value(&copy, ENTRIES, "second").await.is_some());
    assert_ne!(copy.status().await.unwrap().cluster_id, node.status().await.unwrap().cluster_id);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_recovery_with_a_configuration_prints_the_commands_of_the_service() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    cluster.converged().await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    let node = &cluster.nodes[0];
    configure(node, "");
    let steps = quorate(node, "", "recover --config quorate.toml --data-dir n1 --as-new-cluster --yes").unwrap();
    assert_uses_the_service(&steps);
    assert!(steps.contains("Join n2, n3"), "{steps}");
}

#[apply(concurrent_test!)]
fn a_store_is_read_with_its_backup_block_unless_flags_override_it() {
    let folder = tempfile::tempdir().unwrap();
    let [configured, ambient] = [(); 2].map(|()| Server::script([fake::json(403, "{}")]));
    let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
    let credentials = |id: &str| format!("aws_access_key_id={id}\naws_secret_access_key=secret\n");
    write("node.credentials", &credentials("OFNODE"));
    write("flag.credentials", &credentials("OFFLAG"));
    let block = format!(
        "[[backup]]\nname = 'main'\nurl = 's3://bucket/prefix'\ncredentials_file = 'node.credentials'\n\
         credentials_env = {{ aws_session_token = 'QUORATE_BACKUP_TOKEN' }}\n\
         options = {{ aws_endpoint = '{}', aws_region = 'node-region' }}\n",
        configured.url
    );
    write("quorate.toml", &block);
    // Returns the request that `server` got, and standard error.
    let run = |server: &Server, line: &str| {
        let before = server.requests().len();
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(line.split(' ')).args(["--config", "quorate.toml"]).current_dir(&folder).stdin(Stdio::null());
        command.env_clear().env("QUORATE_BACKUP_TOKEN", "session").env("AWS_ENDPOINT", &ambient.url);
        command.envs([("AWS_ACCESS_KEY_ID", "OFENV"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_REGION", "env")]);
        let errors = String::from_utf8(command.output().unwrap().stderr).unwrap();
        let request = server.requests().get(before).unwrap_or_else(|| panic!("{line}: {errors}")).clone();
        (request, errors)
    };
    let plan = "restore plan --from s3://bucket/prefix/";
    let with_flags = format!("{plan} --credentials-file flag.credentials --store-option region=flag-region");
    for (server, line, key, region, token) in [
        (&configured, plan, "OFNODE", "/node-region/", Some("session")),
        (&configured, "snapshot to-etcd --check --from s3://bucket/prefix", "OFNODE", "/node-region/", Some("session")),
        (&configured, with_flags.as_str(), "OFFLAG", "/flag-region/", None),
        (&ambient, "restore plan --from s3://bucket/other", "OFENV", "/env/", None),
    ] {
        let (request, _) = run(server, line);
        let signature = request.header("authorization").unwrap();
        assert!(signature.contains(key) && signature.contains(region), "{line}: {signature}");
        assert_eq!(request.header("x-amz-security-token"), token, "{line}");
    }

    fs::remove_file(folder.path().join("node.credentials")).unwrap();
    let (request, errors) = run(&configured, plan);
    assert!(request.header("authorization").unwrap().contains("OFENV"), "{request:?}");
    assert!(errors.contains("the credentials of backup target main are not used"), "{errors}");
}
