//! The client calls for the cluster's recent past: its events, and the members' metric time series of the last hour.

use std::time::Duration;

use http::Method;

use super::call::Call;
use super::{Client, Error, Response};
use crate::wire::{ClusterEventsReply, SeriesReply};

impl Client {
    /// The recent elections, membership changes and alarms, newest first. It needs no leader.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn cluster_events(&self) -> Result<Response<ClusterEventsReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/cluster/events".to_owned())).await?.json()
    }

    /// The throughput, latency and disk usage of all members within `window`, which is at most an hour. `None` means an
    /// hour. It needs no leader.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn cluster_series(&self, window: Option<Duration>) -> Result<Response<SeriesReply>, Error> {
        let query = window.map(|window| format!("?window={}ms", window.as_millis())).unwrap_or_default();
        self.call(Call::read(Method::GET, format!("/v1/cluster/series{query}"))).await?.json()
    }
}
