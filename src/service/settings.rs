//! The node's settings, for administrators. They name hosts and files, and have no secrets.

use std::collections::BTreeMap;

use super::{Caller, Service, ServiceError};

/// Settings by their keys in the configuration file.
pub(super) type SettingValues = BTreeMap<String, serde_json::Value>;

impl Service {
    /// Sets what [`Self::settings`] returns. Only the first call counts.
    pub(crate) fn publish_settings(&self, settings: SettingValues) {
        let _ = self.settings.set(settings);
    }

    /// The settings of this node. Served without a quorum too, because a diagnosis needs them then.
    pub(crate) fn settings(&self, caller: &Caller) -> Result<SettingValues, ServiceError> {
        self.check_admin(caller)?;
        Ok(self.settings.get().cloned().unwrap_or_default())
    }
}
