//! `member` and `leader`: show and change the cluster's members and their roles.
//!
//! A member is selected by name or id, and an ambiguous selection is rejected. `--dry-run` changes nothing.

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Format, known};
use crate::cli::support::connect::Global;
use crate::client::MemberOptions;
use crate::types::{BaseUrl, HostPort, Name, NodeId};
use crate::wire::{
    AddMemberRequest, AddWitnessRequest, ClusterOverview, ClusterReply, MemberChangeReply, MemberInfo, MemberRole,
    PendingChange, QuorumReport, UpdateMemberRequest, ViewSource,
};

/// List, add, remove and update cluster members
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate member list\n  quorate member remove n3 --dry-run")]
pub(in crate::cli) enum MemberCommand {
    /// List the members, as the leader sees them
    ///
    /// If no leader answers, the list is the local view of the contacted node, and a note on standard error says so.
    #[command(after_help = "Example:\n  quorate member list --output json")]
    List,
    Add(MemberAdd),
    Remove(MemberRemove),
    Promote(MemberPromote),
    Set(MemberSet),
}

/// Add a running node or a witness to the cluster
///
/// Start the node with --join first. If it can't add itself, it waits, and logs this command. The leader checks that it
/// can reach the node before it changes anything. The node starts as a learner, and is promoted automatically once it has
/// caught up. If all voters encrypt their data, a node without a key needs --force.
///
/// A witness is a bucket that gives 2 or 4 voters in two sites their deciding vote, so that either site can fail. It
/// must be outside both sites. Every voter needs credentials for it, as for a backup target.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate member add n4 --peer-addr 10.0.0.4:7481\n  \
    quorate member add n5 --peer-addr 10.0.0.5:7481 --replaces n2 --dry-run\n  \
                        quorate member add --witness s3://bucket/witness")]
pub(in crate::cli) struct MemberAdd {
    /// The node's --name
    #[arg(required_unless_present = "witness")]
    name: Option<Name>,
    /// Peer address at which the other members reach the node
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "witness")]
    peer_addr: Option<HostPort>,
    /// Client URL of the node [default: the one it advertises]
    #[arg(long, value_name = "URL")]
    client_url: Option<BaseUrl>,
    /// Zone (data centre) of the node [default: the one it advertises]
    #[arg(long, value_name = "ZONE")]
    zone: Option<Name>,
    /// Keep the node as a learner, which has all data but does not vote
    #[arg(long, conflicts_with = "replaces")]
    learner: bool,
    /// Leader priority; higher is preferred
    #[arg(long, value_name = "0..255")]
    priority: Option<u8>,
    /// Name or id of the member to replace, in one membership change, once the new node has caught up
    #[arg(long, value_name = "MEMBER")]
    replaces: Option<String>,
    /// Add this store as the witness: s3://, az://, gs:// or a shared directory; '--replaces witness' replaces one
    #[arg(long, value_name = "URL", conflicts_with_all = ["name", "peer_addr", "client_url", "zone", "learner", "priority", "force"])]
    witness: Option<String>,
    /// Option of the witness's store that is not secret, such as region=eu-west-1; can be repeated
    #[arg(long, value_name = "NAME=VALUE", conflicts_with = "name")]
    store_option: Vec<String>,
    /// File on each member with the witness's credentials; it must be in their backup_declare_allow
    #[arg(long, value_name = "FILE", conflicts_with = "name")]
    credentials_file: Option<String>,
    #[command(flatten)]
    how: ChangeArgs,
}

/// Remove a member
///
/// The member is demoted, notified and then removed. A leader transfers leadership first. The member's id is never
/// reused, and a node with its name joins again only after 'member add'.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate member remove n3 --dry-run")]
pub(in crate::cli) struct MemberRemove {
    /// Name or id of the member, or 'witness'
    #[arg(value_name = "MEMBER")]
    member: String,
    #[command(flatten)]
    how: ChangeArgs,
}

/// Promote a learner to a voter once it has caught up
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate member promote n4")]
pub(in crate::cli) struct MemberPromote {
    /// Name or id of the learner
    #[arg(value_name = "MEMBER")]
    member: String,
    #[command(flatten)]
    how: ChangeArgs,
}

