//! The methods of earlier releases in `client`. Each forwards to its replacement.

use std::time::Duration;

use bytes::Bytes;

use crate::client::{Builder, Client, Error, Expiry, Response, SyncAction, WriteOptions};
use crate::types::{Key, LeaseId, Name};
use crate::wire::{LeaseReply, NewTokenReply, NewTokenRequest, PutReply, SyncInfo};

#[doc(hidden)]
#[deprecated = "use `Expiry`"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lasting {
    With(LeaseId),
    For(Duration),
}

impl Client {
    #[doc(hidden)]
    #[deprecated = "use `put_expiring`"]
    pub async fn put_lasting(
        &self,
        key: &Key,
        value: Bytes,
        lasting: Lasting,
        options: WriteOptions,
    ) -> Result<Response<PutReply>, Error> {
        let expiry = match lasting {
            Lasting::With(lease) => Expiry::Lease(lease),
            Lasting::For(ttl) => Expiry::Ttl(ttl),
        };
        self.put_expiring(key, value, expiry, options).await
    }

    #[doc(hidden)]
    #[deprecated = "use `keep_lease_alive`"]
    pub async fn keep_lease(&self, lease: LeaseId, timeout: Option<Duration>) -> Result<Response<LeaseReply>, Error> {
        self.keep_lease_alive(lease, timeout).await
    }

    #[doc(hidden)]
    #[deprecated = "use `create_token`"]
    pub async fn new_token(&self, request: &NewTokenRequest) -> Result<Response<NewTokenReply>, Error> {
        self.create_token(request).await
    }

    #[doc(hidden)]
    #[deprecated = "use `control_sync`"]
    pub async fn order_sync(&self, name: &Name, action: SyncAction) -> Result<Response<SyncInfo>, Error> {
        self.control_sync(name, action).await
    }
}

impl Builder {
    #[doc(hidden)]
    #[deprecated = "use `retry_writes`"]
    #[must_use]
    pub fn repeats_writes(self, repeats: bool) -> Self {
        self.retry_writes(repeats)
    }
}
