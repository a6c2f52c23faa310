//! Tests of the folders through a cluster's life. The manual's scenes install them on running nodes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};

use super::cluster::{Cluster, KeyKind};
use super::create::NewCluster;
use super::files::{self, CA, CERTIFICATE, CONFIG, DATA_KEY, KEY};
use super::folders::{self, Changes, Renewal};
use super::node::Node;
use super::rotation;
use super::steps::Steps;
use super::stores::Witness;
use crate::cli::Failure;
use crate::config::{NodeSettings, Span, archive_config};
use crate::encryption::{Keyring, MasterKeys};
use crate::tls::{self, ClientTls, NodeTls, TlsFiles};
use crate::types::Name;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn open(site: &Path, cluster: &str) -> Cluster {
    Cluster::open(&site.join(cluster), &name(cluster), "").unwrap()
}

fn text(site: &Path, file: &str) -> String {
    fs::read_to_string(site.join(file)).unwrap()
}

/// Creates a cluster of n1 and n2. It has the credentials in `site/store.env`, if that file exists.
fn create(site: &Path, cluster: &str, backup: &str, mut primary: Option<Cluster>) -> Result<Cluster, Failure> {
    let nodes = [1, 2].map(|n| format!("n{n}=n{n}.{cluster}.example,zone=dc{n}").parse::<Node>().unwrap());
    let own = name(cluster);
    let dir = site.join(cluster);
    let credentials = site.join("store.env");
    let new = NewCluster {
        name: &own,
        dir: &dir,
        nodes: &nodes,
        backup,
        credentials: Some(credentials.as_path()).filter(|file| file.exists()),
        retention: Span(Duration::from_hours(1)),
        rtt: None,
        witness: None,
    };
    new.check()?;
    let draft = new.draft(primary.as_mut())?;
    if let Some(primary) = &primary {
        files::write(&primary.file("sync-files/mirror.token"), "token\n")?;
    }
    draft.finish(primary.as_ref(), &mut Changes::default(), |_| Ok(()))
}

/// A directory with the cluster `prod`.
fn site_with_prod() -> tempfile::TempDir {
    let site = tempfile::tempdir().unwrap();
    create(site.path(), "prod", "s3://bucket/prod", None).unwrap();
    site
}

fn update(cluster: &Cluster, renewal: Renewal) -> Changes {
    let mut changes = Changes::default();
    folders::update(cluster, renewal, &mut changes).unwrap();
    changes
}

fn start(site: &Path, cluster: &str, kind: KeyKind) -> Result<(), Failure> {
    rotation::start(&mut rotation::participants(open(site, cluster), kind)?, kind, &mut Changes::default())
}

fn advance(site: &Path, cluster: &str, kind: KeyKind, confirmed: &[&str]) {
    let mut clusters = rotation::participants(open(site, cluster), kind).unwrap();
    rotation::advance(&mut clusters, confirmed.iter().map(ToString::to_string).collect(), &mut Changes::default())
        .unwrap();
}

#[test]
fn a_replacement_gives_every_member_the_present_peers_and_can_be_repeated() {
    let site = site_with_prod();
    let site = site.path();
    let n3 = ["n3=10.0.0.3".parse::<Node>().unwrap()];
    for changed in [2, 0] {
        let mut cluster = open(site, "prod");
        cluster.add(&n3, Some(&name("n2"))).unwrap();
        assert_eq!(update(&cluster, Renewal::Nothing).folders.len(), changed);
    }
    for config in [text(site, "prod/n1/quorate.toml"), text(site, "prod/n3/quorate.toml")] {
        assert!(config.contains("\npeers = [\"n1.prod.example:7481\",\"10.0.0.3:7481\"]\n"), "{config}");
        assert!(!config.contains("initial_cluster") && !config.contains("join"), "{config}");
    }
    assert!(text(site, "prod/n3/quorate.toml").contains("\nreplaces = \"n2\"\n"));
    fs::remove_dir_all(site.join("prod/n2")).unwrap();
    let reused = open(site, "prod").add(&["n2=10.0.0.2".parse().unwrap()], None).unwrap_err();
    assert!(reused.to_string().contains("name of a replaced member"), "{reused}");
}

