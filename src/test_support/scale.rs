//! The size of tests that find more the longer they run: numbers of seeds, requests and rounds.

/// `long` under `scripts/check long`, which sets `QUORATE_TEST_LONG=1`, and otherwise `short`.
pub(crate) fn short_or_long<T>(short: T, long: T) -> T {
    if std::env::var_os("QUORATE_TEST_LONG").is_some_and(|value| value == "1") { long } else { short }
}
