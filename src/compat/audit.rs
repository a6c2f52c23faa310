//! The methods of earlier releases in `audit`. Each forwards to its replacement.

use std::io;

use crate::audit::{AuditLog, KeyAccess, ReadPosition, Record};
use crate::types::WallTime;

impl AuditLog {
    #[doc(hidden)]
    #[deprecated = "use `try_append`"]
    pub fn note(&self, record: Record) {
        self.try_append(record);
    }

    #[doc(hidden)]
    #[deprecated = "use `append`"]
    pub async fn tell(&self, record: Record, durable: bool) {
        self.append(record, durable).await;
    }

    #[doc(hidden)]
    #[deprecated = "use `close`"]
    pub async fn end(&self) {
        self.close().await;
    }

    #[doc(hidden)]
    #[deprecated = "use `write_failure`"]
    #[must_use]
    pub fn trouble(&self) -> Option<(WallTime, String)> {
        self.write_failure()
    }

    #[doc(hidden)]
    #[deprecated = "use `position_after`"]
    pub async fn behind(&self, seq: u64) -> io::Result<ReadPosition> {
        self.position_after(seq).await
    }
}

impl KeyAccess {
    #[doc(hidden)]
    #[deprecated = "use `contains`"]
    #[must_use]
    pub fn holds(&self, key: &[u8]) -> bool {
        self.contains(key)
    }
}
