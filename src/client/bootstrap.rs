//! Client calls that bootstrap a cluster of nodes that have the setting `peers`. Each concerns one node.

use http::{HeaderValue, Method, header};

use super::call::Call;
use super::{Client, Error, Response};
use crate::wire::{BootstrapReply, BootstrapRequest};

const PATH: &str = "/v1/cluster/bootstrap";

impl Client {
    /// Whether the node that responds waits for a bootstrap.
    pub(crate) async fn bootstrap_status(&self) -> Result<Response<BootstrapReply>, Error> {
        self.call(Call::read(Method::GET, PATH.to_owned())).await?.json()
    }

    /// Asks the node that responds to take part in a bootstrap. After [`Error::OutcomeUnknown`] it is safe to repeat.
    pub(crate) async fn request_bootstrap(
        &self,
        request: &BootstrapRequest,
    ) -> Result<Response<BootstrapReply>, Error> {
        let body = serde_json::to_vec(request).map_err(|error| Error::Usage(error.to_string()))?;
        let call = Call::write(Method::POST, PATH.to_owned());
        let call = call.header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.call(call.body(body.into())).await?.json()
    }
}
