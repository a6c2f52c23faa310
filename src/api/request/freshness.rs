//! Parses the consistency parameters of reads, and rejects contradictory ones.

use std::time::Duration;

use super::query::{Query, shown};
use crate::node::Consistency;
use crate::service::Freshness;
use crate::types::Revision;
use crate::wire::Invalid;

/// The largest allowed `max_staleness`.
const STALENESS_MAX: Duration = Duration::from_hours(24);

/// The query parameters that [`parse`] reads.
pub(in crate::api) const PARAMETERS: [&str; 4] = ["consistency", "max_staleness", "min_revision", "revision"];

/// Parses the consistency options of a read.
pub(in crate::api) fn parse(query: &Query<'_>, local_only: bool) -> Result<Freshness, Invalid> {
    let bound = query.duration("max_staleness", STALENESS_MAX)?;
    let consistency = match (query.bytes("consistency"), bound) {
        (None | Some(b"linearizable"), None) => Consistency::Linearizable,
        (Some(b"stale"), None) => Consistency::Stale,
        (Some(b"bounded"), Some(max_staleness)) => Consistency::Bounded { max_staleness },
        (Some(b"bounded"), None) => {
            return Err(Invalid::request("consistency=bounded needs max_staleness, such as max_staleness=2s"));
        }
        (None | Some(b"linearizable" | b"stale"), Some(_)) => {
            return Err(Invalid::request("max_staleness is allowed only with consistency=bounded"));
        }
        (Some(other), _) => {
            return Err(Invalid::request(format!(
                "the query parameter \"consistency\" is \"{}\"; it must be linearizable, bounded or stale",
                shown(other)
            )));
        }
    };
    let min_revision = query.revision("min_revision", 0)?;
    let at_revision = query.revision("revision", 1)?;
    Ok(Freshness { consistency, min_revision, at_revision, local_only })
}

/// The consistency of a page after the first, which has fixed the revision. The data at a revision is the same on every
/// node, so this page needs no read barrier, only a node that has applied that revision.
pub(in crate::api) fn of_later_page(asked: Freshness, revision: Revision) -> Freshness {
    let min_revision = asked.min_revision.max(Some(revision));
    Freshness { consistency: Consistency::Stale, min_revision, at_revision: Some(revision), ..asked }
}

/// The name of a consistency level in the HTTP API.
pub(in crate::api) fn name(consistency: Consistency) -> &'static str {
    match consistency {
        Consistency::Linearizable => "linearizable",
        Consistency::Bounded { .. } => "bounded",
        Consistency::Stale => "stale",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(raw: &str) -> Result<Freshness, String> {
        let query = Query::parse(Some(raw), &PARAMETERS).unwrap();
        parse(&query, false).map_err(|invalid| invalid.detail)
    }

    #[test]
    fn reads_are_linearizable_unless_weaker_consistency_is_requested() {
        assert_eq!(parsed(""), Ok(Freshness::default()));
        assert_eq!(parsed("consistency=linearizable"), Ok(Freshness::default()));
        assert_eq!(parsed("consistency=stale").unwrap().consistency, Consistency::Stale);
        let max_staleness = Duration::from_secs(2);
        assert_eq!(
            parsed("consistency=bounded&max_staleness=2s").unwrap().consistency,
            Consistency::Bounded { max_staleness }
        );
        let both = parsed("min_revision=4&revision=3").unwrap();
        assert_eq!((both.min_revision, both.at_revision), (Some(Revision::new(4)), Some(Revision::new(3))));
    }

    #[test]
    fn contradictory_consistency_parameters_are_rejected() {
        let cases = [
            ("consistency=bounded", "needs max_staleness"),
            ("max_staleness=2s", "only with consistency=bounded"),
            ("consistency=stale&max_staleness=2s", "only with consistency=bounded"),
            ("consistency=strong", "linearizable, bounded or stale"),
            ("consistency=", "linearizable, bounded or stale"),
            ("revision=0", "it must be"),
            ("revision=latest", "whole number"),
            ("min_revision=-1", "whole number"),
        ];
        for (raw, reason) in cases {
            let error = parsed(raw).unwrap_err();
            assert!(error.contains(reason), "{raw}: {error}");
        }
    }
}
