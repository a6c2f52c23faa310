//! The operator's bootstrap of nodes that have the setting `peers`.
//!
//! Such a node has no users yet, so only the setup secret authorizes the request. A node without one never bootstraps.

use std::sync::Arc;

use super::context::Context;
use super::{Request, ServiceError};
use crate::node::{BootstrapStatus, NewBootstrap};

/// The operations on a node that may wait for a bootstrap.
pub(crate) struct BootstrapService {
    pub(super) context: Arc<Context>,
}

impl BootstrapService {
    /// It reveals no more than the status of a node that is starting.
    pub(crate) fn status(&self) -> BootstrapStatus {
        self.context.node.bootstrap_status()
    }

    pub(crate) async fn request(&self, request: Request<NewBootstrap>) -> Result<BootstrapStatus, ServiceError> {
        let Request { caller, deadline, operation } = request;
        // Any other node refuses the request, and never begins to wait later.
        if self.status().is_waiting {
            self.context.check_may_bootstrap(&caller)?;
        }
        Box::pin(self.context.node.request_bootstrap(operation, deadline)).await?;
        Ok(self.status())
    }
}
