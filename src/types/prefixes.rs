//! The prefixes of a key among a sorted set of byte strings.

/// Finds the entries of a sorted set that are prefixes of `key`, longest first. `greatest` returns the greatest entry
/// at or below its argument, with the item to yield for it. It is called once per match, and for some entries that only
/// share a prefix with the key.
pub fn prefixes_of<'a, 's: 'a, T>(
    key: &'a [u8],
    greatest: impl Fn(&[u8]) -> Option<(&'s [u8], T)> + 'a,
) -> impl Iterator<Item = T> + 'a {
    let mut rest = Some(key);
    std::iter::from_fn(move || {
        loop {
            // Every entry that sorts between a prefix of the key and the key starts with that prefix, so none is
            // skipped.
            let (prefix, found) = greatest(rest?)?;
            let shared = prefix.iter().zip(rest?).take_while(|(one, other)| one == other).count();
            if shared == prefix.len() {
                rest = shared.checked_sub(1).map(|shorter| &key[..shorter]);
                return Some(found);
            }
            rest = Some(&key[..shared]);
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Bound::{Included, Unbounded};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn all_prefixes_of_the_key_are_found_longest_first(
            set in prop::collection::btree_set("[abc]{0,4}", 0..20),
            key in "[abc]{0,6}",
        ) {
            let set: BTreeSet<Vec<u8>> = set.into_iter().map(String::into_bytes).collect();
            let greatest = |sought: &[u8]| {
                let found = set.range::<[u8], _>((Unbounded, Included(sought))).next_back()?;
                Some((&found[..], found.clone()))
            };
            let found: Vec<_> = prefixes_of(key.as_bytes(), greatest).collect();
            let mut expected: Vec<_> = set.iter().filter(|one| key.as_bytes().starts_with(one)).cloned().collect();
            expected.reverse();
            prop_assert_eq!(found, expected);
        }
    }
}
