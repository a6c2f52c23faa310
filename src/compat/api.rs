//! The methods of earlier releases in `api`. Each forwards to its replacement.

use std::sync::Arc;

use crate::api::{Api, ApiConfig, ApiMetrics, JwtKeys, SetupSecret};
use crate::audit::AuditLog;
use crate::node::Node;
use crate::service::{Service, ServiceOptions};
use crate::state::Grant;

impl Api {
    /// The HTTP front end of `node`, with a service of its own. `metrics_text` returns the body of `/metrics`.
    #[deprecated = "use `server::Server`"]
    pub fn new(
        node: Node,
        config: ApiConfig,
        metrics: ApiMetrics,
        metrics_text: impl Fn() -> String + Send + Sync + 'static,
    ) -> Self {
        Self::with_service(
            Arc::new(Service::new(node, config.service(), ServiceOptions::default())),
            config,
            &[],
            metrics,
            metrics_text,
        )
    }

    /// Records requests in the node's audit log. Access to keys is recorded if it matches one of `rules`.
    #[deprecated = "set `MemberConfig::audit`"]
    pub fn audit_to(&self, log: AuditLog, rules: &[Grant]) {
        self.shared_service().audit.set_audit_log(log, rules);
    }

    /// Also authenticates users by JWTs signed with these keys.
    #[deprecated = "set `MemberConfig::jwt`"]
    pub fn set_jwt_keys(&self, keys: JwtKeys) {
        self.shared_service().authenticator.set_jwt_keys(keys);
    }

    /// Requires this secret for admin requests until authentication is enabled.
    #[deprecated = "set `MemberConfig::setup_secret`"]
    pub fn set_setup_secret(&self, secret: SetupSecret) {
        self.shared_service().set_setup_secret(secret);
    }

    /// Limits requests per second for each user, or for each IP address without a user.
    #[deprecated = "set `MemberConfig::client_rate_max`"]
    pub fn set_rate_limit(&self, per_second: u32) {
        self.shared_service().admitter.set_rate_limit(per_second);
    }

    #[doc(hidden)]
    #[deprecated = "set `MemberConfig::jwt`"]
    pub fn sign_in_by(&self, keys: JwtKeys) {
        self.set_jwt_keys(keys);
    }

    #[doc(hidden)]
    #[deprecated = "set `MemberConfig::setup_secret`"]
    pub fn set_up_by(&self, secret: SetupSecret) {
        self.set_setup_secret(secret);
    }

    #[doc(hidden)]
    #[deprecated = "set `MemberConfig::client_rate_max`"]
    pub fn bound_rates(&self, per_second: u32) {
        self.set_rate_limit(per_second);
    }
}
