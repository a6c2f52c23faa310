//! Starts, monitors, signals and stops `quorate serve` processes.
//!
//! Every process is killed when its test ends, and a failing test prints its log. Waits are bounded by [`PATIENCE`].

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use quorate::internals::tls::ClientTls;
use quorate::wire::{NodeRole, StatusReply};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

/// How long anything may take before a test fails.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// The polling interval.
pub(crate) const POLL: Duration = Duration::from_millis(25);

/// The timeout of one poll. A running node responds sooner, however busy the machine is.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// What the nodes log, unless `CLUSTER_PROCESS_LOG` says otherwise.
const LOG: &str = "quorate=info,warn,openraft=error,quorate::api=error";

/// What a node is started with.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    /// Flags besides those that every node gets.
    pub(crate) flags: Vec<String>,
    /// Environment variables.
    pub(crate) env: Vec<(String, String)>,
    /// Shell commands that run before the program, in its process.
    pub(crate) prelude: Option<String>,
    /// Set if clients must use TLS.
    pub(crate) tls: Option<ClientTls>,
}

impl Settings {
    pub(crate) fn flags(flags: &[&str]) -> Self {
        Self { flags: flags.iter().map(|flag| (*flag).to_owned()).collect(), ..Self::default() }
    }
}

/// One node, running or not.
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    pub(crate) client_addr: String,
    /// The listen address for peer traffic.
    pub(crate) peer_addr: String,
    /// The advertised peer address.
    pub(crate) advertised: String,
    pub(crate) initial_cluster: Option<String>,
    pub(crate) settings: Settings,
    pub(crate) log: PathBuf,
    child: Option<Child>,
}

impl Member {
    /// A node with the same name and addresses, but its own data directory and log.
    pub(crate) fn beside(&self, dir: &str) -> Self {
        Self {
            name: self.name.clone(),
            dir: self.dir.with_file_name(dir),
            client_addr: self.client_addr.clone(),
            peer_addr: self.peer_addr.clone(),
            advertised: self.advertised.clone(),
            initial_cluster: self.initial_cluster.clone(),
            settings: self.settings.clone(),
            log: self.log.with_file_name(format!("{dir}.log")),
            child: None,
        }
    }