#[test]
fn a_folder_of_release_0_3_gets_peers_and_keeps_its_keys_and_own_settings() {
    let site = site_with_prod();
    let site = site.path();
    let common = text(site, "prod/operator/common.toml").replace("sync_files", "#");
    let own = "name = \"n1\"\nclient_addr = \"0.0.0.0:7480\"\npeer_addr = \"0.0.0.0:7481\"\nmemory = \"1GiB\"\n\
               advertise_client_url = \"https://h:7480\"\nadvertise_peer_addr = \"h:7481\"\n";
    fs::write(site.join("prod/n1/quorate.toml"), format!("{own}initial_cluster = [\"n1=h:7481\"]\n{common}")).unwrap();
    fs::write(site.join("prod/operator/common.toml"), format!("\u{feff}{common}history = '2h'\r\n")).unwrap();
    for file in ["prod/n1/version", "prod/operator/cluster.json"] {
        fs::remove_file(site.join(file)).unwrap();
    }
    let keys = || ["prod/n1/data.key", "prod/n1/node.key"].map(|file| text(site, file));
    let before = keys();
    assert!(update(&open(site, "prod"), Renewal::Nothing).settings.contains("history"));
    let config = text(site, "prod/n1/quorate.toml");
    assert!(config.starts_with(own) && config.contains("\npeers = [\"h:7481\","), "{config}");
    let settings = NodeSettings::from_toml(&config, Path::new(CONFIG)).unwrap();
    assert!(settings.history.is_some() && settings.initial_cluster.is_none() && settings.sync_files.is_none());
    assert_eq!((keys(), text(site, "prod/n1/version").as_str()), (before, "1\n"));
    update(&open(site, "prod"), Renewal::Certificates);
    assert!(text(site, "prod/n1/quorate.toml.orig").contains("initial_cluster"));
    assert!(!site.join("prod/n2/quorate.toml.orig").exists());
}

#[test]
fn an_invalid_common_setting_is_reported_at_its_line_and_changes_no_folder() {
    let site = site_with_prod();
    let file = site.path().join("prod/operator/common.toml");
    let common = text(site.path(), "prod/operator/common.toml");
    for setting in ["rtt = '9h'", "peer_addr = '10.0.0.1:7481'"] {
        fs::write(&file, format!("{common}{setting}\n")).unwrap();
        let error = folders::update(&open(site.path(), "prod"), Renewal::Certificates, &mut Changes::default());
        let error = error.unwrap_err().to_string();
        assert!(error.contains(&format!("common.toml:{}: ", common.lines().count() + 1)), "{error}");
        assert_eq!(text(site.path(), "prod/n1/version"), "1\n");
    }
}

#[test]
fn a_renewal_keeps_the_hosts_of_a_certificate_and_an_interrupted_one_is_completed() {
    let site = site_with_prod();
    let cluster = open(site.path(), "prod");
    let folder = site.path().join("prod/n1");
    let issued = cluster.authority().unwrap().member(name("n1"), &["balancer.example".to_owned()], 9).unwrap();
    // The key does not belong to it.
    fs::write(folder.join(CERTIFICATE), issued.certificate).unwrap();
    assert_eq!(update(&cluster, Renewal::Nothing).folders.len(), 1);
    assert_eq!(update(&cluster, Renewal::Certificates).folders.len(), 2);
    assert!(cluster.authority().unwrap().has_issued(&folder.join(CERTIFICATE), &folder.join(KEY)));
    let hosts = tls::hosts_in(&folder.join(CERTIFICATE));
    assert_eq!(hosts, ["n1.prod.example", "balancer.example", "localhost", "127.0.0.1", "::1"]);
    assert_eq!(text(&folder, "version"), "3\n");
}

