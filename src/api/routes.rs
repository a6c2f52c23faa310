//! The table of endpoints.
//!
//! The router, `Allow`, the metrics, the kind of each request and the OpenAPI document are all derived from it.

use std::sync::OnceLock;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::future::{BoxFuture, err};
use http::Method;
use prometheus_client::registry::Registry;
use utoipa::OpenApi;

use super::admin::{audit, backups, compaction, members, quotas, syncs, users, verify};
use super::context::Api;
use super::coordination::{leases, locks};
use super::keys::{changes, digest, history, kv, list, syntax, txn, undo, usage, watch};
use super::metrics::ApiMetrics;
use super::monitoring::{cluster, ops, series};
use super::openapi;
use super::request::call::Call;
use super::response::problem::{Failure, HttpError};
use crate::service::RequestKind;

/// Generates [`Route`] from a table. The leading names are the arguments that the handlers can take. The brackets
/// hold the kind of a request, and then the kind of a request that changes something, if that differs.
macro_rules! endpoints {
    (|$api:ident, $call:ident, $body:ident| $(
        $route:ident $template:literal [$kind:ident $(, $changing:ident)?] {
            $($method:ident $(| $also:ident)? => $module:ident::$handler:ident($($argument:ident),+)$(.$wait:tt)?,)+
        }
    )+) => {
        /// The operations of the OpenAPI document.
        #[derive(OpenApi)]
        #[openapi(paths(kv::head_key, $($($module::$handler,)+)+))]
        struct Operations;

        /// An endpoint.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Route {
            $($route,)+
        }

        impl Route {
            /// All routes, indexed by their discriminant.
            pub(super) const ALL: &[Self] = &[$(Self::$route,)+];

            /// The paths of [`Self::ALL`], in the same order.
            const TEMPLATES: &[&str] = &[$($template,)+];

            /// Its path, as the OpenAPI document and the metrics name it.
            pub(super) const fn template(self) -> &'static str {
                match self {
                    $(Self::$route => $template,)+
                }
            }

            /// What kind of request this is, which decides how the service admits it.
            pub(super) fn kind(self, method: &Method) -> RequestKind {
                match (self, matches!(*method, Method::GET | Method::HEAD)) {
                    $(
                        $((Self::$route, false) => RequestKind::$changing,)?
                        (Self::$route, _) => RequestKind::$kind,
                    )+
                }
            }

            /// Its methods, as `Allow` lists them.
            pub(super) const fn allowed(self) -> &'static str {
                match self {
                    // Without the first comma.
                    $(Self::$route => {
                        concat!($(", ", stringify!($method) $(, ", ", stringify!($also))?),+).split_at(2).1
                    })+
                }
            }

            /// Calls the handler. Each handler is boxed separately: one future for all would have the size of the
            /// largest, and be copied several times for each request.
            pub(super) fn handle<'a>(
                self,
                $api: &'a Api,
                $call: &'a mut Call,
                $body: Body,
            ) -> BoxFuture<'a, Result<Response, Failure>> {
                match (self, $call.head.method.clone()) {
                    $($((Self::$route, Method::$method $(| Method::$also)?) => {
                        Box::pin(async move { $module::$handler($($argument),+)$(.$wait)? })
                    })+)+
                    (route, method) => {
                        Box::pin(err(HttpError::MethodNotAllowed { method, allowed: route.allowed() }.into()))
                    }
                }
            }
        }
    };
}

