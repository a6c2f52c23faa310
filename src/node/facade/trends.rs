//! The methods of [`Node`] for the last hour's metric time series, and for the request counters that feed them.

use std::sync::Arc;

use crate::node::Node;
use crate::node::trends::exchange::ClusterSeries;
use crate::node::trends::requests::RequestStats;

impl Node {
    /// Each member's metric time series for the last hour, or the reason why this node is not ready.
    pub(crate) async fn cluster_series(&self) -> Result<Arc<ClusterSeries>, String> {
        self.0.series.collect().await
    }

    /// The counters for the requests that this node serves.
    pub(crate) fn request_stats(&self) -> &RequestStats {
        &self.0.trends.requests
    }
}
