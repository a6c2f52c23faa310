//! The one function that decides the next step of a start. It reads no file and calls no node.

use super::search_state::SearchSettings;
use crate::node::lifecycle::config::{NodeConfig, Origin};
use crate::types::ClusterId;

/// The state of the member's data in a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Data {
    #[default]
    Empty,
    /// Empty, because another member's copy of etcd's data was chosen.
    Discarded,
    /// An identity in this cluster, and its log.
    Intact(ClusterId),
    /// Intact, and this member has got a new name in its settings.
    Renamed,
    /// The data of a node with another name.
    OtherName,
    /// The node was a member, and must not run under its old id.
    Lost,
    /// The downloads of an interrupted restore.
    Restoring,
    /// A recovery or restore has not swapped in all of its data.
    Swapping,
}

/// What the file `members` says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LastMembership {
    Unknown,
    Alone,
    WithOthers,
}

/// What is known about a data directory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) data: Data,
    pub(super) last_membership: LastMembership,
    /// Whether the members of a migrated etcd still have to choose one of their copies.
    pub(super) has_unchosen_copy: bool,
    /// The cluster that the operator has chosen for this node.
    pub(super) requested: Option<ClusterId>,
    /// Whether nothing speaks against the identity that the node has in the requested cluster.
    pub(super) is_confirmed: bool,
}

/// The setting that says where the other members are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Directory,
    /// An `initial_cluster` that lists only this node.
    OnlyInitialMember,
    InitialCluster,
    Join,
    Peers,
}

/// The settings that the plan depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    pub(super) source: Source,
    pub(super) rejoins: bool,
}

impl Settings {
    pub(super) fn of(config: &NodeConfig, search: &SearchSettings) -> Self {
        let source = match &config.origin {
            Origin::FirstMembers(first) if first.len() == 1 => Source::OnlyInitialMember,
            Origin::FirstMembers(_) => Source::InitialCluster,
            Origin::Join(_) => Source::Join,
            Origin::Directory if search.peers.is_empty() => Source::Directory,
            Origin::Directory => Source::Peers,
        };
        Self { source, rejoins: config.rejoins }
    }
}

/// One step of a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Opens Raft. This is the last step, unless the log turns out to be corrupt.
    Resume,
    /// Writes the new name into the identity.
    Rename,
    /// Agrees with the other members of a migrated etcd on one copy.
    TakeOver,
    /// Bootstraps with the members of `initial_cluster`, unless they have a cluster already.
    Bootstrap,
    /// Asks the members in `join` to add this node.
    Join,
    /// Looks for a cluster to join, or waits for the operator to bootstrap one.
    Search,
    /// Joins the requested cluster, and preserves the old data.
    JoinRequested,
    /// Asks the requested cluster whether this node's identity in it is still of use.
    ConfirmMembership,
    /// Asks the node's former cluster for a new id, and quarantines the old data.
    Rejoin,
    Refuse(Refusal),
}

/// Why a node does not start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The directory is not this node's, or a command has not finished with it.
    Directory,
    /// The node has no identity, and no way to get one.
    NoIdentity,
    /// The node would have to rejoin, and its settings forbid that.
    RejoinDisabled,
}

