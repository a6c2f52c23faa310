//! The version of this program, and the commit that it was built from.
//!
//! The commit comes from `QUORATE_COMMIT` at build time. Between members and in the API it is written as semver's build
//! metadata, `0.2.0+abc1234`, so that every release can pass it on.

/// The version of the package.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit, if the build named one.
pub(crate) const COMMIT: Option<&str> = commit(option_env!("QUORATE_COMMIT"));

/// The warning of a debug build. The compiler does not expose its optimization level, so debug assertions stand for it.
pub(crate) const UNOPTIMIZED_WARNING: Option<&str> = if cfg!(debug_assertions) {
    Some("this is an unoptimized debug build; for production and benchmarks, use 'cargo install' or --release")
} else {
    None
};

const fn commit(variable: Option<&str>) -> Option<&str> {
    let Some(text) = variable else { return None };
    let text = text.trim_ascii();
    let mut rest = text.as_bytes();
    while let [first, others @ ..] = rest {
        let is_allowed = first.is_ascii_alphanumeric() || matches!(*first, b'-' | b'.');
        assert!(is_allowed, "QUORATE_COMMIT may have only letters, digits, '-' and '.', as in abc1234-dirty");
        rest = others;
    }
    if text.is_empty() { None } else { Some(text) }
}

/// The version with the commit where it is known, as a node reports it.
pub(crate) fn reported_version() -> String {
    COMMIT.map_or_else(|| VERSION.to_owned(), |commit| format!("{VERSION}+{commit}"))
}

/// Formats a node's version and newest format level for display: `0.2.0 (commit abc1234, format level 9)`.
pub(crate) fn describe(reported: &str, newest_level: Option<u8>) -> String {
    let (version, commit) = reported.split_once('+').map_or((reported, None), |(version, rest)| (version, Some(rest)));
    let commit = commit.map(|commit| format!("commit {commit}"));
    let details: Vec<_> = commit.into_iter().chain(newest_level.map(|level| format!("format level {level}"))).collect();
    if details.is_empty() { version.to_owned() } else { format!("{version} ({})", details.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blank_commit_is_unknown() {
        assert_eq!([None, Some(""), Some(" \n")].map(commit), [None; 3]);
        assert_eq!(commit(Some("abc1234-dirty\r\n")), Some("abc1234-dirty"));
    }

    #[test]
    #[should_panic(expected = "QUORATE_COMMIT may have only")]
    fn a_commit_that_is_not_valid_build_metadata_fails_the_build() {
        commit(Some("fatal: not a git repository"));
    }

    #[test]
    fn the_version_string_omits_an_unknown_commit_or_format_level() {
        assert_eq!(describe("0.2.0+abc1234", Some(9)), "0.2.0 (commit abc1234, format level 9)");
        assert_eq!(describe("0.2.0+abc1234", None), "0.2.0 (commit abc1234)");
        assert_eq!(describe("0.2.0", Some(9)), "0.2.0 (format level 9)");
        assert_eq!(describe("0.1.0", None), "0.1.0");
    }
}
