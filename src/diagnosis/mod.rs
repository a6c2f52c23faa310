//! What `quorate doctor` finds out about a cluster: estimates, warnings, and the support bundle.
//!
//! `collect` asks the members, and `checks` judges their reports without a request of its own. Nothing is printed, and
//! nothing in the cluster is changed. The caller provides the clients, because it has the credentials.

pub(crate) mod bundle;
mod checks;
mod collect;
mod report;
pub(crate) mod version;
pub(crate) mod witness;

pub(crate) use checks::suitable_rtt;
pub(crate) use collect::examine;
pub(crate) use report::{CertificateExpiry, Diagnosis};
