//! Tests that a comparison finds the same differences for any page boundaries.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

type Keys = BTreeMap<Vec<u8>, u8>;

/// The page after a key, as either side returns it.
fn page(all: &Keys, behind: Option<&Bytes>, limit: usize) -> KeyPage {
    let rest = all.iter().filter(|(key, _)| behind.is_none_or(|behind| key[..] > behind[..]));
    let mut records: Vec<_> =
        rest.map(|(key, value)| (Bytes::from(key.clone()), Some(Bytes::from(vec![*value])))).collect();
    let more = records.len() > limit;
    records.truncate(limit);
    KeyPage { records, more }
}

fn keys() -> impl Strategy<Value = Keys> {
    prop::collection::btree_map(prop::collection::vec(0..3_u8, 0..4), 0..3_u8, 0..40)
}

proptest! {
    #[test]
    fn a_comparison_repairs_the_mirror_to_match_its_source_and_counts_each_key_once(
        remote in keys(), local in keys(), remote_page_keys in 1..7_usize, local_page_keys in 1..7_usize,
        is_first_copy in any::<bool>(),
    ) {
        let (mut now, mut repaired) = (MirrorProgress { comparing: Some(ComparisonProgress::default()), ..MirrorProgress::default() }, local.clone());
        let counted = loop {
            let comparing = now.comparing.clone().unwrap();
            if comparing.part == 1 {
                break comparing;
            }
            let behind = comparing.behind.clone();
            let sides = (page(&remote, behind.as_ref(), remote_page_keys), page(&repaired, behind.as_ref(), local_page_keys));
            for step in differences(&now.clone(), comparing, sides.0, sides.1, "p/", is_first_copy) {
                prop_assert_ne!(&step.now, &now, "every step makes progress");
                for (key, value) in step.writes {
                    let key = key.strip_prefix(b"p/").unwrap().to_vec();
                    match value {
                        Some(value) => drop(repaired.insert(key, value[0])),
                        None => drop(repaired.remove(&key)),
                    }
                }
                now = step.now;
            }
        };
        prop_assert_eq!(&repaired, &remote);
        let equal = remote.iter().filter(|(key, value)| local.get(*key).map_or(is_first_copy, |own| own == *value));
        let equal = equal.count() as u64;
        let all = remote.keys().chain(local.keys()).collect::<std::collections::BTreeSet<_>>().len() as u64;
        prop_assert_eq!((counted.equal, counted.repaired), (equal, all - equal));
    }
}
