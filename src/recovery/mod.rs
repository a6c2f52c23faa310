//! The decisions of disaster recovery: which data to take, what to fence, when to refuse, and what to check.
//!
//! The module prints nothing. It reports through an [`Observer`], and returns plans and results as data. `node` has the
//! steps that change a data directory.
//!
//! [`recover()`] and [`rejoin()`] are the commands `quorate node recover` and `quorate node rejoin`. `quorate recover`
//! and `quorate restore` use their parts.

mod archives;
mod build;
pub(crate) mod catalogues;
mod check;
mod error;
mod fence;
mod nodes;
mod observer;
mod plan;
mod preflight;
mod procedure;
mod rejoin;
mod site;
mod source;
mod stores;
mod witness;

pub(crate) use archives::{Archive, ArchiveAccess, Archives, NewestArchive};
pub(crate) use build::BuiltRecovery;
pub(crate) use check::Check;
pub(crate) use error::{
    Error, ErrorKind, catalogue_failure, fetch_failure, marker_failure, stage_failure, store_failure,
};
pub(crate) use fence::WitnessChoice;
pub(crate) use observer::{Observer, ProgressCounter};
pub(crate) use plan::{FencePlan, Plan, Source};
pub(crate) use preflight::{Preflight, RespondingMember};
pub(crate) use procedure::{Outcome, Request, recover};
pub(crate) use rejoin::{Rejoined, rejoin};
pub(crate) use site::{Service, Site};
pub(crate) use stores::check_options;
pub(crate) use witness::OldWitness;
