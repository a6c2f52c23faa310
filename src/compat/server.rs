//! The methods of earlier releases in `server`. Each forwards to its replacement.

use crate::server::{AdvertisedLocation, History, Server};

impl Server {
    #[doc(hidden)]
    #[deprecated = "use `advertise`"]
    pub fn make_known(&self, here: AdvertisedLocation) {
        self.advertise(here);
    }

    #[doc(hidden)]
    #[deprecated = "use `start_auto_compaction`"]
    pub fn keep_history(&self, history: History) {
        self.start_auto_compaction(history);
    }

    #[doc(hidden)]
    #[deprecated = "use `step_down`"]
    pub async fn hand_over(&self) {
        self.step_down().await;
    }
}
