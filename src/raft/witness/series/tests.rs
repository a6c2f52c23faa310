//! Tests of the series and its record, on a store in memory.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::raft::types::LogId;
use crate::transport::BoxFuture;
use crate::types::{NodeId, Term};

#[derive(Default)]
struct Contents {
    objects: BTreeMap<String, Bytes>,
    gets: usize,
    overwrites: bool,
    loses_responses: bool,
    is_racy: bool,
    is_full: bool,
    denies_deletes: bool,
    denies_listings: bool,
    /// An object that listings omit.
    unlisted: Option<String>,
    races: usize,
    /// The next write finds the store empty, as in a directory that was unmounted.
    unmounts: bool,
    /// The next write succeeds without a trace, as in a directory that was unmounted only during the write.
    remounts: bool,
    is_directory: bool,
}

#[derive(Clone, Default)]
struct Bucket(Arc<Mutex<Contents>>);

impl WitnessStore for Bucket {
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, String>> {
        self.0.lock().gets += 1;
        Box::pin(std::future::ready(Ok(self.0.lock().objects.get(name).cloned())))
    }

    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<bool, String>> {
        let mut bucket = self.0.lock();
        if std::mem::take(&mut bucket.remounts) {
            return Box::pin(std::future::ready(Ok(true)));
        }
        if std::mem::take(&mut bucket.unmounts) {
            bucket.objects.clear();
        }
        let creates = bucket.overwrites || !bucket.objects.contains_key(name);
        if creates && bucket.is_full {
            return Box::pin(std::future::ready(Err("full".into())));
        }
        if creates {
            bucket.objects.insert(name.to_owned(), content);
        }
        if bucket.loses_responses {
            Box::pin(std::future::pending())
        } else {
            Box::pin(std::future::ready(Ok(creates)))
        }
    }

    fn list<'a>(&'a self, _: &'a str, after: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>> {
        let bucket = self.0.lock();
        let names = bucket.objects.range(format!("{after}\0")..).map(|(name, _)| name.clone());
        let names = names.filter(|name| bucket.unlisted.as_ref() != Some(name)).collect();
        Box::pin(std::future::ready(if bucket.denies_listings { Err("denied".into()) } else { Ok(names) }))
    }

    fn race<'a>(&'a self, _: &'a str, _: bool) -> BoxFuture<'a, Result<RaceOutcome, String>> {
        let mut bucket = self.0.lock();
        bucket.races += 1;
        Box::pin(std::future::ready(match *bucket {
            Contents { is_full: true, .. } => Err("full".into()),
            Contents { is_racy: true, .. } => Ok(RaceOutcome::NotAtomic("racy".into())),
            Contents { denies_deletes, .. } => Ok(RaceOutcome::Passed { is_cleaned_up: !denies_deletes }),
        }))
    }

    fn is_directory(&self) -> bool {
        self.0.lock().is_directory
    }
}

impl WitnessStores for Bucket {
    fn open<'a>(&'a self, _: &'a WitnessLocation) -> BoxFuture<'a, Result<Arc<dyn WitnessStore>, String>> {
        Box::pin(async { Ok(Arc::new(self.clone()) as _) })
    }
}

impl Bucket {
    fn series(&self) -> Series {
        let location = WitnessLocation { url: String::new(), declaration: String::new(), folder: "w".into() };
        Series::new(location, Arc::new(self.clone()))
    }
}

async fn begun() -> (Bucket, Series) {
    let bucket = Bucket::default();
    bucket.series().begin(false).await.unwrap();
    (bucket.clone(), bucket.series())
}

/// A series with the objects 0 to `last`.
async fn with_objects(last: u64) -> (Bucket, Series) {
    let (bucket, series) = begun().await;
    for term in 1..=last {
        vote(&series, term, 1).await.unwrap();
    }
    (bucket, series)
}

fn name(number: u64) -> String {
    format!("w/{number:020}.json")
}

fn leader(term: u64, node: u64) -> LeaderId {
    LeaderId { term: Term::new(term), node_id: NodeId::new(node) }
}

async fn vote(series: &Series, term: u64, node: u64) -> Option<Record> {
    series.write(series.read().await.unwrap(), leader(term, node), |_| ()).await
}

