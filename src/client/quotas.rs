//! Client calls for quotas. Setting a quota is idempotent. A write over a quota fails with [`Error::Refused`].

use http::{HeaderValue, Method, header};

use super::call::Call;
use super::kv::path_below;
use super::{Client, Error, Response};
use crate::types::Key;
use crate::wire::{QuotaInfo, QuotasReply, SetQuotaRequest};

impl Client {
    /// Lists all quotas, and the size of the whole store.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn quotas(&self) -> Result<Response<QuotasReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/quotas".to_owned())).await?.json()
    }

    /// Gets the quota of a prefix.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Refused`] if there is none.
    pub async fn quota(&self, prefix: &Key) -> Result<Response<QuotaInfo>, Error> {
        self.call(Call::read(Method::GET, target(Some(prefix))?)).await?.json()
    }

    /// Limits the bytes of keys and values under a prefix, or in the whole store. With `force`, the limit may be below the
    /// current usage.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn set_quota(
        &self,
        prefix: Option<&Key>,
        limit_bytes: u64,
        force: bool,
    ) -> Result<Response<QuotaInfo>, Error> {
        let body =
            serde_json::to_vec(&SetQuotaRequest { limit_bytes }).map_err(|error| Error::Usage(error.to_string()))?;
        let call = Call::write(Method::PUT, format!("{}?force={force}", target(prefix)?));
        let json = HeaderValue::from_static("application/json");
        self.call(call.header(header::CONTENT_TYPE, json).body(body.into())).await?.json()
    }

    /// Removes a quota and returns its last status.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn delete_quota(&self, prefix: Option<&Key>) -> Result<Response<QuotaInfo>, Error> {
        self.call(Call::write(Method::DELETE, target(prefix)?)).await?.json()
    }
}

fn target(prefix: Option<&Key>) -> Result<String, Error> {
    prefix.map_or_else(|| Ok("/v1/quotas".to_owned()), |prefix| path_below("/v1/quotas/", prefix))
}
