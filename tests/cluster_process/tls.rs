//! TLS: migrating a running cluster, rotating certificates under load, and rejecting foreign certificates.

use std::io;

use quorate::internals::tls::{CertificateAuthority, ClientTls, IssuedCertificate, NodeTls, TlsFiles};
use quorate::internals::workload::Credentials;
use quorate::wire::{ClusterReply, StatusReply};
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, SanType, date_time_ymd};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster_process::moving::take_each_others_address;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, client_builder, http};
use crate::cluster_process::registers::Registers;

/// A certificate authority and the files that it has issued.
struct TestCa {
    authority: CertificateAuthority,
    dir: TempDir,
}

impl TestCa {
    fn new() -> Self {
        let (authority, dir) =
            (CertificateAuthority::new("test".parse().unwrap(), 100).unwrap(), tempfile::tempdir().unwrap());
        std::fs::write(dir.path().join("ca.crt"), authority.files().certificate).unwrap();
        Self { authority, dir }
    }

    fn issue(&self, node: &str, days: u32) {
        let IssuedCertificate { certificate, key } = self.authority.member(node.parse().unwrap(), &[], days).unwrap();
        let write =
            |kind: &str, text: &str| std::fs::write(self.dir.path().join(format!("{node}.{kind}")), text).unwrap();
        write("key", &key);
        write("crt", &certificate);
    }

    /// The TLS flags of a node.
    fn flags(&self, node: &str) -> Vec<String> {
        let path = |file: String| self.dir.path().join(file).display().to_string();
        let flags = [
            ("--tls-cert", format!("{node}.crt")),
            ("--tls-key", format!("{node}.key")),
            ("--tls-ca", "ca.crt".into()),
        ];
        flags.into_iter().flat_map(|(flag, file)| [flag.to_owned(), path(file)]).collect()
    }

    fn client(&self) -> ClientTls {
        ClientTls::new(Some(&self.dir.path().join("ca.crt")), None).unwrap()
    }