#[tokio::test]
async fn the_newest_of_ten_thousand_objects_is_found_with_thirty_requests() {
    let (bucket, series) = begun().await;
    for term in 1..=10_000 {
        vote(&series, term, 1).await.unwrap();
        if term < 70 || term == 10_000 {
            bucket.0.lock().gets = 0;
            assert_eq!(bucket.series().read().await.unwrap().number, term);
            assert!(bucket.0.lock().gets <= 30);
        }
    }
}

#[tokio::test]
async fn only_one_of_two_writes_after_the_same_object_succeeds() {
    let (bucket, series) = begun().await;
    let base = series.read().await.unwrap();
    assert!(vote(&bucket.series(), 2, 1).await.is_some());
    assert_eq!(series.write(base, leader(3, 2), |_| ()).await, None);
}

#[tokio::test]
async fn a_write_fails_if_the_directory_is_unmounted_after_the_read() {
    let (bucket, series) = with_objects(2).await;
    let mounted = bucket.0.lock().objects.clone();
    *bucket.0.lock() = Contents { objects: mounted.clone(), is_directory: true, unmounts: true, ..<_>::default() };
    assert_eq!(vote(&series, 3, 1).await, None);
    assert!(series.report().store_error().unwrap().contains(&format!("{} is missing", name(0))));

    bucket.0.lock().objects = mounted;
    assert!(vote(&series, 3, 1).await.is_some());
    assert_eq!(series.highest(), 3);
}

#[tokio::test]
async fn a_fence_fails_if_the_directory_is_unmounted_after_the_read() {
    let (bucket, series) = with_objects(2).await;
    bucket.0.lock().is_directory = true;
    bucket.0.lock().unmounts = true;
    // The second attempt finds only the object that the first one has left.
    for _ in 0..2 {
        let error = series.location.fence(&bucket, false).await.unwrap_err();
        assert!(error.contains(&format!("{} is missing", name(0))), "{error}");
    }
}

#[tokio::test]
async fn a_directory_without_its_first_object_is_fenced_but_that_is_not_confirmed() {
    let (bucket, series) = with_objects(2).await;
    bucket.0.lock().is_directory = true;
    bucket.0.lock().objects.remove(&name(0));
    series.location.fence(&bucket, true).await.unwrap();
    series.location.fence(&bucket, false).await.unwrap_err();
    assert!(series.refresh().await.unwrap().record.is_fenced());
}

#[tokio::test]
async fn a_write_fails_if_the_directory_is_unmounted_only_during_it() {
    let (bucket, series) = with_objects(2).await;
    bucket.0.lock().is_directory = true;
    bucket.0.lock().remounts = true;
    assert_eq!(vote(&series, 3, 1).await, None);
    assert_eq!(series.highest(), 2);
}

#[tokio::test]
async fn a_later_vote_in_the_same_term_rejects_a_write() {
    let (_, series) = begun().await;
    vote(&series, 2, 2).await.unwrap();
    assert_eq!((vote(&series, 2, 1).await, vote(&series, 1, 3).await), (None, None));
}

