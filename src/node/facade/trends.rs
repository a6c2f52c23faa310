//! The methods of [`Node`] for recent events, the last hour's metric time series, and the counters that feed those.

use std::sync::Arc;

use crate::node::Node;
use crate::node::events::log::ClusterEvent;
use crate::node::trends::exchange::ClusterSeries;
use crate::node::trends::requests::RequestStats;

impl Node {
    /// The recent events, newest first, and the members that did not respond; or the reason why this node is not ready.
    pub(crate) async fn cluster_events(&self) -> Result<(Vec<ClusterEvent>, Vec<String>), String> {
        let queries = self.0.context.member_part(&self.0.peer_router.queries)?;
        Ok(self.0.events.collect(queries).await)
    }

    /// Each member's metric time series for the last hour, or the reason why this node is not ready.
    pub(crate) async fn cluster_series(&self) -> Result<Arc<ClusterSeries>, String> {
        self.0.series.collect().await
    }

    /// The counters for the requests that this node serves.
    pub(crate) fn request_stats(&self) -> &RequestStats {
        &self.0.trends.requests
    }
}
