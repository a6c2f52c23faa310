//! The first plan of a start, which needs only the data directory: for the node itself, and for `quorate config check`.

use std::sync::Arc;

use parking_lot::Mutex;

use super::plan::{Data, Refusal, Settings, Source, Step, plan};
use super::search_state::SearchSettings;
use super::start_error::StartError;
use super::survey::Survey;
use super::{archive_check, lockout};
use crate::encryption::MasterKeys;
use crate::node::access::AccessPolicy;
use crate::node::cluster::profile::ComparedSettings;
use crate::node::datadir::directory::Directory;
use crate::node::datadir::lineage::TokenDigest;
use crate::node::datadir::{preflight, quarantine, swap};
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::node::lifecycle::config::NodeConfig;
use crate::node::options::NodeOptions;

/// What a node that is open keeps for its start.
pub(in crate::node) struct PendingStart {
    survey: Mutex<Survey>,
    /// Whether the start would bootstrap a cluster without asking any other node.
    pub(in crate::node) bootstraps_alone: bool,
}

impl PendingStart {
    pub(in crate::node) fn take_survey(&self) -> Survey {
        std::mem::take(&mut *self.survey.lock())
    }
}

/// Locks and surveys the data directory. Fails if the node must not start.
///
/// The identity that is returned answers other nodes as the first step needs it, before that step has begun.
pub(in crate::node) fn open_directory(
    config: &NodeConfig,
    options: &NodeOptions,
) -> Result<(LocalIdentity, PendingStart), StartError> {
    let directory = Arc::new(Directory::open(&config.data_dir)?);
    quarantine::finish(&config.data_dir)?;
    let settings = Settings::of(config, &options.search);
    let mut survey = Survey::take(&directory, &config.member, options.follows_settings)?;
    if plan(survey.facts(), settings) == Step::Rename {
        survey.rename(&directory, &config.member.name)?;
    }
    let step = plan(survey.facts(), settings);
    if step != Step::Refuse(Refusal::Directory) {
        swap::remove_leftovers(&config.data_dir)?;
    }
    if let Step::Refuse(refusal) = step {
        if survey.data == Data::OtherName && options.follows_settings {
            tracing::warn!("to rename this member, first start it once with its old name and its present peer URL");
        }
        return Err(survey.refuse(refusal, config));
    }
    let first_members = config.origin.first_members().cloned();
    let token = options.cluster_token.as_deref().map(TokenDigest::of);
    let mut local = LocalIdentity::new(config.member.clone(), first_members, directory, survey.identity.clone())
        .with_settings(ComparedSettings { token, security: options.security.clone() }, options.access.clone());
    if settings.source == Source::Peers && matches!(step, Step::Search | Step::Resume) {
        local.accept_bootstrap_requests();
    }
    if let (Step::JoinRequested, Some(request)) = (step, &survey.join_request) {
        local.begin_requested_join(request.clone());
    } else if survey.data == Data::Lost {
        // Otherwise a probe could mistake the node for a new initial member.
        local.begin_rejoin(survey.last_members.as_ref().map(|last| last.cluster));
    }
    let has_targets = !config.archive.places.is_empty();
    if step == Step::Bootstrap && has_targets && !options.search.ignores_archive {
        local.set_bootstrap_obstacle(Some(archive_check::UNCHECKED.to_owned()));
    } else if step == Step::Resume && options.search.ignores_archive {
        tracing::warn!("remove --ignore-archive, or this node bootstraps an empty cluster if it loses its data");
    }
    let bootstraps_alone = step == Step::Bootstrap && settings.source == Source::OnlyInitialMember;
    Ok((local, PendingStart { survey: Mutex::new(survey), bootstraps_alone }))
}

/// Fails as opening the node would, without creating, locking or changing its directory. Returns a warning if the start
/// would replace the node's data.
pub(crate) fn check_directory(
    config: &NodeConfig,
    search: &SearchSettings,
    may_rename: bool,
    masters: Option<&MasterKeys>,
    access: &AccessPolicy,
) -> Result<Option<String>, StartError> {
    let directory = preflight::open_unlocked(&config.data_dir, masters)?;
    let mut survey = match &directory {
        Some(directory) => Survey::take(directory, &config.member, may_rename)?,
        None => Survey::default(),
    };
    let facts = survey.facts();
    match plan(facts, Settings::of(config, search)) {
        Step::Refuse(refusal) => Err(survey.refuse(refusal, config)),
        Step::JoinRequested => Ok(facts.requested.map(|cluster| {
            format!("the node will join cluster {cluster} as requested, and then move any data to before-recovery-N")
        })),
        _ if facts.data == Data::Lost => {
            Ok(Some(format!("{}; the node will try to rejoin as a new member", survey.take_problem(config))))
        }
        Step::Resume if let Some(directory) = &directory => lockout::check_files(directory, access),
        _ => Ok(None),
    }
}