    pub(crate) fn url(&self, path: &str) -> String {
        let scheme = if self.settings.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}{path}", self.client_addr)
    }

    /// As [`http`], for this node.
    pub(crate) fn http(&self) -> reqwest::Client {
        let Some(tls) = &self.settings.tls else { return http() };
        client_builder().tls_backend_preconfigured(tls.config()).pool_max_idle_per_host(0).build().unwrap()
    }

    fn command(&self) -> Command {
        let mut command = match &self.settings.prelude {
            None => Command::new(env!("CARGO_BIN_EXE_quorate")),
            Some(prelude) => {
                let mut shell = Command::new("sh");
                shell.args(["-c", &format!("{prelude}; exec \"$0\" \"$@\""), env!("CARGO_BIN_EXE_quorate")]);
                shell
            }
        };
        command.args(["serve", "--name", &self.name, "--data-dir"]).arg(&self.dir);
        for (port, address) in [("client", &self.client_addr), ("peer", &self.peer_addr)] {
            if !self.settings.flags.iter().any(|flag| flag.starts_with(&format!("--{port}-listen"))) {
                command.arg(format!("--{port}-addr")).arg(address);
            }
        }
        if let Some(list) = &self.initial_cluster {
            command.args(["--initial-cluster", list]);
        }
        if self.advertised != self.peer_addr {
            command.args(["--advertise-peer-addr", &self.advertised]);
        }
        command.args(&self.settings.flags);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_")) {
            command.env_remove(name);
        }
        command.env("RUST_LOG", std::env::var("CLUSTER_PROCESS_LOG").unwrap_or_else(|_| LOG.into()));
        command.envs(self.settings.env.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    /// Starts the process, and appends its standard error to its log.
    pub(crate) fn start(&mut self) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        self.child = Some(self.command().stderr(log).spawn().unwrap());
    }

    /// Compiles a C library, and preloads it with these variables from the next start on.
    #[cfg(target_os = "linux")]
    pub(crate) fn preload(&mut self, code: &str, variables: [(&str, String); 2]) {
        let (source, library) = (self.dir.with_extension("c"), self.dir.with_extension("so"));
        std::fs::write(&source, code).unwrap();
        let compiled =
            Command::new("cc").args(["-O1", "-shared", "-fPIC", "-o"]).args([&library, &source]).output().unwrap();
        assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
        let variables = variables.into_iter().chain([("LD_PRELOAD", library.display().to_string())]);
        self.settings.env.extend(variables.map(|(name, value)| (name.to_owned(), value)));
    }

    fn child(&mut self) -> &mut Child {
        self.child.as_mut().expect("the process was started")
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) fn kill(&mut self) {
        self.child().kill().unwrap();
        self.child().wait().unwrap();
        self.child = None;
    }

    pub(crate) fn signal(&mut self, signal: &str) {
        let pid = self.child().id().to_string();
        let sent = Command::new("sh").args(["-c", "kill -\"$0\" \"$1\"", signal, &pid]).status().unwrap();
        assert!(sent.success(), "can't send SIG{signal} to {}", self.name);
    }

    /// The process id while it runs.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Waits for the process to end by itself.
    pub(crate) async fn ended(&mut self) -> ExitStatus {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(status) = self.child().try_wait().unwrap() {
                self.child = None;
                return status;
            }
            assert!(Instant::now() < deadline, "{} did not end:\n{}", self.name, self.logs());
            sleep(POLL).await;
        }
    }

    /// Starts a node that must refuse to run, with logging off. Returns its exit code and standard error.
    pub(crate) async fn refusal(&mut self) -> (Option<i32>, String) {
        std::fs::write(&self.log, "").unwrap();
        let before = std::mem::take(&mut self.settings.env);
        self.settings.env = vec![("RUST_LOG".into(), "off".into())];
        self.start();
        self.settings.env = before;
        let status = self.ended().await;
        (status.code(), self.logs())
    }

    /// Sends SIGTERM and waits for the exit.
    pub(crate) async fn terminate(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.ended().await
    }

    /// The node's standard error, across restarts.
    pub(crate) fn logs(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Whether the state store of an earlier release was converted to the paged layout, and not rebuilt.
    pub(crate) fn has_converted_its_state(&self) -> bool {
        let logs = self.logs();
        self.dir.join("state/2").exists()
            && logs.contains("converting the state store")
            && !logs.contains("can't convert")
    }

    /// The node's status, or `None` if it does not respond.
    pub(crate) async fn status(&self) -> Option<StatusReply> {
        let asked = self.http().get(self.url("/v1/status")).timeout(POLL_TIMEOUT).send().await.ok()?;
        asked.json().await.ok()
    }

    /// Waits until the node serves linearizable reads.
    pub(crate) async fn ready(&mut self) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let asked = self.http().get(self.url("/readyz")).timeout(POLL_TIMEOUT).send().await;
            if asked.is_ok_and(|answer| answer.status() == 200) {
                return;
            }
            assert!(self.is_running(), "{} has ended:\n{}", self.name, self.logs());
            assert!(Instant::now() < deadline, "{} is not ready:\n{}", self.name, self.logs());
            sleep(POLL).await;
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            let logs = self.logs();
            let lines: Vec<_> = logs.lines().collect();
            // A backtrace would push the message of a panic out of the last lines.
            if let Some(first) = lines.iter().position(|line| line.contains("panicked at")) {
                eprintln!("--- panic of {}:\n{}", self.name, lines[first..lines.len().min(first + 4)].join("\n"));
            }
            eprintln!("--- end of the log of {}:\n{}", self.name, lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}

/// The default number of attempts of [`without_elections`].
const ELECTION_TRIES: usize = 3;

/// Retries a scenario that returns an error because of an unexpected election. A busy machine causes one now and then,
/// by stalling the leader for half a second. So this finds only bugs that cause an election in almost every run.
pub(crate) async fn without_elections<F: Future<Output = Result<(), String>>>(
    tries: Option<usize>,
    scenario: impl Fn() -> F,
) {
    let mut errors = Vec::new();
    for _ in 0..tries.unwrap_or(ELECTION_TRIES) {
        match scenario().await {
            Ok(()) => return,
            Err(why) => errors.push(why),
        }
    }
    panic!("every attempt had an unexpected election: {errors:#?}");
}

/// An HTTP client without a connection pool or proxy.
pub(crate) fn http() -> reqwest::Client {
    // A connection that was pooled before a node was killed would fail once for no fault of the node.
    client_builder().pool_max_idle_per_host(0).build().unwrap()
}

/// A builder for an HTTP client without a proxy. It skips the system's root certificates, which are slow to load.
pub(crate) fn client_builder() -> reqwest::ClientBuilder {
    quorate::internals::tls::install();
    reqwest::Client::builder().no_proxy().tls_certs_only([])
}

/// A free address that no other test gets.
pub(crate) fn address() -> String {
    format!("127.0.0.1:{}", crate::ports::reserve(1))
}

/// Nodes with the same `--initial-cluster`, usually three.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Member>,
    pub(crate) dir: TempDir,
}

