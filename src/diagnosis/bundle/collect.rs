//! Asks every member for the documents of a support bundle, and records each request that fails.
//!
//! There are three rounds, each of concurrent requests that are tried once within `--timeout`: the endpoints, the other
//! members that they name, and the remaining documents. No request needs a quorum, and none reads keys or values.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures::future::{join, join_all};
use serde::Serialize;
use serde_json::json;

use crate::client::{Client, Error};
use crate::clock;
use crate::diagnosis::checks;
use crate::diagnosis::report::{CertificateExpiry, MemberReport};
use crate::types::{Name, has_endpoint};
use crate::wire::{AlarmsReply, ClusterOverview, Code, StatusReply, ViewSource};

/// The size limits of one response and of all responses together, in bytes.
const RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;
const TOTAL_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The most members that are asked besides the endpoints.
const DISCOVERED_MAX: usize = 64;

/// The most characters of one error.
const ERROR_CHARS_MAX: usize = 1_000;

/// A response that goes into the bundle.
pub(super) struct Document {
    pub(super) file: &'static str,
    pub(super) target: &'static str,
    pub(super) about: &'static str,
}

/// The documents fetched from every member, because their views differ in a partition. Discovery fetches the first two.
pub(super) static MEMBER_DOCUMENTS: [Document; 7] = [
    Document { file: "status.json", target: "/v1/status", about: "the member's status" },
    Document { file: "cluster.json", target: "/v1/cluster", about: "its view of the cluster" },
    Document { file: "alarms.json", target: "/v1/alarms", about: "the alarms of the members that it reaches" },
    Document { file: "metrics.txt", target: "/metrics", about: "its metrics" },
    Document { file: "settings.json", target: "/v1/settings", about: "its settings" },
    Document { file: "backups.json", target: "/v1/backups", about: "the status of backup targets" },
    Document { file: "syncs.json", target: "/v1/syncs", about: "the status of mirrors and feeds" },
];

/// The documents fetched from one member, preferably the leader.
pub(super) static CLUSTER_DOCUMENTS: [Document; 2] = [
    Document { file: "series.json", target: "/v1/cluster/series", about: "the last hour of all members" },
    Document { file: "verify.json", target: "/v1/verify", about: "the status of replica verification" },
];

/// Why a document is missing from a bundle.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("{0}")]
    Unavailable(String),
    #[error("the node's version has no {0}")]
    Unsupported(&'static str),
    #[error("the response is not the status of a node")]
    NotStatus,
    #[error(transparent)]
    Client(Error),
}

/// A request that failed.
#[derive(Serialize)]
pub(super) struct FailedRequest {
    /// The member's name, or a URL if the name is not known.
    pub(super) node: String,
    pub(super) what: String,
    pub(super) error: String,
}

/// What the nodes returned. Nothing is redacted yet.
pub(super) struct Collection<E> {
    /// The directory names of the members that reported their status.
    pub(super) members: Vec<String>,
    /// The path and content of each file.
    pub(super) files: Vec<(String, String)>,
    pub(super) failed: Vec<FailedRequest>,
    /// The error of the first endpoint, if no node reported its status.
    pub(super) total_failure: Option<E>,
}

/// A node that reported its status.
struct Node {
    url: String,
    client: Client,
    report: MemberReport,
    status: String,
    cluster: Result<String, RequestError>,
    view: Option<ClusterOverview>,
}

/// The bytes left of the total size limit for responses.
struct Budget(Cell<usize>);

impl Budget {
    async fn fetch(&self, client: &Client, document: &Document) -> Result<String, RequestError> {
        let mut received = 0;
        let admit = |bytes: usize| {
            received += bytes;
            if received > RESPONSE_BYTES_MAX {
                return Err(format!("the response has more than {RESPONSE_BYTES_MAX} bytes"));
            }
            let left = self.0.get().checked_sub(bytes);
            self.0.set(left.ok_or_else(|| format!("the bundle has reached its limit of {TOTAL_BYTES_MAX} bytes"))?);
            Ok(())
        };
        client.document(document.target, admit).await.map_err(|error| match error {
            Error::Unavailable { last, .. } => RequestError::Unavailable(last),
            error if error.code() == Some(Code::NotFound) => RequestError::Unsupported(document.target),
            error => RequestError::Client(error),
        })
    }