pub(super) fn plan(facts: Facts, settings: Settings) -> Step {
    let Settings { source, rejoins } = settings;
    let may_rejoin = rejoins && facts.last_membership != LastMembership::Unknown;
    match facts.data {
        Data::Swapping => Step::Refuse(Refusal::Directory),
        Data::Renamed => Step::Rename,
        data if facts.requested.is_some_and(|cluster| data != Data::Intact(cluster)) => Step::JoinRequested,
        Data::OtherName | Data::Restoring => Step::Refuse(Refusal::Directory),
        Data::Lost if !rejoins => Step::Refuse(Refusal::RejoinDisabled),
        Data::Empty if source == Source::Directory && !may_rejoin => Step::Refuse(Refusal::NoIdentity),
        _ if facts.has_unchosen_copy => Step::TakeOver,
        Data::Intact(_) if facts.requested.is_some() && !facts.is_confirmed => Step::ConfirmMembership,
        Data::Intact(_) => Step::Resume,
        Data::Lost => Step::Rejoin,
        Data::Empty | Data::Discarded => match source {
            Source::Peers => Step::Search,
            Source::Join => Step::Join,
            Source::InitialCluster => Step::Bootstrap,
            // The first member of a cluster that has grown may still list only itself.
            Source::OnlyInitialMember if facts.last_membership != LastMembership::WithOthers => Step::Bootstrap,
            Source::OnlyInitialMember | Source::Directory if rejoins => Step::Rejoin,
            Source::OnlyInitialMember | Source::Directory => Step::Refuse(Refusal::RejoinDisabled),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::LastMembership::{Alone, Unknown, WithOthers};
    use super::Step::{Bootstrap, Join, Rejoin, Rename, Resume, Search, TakeOver};
    use super::*;

    const SOURCES: [Source; 5] =
        [Source::Directory, Source::OnlyInitialMember, Source::InitialCluster, Source::Join, Source::Peers];
    const OWN: ClusterId = ClusterId::new(7);
    const ALL_DATA: [Data; 8] = [
        Data::Empty,
        Data::Discarded,
        Data::Intact(OWN),
        Data::Renamed,
        Data::OtherName,
        Data::Lost,
        Data::Restoring,
        Data::Swapping,
    ];

    const UNUSABLE: Step = Step::Refuse(Refusal::Directory);
    const NO_IDENTITY: Step = Step::Refuse(Refusal::NoIdentity);
    const DISABLED: Step = Step::Refuse(Refusal::RejoinDisabled);

    fn facts(data: Data, last_membership: LastMembership) -> Facts {
        Facts { data, last_membership, has_unchosen_copy: false, requested: None, is_confirmed: false }
    }

    /// The step for each of [`SOURCES`].
    fn steps(facts: Facts, rejoins: bool) -> [Step; 5] {
        SOURCES.map(|source| plan(facts, Settings { source, rejoins }))
    }

    #[test]
    fn the_data_and_the_settings_decide_the_step() {
        for (data, last_membership, rejoins, expected) in [
            (Data::Empty, Unknown, true, [NO_IDENTITY, Bootstrap, Bootstrap, Join, Search]),
            (Data::Empty, Unknown, false, [NO_IDENTITY, Bootstrap, Bootstrap, Join, Search]),
            (Data::Empty, Alone, true, [Rejoin, Bootstrap, Bootstrap, Join, Search]),
            (Data::Empty, WithOthers, true, [Rejoin, Rejoin, Bootstrap, Join, Search]),
            (Data::Empty, WithOthers, false, [NO_IDENTITY, DISABLED, Bootstrap, Join, Search]),
            (Data::Discarded, Unknown, true, [Rejoin, Bootstrap, Bootstrap, Join, Search]),
            (Data::Intact(OWN), WithOthers, true, [Resume; 5]),
            (Data::Intact(OWN), Unknown, false, [Resume; 5]),
            (Data::Renamed, WithOthers, true, [Rename; 5]),
            (Data::OtherName, WithOthers, true, [UNUSABLE; 5]),
            (Data::Lost, Unknown, true, [Rejoin; 5]),
            (Data::Lost, WithOthers, false, [DISABLED; 5]),
            (Data::Restoring, Unknown, true, [UNUSABLE; 5]),
            (Data::Swapping, WithOthers, true, [UNUSABLE; 5]),
        ] {
            let facts = facts(data, last_membership);
            assert_eq!(steps(facts, rejoins), expected, "{facts:?}, rejoins: {rejoins}");
        }
    }

    #[test]
    fn the_copies_of_a_migration_are_compared_before_anything_but_a_refusal() {
        for (data, rejoins, expected) in [
            (Data::Intact(OWN), true, [TakeOver; 5]),
            (Data::Lost, true, [TakeOver; 5]),
            (Data::Lost, false, [DISABLED; 5]),
            (Data::Empty, true, [NO_IDENTITY, TakeOver, TakeOver, TakeOver, TakeOver]),
            (Data::OtherName, true, [UNUSABLE; 5]),
        ] {
            assert_eq!(steps(Facts { has_unchosen_copy: true, ..facts(data, Unknown) }, rejoins), expected, "{data:?}");
        }
    }

    #[test]
    fn a_request_for_another_cluster_overrides_all_settings_and_all_data_but_an_unfinished_swap() {
        for data in ALL_DATA {
            let expected = match data {
                Data::Swapping => UNUSABLE,
                Data::Renamed => Rename,
                _ => Step::JoinRequested,
            };
            for (has_unchosen_copy, rejoins) in [(false, false), (false, true), (true, true)] {
                let facts = Facts { requested: Some(ClusterId::new(8)), has_unchosen_copy, ..facts(data, WithOthers) };
                assert_eq!(steps(facts, rejoins), [expected; 5], "{facts:?}");
            }
        }
    }

    #[test]
    fn a_request_for_the_own_cluster_is_followed_only_if_the_identity_is_of_no_use() {
        let requested = Facts { requested: Some(OWN), ..facts(Data::Intact(OWN), WithOthers) };
        assert_eq!(steps(requested, true), [Step::ConfirmMembership; 5]);
        assert_eq!(steps(Facts { is_confirmed: true, ..requested }, true), [Resume; 5]);
        assert_eq!(steps(Facts { data: Data::Lost, is_confirmed: true, ..requested }, false), [Step::JoinRequested; 5]);
    }

    #[test]
    fn peers_never_lead_to_a_bootstrap() {
        for data in ALL_DATA {
            for last_membership in [Unknown, Alone, WithOthers] {
                let settings = Settings { source: Source::Peers, rejoins: true };
                assert_ne!(plan(facts(data, last_membership), settings), Bootstrap, "{data:?}");
            }
        }
    }
}