#[test]
fn the_nodes_accept_the_installed_credentials_and_endpoint_for_a_witness_that_was_not_planned() {
    let site = tempfile::tempdir().unwrap();
    let options = "aws_access_key_id=a\naws_secret_access_key=b\nAWS_ENDPOINT_URL=https://127.0.0.1:9\n";
    fs::write(site.path().join("store.env"), options).unwrap();
    let cluster = create(site.path(), "prod", "s3://bucket/prod", None).unwrap();
    let settings = NodeSettings::from_file(&site.path().join("prod/n1/quorate.toml")).unwrap();
    let parser = archive_config(&settings).unwrap().declare;
    let declaration = r#"{"name": "witness", "url": "s3://other/prod", "options": {"endpoint": "https://127.0.0.1:9"},
        "credentials_file": "/etc/quorate/store.credentials"}"#;
    (parser.read)(declaration, &parser.allow).unwrap();
    let step = |url: &str| {
        let mut steps = Steps::default();
        let witness = Witness { url, credentials: None };
        witness.check(&cluster).map(|_| steps.add_witness(&cluster, &witness)).map_err(|error| error.to_string())?;
        Ok::<String, String>(steps.lines.concat())
    };
    assert!(step("s3://other/prod").unwrap().contains(" s3://other/prod --credentials-file /etc/quorate/store."));
    assert!(!step("gs://other/prod").unwrap().contains("--credentials-file"));
    assert!(step("s3://bucket/prod/").unwrap_err().contains("a prefix of its own"));
}

#[test]
fn a_standby_needs_its_own_backup_prefix_and_named_peers() {
    let site = site_with_prod();
    let site = site.path();
    let refusal = |backup: &str, primary: Cluster| {
        let error = create(site, "standby", backup, Some(primary)).err().unwrap().to_string();
        assert!(!site.join("standby").exists() && !open(site, "prod").state.is_linked());
        error
    };
    for backup in ["s3://bucket/prod/", "s3://bucket/prod/standby", "s3://bucket"] {
        assert!(refusal(backup, open(site, "prod")).contains("a prefix of its own"), "{backup}");
    }
    let mut lax = open(site, "prod");
    lax.common.set("tls_peer_identity=ca").unwrap();
    assert!(refusal("s3://bucket/prod2", lax).contains("pass as peers"));
    create(site, "standby", "s3://bucket/prod2", Some(open(site, "prod"))).unwrap();
    for node in ["prod/n2", "standby/n2"] {
        let names = files::list(&site.join(node).join("sync-files")).unwrap();
        assert_eq!(names, ["mirror-ca.crt", "mirror.pem", "mirror.token"]);
    }
}

/// The TLS of the node n1 or n2 of a cluster, as its folder is now. It requires client certificates.
fn node_tls(site: &Path, cluster: &str, node: &str) -> NodeTls {
    tls::install();
    let [certificate, key, authority] = [CERTIFICATE, KEY, CA].map(|file| site.join(cluster).join(node).join(file));
    NodeTls::open(TlsFiles { certificate, key, clients: Some(authority.clone()), authority }, node, false).unwrap()
}

async fn connected() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (caller, listener.accept().await.unwrap().0)
}

async fn are_peers(caller: &NodeTls, called: &NodeTls) -> bool {
    let (from, to) = connected().await;
    let (calling, accepting) =
        tokio::join!(Box::pin(caller.connect_to_peer("", from)), Box::pin(called.accept_member(to)));
    calling.is_ok_and(|(_, name)| name.is_some()) && accepting.is_ok()
}

/// The user that a node takes a client for.
async fn user_at(node: &NodeTls, client: &ClientTls) -> Option<String> {
    let (from, to) = connected().await;
    let (calling, accepting) =
        tokio::join!(Box::pin(client.connect("localhost", from)), Box::pin(node.accept_client(to)));
    calling.ok().and(accepting.ok())?.1
}