impl Cluster {
    /// Three nodes with addresses and directories, not started.
    pub(crate) async fn prepare(settings: &Settings) -> Self {
        let addresses: Vec<_> = (0..3).map(|_| address()).collect();
        let advertised = addresses.clone();
        Self::prepare_behind(settings, &addresses, &advertised).await
    }

    /// Like [`Self::prepare`], with separate listen and advertised peer addresses.
    pub(crate) async fn prepare_behind(settings: &Settings, listen: &[String], advertised: &[String]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let name = |at: usize| format!("n{}", at + 1);
        let list: Vec<_> = advertised.iter().enumerate().map(|(at, peer)| format!("{}={peer}", name(at))).collect();
        let nodes = (0..listen.len())
            .map(|at| Member {
                name: name(at),
                dir: dir.path().join(name(at)),
                client_addr: address(),
                peer_addr: listen[at].clone(),
                advertised: advertised[at].clone(),
                initial_cluster: Some(list.join(",")),
                settings: settings.clone(),
                log: dir.path().join(format!("{}.log", name(at))),
                child: None,
            })
            .collect();
        Self { nodes, dir }
    }

    /// Starts three nodes and waits until they are ready.
    pub(crate) async fn start(settings: &Settings) -> Self {
        let mut cluster = Self::prepare(settings).await;
        cluster.start_all().await;
        cluster
    }

    pub(crate) async fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Member::start);
        self.ready().await;
    }

    pub(crate) async fn ready(&mut self) {
        for node in &mut self.nodes {
            node.ready().await;
        }
    }

    /// Prepares a node that joins through the existing ones. `flags` are appended to the cluster's flags.
    pub(crate) fn later(&self, name: &str, flags: &[&str]) -> Member {
        let peer_addr = address();
        let join: Vec<_> = self.nodes.iter().map(|node| node.advertised.clone()).collect();
        let mut settings = self.nodes[0].settings.clone();
        settings.flags.extend(["--join".to_owned(), join.join(",")]);
        settings.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        Member {
            name: name.to_owned(),
            dir: self.dir.path().join(name),
            client_addr: address(),
            advertised: peer_addr.clone(),
            peer_addr,
            initial_cluster: None,
            settings,
            log: self.dir.path().join(format!("{name}.log")),
            child: None,
        }
    }

    /// The client addresses of all nodes.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.url("")).collect()
    }

    /// Waits until a node leads in the highest term and at least two nodes of that term know a leader. Returns its
    /// index.
    pub(crate) async fn leader(&self) -> usize {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let all = futures::future::join_all(self.nodes.iter().map(Member::status)).await;
            let term = all.iter().flatten().map(|status| status.term).max();
            let of_term = |status: &&StatusReply| Some(status.term) == term;
            let leads = |status: &Option<StatusReply>| {
                status.as_ref().filter(of_term).is_some_and(|status| status.role == NodeRole::Leader)
            };
            if let Some(at) = all.iter().position(leads)
                && all.iter().flatten().filter(of_term).filter(|status| status.leader.is_some()).count() >= 2
            {
                return at;
            }
            assert!(Instant::now() < deadline, "no leader: {all:?}");
            sleep(POLL).await;
        }
    }

    /// The index of a follower.
    pub(crate) async fn follower(&self) -> usize {
        (self.leader().await + 1) % self.nodes.len()
    }

    /// Waits until every node has applied as much as the others; their states must then be the same.
    pub(crate) async fn converged(&self) -> StatusReply {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let all = futures::future::join_all(self.nodes.iter().map(Member::status)).await;
            let mut known: Vec<StatusReply> = all.into_iter().flatten().collect();
            for pair in known.windows(2).filter(|pair| pair[0].applied_index == pair[1].applied_index) {
                assert_eq!(pair[0].state_hash, pair[1].state_hash, "different states: {pair:?}");
                assert_eq!(pair[0].revision, pair[1].revision, "different revisions: {pair:?}");
            }
            let level = known.windows(2).all(|pair| pair[0].applied_index == pair[1].applied_index);
            let complete = known.first().is_some_and(|first| {
                first.applied_index.is_some() && known.iter().all(|status| status.commit_index == first.applied_index)
            });
            if level && complete && known.len() == self.nodes.len() {
                return known.swap_remove(0);
            }
            assert!(Instant::now() < deadline, "the nodes do not converge: {known:#?}");
            sleep(POLL).await;
        }
    }
}

/// The files below a directory, sorted by name.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(self::files(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}