    async fn probe(&self, url: &str, client: Client) -> Result<Node, RequestError> {
        let sent = clock::now();
        let sent_wall = clock::wall();
        let timed = async { (self.fetch(&client, &MEMBER_DOCUMENTS[0]).await, sent.elapsed()) };
        let ((text, took), cluster) = join(timed, self.fetch(&client, &MEMBER_DOCUMENTS[1])).await;
        let text = text?;
        let status: StatusReply = serde_json::from_str(&text).map_err(|_| RequestError::NotStatus)?;
        let local_time = Duration::from_millis(sent_wall.get()) + took / 2;
        let view = cluster.as_ref().ok().and_then(|text| serde_json::from_str(text).ok());
        Ok(Node {
            url: url.to_owned(),
            client,
            report: MemberReport {
                status,
                settings: None,
                expiry: CertificateExpiry::default(),
                local_time,
                clock_error: took / 2,
            },
            status: text,
            cluster,
            view,
        })
    }
}

impl Node {
    fn identity(&self) -> (u64, u64, &str) {
        let status = &self.report.status;
        (status.cluster_id, status.id, &status.name)
    }

    /// Ranks the node as a source of cluster-wide documents. A higher rank is preferred.
    fn rank(&self) -> Option<(bool, u64, bool)> {
        let view = &self.view.as_ref()?.cluster;
        Some((view.view == ViewSource::Leader, view.term, view.leader == Some(self.report.status.id)))
    }
}

impl<E: From<RequestError> + fmt::Display> Collection<E> {
    fn fail(&mut self, node: &str, what: &str, failure: &E) {
        // The failure's text is redacted before it is cut, so a cut can't separate a secret from its URL.
        let error = failure.to_string().chars().take(ERROR_CHARS_MAX).collect();
        self.failed.push(FailedRequest { node: node.to_owned(), what: what.to_owned(), error });
    }

    fn add(&mut self, node: &str, folder: &str, document: &Document, result: Result<String, RequestError>) {
        match result {
            Ok(text) => self.files.push((format!("{folder}{}", document.file), text)),
            Err(error) => self.fail(node, document.file, &error.into()),
        }
    }

    /// Registers a member under a directory name that is safe and unique.
    fn add_member(&mut self, name: &str) {
        let name = if name.parse::<Name>().is_ok() && !name.starts_with('.') { name } else { "member" };
        let number = self.members.len() + 1;
        // Member names can't contain '+', so the suffixed name can't collide with a real one.
        let is_taken = self.members.iter().any(|other| other == name);
        self.members.push(if is_taken { format!("{name}+{number}") } else { name.to_owned() });
    }
}

