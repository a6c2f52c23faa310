//! Tests of the watch that covers several prefixes, and of which sources are refused.

use super::*;
use crate::sync::replicate::step;
use crate::sync::runner::covering_range;
use crate::wire::WatchEvent;

#[test]
fn one_watch_covers_all_prefixes_and_keys_between_them_are_dropped() {
    let part = |from: &str, into: &str| SyncPart { from: from.to_owned(), into: into.to_owned() };
    let parts = [part("b/", "x/"), part("d/", "d/")];
    let Ok(range) = covering_range(parts.iter().map(|part| part.from.as_str())) else { panic!() };
    assert_eq!((&range.start()[..], range.end().map(|end| &end[..])), (&b"b/"[..], Some(&b"d0"[..])));
    let Ok(all) = covering_range(["", "b"].into_iter()) else { panic!() };
    assert_eq!((all.start().len(), all.end()), (0, None));
    let delete = |key: &'static str| WatchEvent::Delete { key: key.into(), mod_revision: 5, prev: None };
    let found = step(&MirrorProgress::default(), &parts, 5, vec![delete("b/1"), delete("c/1"), delete("d/1")]).step;
    assert_eq!(found.writes, [("x/1".into(), None), ("d/1".into(), None)]);
    assert_eq!(found.now.revision, Revision::new(5));
}

#[test]
fn a_source_that_was_replaced_or_has_lost_data_stops_the_mirror() {
    let cluster = ClusterId::new;
    let progress = MirrorProgress { source: Some(cluster(7)), revision: Revision::new(100), comparing: None };
    let check =
        |own, source, newest| check_source_identity(&progress, cluster(own), cluster(source), Revision::new(newest));
    assert_eq!(check(1, 7, 100), Ok(()));
    for (own, source, newest, why) in
        [(7, 7, 100, "this cluster itself"), (1, 8, 200, "is 8 now"), (1, 7, 99, "it has lost data")]
    {
        let error = check(own, source, newest).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
}
