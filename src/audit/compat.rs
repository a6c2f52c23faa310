//! Former names of public methods, kept for programs that were written against a release.

use std::io;

use super::{AuditLog, KeyAccess, ReadPosition, Record};
use crate::types::WallTime;

impl AuditLog {
    #[doc(hidden)]
    pub fn note(&self, record: Record) {
        self.try_append(record);
    }

    #[doc(hidden)]
    pub async fn tell(&self, record: Record, durable: bool) {
        self.append(record, durable).await;
    }

    #[doc(hidden)]
    pub async fn end(&self) {
        self.close().await;
    }

    #[doc(hidden)]
    #[must_use]
    pub fn trouble(&self) -> Option<(WallTime, String)> {
        self.write_failure()
    }

    #[doc(hidden)]
    pub async fn behind(&self, seq: u64) -> io::Result<ReadPosition> {
        self.position_after(seq).await
    }
}

impl KeyAccess {
    #[doc(hidden)]
    #[must_use]
    pub fn holds(&self, key: &[u8]) -> bool {
        self.contains(key)
    }
}