/// Collects the bundle's documents, and records the requests that fail.
pub(super) async fn collect<E: From<RequestError> + fmt::Display>(
    endpoints: &[String],
    connect: impl Fn(&str) -> Result<Client, E>,
) -> Collection<E> {
    let budget = Budget(Cell::new(TOTAL_BYTES_MAX));
    let mut collection = Collection { members: Vec::new(), files: Vec::new(), failed: Vec::new(), total_failure: None };
    let mut nodes = discover(endpoints, connect, &budget, &mut collection).await;
    nodes.sort_by(|one, other| one.report.status.name.cmp(&other.report.status.name));
    nodes.iter().for_each(|node| collection.add_member(&node.report.status.name));
    let Some(best) = (0..nodes.len()).max_by_key(|at| nodes[*at].rank()) else { return collection };

    let names = collection.members.clone();
    let folder = |at: usize| format!("members/{}/", names[at]);
    let mut requests: Vec<_> = CLUSTER_DOCUMENTS.iter().map(|document| (best, String::new(), document)).collect();
    for at in 0..nodes.len() {
        requests.extend(MEMBER_DOCUMENTS[2..].iter().map(|document| (at, folder(at), document)));
    }
    let results = join_all(requests.iter().map(|(at, _, document)| budget.fetch(&nodes[*at].client, document))).await;
    let mut backups = None;
    let mut relayed: Option<AlarmsReply> = None;
    for ((at, folder, document), result) in requests.iter().zip(results) {
        match (document.target, &result) {
            ("/v1/settings", Ok(text)) => nodes[*at].report.settings = serde_json::from_str(text).ok(),
            ("/metrics", Ok(text)) => nodes[*at].report.expiry = CertificateExpiry::from_metrics(text),
            ("/v1/backups", Ok(text)) if *at == best => backups = serde_json::from_str(text).ok(),
            ("/v1/alarms", Ok(text)) if *at == best => relayed = serde_json::from_str(text).ok(),
            _ => {}
        }
        collection.add(&names[*at], folder, document, result);
    }

    let view = nodes[best].view.take();
    let mut reports = BTreeMap::new();
    for (at, node) in nodes.into_iter().enumerate() {
        collection.add(&names[at], &folder(at), &MEMBER_DOCUMENTS[0], Ok(node.status));
        collection.add(&names[at], &folder(at), &MEMBER_DOCUMENTS[1], node.cluster);
        reports.insert(node.url, node.report);
    }
    match view.filter(|view| view.cluster.members.len() <= DISCOVERED_MAX) {
        Some(view) => {
            let relayed = relayed.map(|reply| reply.alarms).unwrap_or_default();
            let diagnosis = checks::assemble(&view, reports, backups.as_ref(), &relayed);
            collection.files.push(("diagnosis.json".to_owned(), json!(diagnosis).to_string()));
        }
        None => {
            let error = RequestError::Unavailable("no node listed the members".to_owned());
            collection.fail("the cluster", "diagnosis.json", &error.into());
        }
    }
    collection.files.sort();
    collection
}

/// The nodes that respond, at the endpoints or at their advertised URLs.
async fn discover<E: From<RequestError> + fmt::Display>(
    endpoints: &[String],
    connect: impl Fn(&str) -> Result<Client, E>,
    budget: &Budget,
    collection: &mut Collection<E>,
) -> Vec<Node> {
    let probe = async |url: &str| budget.probe(url, connect(url)?).await.map_err(E::from);
    let mut urls: Vec<String> = endpoints.to_vec();
    let mut results = join_all(endpoints.iter().map(|url| probe(url))).await;

    // The name and URL of each member that some node lists, and that has not responded yet.
    let mut missing = BTreeMap::new();
    for view in results.iter().flatten().filter_map(|node| Some(&node.view.as_ref()?.cluster)) {
        let members = view.members.iter().take(DISCOVERED_MAX);
        missing.extend(
            members.map(|member| ((view.cluster_id, member.id), (member.name.clone(), member.client_url.clone()))),
        );
    }
    for (cluster, id, _) in results.iter().flatten().map(Node::identity) {
        missing.remove(&(cluster, id));
    }
    let untried = missing.values().map(|(_, url)| url).filter(|url| !url.is_empty() && !has_endpoint(endpoints, url));
    urls.extend(untried.take(DISCOVERED_MAX).cloned());
    results.extend(join_all(urls[endpoints.len()..].iter().map(|url| probe(url))).await);

    let mut nodes = Vec::<Node>::new();
    let mut first_failure = None;
    for (url, result) in urls.iter().zip(results) {
        match result {
            Ok(node) if nodes.iter().any(|other| other.identity() == node.identity()) => {}
            Ok(node) => {
                missing.remove(&(node.report.status.cluster_id, node.report.status.id));
                nodes.push(node);
            }
            Err(failure) => {
                let is_here = |own: &String| own == url || has_endpoint(std::slice::from_ref(url), own);
                let id = missing.iter().find(|(_, (_, own))| is_here(own)).map(|(id, _)| *id);
                let name = id.and_then(|id| missing.remove(&id)).map_or_else(|| url.clone(), |(name, _)| name);
                collection.fail(&name, "all files", &failure);
                first_failure.get_or_insert(failure);
            }
        }
    }
    for (name, url) in missing.values() {
        let why = format!("the member was not found at its advertised client URL '{url}'; add its URL to --endpoint");
        collection.fail(name, "all files", &RequestError::Unavailable(why).into());
    }
    collection.total_failure = first_failure.filter(|_| nodes.is_empty());
    nodes
}