// `HEAD` is allowed where a check by a load balancer or a cache makes sense.
endpoints! {
    |api, call, body|
    Key "/v1/kv/{key}" [Data] {
        GET | HEAD => kv::get_key(api, call).await,
        PUT => kv::put_key(api, call, body).await,
        DELETE => kv::delete_key(api, call).await,
    }
    Keys "/v1/kv" [Data] {
        GET => list::list_keys(api, call).await,
        DELETE => kv::delete_keys(api, call).await,
    }
    History "/v1/history/{key}" [Data] {
        GET => history::get_history(api, call).await,
    }
    HistoryByQuery "/v1/history" [Data] {
        GET => history::get_history_by_query(api, call).await,
    }
    Changes "/v1/changes" [Data] {
        GET => changes::list_changes(api, call).await,
    }
    Undo "/v1/undo" [Data] {
        GET => undo::preview_undo(api, call).await,
        POST => undo::run_undo(api, call).await,
    }
    Digest "/v1/digest" [Data] {
        GET => digest::get_digest(api, call).await,
    }
    Usage "/v1/usage" [Data] {
        GET => usage::get_usage(api, call).await,
    }
    Txn "/v1/txn" [Data] {
        POST => txn::run_txn(api, call, body).await,
    }
    Watch "/v1/watch" [Data] {
        GET => watch::watch(api, call).await,
    }
    YamlSyntax "/v1/syntax/yaml" [Data] {
        POST => syntax::check_yaml(api, call, body).await,
    }
    Outcome "/v1/outcomes/{key}" [Data] {
        GET => leases::get_outcome(api, call).await,
    }
    Leases "/v1/leases" [Data] {
        GET => leases::list_leases(api, call).await,
        POST => leases::post_lease(api, call, body).await,
    }
    Lease "/v1/leases/{id}" [Data] {
        GET => leases::get_lease(api, call).await,
        DELETE => leases::delete_lease(api, call).await,
    }
    LeaseKeepalive "/v1/leases/{id}/keepalive" [Data] {
        POST => leases::keep_lease(api, call).await,
    }
    Locks "/v1/locks" [Data] {
        GET => locks::list_locks(api, call).await,
    }
    Lock "/v1/locks/{name}" [Data] {
        GET => locks::get_lock(api, call).await,
        POST => locks::post_lock(api, call, body).await,
        DELETE => locks::delete_lock(api, call).await,
    }
    Election "/v1/elections/{name}" [Data] {
        GET => locks::get_election(api, call).await,
        POST => locks::post_election(api, call, body).await,
        DELETE => locks::delete_election(api, call).await,
    }
    Compact "/v1/compact" [AdminRead, AdminChange] {
        POST => compaction::post_compact(api, call, body).await,
    }
    Quotas "/v1/quotas" [AdminRead, AdminChange] {
        GET | HEAD => quotas::list_quotas(api, call).await,
        PUT => quotas::put_total_quota(api, call, body).await,
        DELETE => quotas::delete_total_quota(api, call).await,
    }
    Quota "/v1/quotas/{prefix}" [AdminRead, AdminChange] {
        GET | HEAD => quotas::get_quota(api, call).await,
        PUT => quotas::put_quota(api, call, body).await,
        DELETE => quotas::delete_quota(api, call).await,
    }
    Status "/v1/status" [Monitoring] {
        GET | HEAD => cluster::get_status(api, call),
    }
    Settings "/v1/settings" [AdminRead, AdminChange] {
        GET | HEAD => cluster::get_settings(api, call).await,
    }
    Cluster "/v1/cluster" [Monitoring] {
        GET | HEAD => cluster::get_cluster(api, call).await,
    }
    Series "/v1/cluster/series" [Monitoring] {
        GET | HEAD => series::get_series(api, call).await,
    }
    Events "/v1/cluster/events" [Monitoring] {
        GET | HEAD => cluster::list_events(api, call).await,
    }
    Bootstrap "/v1/cluster/bootstrap" [Monitoring, Bootstrap] {
        GET | HEAD => members::get_bootstrap(api, call),
        POST => members::post_bootstrap(api, call, body).await,
    }
    Leader "/v1/cluster/leader" [AdminRead, AdminChange] {
        POST => cluster::post_leader(api, call, body).await,
    }
    Level "/v1/cluster/level" [AdminRead, AdminChange] {
        POST => cluster::post_level(api, call, body).await,
    }
    Members "/v1/cluster/members" [AdminRead, AdminChange] {
        POST => members::post_member(api, call, body).await,
    }
    Member "/v1/cluster/members/{id}" [AdminRead, AdminChange] {
        PATCH => members::patch_member(api, call, body).await,
        DELETE => members::delete_member(api, call).await,
    }
    Witness "/v1/cluster/witness" [AdminRead, AdminChange] {
        POST => members::post_witness(api, call, body).await,
    }
    Snapshot "/v1/snapshot" [Snapshot] {
        GET => ops::get_snapshot(api, call).await,
    }
    Backups "/v1/backups" [AdminRead, AdminChange] {
        GET | HEAD => backups::list_backups(api, call).await,
        POST => backups::post_backup(api, call, body).await,
    }
    Backup "/v1/backups/{name}" [AdminRead, AdminChange] {
        GET | HEAD => backups::get_backup(api, call).await,
        PATCH => backups::patch_backup(api, call, body).await,
        DELETE => backups::delete_backup(api, call).await,
    }
    BackupRun "/v1/backups/{name}/run" [AdminRead, AdminChange] {
        POST => backups::run_backup(api, call, body).await,
    }
    BackupWindows "/v1/backups/{name}/windows" [AdminRead, AdminChange] {
        GET => backups::get_windows(api, call).await,
    }
    Syncs "/v1/syncs" [AdminRead, AdminChange] {
        GET | HEAD => syncs::list_syncs(api, call).await,
    }
    Sync "/v1/syncs/{name}" [AdminRead, AdminChange] {
        GET | HEAD => syncs::get_sync(api, call),
        PUT => syncs::put_sync(api, call, body).await,
        DELETE => syncs::delete_sync(api, call).await,
    }
    SyncStandby "/v1/syncs/{name}/standby" [AdminRead, AdminChange] {
        GET => syncs::check_standby(api, call).await,
    }
    SyncOrder "/v1/syncs/{name}/{order}" [AdminRead, AdminChange] {
        POST => syncs::order_sync(api, call).await,
    }
    Verify "/v1/verify" [AdminRead, AdminChange] {
        GET => verify::get_verify(api, call).await,
        POST => verify::post_verify(api, call, body).await,
    }
    Audit "/v1/audit" [AuditLog] {
        GET => audit::get_audit(api, call).await,
    }
    AuditSearch "/v1/audit/search" [AuditLog] {
        GET => audit::search_audit(api, call).await,
    }
    AuditWriters "/v1/audit/writers" [AuditLog] {
        GET => changes::find_writers(api, call).await,
    }
    Alarms "/v1/alarms" [Monitoring] {
        GET | HEAD => backups::list_alarms(api, call).await,
    }
    Auth "/v1/auth" [AuthStatus] {
        GET | HEAD => users::get_auth(api, call).await,
    }
    Permissions "/v1/auth/permissions" [AccountRead] {
        GET | HEAD => users::get_permissions(api, call).await,
    }
    AuthEnable "/v1/auth/enable" [AdminRead, AdminChange] {
        POST => users::enable_auth(api, call, body).await,
    }
    AuthDisable "/v1/auth/disable" [AdminRead, AdminChange] {
        POST => users::disable_auth(api, call).await,
    }
    AuthExport "/v1/auth/export" [AdminRead, AdminChange] {
        GET => users::get_export_version(api, call).await,
        POST => users::export_users(api, call, body).await,
    }
    SignIn "/v1/auth/sign-in" [SignIn] {
        POST => users::sign_in(api, call, body).await,
    }
    Users "/v1/auth/users" [AdminRead, AdminChange] {
        GET | HEAD => users::list_users(api, call).await,
    }
    User "/v1/auth/users/{name}" [AdminRead, AdminChange] {
        GET | HEAD => users::get_user(api, call).await,
        PUT => users::put_user(api, call, body).await,
        PATCH => users::patch_user(api, call, body).await,
        DELETE => users::delete_user(api, call).await,
    }
    Roles "/v1/auth/roles" [AdminRead, AdminChange] {
        GET | HEAD => users::list_roles(api, call).await,
    }
    Role "/v1/auth/roles/{name}" [AdminRead, AdminChange] {
        GET | HEAD => users::get_role(api, call).await,
        PUT => users::put_role(api, call, body).await,
        PATCH => users::patch_role(api, call, body).await,
        DELETE => users::delete_role(api, call).await,
    }
    Tokens "/v1/auth/tokens" [AccountRead, TokenChange] {
        GET | HEAD => users::list_tokens(api, call).await,
        POST => users::post_token(api, call, body).await,
    }
    Token "/v1/auth/tokens/{id}" [AccountRead, TokenChange] {
        DELETE => users::delete_token(api, call).await,
    }
    Healthz "/healthz" [Probe] {
        GET | HEAD => ops::get_healthz(api, call).await,
    }
    Readyz "/readyz" [Probe] {
        GET | HEAD => ops::get_readyz(api, call).await,
    }
    Metrics "/metrics" [Monitoring] {
        GET | HEAD => ops::get_metrics(api, call),
    }
    OpenApi "/openapi.json" [Probe] {
        GET | HEAD => openapi::get_openapi(call, openapi_json),
    }
}

