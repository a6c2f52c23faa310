//! The methods of earlier releases in `api`. Each forwards to its replacement.

use std::sync::Arc;

use crate::api::{Api, ApiConfig, ApiMetrics, JwtKeys, SetupSecret};
use crate::node::Node;
use crate::service::Service;

impl Api {
    /// The HTTP front end of `node`, with a service of its own. `metrics_text` returns the body of `/metrics`.
    #[deprecated = "use `server::Server`"]
    pub fn new(
        node: Node,
        config: ApiConfig,
        metrics: ApiMetrics,
        metrics_text: impl Fn() -> String + Send + Sync + 'static,
    ) -> Self {
        Self::with_service(Arc::new(Service::new(node, config.service())), config, metrics, metrics_text)
    }

    #[doc(hidden)]
    #[deprecated = "use `set_jwt_keys`"]
    pub fn sign_in_by(&self, keys: JwtKeys) {
        self.set_jwt_keys(keys);
    }

    #[doc(hidden)]
    #[deprecated = "use `set_setup_secret`"]
    pub fn set_up_by(&self, secret: SetupSecret) {
        self.set_setup_secret(secret);
    }

    #[doc(hidden)]
    #[deprecated = "use `set_rate_limit`"]
    pub fn bound_rates(&self, per_second: u32) {
        self.set_rate_limit(per_second);
    }
}
