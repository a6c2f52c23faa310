//! The public constructor of [`Api`], for programs that embed a node without a `Server`.
//!
//! This is the only file of the HTTP front end that names the node. It hands the node to a service and keeps nothing of
//! it.

use std::sync::Arc;

use super::config::ApiConfig;
use super::context::Api;
use super::metrics::ApiMetrics;
use crate::node::Node;
use crate::service::Service;

impl Api {
    /// The HTTP front end of `node`, with a service of its own. `metrics_text` returns the body of `/metrics`.
    pub fn new(
        node: Node,
        config: ApiConfig,
        metrics: ApiMetrics,
        metrics_text: impl Fn() -> String + Send + Sync + 'static,
    ) -> Self {
        Self::with_service(Arc::new(Service::new(node, config.service())), config, metrics, metrics_text)
    }
}