impl Route {
    /// Whether this path is for operators or health checks, and so is served on a spare connection slot too.
    pub(super) fn is_served_on_spare_slot(path: &str) -> bool {
        let is_at = |route: &Self| match route.template().split_once('{') {
            Some((prefix, _)) => path.starts_with(prefix),
            None => route.template() == path,
        };
        Self::ALL.iter().any(|route| !route.kind(&Method::GET).is_limited() && is_at(route))
    }
}

/// The OpenAPI document, as JSON.
pub fn openapi_json() -> Bytes {
    static TEXT: OnceLock<Bytes> = OnceLock::new();
    // The document is fixed at compile time and a test parses it, so generating it cannot fail.
    TEXT.get_or_init(|| Bytes::from(openapi::generate(Operations::openapi()).unwrap_or_default())).clone()
}

impl ApiMetrics {
    /// Registers the metrics as `http_…`, with series for every route.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::for_routes(registry, Route::TEMPLATES);
        // Create these series at 0. Otherwise an alert on the rate of unknown write outcomes misses the first one.
        for (route, method) in [(Route::Key, "PUT"), (Route::Key, "DELETE"), (Route::Txn, "POST")] {
            metrics.create_series(route.template(), method, 504);
        }
        metrics
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::StatusCode;

    use super::*;

