//! The methods of earlier releases in `workload`. Each forwards to its replacement.

use tokio::sync::watch;

use crate::workload::history::{Operation, Response};
use crate::workload::{LastAcknowledged, Recording};

impl Operation {
    #[doc(hidden)]
    #[deprecated = "use `response`"]
    #[must_use]
    pub const fn answer(&self) -> Option<&Response> {
        self.response()
    }
}

impl Recording {
    #[doc(hidden)]
    #[deprecated = "use `last_acknowledged`"]
    #[must_use]
    pub fn news(&self) -> watch::Receiver<LastAcknowledged> {
        self.last_acknowledged()
    }
}
