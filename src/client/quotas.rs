//! Client calls for quotas. Setting a quota is idempotent. A write over a quota fails with [`Error::Refused`].

use http::{HeaderValue, Method, header};

use super::call::Call;
use super::kv::path_below;
use super::{Answer, Client, Error};
use crate::types::Key;
use crate::wire::{QuotaInfo, QuotasReply, SetQuotaRequest};

impl Client {
    /// How much is stored, and all quotas.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn quotas(&self) -> Result<Answer<QuotasReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/quotas".to_owned())).await?.json()
    }

    /// The quota of keys that begin so.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Refused`] if there is none.
    pub async fn quota(&self, prefix: &Key) -> Result<Answer<QuotaInfo>, Error> {
        self.call(Call::read(Method::GET, target(Some(prefix))?)).await?.json()
    }

    /// Limits the bytes of keys and values that begin so, or of the whole store; with `force` also if more is stored.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may be declared or not.
    pub async fn set_quota(
        &self,
        prefix: Option<&Key>,
        limit_bytes: u64,
        force: bool,
    ) -> Result<Answer<QuotaInfo>, Error> {
        let body =
            serde_json::to_vec(&SetQuotaRequest { limit_bytes }).map_err(|error| Error::Usage(error.to_string()))?;
        let call = Call::write(Method::PUT, format!("{}?force={force}", target(prefix)?));
        let json = HeaderValue::from_static("application/json");
        self.call(call.header(header::CONTENT_TYPE, json).body(body.into())).await?.json()
    }

    /// Removes a quota and returns its last status.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may be gone or not.
    pub async fn delete_quota(&self, prefix: Option<&Key>) -> Result<Answer<QuotaInfo>, Error> {
        self.call(Call::write(Method::DELETE, target(prefix)?)).await?.json()
    }
}

fn target(prefix: Option<&Key>) -> Result<String, Error> {
    prefix.map_or_else(|| Ok("/v1/quotas".to_owned()), |prefix| path_below("/v1/quotas/", prefix))
}
