//! The export of all users, roles and tokens with their hashes, for a mirror that copies them.

use std::sync::Arc;

use super::UserService;
use crate::clock;
use crate::host;
use crate::service::{Freshness, Request, ServiceError};
use crate::state::{Denial, UserExport, Users};
use crate::types::ClusterId;

/// The last export, and the users that it was made from. Mirrors ask every second, and users rarely change.
#[derive(Default)]
pub(super) struct ExportCache(tokio::sync::Mutex<Option<(Users, Arc<UserExport>)>>);

/// The users of this cluster at one moment.
pub(crate) struct ExportedUsers {
    pub(crate) cluster: ClusterId,
    /// The clusters from which this one copies users, directly or indirectly.
    pub(crate) copied_from: Vec<ClusterId>,
    pub(crate) export: Arc<UserExport>,
}

impl UserService {
    /// A linearizable read of all users, for an administrator.
    pub(crate) async fn export(&self, request: Request<()>) -> Result<ExportedUsers, ServiceError> {
        let node = &self.context.node;
        let Request { caller, deadline, .. } = request;
        node.read(Freshness::default().options(deadline)).await?;
        let users = node.applied_users()?;
        users.check_admin(&caller.principal, clock::wall())?;
        // Anyone could read the hashes, and could create an administrator that a mirror would copy.
        if !users.auth_enabled() {
            let why = "users are exported only while authentication is enabled; run 'quorate auth enable' there";
            return Err(Denial::Conflict(why.to_owned()).into());
        }
        let mut cached = self.exports.0.lock().await;
        let unchanged = cached.as_ref().filter(|(known, _)| known.is_copy_of(&users));
        let export = match unchanged.map(|(_, export)| Arc::clone(export)) {
            Some(export) => export,
            None => {
                let encoded = users.clone();
                let export = host::blocking(move || Arc::new(UserExport::of(&encoded))).await;
                export.map_err(|error| ServiceError::Internal(error.to_string()))?
            }
        };
        let copied_from = users.copied_from().to_vec();
        *cached = Some((users, Arc::clone(&export)));
        Ok(ExportedUsers { cluster: node.ids_and_term().0, copied_from, export })
    }
}