#[tokio::test]
async fn a_vote_keeps_the_stored_floor_and_replicas_which_exclude_candidates() {
    let (bucket, series) = begun().await;
    let stored =
        r#"{"format":1,"nonce":5,"record":{"vote":[2,1],"floor":{"term":2,"leader":1,"index":9},"replicas":[1]}}"#;
    bucket.0.lock().objects.insert("w/00000000000000000001.json".into(), stored.into());
    let record = vote(&series, 3, 1).await.unwrap();
    let accepts = |node, index| {
        record.trusts(NodeId::new(node)) && record.accepts(Some(LogId { leader_id: leader(2, 1), index }))
    };
    assert_eq!([accepts(1, 9), accepts(1, 8), accepts(2, 9)], [true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn a_write_without_a_response_does_not_count() {
    let (bucket, series) = begun().await;
    series.check().await.unwrap();
    bucket.0.lock().loses_responses = true;
    assert_eq!(vote(&series, 2, 1).await, None);
    assert!(!series.report().is_reachable());
}

#[tokio::test]
async fn a_deleted_or_corrupt_series_is_not_continued() {
    let (bucket, series) = begun().await;
    vote(&series, 2, 1).await.unwrap();
    bucket.0.lock().objects.insert(name(1), "{}".into());
    assert!(bucket.series().check().await.unwrap_err().contains("1.json is corrupt"));
    bucket.0.lock().objects.clear();
    for series in [series, bucket.series()] {
        assert!(series.check().await.unwrap_err().contains("is missing"));
    }
    assert!(bucket.0.lock().objects.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_store_that_overwrites_is_refused_at_first_and_later() {
    let (bucket, series) = begun().await;
    series.check().await.unwrap();
    bucket.0.lock().overwrites = true;
    tokio::time::advance(CHECK_INTERVAL).await;
    for result in [series.check().await, series.begin(false).await] {
        assert!(result.unwrap_err().contains("conditional writes"));
    }
}

#[tokio::test]
async fn a_gap_is_never_taken_for_the_end_and_an_undelete_repairs_it() {
    for missing in 1..9 {
        let (bucket, lagging) = begun().await;
        lagging.check().await.unwrap();
        for term in 1..=9 {
            vote(&bucket.series(), term, 1).await.unwrap();
        }
        let deleted = bucket.0.lock().objects.remove(&name(missing)).unwrap();
        for series in [&lagging, &bucket.series()] {
            assert!(series.check().await.unwrap_err().starts_with(&name(missing)));
            assert_eq!(series.write(series.refresh().await.unwrap(), leader(20, 2), |_| ()).await, None);
            assert!(!series.audit().await && !series.report().is_reachable());
        }
        bucket.0.lock().objects.insert(name(missing), deleted);
        assert!(lagging.audit().await);
        assert_eq!(lagging.read().await.unwrap().number, 9);
    }
}

#[tokio::test(start_paused = true)]
async fn the_audit_finds_a_gap_below_the_newest_object() {
    let (bucket, series) = with_objects(3).await;
    bucket.0.lock().objects.remove(&name(1));
    tokio::time::advance(CHECK_INTERVAL).await;
    assert!(!series.audit().await && !series.report().is_reachable());
}

#[tokio::test]
async fn a_lagging_listing_and_foreign_names_are_no_gap() {
    let (bucket, _) = with_objects(3).await;
    bucket.0.lock().unlisted = Some(name(2));
    bucket.0.lock().objects.insert("w/9.json".into(), "".into());
    assert_eq!(bucket.series().read().await.unwrap().number, 3);
}

#[tokio::test]
async fn a_series_that_ends_below_the_highest_number_is_not_continued() {
    let (bucket, series) = with_objects(3).await;
    let base = series.read().await.unwrap();
    series.raise_highest(4);
    assert_eq!(series.write(base, leader(9, 2), |_| ()).await, None);
    assert!(series.check().await.unwrap_err().starts_with(&name(4)));
    assert!(!bucket.0.lock().objects.contains_key(&name(4)));
}

#[tokio::test]
async fn an_object_that_was_written_again_is_noticed() {
    let (bucket, series) = with_objects(3).await;
    bucket.0.lock().objects.remove(&name(3));
    vote(&bucket.series(), 9, 2).await.unwrap();
    assert!(series.check().await.unwrap_err().contains("has changed"));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_fails_a_race_is_refused_even_if_it_would_pass_the_next() {
    let (bucket, series) = with_objects(1).await;
    bucket.0.lock().is_racy = true;
    assert_eq!(series.begin(false).await.unwrap_err(), "racy");
    assert!(!series.audit().await);
    bucket.0.lock().is_racy = false;
    tokio::time::advance(LONG_RACE_INTERVAL).await;
    series.audit().await;
    assert_eq!(series.check().await.unwrap_err(), "racy");
}

#[tokio::test(start_paused = true)]
async fn a_refused_object_is_reported_until_the_store_accepts_one() {
    for is_needed in [false, true] {
        let (bucket, series) = with_objects(1).await;
        assert!(series.audit().await);
        bucket.0.lock().is_full = true;
        if is_needed {
            assert_eq!(vote(&series, 2, 1).await, None);
        } else {
            tokio::time::advance(RACE_INTERVAL).await;
            assert!(!series.audit().await);
        }
        series.read().await.unwrap();
        assert_eq!(series.report().store_error().unwrap(), "creating a new object failed: full");
        bucket.0.lock().is_full = false;
        assert!(series.audit().await && series.report().is_reachable());
    }
}

#[tokio::test]
async fn a_failed_listing_is_reported_although_reads_succeed() {
    let (bucket, series) = begun().await;
    bucket.0.lock().denies_listings = true;
    assert!(series.check().await.is_err() && series.refresh().await.is_ok());
    assert_eq!(series.report().store_error().unwrap(), "listing the objects failed: denied");
}

#[tokio::test(start_paused = true)]
async fn races_are_rare_if_their_objects_stay() {
    for (denies_deletes, expected) in [(false, 120), (true, 11)] {
        let (bucket, series) = with_objects(1).await;
        bucket.0.lock().denies_deletes = denies_deletes;
        bucket.0.lock().races = 0;
        for _ in 0..240 {
            series.audit().await;
            tokio::time::advance(Duration::from_secs(30)).await;
        }
        assert_eq!(bucket.0.lock().races, expected);
    }
}

#[tokio::test]
async fn a_fence_is_written_once_and_rejects_every_candidate_and_leader() {
    let (bucket, series) = with_objects(3).await;
    series.location.fence(&bucket, true).await.unwrap();
    let base = series.read().await.unwrap();
    // As if object 3 were written after the listing.
    bucket.0.lock().unlisted = Some(name(3));
    for _ in 0..2 {
        series.location.fence(&bucket, false).await.unwrap();
    }
    assert_eq!(series.write(base, leader(4, 1), |_| ()).await, None);
    assert!(series.check().await.unwrap_err().contains("was fenced"));
    let Version { number, record, .. } = series.cached().unwrap();
    assert_eq!((number, record.vote()), (4, leader(1_000_003, 0)));
    assert!(!record.accepts(Some(LogId { leader_id: leader(2_000_000, 1), index: u64::MAX })));
}

#[tokio::test]
async fn a_reader_that_stops_at_a_gap_finds_a_fence_too() {
    let (bucket, series) = with_objects(9).await;
    bucket.0.lock().objects.retain(|stored, _| !(name(2)..name(8)).contains(stored));
    series.location.fence(&bucket, false).await.unwrap();
    for (series, number) in [(&series, 10), (&bucket.series(), 2)] {
        let found = series.refresh().await.unwrap();
        assert_eq!((found.number, found.record.is_fenced()), (number, true));
    }
    bucket.0.lock().objects.clear();
    assert!(series.location.fence(&bucket, false).await.unwrap_err().contains("is missing"));
}

#[tokio::test(start_paused = true)]
async fn a_running_member_finds_the_fence_although_objects_were_deleted() {
    for deleted in [0..1, 5..6, 4..6] {
        let (bucket, series) = with_objects(5).await;
        bucket.0.lock().objects.retain(|stored, _| !(name(deleted.start)..name(deleted.end)).contains(stored));
        series.location.fence(&bucket, false).await.unwrap();
        tokio::time::advance(CHECK_INTERVAL).await;
        drop(series.refresh().await);
        assert!(series.cached().unwrap().record.vote() > leader(5, 1), "{deleted:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn votes_wait_for_a_slow_first_read_and_for_retries_but_not_for_a_store_that_keeps_failing() {
    use crate::raft::peer::wire::VoteRequest;
    use crate::raft::witness::state::WitnessState;
    let refuses = |series: &Arc<Series>, leadership_transfer| {
        let state = WitnessState::default();
        let vote = crate::raft::types::Vote::new(Term::new(1), NodeId::new(1));
        state.series.lock().1 = Arc::downgrade(series);
        state.is_below_floor(&VoteRequest { vote, last_log_id: None, leadership_transfer })
    };
    let (bucket, _) = begun().await;
    let slow = Arc::new(bucket.series());
    let failing = Arc::new(Bucket::default().series());
    failing.refresh().await.unwrap_err();
    assert!(refuses(&slow, false) && refuses(&failing, false));
    assert!(!refuses(&slow, true));

    tokio::time::advance(REQUEST_TIMEOUT).await;
    assert!(refuses(&slow, false) && !refuses(&failing, false));
    slow.refresh().await.unwrap();
    assert!(!refuses(&slow, false));
}
