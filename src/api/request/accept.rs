//! Content negotiation with the `Accept` header (RFC 9110 §12.5.1).
//!
//! The most specific matching range decides, with its weight. An unreadable header counts as absent.

use http::HeaderMap;
use http::header::{ACCEPT, HeaderValue};

/// The weight of `q=1`. Weights are in thousandths.
const WEIGHT_MAX: u16 = 1_000;

/// The `Vary` header of responses with several representations, which caches must keep apart.
pub(in crate::api) const VARY: HeaderValue = HeaderValue::from_static("accept");

/// The client's preference for a media type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) struct Preference {
    /// 0 means not acceptable.
    pub(in crate::api) weight: u16,
    /// Whether the client named the type itself, and not only a wildcard that matches it.
    pub(in crate::api) named: bool,
}

/// How specific a media range is: `*/*`, `type/*` or `type/subtype`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Specificity {
    AnyType,
    AnySubtype,
    Exact,
}

/// The preference for a media type (`type/subtype`) in these request headers.
pub(in crate::api) fn preference(headers: &HeaderMap, media_type: &str) -> Preference {
    let lines = headers.get_all(ACCEPT).iter().filter_map(|line| line.to_str().ok());
    let ranges = lines.flat_map(|line| line.split(',')).map(str::trim).filter(|range| !range.is_empty());
    let mut best: Option<(Specificity, u16)> = None;
    let mut any = false;
    for range in ranges {
        any = true;
        let mut parts = range.split(';').map(str::trim);
        let fits = parts.next().and_then(|range| specificity(range, media_type));
        best = best.max(fits.map(|specificity| (specificity, parts.find_map(weight).unwrap_or(WEIGHT_MAX))));
    }
    match best {
        Some((specificity, weight)) => Preference { weight, named: specificity == Specificity::Exact },
        None => Preference { weight: if any { 0 } else { WEIGHT_MAX }, named: false },
    }
}

/// How specific a media range is; `None` if it does not match the type.
fn specificity(range: &str, media_type: &str) -> Option<Specificity> {
    // Java's own client sends a lone `*`.
    if range == "*/*" || range == "*" {
        return Some(Specificity::AnyType);
    }
    if range.eq_ignore_ascii_case(media_type) {
        return Some(Specificity::Exact);
    }
    let (kind, _) = media_type.split_once('/')?;
    range.strip_suffix("/*").filter(|range| range.eq_ignore_ascii_case(kind)).map(|_| Specificity::AnySubtype)
}

/// The weight in a `q` parameter; `None` for any other parameter.
fn weight(parameter: &str) -> Option<u16> {
    let (name, value) = parameter.split_once('=')?;
    let share: f32 = name.trim().eq_ignore_ascii_case("q").then(|| value.trim().parse().ok())??;
    Some((share.clamp(0.0, 1.0) * f32::from(WEIGHT_MAX)).round() as u16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn preference_in(lines: &[&str], media_type: &str) -> (u16, bool) {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(ACCEPT, HeaderValue::from_str(line).unwrap());
        }
        let Preference { weight, named } = preference(&headers, media_type);
        (weight, named)
    }

    #[test]
    fn the_most_specific_media_range_in_accept_sets_the_quality_value() {
        let cases: [(&[&str], (u16, bool)); 12] = [
            (&[], (1_000, false)),
            (&[""], (1_000, false)),
            (&["*/*"], (1_000, false)),
            (&["text/html, *; q=.2, */*; q=.2"], (200, false)),
            (&["application/*;q=0.5, */*"], (500, false)),
            (&["*/*, application/json;q=0.25"], (250, true)),
            (&["text/html", "Application/JSON ; charset=utf-8 ; Q=0.125"], (125, true)),
            (&["application/json;q=0"], (0, true)),
            (&["application/json;version=2;q=0.1, application/json;q=0.3"], (300, true)),
            (&["application/json;q=high"], (1_000, true)),
            (&["application/json;q=7"], (1_000, true)),
            (&["text/plain, application/jsonp"], (0, false)),
        ];
        for (lines, expected) in cases {
            assert_eq!(preference_in(lines, "application/json"), expected, "{lines:?}");
        }
    }

    proptest! {
        #[test]
        fn parsing_an_arbitrary_accept_header_never_panics(line in "[ -~]*") {
            let (weight, _) = preference_in(&[&line], "text/plain");
            prop_assert!(weight <= WEIGHT_MAX);
        }
    }
}
