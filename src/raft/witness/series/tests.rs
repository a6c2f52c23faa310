//! Tests of the series and its record, on a store in memory.

use std::collections::BTreeMap;

use super::*;
use crate::raft::types::LogId;
use crate::types::{NodeId, Term};

#[derive(Default)]
struct Contents {
    objects: BTreeMap<String, Bytes>,
    gets: usize,
    overwrites: bool,
    loses_responses: bool,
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
        let creates = bucket.overwrites || !bucket.objects.contains_key(name);
        if creates {
            bucket.objects.insert(name.to_owned(), content);
        }
        if bucket.loses_responses {
            Box::pin(std::future::pending())
        } else {
            Box::pin(std::future::ready(Ok(creates)))
        }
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
    let accepts = |node, index| record.accepts(NodeId::new(node), Some(LogId { leader_id: leader(2, 1), index }));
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
    bucket.0.lock().objects.insert(series.name(1), "{}".into());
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
    tokio::time::advance(PROBE_INTERVAL).await;
    for result in [series.check().await, series.begin(false).await] {
        assert!(result.unwrap_err().contains("conditional writes"));
    }
}