#[tokio::test]
async fn through_a_rotation_of_the_ca_clients_work_at_both_clusters_and_only_own_members_are_peers() {
    let site = site_with_prod();
    let site = site.path();
    create(site, "standby", "s3://bucket/standby", Some(open(site, "prod"))).unwrap();
    let old_ca = text(site, "prod/operator/ca.crt");
    let load = |node: &str| ["prod", "standby"].map(|cluster| node_tls(site, cluster, node));
    let mut lagging = load("n1");
    for round in 0..=4 {
        // The command of either cluster moves both.
        match round {
            0 => {}
            1 => ["standby", "prod"].into_iter().try_for_each(|cluster| start(site, cluster, KeyKind::Ca)).unwrap(),
            _ => advance(site, ["prod", "standby"][round % 2], KeyKind::Ca, &[]),
        }
        let present = load("n2");
        let issued = open(site, "prod").authority().unwrap().client(&name("ada"), 9).unwrap();
        let identity = site.join("ada.pem");
        fs::write(&identity, [issued.certificate, issued.key].concat()).unwrap();
        let client =
            ClientTls::new(Some(&site.join("prod/operator/ca.crt")), Some((identity.as_path(), identity.as_path())))
                .unwrap();
        for (at, old) in lagging.iter().enumerate() {
            let own = &present[at];
            let other = &present[1 - at];
            assert!(are_peers(old, own).await && are_peers(own, old).await, "round {round}");
            assert!(!are_peers(own, other).await && !are_peers(old, other).await, "round {round}");
            assert_eq!(user_at(old, &client).await.as_deref(), Some("ada"), "round {round}");
            assert_eq!(user_at(own, &client).await.as_deref(), Some("ada"), "round {round}");
        }
        lagging = load("n1");
    }
    for file in ["prod/operator/ca.crt", "standby/n1/ca.crt", "standby/n1/sync-files/mirror-ca.crt"] {
        assert!(!text(site, file).contains(&old_ca), "{file}");
    }
    assert!(open(site, "standby").state.rotation.is_none() && !site.join("standby/operator/next-ca.key").exists());
}

#[test]
fn a_standby_rotates_its_ca_alone_only_after_its_lost_primary_is_unlinked() {
    let site = site_with_prod();
    let site = site.path();
    create(site, "standby", "s3://bucket/standby", Some(open(site, "prod"))).unwrap();
    fs::remove_dir_all(site.join("prod")).unwrap();
    assert_eq!(update(&open(site, "standby"), Renewal::Certificates).folders.len(), 2);
    assert!(start(site, "standby", KeyKind::Ca).unwrap_err().to_string().contains("--unlink prod"));
    let mut standby = open(site, "standby");
    standby.unlink(&name("prod")).unwrap();
    standby.save_state().unwrap();
    start(site, "standby", KeyKind::Ca).unwrap();
    assert_eq!(text(site, "standby/n1/ca.crt").matches("BEGIN CERTIFICATE").count(), 2);
}

#[test]
fn an_old_data_key_is_dropped_only_for_a_member_that_uses_the_new_one_and_the_operator_keeps_it() {
    let site = site_with_prod();
    let site = site.path();
    let keys = |node: &str| text(&site.join("prod").join(node), DATA_KEY);
    let old = keys("n1");
    start(site, "prod", KeyKind::DataKey).unwrap();
    let both = keys("n1");
    start(site, "prod", KeyKind::DataKey).unwrap();
    assert_eq!(keys("n1"), both, "a repeated command stays at its round");
    assert!(start(site, "prod", KeyKind::Ca).unwrap_err().to_string().contains("is rotating its data-key"));
    advance(site, "prod", KeyKind::DataKey, &["n1"]);
    assert_eq!([keys("n1"), old.clone()].concat(), both);
    assert_eq!(keys("n2").lines().count(), 2);
    assert_eq!(text(site, "prod/operator/retired-data.keys"), format!("{} # n1\n", old.trim()));
    let keyring = Keyring::create(site, &MasterKeys::parse(keys("n2").as_bytes()).unwrap()).unwrap();
    assert_eq!(folders::key_fingerprint(&site.join("prod/n2")).unwrap(), keyring.fingerprint());
}

#[test]
fn new_objects_get_the_new_backup_key_and_the_operator_keeps_the_old_one() {
    let site = site_with_prod();
    let site = site.path();
    let recipients = || rotation::backup_recipients(&open(site, "prod")).unwrap();
    let old = recipients().remove(0);
    for _ in 0..2 {
        start(site, "prod", KeyKind::BackupKey).unwrap();
    }
    let [new, kept] = <[String; 2]>::try_from(recipients()).unwrap();
    let config = text(site, "prod/n1/quorate.toml");
    assert!(kept == old && config.contains(&new) && !config.contains(&old), "{config}");
    advance(site, "prod", KeyKind::BackupKey, &[]);
    assert!(open(site, "prod").state.rotation.is_none());
}
