//! The methods of [`Node`] for a node that has `peers`, and looks for its cluster or waits for a bootstrap.

use crate::clock::Instant;
use crate::node::Node;
use crate::node::membership::MemberError;
use crate::node::startup::operator_bootstrap::{BootstrapStatus, NewBootstrap};

impl Node {
    /// What this node waits for and what the operator can do, while it looks for its cluster.
    pub(crate) fn search_status(&self) -> Option<String> {
        let status = self.0.context.search.status.lock().clone();
        status.or_else(|| Some(self.0.context.local.refusal()?.0))
    }

    pub(crate) fn bootstrap_status(&self) -> BootstrapStatus {
        self.0.operator_bootstrap.status()
    }

    /// Makes this node take part in the bootstrap of a new cluster, unless a cluster exists. The bootstrap runs once all
    /// initial members have accepted the same request.
    pub(crate) async fn request_bootstrap(&self, request: NewBootstrap, deadline: Instant) -> Result<(), MemberError> {
        self.0.operator_bootstrap.request(request, deadline).await
    }
}
