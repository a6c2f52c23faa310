//! The bandwidth limit shared by all uploads to one backup target, or by all downloads from it.

pub(super) use crate::rate_limit::ByteRateLimiter as Bandwidth;
