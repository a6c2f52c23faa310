//! Client calls for replica verification. They need the admin permission, and are safe to repeat.

use http::Method;

use super::call::Call;
use super::{Client, Error, Response};
use crate::wire::VerifyReply;

impl Client {
    /// The verification status of all members.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn verify_status(&self) -> Result<Response<VerifyReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/verify".to_owned())).await?.json()
    }

    /// Starts a scrub on all members, at full speed unless `throttled`. Poll [`Self::verify_status`] until no member is
    /// `pending`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn start_verify(&self, throttled: bool) -> Result<Response<VerifyReply>, Error> {
        self.call(Call::read(Method::POST, format!("/v1/verify?throttled={throttled}"))).await?.json()
    }
}
