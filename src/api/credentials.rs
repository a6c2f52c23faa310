//! Extracts credentials from `Authorization` (RFC 9110 §11.6.2) or from the client certificate.
//!
//! Malformed credentials are rejected and never echoed. `service::access` verifies them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::AUTHORIZATION;
use http::request::Parts;

use crate::service::Credentials;
use crate::wire::Invalid;

/// The user that the certificate of a connection names: goes with each of its requests.
#[derive(Clone)]
pub(crate) struct CertificateUser(pub(crate) String);

/// The credentials of a request: those in its headers, or else those of its connection.
pub(super) fn of(head: &Parts) -> Result<Credentials, Invalid> {
    let mut values = head.headers.get_all(AUTHORIZATION).iter();
    let Some(value) = values.next() else {
        let certified = head.extensions.get::<CertificateUser>();
        return Ok(certified.map_or(Credentials::Nothing, |user| Credentials::Certificate(user.0.clone())));
    };
    if values.next().is_some() {
        return Err(Invalid::request("the header authorization is given twice"));
    }
    let shown = value.to_str().ok().and_then(|text| text.trim().split_once(' '));
    let read = shown.and_then(|(scheme, shown)| {
        let shown = shown.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Some(Credentials::Token(shown.to_owned()));
        }
        let text = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(shown).ok())??;
        let (user, password) = std::str::from_utf8(&text).ok()?.split_once(':')?;
        Some(Credentials::Password { user: user.to_owned(), password: password.to_owned() })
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

    fn shown(values: &[&str]) -> Result<String, String> {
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
        assert_eq!(shown(&[]).unwrap(), "bob by certificate");
        assert_eq!(shown(&["Bearer abc_d"]).unwrap(), "token abc_d");
        assert_eq!(shown(&["bearer  abc "]).unwrap(), "token abc");
        assert_eq!(shown(&["Basic YWRhOnBhc3M6d29yZA=="]).unwrap(), "ada with pass:word");
        for bad in
            [&["Bearer"][..], &["abc"], &["Digest abc"], &["Basic ???"], &["Basic YWRh"], &["Bearer a", "Bearer b"]]
        {
            let refused = shown(bad).unwrap_err();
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