    /// A client with a certificate for `name` that expires at the start of the year `until`.
    fn caller(&self, name: &str, until: i32, purposes: &[ExtendedKeyUsagePurpose]) -> ClientTls {
        let (mut authority, mut params) = (CertificateParams::default(), CertificateParams::default());
        authority.distinguished_name.push(DnType::CommonName, "Quorate authority of test");
        let issuer = Issuer::new(authority, KeyPair::from_pem(&self.authority.files().key).unwrap());
        params.subject_alt_names = vec![SanType::URI(format!("quorate://{name}").try_into().unwrap())];
        params.not_after = date_time_ymd(until, 1, 1);
        params.extended_key_usages = purposes.to_vec();
        let (key, path) = (KeyPair::generate().unwrap(), |file: &str| self.dir.path().join(file));
        std::fs::write(path("caller.crt"), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
        std::fs::write(path("caller.key"), key.serialize_pem()).unwrap();
        ClientTls::new(Some(&path("ca.crt")), Some((&path("caller.crt"), &path("caller.key")))).unwrap()
    }

    /// Starts three nodes that require TLS.
    async fn cluster(&self) -> Cluster {
        let mut cluster = Cluster::prepare(&Settings::default()).await;
        for node in &mut cluster.nodes {
            self.issue(&node.name, 10);
            node.settings = Settings { flags: self.flags(&node.name), tls: Some(self.client()), ..Settings::default() };
        }
        cluster.start_all().await;
        cluster
    }
}

/// A rolling restart under load.
async fn restart_each(cluster: &mut Cluster, load: &mut Registers, settings: impl Fn(&Member) -> Settings) {
    for at in 0..cluster.nodes.len() {
        load.acknowledged(50).await;
        cluster.nodes[at].terminate().await;
        cluster.nodes[at].settings = settings(&cluster.nodes[at]);
        cluster.nodes[at].start();
        cluster.nodes[at].ready().await;
    }
    load.acknowledged(50).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_cluster_is_moved_to_tls_while_it_serves() {
    let (ca, mut cluster) = (TestCa::new(), Cluster::start(&Settings::default()).await);
    cluster.nodes.iter().for_each(|node| ca.issue(&node.name, 10));
    let mut plaintext = Registers::start(&cluster.endpoints());
    let both = |node: &Member| {
        let flags = [ca.flags(&node.name), vec!["--tls-optional".to_owned()]].concat();
        Settings { flags, ..Settings::default() }
    };
    restart_each(&mut cluster, &mut plaintext, both).await;
    plaintext.judge(&cluster).await;

    // Switch the clients to https:// before plaintext is disabled.
    cluster.nodes.iter_mut().for_each(|node| node.settings.tls = Some(ca.client()));
    let mut encrypted =
        Registers::start_with(Credentials { tls: Some(ca.client()), token: None }, &cluster.endpoints());
    let alone = |node: &Member| Settings { flags: ca.flags(&node.name), tls: Some(ca.client()), ..Settings::default() };
    restart_each(&mut cluster, &mut encrypted, alone).await;
    encrypted.judge(&cluster).await;

    let answer = http().get(format!("http://{}/v1/status", cluster.nodes[0].client_addr)).send().await.unwrap();
    assert_eq!(answer.status(), 400);
    assert!(answer.text().await.unwrap().contains("use https:// instead of http://"));
}

#[apply(concurrent_test!)]
async fn a_client_is_authenticated_as_the_user_named_in_its_certificate() {
    let ca = TestCa::new();
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let client = |name: &str| {
        let IssuedCertificate { certificate, key } = ca.authority.client(&name.parse().unwrap(), 10).unwrap();
        let path = |kind: &str| ca.dir.path().join(format!("client-{name}.{kind}"));
        std::fs::write(path("crt"), certificate).unwrap();
        std::fs::write(path("key"), key).unwrap();
        ClientTls::new(Some(&ca.dir.path().join("ca.crt")), Some((&path("crt"), &path("key")))).unwrap()
    };
    for node in &mut cluster.nodes {
        ca.issue(&node.name, 10);
        let authority = ca.dir.path().join("ca.crt").display().to_string();
        let flags = [ca.flags(&node.name), vec!["--tls-client-ca".to_owned(), authority]].concat();
        node.settings = Settings { flags, tls: Some(client("root")), ..Settings::default() };
    }
    cluster.start_all().await;
    let ask = |as_whom: &str| {
        let client = client_builder().tls_backend_preconfigured(client(as_whom).config()).build().unwrap();
        (client, cluster.nodes[0].url(""))
    };
    let (root, url) = ask("root");
    let enabled = root.post(format!("{url}/v1/auth/enable")).body(r#"{"user":"root"}"#).send().await.unwrap();
    assert_eq!(enabled.status(), 201);
    let reply = root.get(format!("{url}/v1/auth")).send().await.unwrap().text().await.unwrap();
    assert!(reply.contains(r#""user":"root","roles":["admin"]"#), "{reply}");
    let (ada, _) = ask("ada");
    let refused = ada.get(format!("{url}/v1/auth")).send().await.unwrap();
    assert_eq!(refused.status(), 401, "a certificate makes no user");
    let without = client_builder().tls_backend_preconfigured(ca.client().config()).build().unwrap();
    assert!(without.get(format!("{url}/healthz")).send().await.is_err(), "without a certificate there is no answer");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn members_with_certificates_can_swap_addresses_but_can_not_be_renamed() {
    let ca = TestCa::new();
    let cluster = ca.cluster().await;
    let (node, path) = (&cluster.nodes[0], "/v1/cluster/members/2");
    let renamed = node.http().patch(node.url(path)).body(r#"{"name":"m2"}"#).send().await.unwrap();
    assert_eq!(renamed.status(), 409, "{}", renamed.text().await.unwrap());
    take_each_others_address(cluster).await;
}

async fn metrics(node: &Member) -> String {
    node.http().get(node.url("/metrics")).send().await.unwrap().text().await.unwrap()
}

async fn expiry(node: &Member) -> String {
    let metrics = metrics(node).await;
    metrics.lines().find(|line| line.starts_with("quorate_certificate_expires")).unwrap().to_owned()
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn certificates_change_under_load_without_a_failed_request() {
    let ca = TestCa::new();
    let cluster = ca.cluster().await;
    let before = expiry(&cluster.nodes[0]).await;
    cluster.nodes.iter().for_each(|node| ca.issue(&node.name, 50));
    let deadline = Instant::now() + PATIENCE;
    while expiry(&cluster.nodes[0]).await == before {
        assert!(Instant::now() < deadline, "the new certificate is not loaded:\n{}", cluster.nodes[0].logs());
        for node in &cluster.nodes {
            // Each request uses a new connection and is not retried.
            let answer = node.http().put(node.url("/v1/kv/key")).body("value").send().await.unwrap();
            assert!(answer.status().is_success(), "{answer:?}");
        }
    }
    cluster.converged().await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_with_a_certificate_from_another_ca_is_rejected_and_the_term_stays() {
    let ca = TestCa::new();
    let mut cluster = ca.cluster().await;
    let leader = cluster.leader().await;
    let at = (leader + 1) % 3;
    let term = cluster.nodes[leader].status().await.unwrap().term;
    cluster.nodes[at].terminate().await;
    let other = TestCa::new();
    other.issue(&cluster.nodes[at].name, 10);
    let settings =
        Settings { flags: other.flags(&cluster.nodes[at].name), tls: Some(other.client()), ..Settings::default() };
    cluster.nodes[at].settings = settings;
    cluster.nodes[at].start();
    let deadline = Instant::now() + PATIENCE;
    while !metrics(&cluster.nodes[leader]).await.contains("reason=\"not_trusted\"") {
        assert!(Instant::now() < deadline, "nobody was refused");
        sleep(POLL).await;
    }
    let status = cluster.nodes[leader].status().await.unwrap();
    assert_eq!((status.term, status.leader.is_some()), (term, true));
    let asked = cluster.nodes[at].http().get(cluster.nodes[at].url("/readyz")).send().await.unwrap();
    assert_eq!(asked.status(), 503, "it can't be ready without the others");
    // With its own certificate it is a member again.
    cluster.nodes[at].terminate().await;
    let settings = Settings { flags: ca.flags(&cluster.nodes[at].name), tls: Some(ca.client()), ..Settings::default() };
    cluster.nodes[at].settings = settings;
    cluster.nodes[at].start();
    cluster.nodes[at].ready().await;
    cluster.converged().await;
}

/// A term that no test reaches by elections.
const LATE_TERM: u64 = 1_000;

/// Sends a heartbeat from member `from` as the leader of [`LATE_TERM`]. Returns the response as lossy text.
async fn claim_to_lead(caller: &ClientTls, from: u64, to: &StatusReply) -> io::Result<String> {
    let mut stream = caller.connect("localhost", TcpStream::connect(&to.peer_addr).await?).await?;
    stream.write_all(b"QPER\x01\x01\x01\0").await?;
    stream.flush().await?;
    stream.read_u64().await?;
    // A Raft message: two format bytes, (cluster, sender, recipient), the append tag, the vote, and no entries.
    let message = ([2_u8, 0], (to.cluster_id, from, to.id), 0_u8, (LATE_TERM, from, true), [0_u8; 3]);
    let message = postcard::to_vec(&message).unwrap();
    stream.write_u32(message.len() as u32).await?;
    stream.write_all(&message).await?;
    stream.flush().await?;
    let mut answer = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

#[apply(concurrent_test!)]
async fn expired_client_removed_and_foreign_certificates_can_not_raise_the_term() {
    let ca = TestCa::new();
    let mut cluster = ca.cluster().await;
    let first = &cluster.nodes[0];
    let removed = first.http().delete(first.url("/v1/cluster/members/2?force=true")).send().await.unwrap();
    assert_eq!(removed.status(), 200, "{}", removed.text().await.unwrap());
    cluster.nodes.remove(1);
    let (n1, both) = (cluster.converged().await, &[ServerAuth, ClientAuth]);
    for (caller, from, why) in [
        (ca.client(), 3, "CertificateRequired"),
        (ca.caller("test/n3", 2001, both), 3, "CertificateExpired"),
        (ca.caller("test/client/n3", 4000, &[ClientAuth]), 3, "AccessDenied"),
        (ca.caller("other/n3", 4000, both), 3, "AccessDenied"),
        (ca.caller("test/n2", 4000, both), 2, "n2 claims to be member 2, but this node knows no such member"),
        (ca.caller("test/n2", 4000, both), 3, "member 3 is n3, but the certificate belongs to n2"),
    ] {
        match claim_to_lead(&caller, from, &n1).await {
            // The TCP reset may arrive before the TLS alert.
            Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) => {}
            reply => assert!(format!("{reply:?}").contains(why), "{why}: {reply:?}"),
        }
        assert!(cluster.converged().await.term < LATE_TERM, "{why}");
    }
    // With a valid certificate, the same message raises the term.
    claim_to_lead(&ca.caller("test/n3", 4000, both), 3, &n1).await.unwrap();
    until("a member is believed", async || cluster.converged().await.term >= LATE_TERM).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn without_a_leader_a_removed_member_can_not_raise_the_term_but_a_newer_member_can() {
    for came_later in [false, true] {
        let ca = TestCa::new();
        let mut cluster = ca.cluster().await;
        if came_later {
            cluster.nodes[2].terminate().await;
            std::fs::remove_dir_all(&cluster.nodes[2].dir).unwrap();
            cluster.nodes[2].start();
            cluster.nodes[2].ready().await;
            let has_taken_over = async |node: &Member| {
                let reply = node.http().get(node.url("/v1/cluster")).send().await.unwrap();
                reply.json::<ClusterReply>().await.is_ok_and(|reply| reply.members.iter().all(|member| member.id != 3))
            };
            until("n3 votes under another id", async || has_taken_over(&cluster.nodes[0]).await).await;
        }
        let (first, id) = (&cluster.nodes[0], cluster.nodes[2].status().await.unwrap().id);
        let remove = || first.http().delete(first.url(&format!("/v1/cluster/members/{id}?force=true"))).send();
        until("n3 is removed", async || remove().await.unwrap().status() == 404).await;
        cluster.nodes.pop();
        let n1 = cluster.converged().await;
        cluster.nodes.pop();
        let status = async || cluster.nodes[0].status().await.unwrap();
        until("nobody leads", async || status().await.leader.is_none()).await;
        let caller = |name| ca.caller(name, 4000, &[ServerAuth, ClientAuth]);
        let reply = claim_to_lead(&caller("test/n3"), id, &n1).await.unwrap();
        assert!(reply.contains("knows no such member") && status().await.term < LATE_TERM, "{id}: {reply}");
        claim_to_lead(&caller("test/n4"), 5_000, &n1).await.unwrap();
        until("a newer member is believed", async || status().await.term >= LATE_TERM).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn doctor_finds_a_node_that_missed_a_step_of_a_ca_rotation_before_any_restart() {
    let (old, new) = (TestCa::new(), TestCa::new());
    let mut cluster = old.cluster().await;
    let (path, both) = (|file: &str| old.dir.path().join(file), old.dir.path().join("both.crt"));
    std::fs::write(&both, old.authority.files().certificate + &new.authority.files().certificate).unwrap();
    let endpoint = cluster.nodes[1].url("");
    let doctor = || {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
        let output = command.args(["doctor", "--endpoint", &endpoint, "--cacert"]).arg(&both).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    // Only n1 reads the file with both CAs.
    let first = &mut cluster.nodes[0];
    assert!(first.terminate().await.success());
    *first.settings.flags.last_mut().unwrap() = both.display().to_string();
    first.start();
    cluster.ready().await;
    for node in [0, 2] {
        let node = &mut cluster.nodes[node];
        new.issue(&node.name, 50);
        for file in ["crt", "key"].map(|kind| format!("{}.{kind}", node.name)) {
            std::fs::copy(new.dir.path().join(&file), path(&file)).unwrap();
        }
        node.signal("HUP");
    }
    for (node, detail) in
        [("n2", "new connections to n1 fail"), ("n3", "this node would not start with its certificate files")]
    {
        // Nodes with the same alarm share a warning.
        let is_warning = |line: &str| line.contains(&format!("reported by {node}")) && line.contains(detail);
        until(detail, async || doctor().lines().any(is_warning)).await;
    }
    assert!(cluster.nodes[1].logs().contains("certificate_rejected"));
    std::fs::copy(&both, path("ca.crt")).unwrap();
    cluster.nodes.iter_mut().for_each(|node| node.signal("HUP"));
    until("the end of the alarms", async || !doctor().contains("restart no member")).await;
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds().await {
        assert!(Instant::now() < deadline, "not in time: {what}");
        sleep(POLL).await;
    }
}

#[apply(concurrent_test!)]
async fn the_console_may_write_from_its_https_origin_and_from_a_configured_one() {
    let ca = TestCa::new();
    let mut cluster = ca.cluster().await;
    let node = &mut cluster.nodes[0];
    node.terminate().await;
    node.settings.flags.extend(["--console-origin".into(), "https://proxy.example".into()]);
    node.start();
    node.ready().await;
    for (origin, status) in [
        ("https://db.example", 200),
        ("https://proxy.example", 200),
        ("http://db.example", 403),
        ("https://evil.example", 403),
    ] {
        let request = node.http().get(node.url("/v1/status")).header("host", "db.example").header("origin", origin);
        assert_eq!(request.version(reqwest::Version::HTTP_11).send().await.unwrap().status(), status, "{origin}");
    }
}

#[apply(concurrent_test!)]
async fn a_client_refuses_a_node_under_a_name_that_its_certificate_does_not_have() {
    let ca = TestCa::new();
    let cluster = ca.cluster().await;
    let address = &cluster.nodes[0].client_addr;
    let call = async |host| ca.client().connect(host, TcpStream::connect(address).await?).await.map(drop);
    call("localhost").await.unwrap();
    for host in ["other.invalid", "n1", "127.0.0.2"] {
        let refused = call(host).await.unwrap_err();
        assert!(refused.to_string().contains("not valid for name"), "{host}: {refused}");
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_handshake_that_stalls_is_ended_on_both_ports() {
    let ca = TestCa::new();
    let cluster = ca.cluster().await;
    let mut stalled = Vec::new();
    for address in [&cluster.nodes[0].client_addr, &cluster.nodes[0].peer_addr] {
        // One client sends nothing, and the other only the start of a 512-byte ClientHello.
        for sent in [&b""[..], b"\x16\x03\x01\x02\x00\x01"] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(sent).await.unwrap();
            stalled.push(stream);
        }
    }
    for mut stream in stalled {
        assert!(timeout(PATIENCE, stream.read_to_end(&mut Vec::new())).await.is_ok(), "{stream:?} is held");
    }
    cluster.converged().await;
}

/// A CA like kubeadm's: its certificates have a Common Name and an address, and no `quorate://` name.
struct EtcdCa {
    issuer: Issuer<'static, KeyPair>,
    dir: TempDir,
}

impl EtcdCa {
    fn new() -> Self {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("issuer.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(dir.path().join("issuer.key"), key.serialize_pem()).unwrap();
        Self { issuer: Issuer::new(params, key), dir }
    }

    fn path(&self, file: &str) -> String {
        self.dir.path().join(file).display().to_string()
    }

    /// Returns the path of a file with the certificate and its key.
    fn issue(&self, name: &str, host: &str) -> String {
        let (mut params, key) = (CertificateParams::new([host.to_owned()]).unwrap(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, name);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(self.path(name), certificate.pem() + &key.serialize_pem()).unwrap();
        self.path(name)
    }

    /// TLS on the client port, and a client whose Common Name is root.
    fn client_settings(&self) -> Settings {
        let (ca, own, root) =
            (self.path("issuer.crt"), self.issue("server", "127.0.0.1"), self.issue("root", "app.test"));
        let tls = ClientTls::new(Some(ca.as_ref()), Some((root.as_ref(), root.as_ref()))).unwrap();
        let flags = ["--tls-cert", &own, "--tls-key", &own, "--tls-client-ca", &ca, "--tls-client-common-name"];
        Settings { tls: Some(tls), ..Settings::flags(&flags) }
    }

    fn peer_settings(&self) -> Settings {
        let (ca, own) = (self.path("issuer.crt"), self.issue("peer", "127.0.0.1"));
        Settings::flags(&[
            "--tls-peer-cert",
            &own,
            "--tls-peer-key",
            &own,
            "--tls-ca",
            &ca,
            "--tls-peer-identity=address",
        ])
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_cluster_serves_with_etcds_certificates_and_logs_rejected_handshakes() {
    let (clients, peers) = (EtcdCa::new(), EtcdCa::new());
    let mut settings = clients.client_settings();
    settings.flags.extend(peers.peer_settings().flags);
    let cluster = Cluster::start(&settings).await;
    let (node, status) = (&cluster.nodes[0], cluster.converged().await);
    let (client_ca, peer_ca) = (clients.path("issuer.crt"), peers.path("issuer.crt"));
    for (own, cause) in [
        (clients.path("server"), "its certificate is not signed by a trusted CA"),
        (peers.issue("elsewhere", "127.0.0.2"), "its certificate has neither 127.0.0.1"),
    ] {
        let caller = ClientTls::new(Some(peer_ca.as_ref()), Some((own.as_ref(), own.as_ref()))).unwrap();
        let socket = TcpStream::connect(&status.peer_addr).await.unwrap();
        let mut stream = caller.connect("127.0.0.1", socket).await.unwrap();
        let _ = stream.write_all(b"QPER\x01\x01\x01\0").await;
        assert_ne!(stream.read_u64().await.ok().map(u64::to_be_bytes), Some(*b"QPER\0\x01\x01\x02"));
        until(cause, async || node.logs().contains(cause)).await;
    }

    let (anonymous, began) = (ClientTls::new(Some(client_ca.as_ref()), None).unwrap(), Instant::now());
    for _ in 0..30 {
        let socket = TcpStream::connect(&node.client_addr).await.unwrap();
        assert!(anonymous.connect("127.0.0.1", socket).await.unwrap().read_u8().await.is_err());
    }
    let lines = || node.logs().matches("it sent no certificate").count() as u64;
    until("the client's rejection is logged", async || lines() > 0).await;
    assert!(lines() <= 5 * (began.elapsed().as_secs() + 1));

    until("the Common Name is the user", async || {
        node.http().post(node.url("/v1/auth/enable")).body(r#"{"user":"root"}"#).send().await.unwrap();
        let reply = node.http().get(node.url("/v1/auth")).send().await.unwrap().text().await.unwrap();
        reply.contains(r#""user":"root","roles":["admin"]"#)
    })
    .await;
}

#[apply(concurrent_test!)]
async fn a_cluster_serves_with_tls_on_only_one_port() {
    let ca = EtcdCa::new();
    let mut clients_only = ca.client_settings();
    clients_only.flags.push("--tls-peer-plaintext".to_owned());
    for (settings, accepts_plaintext) in [(clients_only, true), (Settings::flags(&["--tls-peer-auto"]), false)] {
        let cluster = Cluster::start(&settings).await;
        let node = &cluster.nodes[0];
        let mut abandoned = TcpStream::connect(&node.peer_addr).await.unwrap();
        abandoned.write_all(b"\x16\x03\x01").await.unwrap();
        abandoned.shutdown().await.unwrap();
        assert!(abandoned.read_u64().await.is_err());
        let mut stream = TcpStream::connect(&node.peer_addr).await.unwrap();
        stream.write_all(b"QPER\x01\x01\x01\0").await.unwrap();
        assert_eq!(stream.read_u64().await.unwrap().to_be_bytes().starts_with(b"QPER\0"), accepts_plaintext);
        assert!(!metrics(node).await.contains("not_trusted") && !node.logs().contains("TLS handshake rejected"));
    }
}

#[apply(concurrent_test!)]
async fn tls_init_signs_with_an_existing_ca_and_never_overwrites_it() {
    let ca = EtcdCa::new();
    let init = |node: &str| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["tls", "init", "--dir=.", "--issuer-cert=issuer.crt", "--issuer-key=issuer.key", "--node", node]);
        command.current_dir(&ca.dir).output().unwrap().status.code()
    };
    assert_eq!((init("issuer"), init("n1")), (Some(2), Some(0)));
    let [certificate, key, authority] = ["n1.crt", "n1.key", "issuer.crt"].map(|file| ca.dir.path().join(file));
    NodeTls::open(TlsFiles { certificate, key, authority, clients: None }, "n1", false).unwrap();
    assert!(!ca.dir.path().join("ca.key").exists());
}

#[apply(concurrent_test!)]
async fn the_command_line_accepts_an_untrusted_certificate_only_when_asked_to() {
    let (ca, other) = (EtcdCa::new(), EtcdCa::new());
    let (mut settings, address) = (ca.client_settings(), [crate::cluster_process::process::address()]);
    settings.flags.push("--tls-peer-plaintext".to_owned());
    let mut cluster = Cluster::prepare_behind(&settings, &address, &address).await;
    cluster.start_all().await;
    let (endpoint, own, wrong_ca) = (cluster.nodes[0].url(""), ca.path("root"), other.path("issuer.crt"));
    let put = |flag: &str| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["put", "a", "b", "--endpoint", &endpoint, "--cacert", &wrong_ca, flag]);
        command.args(["--cert", &own, "--cert-key", &own]).output().unwrap()
    };
    until("the write succeeds", async || put("--insecure-skip-tls-verify").status.success()).await;
    let stderr = || String::from_utf8(put("--timeout=500ms").stderr).unwrap();
    until("the certificate is rejected", async || stderr().contains("not signed by a trusted CA")).await;
}

/// The HTTP status of a call through etcd's gateway.
async fn gateway(node: &crate::cluster_process::process::Member, path: &str, body: &'static str) -> u16 {
    let request = node.http().post(node.url(&format!("/v3/{path}"))).header("grpc-timeout", "3S");
    request.body(body).send().await.unwrap().status().as_u16()
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_unknown_common_name_can_monitor_with_etcds_health_checks_and_is_denied_only_with_a_quorum() {
    let ca = EtcdCa::new();
    let mut settings = ca.client_settings();
    settings.flags.push("--tls-peer-plaintext".to_owned());
    let mut cluster = Cluster::prepare(&settings).await;
    cluster.nodes[0].settings.flags.push("--etcd-health-checks".to_owned());
    cluster.start_all().await;
    let (node, strict, key) = (&cluster.nodes[0], &cluster.nodes[1], r#"{"key":"aw=="}"#);
    until("authentication is enabled", async || {
        node.http().post(node.url("/v1/auth/enable")).body(r#"{"user":"ada"}"#).send().await.unwrap();
        gateway(node, "kv/range", key).await == 403 && gateway(strict, "kv/range", key).await == 403
    })
    .await;
    for path in ["maintenance/status", "maintenance/alarm", "cluster/member/list"] {
        assert_eq!((gateway(node, path, "{}").await, gateway(strict, path, "{}").await), (200, 403), "{path}");
    }
    for (path, body) in [("maintenance/alarm", r#"{"action":"DEACTIVATE"}"#), ("lease/leases", "{}")] {
        until(path, async || gateway(node, path, body).await == 403).await;
    }
    cluster.nodes[1..].iter_mut().for_each(crate::cluster_process::process::Member::kill);
    assert!(matches!(gateway(&cluster.nodes[0], "kv/range", key).await, 503 | 504));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn with_etcds_passwords_a_root_with_a_certificate_deletes_the_last_administrator_with_a_password() {
    let ca = EtcdCa::new();
    let mut settings = ca.client_settings();
    settings.flags.push("--tls-peer-plaintext".to_owned());
    let mut cluster = Cluster::prepare(&settings).await;
    cluster.nodes[0].settings.flags.push("--etcd-short-passwords".to_owned());
    cluster.start_all().await;
    for (path, body) in [
        ("auth/user/add", r#"{"name":"root","options":{"no_password":true}}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/enable", "{}"),
        ("auth/user/add", r#"{"name":"ops","password":"x"}"#),
        ("auth/user/grant", r#"{"user":"ops","role":"root"}"#),
    ] {
        // A repeated request finds that its user exists.
        until(path, async || gateway(&cluster.nodes[0], path, body).await < 500).await;
    }
    let delete = async |at: usize| gateway(&cluster.nodes[at], "auth/user/delete", r#"{"name":"ops"}"#).await;
    assert_eq!((delete(1).await, delete(0).await), (400, 200));
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn a_certificate_admits_a_new_node_but_not_a_removed_one() {
    use crate::cluster_process::admission::{run, start_refused, wipe};
    use crate::cluster_process::operator::quorate;
    let ca = TestCa::new();
    let mut cluster = ca.cluster().await;
    let trust = format!("--cacert {}", ca.dir.path().join("ca.crt").display());
    let root = quorate(&cluster.nodes[0], "", &format!("auth enable {trust}")).unwrap();
    ca.issue("n4", 10);
    let mut later = cluster.later("n4", &[]);
    later.settings.flags = [ca.flags("n4"), vec![format!("--join={}", cluster.nodes[1].peer_addr)]].concat();
    later.start();
    later.ready().await;

    // The first member's entry carries the list of former members.
    run(&later, &root, &format!("member remove n1 {trust}")).await;
    wipe(&mut cluster.nodes[0]);
    let command = start_refused(&mut cluster.nodes[0], "an operator has removed this name").await;
    run(&later, &root, &format!("{command} {trust}")).await;
    cluster.nodes[0].ready().await;
}
