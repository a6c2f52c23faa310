//! The procedures of disaster recovery: which data to take, what to fence, when to refuse, and what to check.
//!
//! The module prints nothing. It reports through an [`Observer`], and returns plans and results as data. `crate::node`
//! has the steps that change a data directory. The commands that replace a cluster share `safeguards` and `access`.
//!
//! | command | procedure |
//! |---|---|
//! | `node recover`, `node rejoin` | [`recover()`], [`rejoin()`] |
//! | `recover`, etcd's `--force-new-cluster` | [`directory`] |
//! | `restore` | [`restore`] |
//! | `restore --prefix` | [`prefix`] |
//! | `undo` | [`undo`] |
//! | `auth recover` | [`admin_token`] |
//! | `backup verify`, `backup drill`, `backup keys check` | [`verification`] |
//! | `backup init` | [`backup_directory`] |

mod access;
pub(crate) mod admin_token;
mod archive;
pub(crate) mod backup_directory;
mod build;
pub(crate) mod configured;
pub(crate) mod directory;
mod error;
mod fence;
pub(crate) mod files;
mod node;
mod observer;
pub(crate) mod prefix;
pub(crate) mod restore;
mod rules;
mod safeguards;
pub(crate) mod scope;
pub(crate) mod start;
pub(crate) mod undo;
pub(crate) mod verification;
pub(crate) mod warnings;

pub(crate) use access::AccessPlan;
pub(crate) use archive::comparison::{Archive, ArchiveAccess, Archives, NewestArchive};
pub(crate) use archive::stores::check_options;
pub(crate) use archive::{catalogues, replay};
pub(crate) use directory::{Preflight, RespondingMember};
pub(crate) use error::{Error, ErrorKind, catalogue_failure, fetch_failure, marker_failure, store_failure};
pub(crate) use fence::{FencePlan, OldWitness, WitnessChoice};
pub(crate) use node::check::Check;
pub(crate) use node::procedure::{Outcome, Plan, Request, Source, recover};
pub(crate) use node::rejoin::{Rejoined, Unrecovered, rejoin};
pub(crate) use node::site::{Service, Site};
pub(crate) use observer::{Observer, ProgressCounter};
pub(crate) use rules::{Choices, Purpose};
pub(crate) use safeguards::Conclusion;