/// Update a member's role, zone, priority, name or addresses
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate member set n2 --priority 10\n  quorate member set n3 --role learner")]
#[group(id = "change", required = true, multiple = true, args = ["role", "zone", "priority", "name", "peer_addr", "client_url"])]
pub(in crate::cli) struct MemberSet {
    /// Name or id of the member
    #[arg(value_name = "MEMBER")]
    member: String,
    /// New role; a learner is promoted once it has caught up
    #[arg(long, value_name = "ROLE")]
    role: Option<Role>,
    /// Zone (data centre); empty for none
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Leader priority; an eligible voter with the highest priority leads
    #[arg(long, value_name = "0..255")]
    priority: Option<u8>,
    /// New name; the node needs it as --name from its next start
    #[arg(long, value_name = "NAME")]
    name: Option<Name>,
    /// New peer address; the node must already be reachable there, unless --force is given
    #[arg(long, value_name = "HOST:PORT")]
    peer_addr: Option<HostPort>,
    /// New client URL
    #[arg(long, value_name = "URL")]
    client_url: Option<BaseUrl>,
    #[command(flatten)]
    how: ChangeArgs,
}

/// Whether a member votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Role {
    /// Counts towards the quorum
    Voter,
    /// Has all data, but does not vote
    Learner,
}

#[derive(Debug, Clone, Copy, clap::Args)]
struct ChangeArgs {
    /// Report what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Proceed even if the quorum would be lost; writes then stop until enough voters are back
    #[arg(long)]
    force: bool,
}

impl From<ChangeArgs> for MemberOptions {
    fn from(ChangeArgs { dry_run, force }: ChangeArgs) -> Self {
        Self { dry_run, force }
    }
}

impl From<Role> for MemberRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Voter => Self::Voter,
            Role::Learner => Self::Learner,
        }
    }
}

impl MemberCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::List => list(global).await,
            Self::Add(add) => add.run(global).await,
            Self::Remove(MemberRemove { member, how }) => {
                let client = global.client()?;
                let overview = client.cluster_overview().await?.value;
                // A member can have the name "witness" too.
                let id =
                    find(&overview.cluster, &member).or_else(|error| find_witness(&overview, &member).ok_or(error))?;
                let reply = client.remove_member(id, how.into()).await?.value;
                let done =
                    if reply.done { "is removed" } else { "is demoted, and will be removed once it has been notified" };
                show(global, &member, &reply, done)
            }
            Self::Promote(MemberPromote { member, how }) => {
                let change = UpdateMemberRequest { role: Some(MemberRole::Voter), ..UpdateMemberRequest::default() };
                update(global, &member, &change, how).await
            }
            Self::Set(set) => {
                let change = UpdateMemberRequest {
                    role: set.role.map(Into::into),
                    zone: set.zone,
                    priority: set.priority,
                    name: set.name.map(|name| name.to_string()),
                    peer_addr: set.peer_addr.map(|address| address.to_string()),
                    client_url: set.client_url.map(|url| url.to_string()),
                };
                update(global, &set.member, &change, set.how).await
            }
        }
    }
}

impl MemberAdd {
    async fn add_witness(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let mut witness = AddWitnessRequest::new(self.witness.unwrap_or_default());
        witness.credentials_file = self.credentials_file;
        for option in &self.store_option {
            let invalid = || Failure::usage("--store-option takes NAME=VALUE, such as region=eu-west-1");
            let (name, value) = option.split_once('=').ok_or_else(invalid)?;
            witness.options.insert(name.to_owned(), value.to_owned());
        }
        let overview = client.cluster_overview().await?.value;
        // An interrupted replacement leaves no witness, and must be repeatable.
        if let Some(old) =
            self.replaces.filter(|old| overview.witness.is_some() || (old != "witness" && old.parse::<u64>().is_err()))
        {
            let refusal =
                || Failure::refused(format!("{old} is not the witness; a witness can replace only 'witness'"));
            witness.replaces = Some(find_witness(&overview, &old).ok_or_else(refusal)?.get());
        }
        show(global, "the witness", &client.add_witness(&witness, self.how.dry_run).await?.value, "is a voter")
    }

    async fn run(self, global: &Global) -> Result<(), Failure> {
        let (Some(name), Some(peer_addr)) = (&self.name, &self.peer_addr) else {
            return self.add_witness(global).await;
        };
        let client = global.client()?;
        let replaces = match &self.replaces {
            Some(member) => Some(find(&client.cluster().await?.value, member)?.get()),
            None => None,
        };
        let member = AddMemberRequest {
            name: name.to_string(),
            peer_addr: peer_addr.to_string(),
            client_url: self.client_url.map(|url| url.to_string()),
            zone: self.zone.map(|zone| zone.to_string()),
            role: Some(if self.learner { MemberRole::Learner } else { MemberRole::Voter }),
            priority: self.priority,
            replaces,
        };
        let reply = client.add_member(&member, self.how.into()).await?.value;
        let done = match (self.learner, reply.done) {
            (true, _) => "is a learner",
            (false, true) => "is a voter",
            (false, false) => "is a learner, and will be promoted once it has caught up",
        };
        show(global, &member.name, &reply, done)
    }
}

