//! Client calls for backup targets and alarms. Any endpoint serves them for the whole cluster.

use std::time::Duration;

use http::Method;
use serde_json::{Map, Value};

use super::call::Call;
use super::{Client, Error, Response};
use crate::wire::{AlarmsReply, BackupChangeReply, BackupRunReply, BackupWindowsReply, BackupsReply};

/// The timeout of a change. It is long because the cluster tests the object store first.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The options for adding or changing a backup target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackupChangeOptions {
    /// Only test the object store.
    pub dry_run: bool,
    /// Make the change even if the object store is unusable.
    pub force: bool,
}

impl Client {
    /// Lists the backup targets and their status.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn backups(&self) -> Result<Response<BackupsReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/backups".to_owned())).await?.json()
    }

    /// The restorable windows of a target's archive, and the arguments that a restore needs.
    ///
    /// # Errors
    /// [`Error`]; `conflict` if no member can read the archive.
    pub async fn backup_windows(&self, name: &str) -> Result<Response<BackupWindowsReply>, Error> {
        self.call(Call::read(Method::GET, format!("/v1/backups/{}/windows", encoded(name)))).await?.json()
    }

    /// Starts a full backup to this target. A repeated request may upload it twice, which is harmless.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn run_backup(&self, name: &str) -> Result<Response<BackupRunReply>, Error> {
        self.call(Call::write(Method::POST, format!("/v1/backups/{}/run", encoded(name)))).await?.json()
    }

    /// Adds a backup target. The fields are those of [`BackupDeclaration`](crate::wire::BackupDeclaration).
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn add_backup(
        &self,
        block: &Map<String, Value>,
        options: BackupChangeOptions,
    ) -> Result<Response<BackupChangeReply>, Error> {
        self.change_backups(Method::POST, "", options, Some(block)).await
    }

    /// Changes a backup target that was added through the API. Given fields replace the current values; `null` restores
    /// the default.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn update_backup(
        &self,
        name: &str,
        patch: &Map<String, Value>,
        options: BackupChangeOptions,
    ) -> Result<Response<BackupChangeReply>, Error> {
        self.change_backups(Method::PATCH, name, options, Some(patch)).await
    }

    /// Removes a backup target that was added through the API. Its archive is kept. With `force`, a node with 0.4.0
    /// proceeds although a member is down.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn remove_backup(&self, name: &str, force: bool) -> Result<Response<BackupChangeReply>, Error> {
        self.change_backups(Method::DELETE, name, BackupChangeOptions { dry_run: false, force }, None).await
    }

    async fn change_backups(
        &self,
        method: Method,
        name: &str,
        options: BackupChangeOptions,
        block: Option<&Map<String, Value>>,
    ) -> Result<Response<BackupChangeReply>, Error> {
        let BackupChangeOptions { dry_run, force } = options;
        let name_segment = if name.is_empty() { String::new() } else { format!("/{}", encoded(name)) };
        let dry_run_query = if dry_run { "&dry_run=true" } else { "" };
        let target = format!("/v1/backups{name_segment}?force={force}{dry_run_query}");
        let call = if dry_run { Call::read(method, target) } else { Call::write(method, target) };
        let call = if let Some(block) = block { call.json(block)? } else { call };
        self.call(call.timeout(Some(CHANGE_TIMEOUT))).await?.json()
    }

    /// Lists the active alarms of all members.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn alarms(&self) -> Result<Response<AlarmsReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/alarms".to_owned())).await?.json()
    }
}

/// Percent-encodes a name as a path segment. Valid names need no escapes; invalid ones are left to the server to
/// reject.
fn encoded(name: &str) -> String {
    let name = percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC);
    name.to_string().replace("%2D", "-").replace("%5F", "_").replace("%2E", ".")
}
