//! Extracts credentials from `Authorization` (RFC 9110 §11.6.2) or from the client certificate.
//!
//! Malformed credentials are rejected and never echoed. `service::access` verifies them.
//!
//! The first colon ends the user name of Basic authentication (RFC 7617), so that name is percent-decoded.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::AUTHORIZATION;
use http::request::Parts;
use percent_encoding::percent_decode_str;

use crate::service::Credentials;
use crate::wire::Invalid;

/// The user named by a connection's client certificate. Attached to each of its requests.
#[derive(Clone)]
pub(crate) struct CertificateUser(pub(crate) String);

/// The credentials of a request: those in its headers, or else those of its connection.
pub(in crate::api) fn of(head: &Parts) -> Result<Credentials, Invalid> {
    let mut values = head.headers.get_all(AUTHORIZATION).iter();
    let Some(value) = values.next() else {
        let certified = head.extensions.get::<CertificateUser>();
        return Ok(certified.map_or(Credentials::Nothing, |user| Credentials::Certificate(user.0.clone())));
    };
    if values.next().is_some() {
        return Err(Invalid::request("the header authorization is given twice"));
    }
    let parsed = value.to_str().ok().and_then(|text| text.trim().split_once(' '));
    let read = parsed.and_then(|(scheme, parsed)| {
        let parsed = parsed.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Some(Credentials::Token(parsed.to_owned()));
        }
        let text = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(parsed).ok())??;
        let (user, password) = std::str::from_utf8(&text).ok()?.split_once(':')?;
        let user = percent_decode_str(user).decode_utf8_lossy().into_owned();
        Some(Credentials::Password { user, password: password.to_owned() })
    });
    read.ok_or_else(|| {
        Invalid::request(
            "the header authorization must be \"Bearer\" and a token, or \"Basic\" and user:password in base64",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(values: &[&str]) -> Result<String, String> {
        let mut request = http::Request::new(()).into_parts().0;
        request.extensions.insert(CertificateUser("bob".into()));
        for value in values {
            request.headers.append(AUTHORIZATION, value.parse().unwrap());
        }
        match of(&request).map_err(|invalid| invalid.detail)? {
            Credentials::Nothing => Ok("nothing".into()),
            Credentials::Malformed(why) => Err(why),
            Credentials::Certificate(user) => Ok(format!("{user} by certificate")),
            Credentials::Token(token) => Ok(format!("token {token}")),
            Credentials::Password { user, password } => Ok(format!("{user} with {password}")),
        }
    }

    #[test]
    fn tokens_and_passwords_are_read_as_clients_send_them() {
        assert_eq!(parsed(&[]).unwrap(), "bob by certificate");
        assert_eq!(parsed(&["Bearer abc_d"]).unwrap(), "token abc_d");
        assert_eq!(parsed(&["bearer  abc "]).unwrap(), "token abc");
        assert_eq!(parsed(&["Basic YWRhOnBhc3M6d29yZA=="]).unwrap(), "ada with pass:word");
        let basic = |text: &str| parsed(&[&format!("Basic {}", STANDARD.encode(text))]).unwrap();
        assert_eq!(basic("ada@corp.example:50%25"), "ada@corp.example with 50%25");
        assert_eq!(basic("system%3Aapi%253A:a:b"), "system:api%3A with a:b");
        for bad in
            [&["Bearer"][..], &["abc"], &["Digest abc"], &["Basic ???"], &["Basic YWRh"], &["Bearer a", "Bearer b"]]
        {
            let refused = parsed(bad).unwrap_err();
            assert!(refused.contains("authorization") && !refused.contains("abc"), "{refused}");
        }
    }

    #[test]
    fn fuzzed_credentials_are_read_or_refused() {
        crate::test_support::fuzz::run(["Basic YWRhOnBhc3N3b3Jk", "Bearer quorate_1_2"], |bytes| {
            let request = http::Request::builder().header(AUTHORIZATION, bytes).body(());
            request.is_ok_and(|request| of(&request.into_parts().0).is_ok())
        });
    }
}
