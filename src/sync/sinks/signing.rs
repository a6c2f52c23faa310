//! Signs webhook requests according to Standard Webhooks.
//!
//! The reference libraries decode every secret as base64, with or without `whsec_`. Other receivers use a secret without
//! that prefix as it is, and with its quotes. A request carries one signature for each reading of the secret, and a
//! receiver needs only one of them to match.

use base64::engine::general_purpose::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use ring::hmac;

use crate::codec::secret::unquote;

const SECRET_PREFIX: &str = "whsec_";

/// Decodes as the reference libraries do: padding is optional, and unused trailing bits are ignored.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// Why a secret cannot be used. Never quotes the secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::sync) enum InvalidSecret {
    #[error("the secret of the webhook is empty")]
    Empty,
    #[error("the secret is not base64 after {SECRET_PREFIX}")]
    NotBase64,
}

/// The signing keys of one secret.
pub(in crate::sync) struct Signer(Vec<hmac::Key>);

impl Signer {
    /// `secret` is the text of the file, with any quotes.
    pub(in crate::sync) fn new(secret: &str) -> Result<Self, InvalidSecret> {
        let mut keys = Vec::new();
        // The order is fixed, for receivers that check only the first signature.
        for text in [secret, unquote(secret)] {
            let readings = match text.strip_prefix(SECRET_PREFIX) {
                Some(encoded) => [None, Some(decode(encoded).ok_or(InvalidSecret::NotBase64))],
                None => [Some(Ok(text.as_bytes().to_vec())), decode(text).map(Ok)],
            };
            for reading in readings.into_iter().flatten() {
                match reading {
                    Ok(key) if !key.is_empty() && !keys.contains(&key) => keys.push(key),
                    Err(error) if keys.is_empty() => return Err(error),
                    _ => {}
                }
            }
        }
        if keys.is_empty() {
            return Err(InvalidSecret::Empty);
        }
        Ok(Self(keys.iter().map(|key| hmac::Key::new(hmac::HMAC_SHA256, key)).collect()))
    }

    /// The value of the header `webhook-signature`.
    pub(super) fn sign(&self, id: &str, seconds: u64, body: &[u8]) -> String {
        let content = [format!("{id}.{seconds}.").as_bytes(), body].concat();
        let signature = |key| format!("v1,{}", STANDARD.encode(hmac::sign(key, &content).as_ref()));
        self.0.iter().map(signature).collect::<Vec<_>>().join(" ")
    }
}

/// Decodes base64 that may be wrapped into lines, as `openssl rand -base64 64` writes it.
fn decode(text: &str) -> Option<Vec<u8>> {
    LENIENT.decode(text.replace(['\r', '\n'], "")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    // The example secret from the Standard Webhooks reference libraries.
    const SECRET: &str = "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    const SIGNATURE: &str = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";

    fn sign(secret: &str) -> String {
        Signer::new(secret).unwrap().sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, b"{\"test\": 2432232314}")
    }

    /// The signature with these bytes as the key.
    fn with_key(key: &str) -> String {
        sign(&format!("{SECRET_PREFIX}{}", STANDARD.encode(key)))
    }

    #[test]
    fn a_secret_with_the_whsec_prefix_gives_one_signature() {
        assert_eq!(sign(&format!("whsec_{SECRET}")), SIGNATURE);
        assert_eq!(sign(&format!("whsec_{}\r\n{}", &SECRET[..16], &SECRET[16..])), SIGNATURE);
        assert_eq!(sign("whsec_YWI"), with_key("ab"), "padding is optional");
    }

    #[test]
    fn a_secret_without_the_whsec_prefix_signs_both_as_raw_text_and_base64_decoded() {
        assert_eq!(sign(SECRET), format!("{} {SIGNATURE}", with_key(SECRET)));
        assert_eq!(sign("plain text!"), with_key("plain text!"));
    }

    #[test]
    fn a_quoted_secret_signs_with_and_without_its_quotes() {
        let quoted = format!("\"whsec_{SECRET}\"");
        assert_eq!(sign(&quoted), format!("{} {SIGNATURE}", with_key(&quoted)));
        let quoted = format!("'{SECRET}'");
        assert_eq!(sign(&quoted), format!("{} {} {SIGNATURE}", with_key(&quoted), with_key(SECRET)));
    }

    #[test]
    fn an_unusable_secret_is_rejected() {
        let error = |secret| Signer::new(secret).err();
        assert_eq!(error("whsec_!"), Some(InvalidSecret::NotBase64));
        assert_eq!([error(""), error("whsec_")], [Some(InvalidSecret::Empty), Some(InvalidSecret::Empty)]);
    }
}