async fn update(global: &Global, member: &str, change: &UpdateMemberRequest, how: ChangeArgs) -> Result<(), Failure> {
    let client = global.client()?;
    let id = find(&client.cluster().await?.value, member)?;
    let reply = client.update_member(id, change, how.into()).await?.value;
    let done = if reply.done { "is updated" } else { "will be promoted once it has caught up" };
    show(global, member, &reply, done)
}

/// Prints the result of a change or a dry run, with the quorum before and after.
fn show(global: &Global, member: &str, reply: &MemberChangeReply, done: &str) -> Result<(), Failure> {
    let id = reply.id.map_or_else(String::new, |id| format!(" (id {id})"));
    let what = if reply.dry_run { "is not changed; this is what would happen" } else { done };
    global.print_with(reply, |out| {
        out.line(&format!("{member}{id} {what}"))?;
        let rows = [quorum_row("before", &reply.before), quorum_row("after", &reply.after)];
        out.table(&["", "VOTERS", "NEEDED", "REACHABLE", "MAY FAIL", "ZONES"], rows)
    })?;
    reply.warnings.iter().filter(|_| global.output == Format::Text).for_each(|warning| note(warning));
    Ok(())
}

fn quorum_row(when: &str, report: &QuorumReport) -> Vec<String> {
    let QuorumReport { voters, needed, reachable, spare, .. } = report;
    let zones = report.zones.iter().map(|zone| {
        let name = if zone.zone.is_empty() { "-" } else { &zone.zone };
        let learners = if zone.learners > 0 { format!("+{}", zone.learners) } else { String::new() };
        format!("{name}:{}{learners}", zone.voters)
    });
    let zones = zones.collect::<Vec<_>>().join(" ");
    vec![when.to_owned(), voters.to_string(), needed.to_string(), reachable.to_string(), spare.to_string(), zones]
}

async fn list(global: &Global) -> Result<(), Failure> {
    let overview = global.client()?.cluster_overview().await?.value;
    let cluster = &overview.cluster;
    let mut out = global.out();
    if out.format == Format::Json {
        if overview.witness.is_some() { out.json(&overview) } else { out.json(cluster) }?;
        return out.finish();
    }
    let columns = ["ID", "NAME", "ROLE", "ZONE", "PRIORITY", "PEER", "CLIENT", "REACHABLE", "LAG", "RTT", "VERSION"];
    let mut rows = Vec::new();
    for member in &cluster.members {
        let role = match (member.role, member.pending) {
            (MemberRole::Voter, _) if cluster.leader == Some(member.id) => "leader",
            (MemberRole::Voter, _) => "voter",
            (MemberRole::Learner, None) => "learner",
            (MemberRole::Learner, Some(PendingChange::Promotion)) => "learner, joins",
            (MemberRole::Learner, Some(PendingChange::Removal)) => "learner, leaves",
        };
        rows.push(vec![
            member.id.to_string(),
            member.name.clone(),
            role.to_owned(),
            known(Some(&member.zone).filter(|zone| !zone.is_empty())),
            member.priority.to_string(),
            member.peer_addr.clone(),
            known(Some(&member.client_url).filter(|url| !url.is_empty())),
            if member.reachable { "yes" } else { "no" }.to_owned(),
            known(member.lag_entries),
            known(member.rtt_ms.map(|rtt| format!("{rtt:.1} ms"))),
            known(member.version.as_ref()),
        ]);
    }
    out.table(&columns, rows)?;
    out.finish()?;
    if let Some(witness) = crate::diagnosis::witness::describe(&overview) {
        note(&witness);
    }
    if cluster.view == ViewSource::Local {
        note("no leader answers; this is the local view of the node that was asked");
    }
    Ok(())
}

fn find_witness(overview: &ClusterOverview, wanted: &str) -> Option<NodeId> {
    let id = overview.witness.as_ref()?.id;
    (wanted == "witness" || wanted == id.to_string()).then(|| NodeId::new(id))
}

/// Finds a member by name or id.
pub(in crate::cli) fn find(cluster: &ClusterReply, wanted: &str) -> Result<NodeId, Failure> {
    let is_wanted = |member: &&MemberInfo| member.name == wanted || member.id.to_string() == wanted;
    let found: Vec<_> = cluster.members.iter().filter(is_wanted).collect();
    let show = |members: &mut dyn Iterator<Item = &MemberInfo>| {
        members.map(|member| format!("{} ({})", member.name, member.id)).collect::<Vec<_>>().join(", ")
    };
    match found[..] {
        [member] => Ok(NodeId::new(member.id)),
        [] => {
            let all = show(&mut cluster.members.iter());
            Err(Failure::refused(format!("there is no member {wanted}; the members are {all}")))
        }
        // A node that rejoins without its data is listed under both its old and its new id for a while.
        _ => {
            let all = show(&mut found.into_iter());
            Err(Failure::usage(format!("{wanted} matches several members: {all}; use a name or id that is unique")))
        }
    }
}

