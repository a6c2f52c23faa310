//! Reads pages of keys from a mirror's source, over a link of any speed.
//!
//! A page that is too large for a slow link would time out on every retry. So the first failure raises the timeout, and
//! further failures shrink the page.

use std::time::Duration;

use super::runner::Interrupt;
use crate::client::{Client, ListOptions};
use crate::clock;
use crate::types::KeyRange;
use crate::wire::{Code, Listing};

/// The timeout for a page, which can have 24 MiB of JSON. An attempt on one source member gets half of it.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a page after a failure.
const SLOW_PAGE_TIMEOUT: Duration = Duration::from_mins(2);

/// Each failure after the first divides the page size by this.
const SHRINK_DIVISOR: u32 = 8;
const FAILURES_MAX: u32 = 4;

/// Adapts one mirror's page size and timeout to the speed of its network link.
#[derive(Default)]
pub(super) struct Pager {
    /// The backoff level. A failed page raises it, and a fast page can lower it.
    failures: u32,
}

impl Pager {
    fn adapt(&self, mut options: ListOptions) -> ListOptions {
        options.read.timeout = Some(if self.failures == 0 { PAGE_TIMEOUT } else { SLOW_PAGE_TIMEOUT });
        let divisor = SHRINK_DIVISOR.pow(self.failures.saturating_sub(1));
        ListOptions { page_records: options.page_records.map(|keys| keys.div_ceil(divisor)), ..options }
    }

    /// Reads one page from the source. With `may_grow`, a fast response lets the next page be larger. A larger page may
    /// time out, so set it only if the caller can resume after a failure.
    pub(super) async fn page(
        &mut self,
        source: &Client,
        (range, cursor): (&KeyRange, Option<&str>),
        options: ListOptions,
        may_grow: bool,
    ) -> Result<Listing, Interrupt> {
        let asked = clock::now();
        match source.list_page(range, cursor, self.adapt(options)).await {
            Ok(page) => {
                let grows = may_grow && asked.elapsed() < PAGE_TIMEOUT / SHRINK_DIVISOR;
                self.failures = self.failures.saturating_sub(grows.into());
                Ok(page.value)
            }
            Err(error) if error.code() == Some(Code::RevisionCompacted) => Err(Interrupt::Compacted),
            Err(error) => {
                self.failures = FAILURES_MAX.min(self.failures + 1);
                Err(error.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of rounds until a page arrives over a link that takes this long for each key.
    async fn rounds(key_time: Duration) -> usize {
        let client = Client::answering(move |query| {
            let keys: u32 = query.split('&').find_map(|pair| pair.strip_prefix("limit=")).unwrap().parse().unwrap();
            (key_time * keys, r#"{"revision":1,"count":0,"items":[]}"#)
        });
        let mut pager = Pager::default();
        let options = ListOptions { page_records: Some(500), ..Default::default() };
        for round in 1..9 {
            if pager.page(&client, (&KeyRange::all(), None), options, true).await.is_ok() {
                return round;
            }
        }
        panic!("no page arrives");
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_page_read_is_retried_with_a_longer_timeout_and_then_with_fewer_keys() {
        for (key_ms, expected) in [(20, 1), (100, 2), (500, 3), (50_000, 5)] {
            assert_eq!(rounds(Duration::from_millis(key_ms)).await, expected);
        }
    }
}
