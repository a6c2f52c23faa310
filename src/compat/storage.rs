//! The methods of earlier releases in `storage`. Each forwards to its replacement.

use crate::storage::{Error, Spill};

impl Error {
    #[doc(hidden)]
    #[deprecated = "use `is_resource_error`"]
    #[must_use]
    pub fn is_shortage(&self) -> bool {
        self.is_resource_error()
    }
}

impl Spill {
    #[doc(hidden)]
    #[deprecated = "use `maintain`"]
    pub fn tend(&self) {
        self.maintain();
    }
}