    #[test]
    fn methods_are_listed_in_the_format_of_the_allow_header() {
        assert_eq!(Route::Key.allowed(), "GET, HEAD, PUT, DELETE");
        assert_eq!(Route::Txn.allowed(), "POST");
    }

    #[test]
    fn a_spare_connection_slot_serves_health_checks_and_admin_requests_but_no_data_requests() {
        for path in ["/healthz", "/v1/cluster/members/2", "/v1/backups/main/run"] {
            assert!(Route::is_served_on_spare_slot(path), "{path}");
        }
        for path in ["/v1/kv/a", "/v1/kv", "/v1/txn", "/v1/snapshot", "/healthz/", "/"] {
            assert!(!Route::is_served_on_spare_slot(path), "{path}");
        }
    }

    #[test]
    fn requests_are_counted_by_route_method_and_status() {
        let mut registry = Registry::default();
        let metrics = ApiMetrics::register(&mut registry);
        for (method, status) in [(Method::GET, 200), (Method::GET, 200), (Method::PATCH, 405), (Method::PUT, 599)] {
            let status = StatusCode::from_u16(status).unwrap();
            metrics.answered(Some(Route::Key as usize), &method, status, Duration::from_millis(3));
        }
        metrics.answered(None, &Method::GET, StatusCode::NOT_FOUND, Duration::ZERO);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "http_requests_total{route=\"/v1/kv/{key}\",method=\"PUT\",status=\"504\"} 0",
            "http_requests_total{route=\"/v1/kv/{key}\",method=\"GET\",status=\"200\"} 2",
            "http_requests_total{route=\"/v1/kv/{key}\",method=\"other\",status=\"405\"} 1",
            "http_requests_total{route=\"/v1/kv/{key}\",method=\"PUT\",status=\"599\"} 1",
            "http_requests_total{route=\"unknown\",method=\"GET\",status=\"404\"} 1",
            "http_request_duration_seconds_count{route=\"/v1/kv/{key}\"} 4",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
    }
}
