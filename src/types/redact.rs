//! Redaction of URLs for errors, logs and listings.
//!
//! Works on the text, not on a parsed URL, because the URLs that errors quote are often invalid. Hidden parts become
//! `***`. A URL without such parts is returned unchanged.

/// What replaces a hidden part.
const MASK: &str = "***";

/// Punctuation that follows a URL in a sentence.
const TRAILING: [char; 10] = ['\'', '"', '`', ')', '>', '}', '.', ',', ';', ':'];

/// The URL without its user, password, query and fragment: `https://***@host/path?***`.
#[must_use]
pub fn redact_url(url: &str) -> String {
    redact(url, true)
}

/// As [`redact_url`], and without the path: `https://host/***`. For webhooks, whose path is often the credential.
#[must_use]
pub fn redact_url_and_path(url: &str) -> String {
    redact(url, false)
}

/// Applies [`redact_url`] to every URL in a text, such as the error of a library.
#[must_use]
pub fn redact_urls(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(separator) = rest.find("://") {
        let word = rest[separator..].split(char::is_whitespace).next().unwrap_or_default();
        let end = separator + first_of_list(word).trim_end_matches(TRAILING).len();
        redacted.push_str(&rest[..separator]);
        redacted.push_str(&redact_url(&rest[separator..end]));
        rest = &rest[end..];
    }
    redacted + rest
}

/// The first URL of a comma-separated list.
fn first_of_list(word: &str) -> &str {
    let begins_url = |text: &str| text.split_once("://").is_some_and(|(scheme, _)| is_scheme(scheme));
    let comma = word.match_indices(',').map(|(at, _)| at).find(|at| begins_url(&word[at + 1..]));
    &word[..comma.unwrap_or(word.len())]
}

fn is_scheme(text: &str) -> bool {
    text.trim_start().chars().all(|character| character.is_ascii_alphanumeric() || "+-.".contains(character))
}

fn redact(url: &str, keeps_path: bool) -> String {
    let start = url.find("://").filter(|at| is_scheme(&url[..*at])).map_or(0, |at| at + "://".len());
    let (scheme, rest) = url.split_at(start);
    let (user, rest) = match end_of_credentials(rest) {
        // The '@' may be in the password or in the query, so neither side of it is safe to show.
        Some(at) if rest[..at].contains(['?', '#']) => return format!("{scheme}{MASK}"),
        Some(at) => (format!("{MASK}@"), &rest[at + 1..]),
        None => (String::new(), rest),
    };
    let (address, suffix) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
    let suffix = suffix.chars().next().map(|mark| format!("{mark}{MASK}")).unwrap_or_default();
    match address.split_once('/') {
        Some((host, path)) if !keeps_path && !path.is_empty() => format!("{scheme}{user}{host}/{MASK}{suffix}"),
        _ => format!("{scheme}{user}{address}{suffix}"),
    }
}

/// The position of the '@' after the user and password, in a URL without its scheme.
fn end_of_credentials(rest: &str) -> Option<usize> {
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let hosts = authority.rsplit('@').next().unwrap_or_default();
    // A password with an unescaped '/', '?' or '#' ends the authority early, and leaves a port that is not a number.
    let has_valid_port = |host: &str| match host.rsplit_once(':') {
        Some((_, port)) => port.ends_with(']') || port.parse::<u16>().is_ok(),
        None => true,
    };
    if hosts.split(',').all(has_valid_port) { authority.rfind('@') } else { rest.rfind('@') }
}

/// Hides credentials in URLs, and private keys given in place of a file name. The argument parser and libraries quote
/// their input.
pub(crate) fn without_secrets(text: &str) -> String {
    let in_pem = |character: char| {
        character.is_ascii_alphanumeric() || character.is_whitespace() || "+/=-\\".contains(character)
    };
    let text = mask_after(&redact_urls(text), "PRIVATE KEY-----", in_pem);
    mask_after(&text, "AGE-SECRET-KEY-1", |character| character.is_ascii_alphanumeric())
}

/// Replaces the characters that follow each `marker` and satisfy `is_secret`.
fn mask_after(mut text: &str, marker: &str, is_secret: impl Fn(char) -> bool) -> String {
    let mut masked = String::new();
    while let Some((before, after)) = text.split_once(marker) {
        text = after.trim_start_matches(&is_secret);
        masked.extend([before, marker, if text.len() < after.len() { "***" } else { "" }]);
    }
    masked + text
}

/// The text with each run of white space as one space.
pub(crate) fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_query_and_fragment_are_hidden_even_in_an_invalid_url() {
        for (url, redacted) in [
            ("https://ada:secret@host:7480/a", "https://***@host:7480/a"),
            ("https://secret@host", "https://***@host"),
            ("https://ada:se@cret@host/a", "https://***@host/a"),
            ("s3://KEY:se/cret@bucket/a", "s3://***@bucket/a"),
            ("https://ada:se#cret@host", "https://***"),
            ("https://host/a?mail=a@b&token=secret", "https://host/a?***"),
            ("https://host#secret", "https://host#***"),
            ("ada:secret@host:7480", "***@host:7480"),
            ("host?next=https://secret", "host?***"),
            ("kafka://ada:secret@a:1,[::1]/topic", "kafka://***@a:1,[::1]/topic"),
        ] {
            assert_eq!(redact_url(url), redacted);
            assert_eq!(redact_url(redacted), redacted);
        }
        for plain in ["", "http://[::1]:7480/", "file:///srv/a@b", "/srv/a@b", "nats://a:1,b:2/subject", "host:port"] {
            assert_eq!(redact_url(plain), plain);
        }
    }

    #[test]
    fn the_path_of_a_webhook_is_hidden_on_request() {
        assert_eq!(redact_url_and_path("https://hooks.example/T0/secret?a=1"), "https://hooks.example/***?***");
        assert_eq!(redact_url_and_path("http://hooks.example:80/"), "http://hooks.example:80/");
    }

    #[test]
    fn every_url_in_a_text_is_redacted() {
        let text = "error for url (https://h/a?sig=secret): 'http://a:secret@h1,http://b:secret@h2' is bad; use s3://.";
        let redacted = "error for url (https://h/a?***): 'http://***@h1,http://***@h2' is bad; use s3://.";
        assert_eq!(redact_urls(text), redacted);
    }
}