/// Show the leader, or transfer leadership (planned failover)
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate leader show\n  quorate leader transfer n2")]
pub(in crate::cli) enum LeaderCommand {
    /// Show the current leader
    ///
    /// If no leader answers, the exit code is 3.
    #[command(after_help = "Example:\n  quorate leader show --output json")]
    Show,
    /// Transfer leadership to another voter (planned failover)
    ///
    /// The command returns when the target is elected. Writes wait during the transfer, and none fails. The target must be
    /// reachable and caught up.
    #[command(after_help = "Example:\n  quorate leader transfer n2")]
    Transfer {
        /// Name or id of the voter
        #[arg(value_name = "MEMBER")]
        to: String,
        /// Only check the target, and show what would happen
        #[arg(long)]
        dry_run: bool,
    },
}

impl LeaderCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Show => show_leader(global).await,
            Self::Transfer { to, dry_run: false } => transfer(global, &to).await,
            Self::Transfer { to, dry_run: true } => preview(global, &to).await,
        }
    }
}

async fn show_leader(global: &Global) -> Result<(), Failure> {
    let cluster = global.client()?.cluster().await?.value;
    let leads = |member: &&MemberInfo| cluster.leader == Some(member.id) && cluster.view == ViewSource::Leader;
    let Some(leader) = cluster.members.iter().find(leads) else {
        return Err(Failure::unavailable("no leader answers; 'quorate member list' shows which members are reachable"));
    };
    global.print(leader, &format!("{} (id {}) is the leader in term {}", leader.name, leader.id, cluster.term))
}

async fn preview(global: &Global, to: &str) -> Result<(), Failure> {
    let client = global.client()?;
    let id = find(&client.cluster().await?.value, to)?;
    let preview = client.preview_leadership_transfer(id).await?.value;
    let from = &preview.leader.name;
    let to = &preview.to.name;
    global.print_with(&preview, |out| {
        if !preview.would_move {
            return out.line(&format!("dry run: {to} is already the leader"));
        }
        let lag = preview.lag_entries;
        out.line(&format!("dry run: leadership would move from {from} to {to}, which lags by {lag} log entries"))?;
        preview.warnings.iter().try_for_each(|warning| out.line(&format!("warning: {warning}")))
    })
}

async fn transfer(global: &Global, to: &str) -> Result<(), Failure> {
    let client = global.client()?;
    let id = find(&client.cluster().await?.value, to)?;
    let reply = client.transfer_leadership(id).await?.value;
    let how = if reply.moved { "is now the leader" } else { "was already the leader" };
    global.print(&reply, &format!("{} (id {}) {how} in term {}", reply.leader.name, reply.leader.id, reply.term))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{MemberRole, QuorumInfo};

    fn cluster(members: &[(u64, &str)]) -> ClusterReply {
        let member = |(id, name): &(u64, &str)| MemberInfo {
            id: *id,
            name: (*name).to_owned(),
            role: MemberRole::Voter,
            zone: String::new(),
            peer_addr: String::new(),
            client_url: String::new(),
            reachable: true,
            matched_index: None,
            lag_entries: None,
            rtt_ms: None,
            priority: 0,
            pending: None,
            version: None,
        };
        let members: Vec<_> = members.iter().map(member).collect();
        let quorum = QuorumInfo::of(&members);
        ClusterReply { cluster_id: 1, term: 1, leader: None, view: ViewSource::Local, members, quorum }
    }

    #[test]
    fn a_member_is_found_by_name_or_id_unless_that_is_ambiguous() {
        let cluster = cluster(&[(1, "a"), (2, "b"), (3, "2")]);
        assert_eq!(find(&cluster, "a").unwrap(), NodeId::new(1));
        assert_eq!(find(&cluster, "3").unwrap(), NodeId::new(3));
        let several = format!("{:?}", find(&cluster, "2").unwrap_err());
        assert!(several.contains("Usage") && several.contains("b (2), 2 (3)"), "{several}");
        let nobody = format!("{:?}", find(&cluster, "z").unwrap_err());
        assert!(nobody.contains("Refused") && nobody.contains("a (1), b (2), 2 (3)"), "{nobody}");
    }
}
