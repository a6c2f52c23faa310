//! The decisions of disaster recovery: which data to take, what to fence, when to refuse, and what to check.
//!
//! The module prints nothing. It reports through an [`Observer`], and returns plans and results as data. `node` has the
//! steps that change a data directory.
//!
//! [`recover()`] and [`rejoin()`] are the commands `quorate node recover` and `quorate node rejoin`. `quorate recover`
//! and `quorate restore` use their parts.

mod archive;
mod build;
mod error;
mod node;
mod observer;
mod preflight;
mod witness;

pub(crate) use archive::catalogues;
pub(crate) use archive::comparison::{Archive, ArchiveAccess, Archives, NewestArchive};
pub(crate) use archive::stores::check_options;
pub(crate) use build::BuiltRecovery;
pub(crate) use error::{
    Error, ErrorKind, catalogue_failure, fetch_failure, marker_failure, stage_failure, store_failure,
};
pub(crate) use node::check::Check;
pub(crate) use node::fence::WitnessChoice;
pub(crate) use node::plan::{FencePlan, Plan, Source};
pub(crate) use node::procedure::{Outcome, Request, recover};
pub(crate) use node::rejoin::{Rejoined, rejoin};
pub(crate) use node::site::{Service, Site};
pub(crate) use observer::{Observer, ProgressCounter};
pub(crate) use preflight::{Preflight, RespondingMember};
pub(crate) use witness::OldWitness;
