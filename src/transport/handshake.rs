//! The handshake that opens a connection between members: eight bytes in each direction.
//!
//! ```text
//! caller:   "QPER" | oldest version | newest version | channel | 0
//! listener: "QPER" | verdict | version to speak | its oldest version | its newest version
//! ```
//!
//! This layout is fixed for all future versions, so that any two versions can report why they are incompatible. An
//! invalid handshake is detected after eight bytes, without an allocation. The handshake does not authenticate the
//! peer.
//!
//! Versions 1 and 2 have the same messages. Every release up to 0.4.0 speaks version 1, but only 0.4.0 may be a peer
//! (ADR 37). So a caller that agrees on version 1 sends [`LEVEL_PROBE`] before any request.

use super::Channel;

/// The first bytes in each direction.
const MAGIC: [u8; 4] = *b"QPER";

/// The prefix of the error messages for a certificate that the peer rejects.
pub(super) const NOT_TRUSTED_THERE: &str = "the peer rejects this node's certificate";

/// Length of a hello and of its answer, in bytes.
pub(super) const HELLO_BYTES: usize = 8;
pub(super) const ANSWER_BYTES: usize = 8;

/// The protocol versions that one side can speak, both ends included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Versions {
    pub(super) oldest: u8,
    pub(super) newest: u8,
}

/// The protocol versions that this program supports.
pub(super) const SUPPORTED_VERSIONS: Versions = Versions { oldest: 1, newest: 2 };

/// The version that does not show whether a peer is *outdated*, which means that it runs a release before 0.4.0.
pub(super) const AMBIGUOUS_VERSION: u8 = 1;

/// The probe of `node::cluster::probes`, which every release answers at any time.
pub(super) const LEVEL_PROBE: &[u8] = b"\xF8\x01\0\0\0\0\0\0\0\0";

/// Whether a reply to [`LEVEL_PROBE`] lacks the format level of 0.4.0. The first release only echoes the probe.
pub(super) fn is_outdated(reply: &[u8]) -> bool {
    const LEVEL_OF_0_4_0: u8 = 12;
    reply.get(LEVEL_PROBE.len()).is_none_or(|level| *level < LEVEL_OF_0_4_0)
}

impl Versions {
    /// The newest version that both sides speak.
    fn common(self, other: Self) -> Option<u8> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

/// Why a listener rejects a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HandshakeRejection {
    /// No version in common.
    Version,
    /// The connection limit is reached, in total or for this address.
    Busy,
    /// The listener does not know the channel.
    Channel,
    /// A plaintext connection, where TLS is required.
    Plaintext,
    /// The caller's certificate is not valid for its address.
    Address,
}

impl HandshakeRejection {
    const ALL: [Self; 5] = [Self::Version, Self::Busy, Self::Channel, Self::Plaintext, Self::Address];

    /// The verdict on the wire; 0 is "accepted".
    const fn code(self) -> u8 {
        match self {
            Self::Version => 1,
            Self::Busy => 2,
            Self::Channel => 3,
            Self::Plaintext => 4,
            Self::Address => 5,
        }
    }

    /// The name in metrics.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Version => "version",
            Self::Busy => "busy",
            Self::Channel => "channel",
            Self::Plaintext => "clear",
            Self::Address => "not_trusted",
        }
    }
}

/// Whether a connection begins like an HTTP request.
pub(super) fn is_http(received: [u8; HELLO_BYTES]) -> bool {
    [&b"GET /"[..], b"PUT /", b"HEAD /", b"POST /", b"DELETE /"].iter().any(|start| received.starts_with(start))
}

/// Encodes the caller's half of the handshake.
pub(super) fn encode_hello(ours: Versions, channel: Channel) -> [u8; HELLO_BYTES] {
    let [a, b, c, d] = MAGIC;
    [a, b, c, d, ours.oldest, ours.newest, channel.code(), 0]
}

/// The listener's decision on a hello: the channel and version, or the rejection to send back. `None` if the bytes are
/// not a hello, so the other side would not understand a response.
pub(super) fn negotiate(ours: Versions, hello: [u8; HELLO_BYTES]) -> Option<Result<(Channel, u8), HandshakeRejection>> {
    let [a, b, c, d, oldest, newest, channel, _] = hello;
    if [a, b, c, d] != MAGIC {
        return None;
    }
    // The version is checked first, because it defines the channel numbers.
    Some(match (ours.common(Versions { oldest, newest }), Channel::from_code(channel)) {
        (None, _) => Err(HandshakeRejection::Version),
        (Some(_), None) => Err(HandshakeRejection::Channel),
        (Some(version), Some(channel)) => Ok((channel, version)),
    })
}

/// Encodes the listener's half of the handshake.
pub(super) fn answer(ours: Versions, verdict: Result<u8, HandshakeRejection>) -> [u8; ANSWER_BYTES] {
    let [a, b, c, d] = MAGIC;
    let (code, version) = match verdict {
        Ok(version) => (0, version),
        Err(refusal) => (refusal.code(), 0),
    };
    [a, b, c, d, code, version, ours.oldest, ours.newest]
}

/// Decodes the listener's half of the handshake, and returns the protocol version.
///
/// # Errors
/// Why the handshake failed, as a message.
pub(super) fn parse_answer(ours: Versions, answer: [u8; ANSWER_BYTES]) -> Result<u8, String> {
    let [a, b, c, d, code, version, oldest, newest] = answer;
    if [a, b, c, d] != MAGIC {
        return Err("this is not the peer port of a member".to_owned());
    }
    if code == 0 {
        let ok = (ours.oldest..=ours.newest).contains(&version);
        return ok.then_some(version).ok_or_else(|| format!("it chose the unknown protocol version {version}"));
    }
    Err(match HandshakeRejection::ALL.into_iter().find(|refusal| refusal.code() == code) {
        Some(HandshakeRejection::Version) => format!(
            "it speaks peer protocol {}, this member speaks {}: upgrade the older of the two",
            describe_versions(Versions { oldest, newest }),
            describe_versions(ours)
        ),
        Some(HandshakeRejection::Busy) => "it has reached its connection limit".to_owned(),
        Some(HandshakeRejection::Channel) => "it does not know this channel".to_owned(),
        Some(HandshakeRejection::Plaintext) => {
            "it accepts only TLS connections; start this node with --tls-cert".to_owned()
        }
        Some(HandshakeRejection::Address) => {
            format!("{NOT_TRUSTED_THERE}: it is not valid for the address that this node connects from")
        }
        None => format!("it refused with the unknown code {code}"),
    })
}

/// "version 1" or "versions 1 to 3".
fn describe_versions(versions: Versions) -> String {
    let Versions { oldest, newest } = versions;
    if oldest == newest { format!("version {newest}") } else { format!("versions {oldest} to {newest}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn versions(oldest: u8, newest: u8) -> Versions {
        Versions { oldest, newest }
    }

    #[test]
    fn the_handshake_layout_is_frozen() {
        assert_eq!(&encode_hello(versions(1, 2), Channel::Snapshot), b"QPER\x01\x02\x04\x00");
        assert_eq!(&answer(versions(1, 3), Ok(2)), b"QPER\x00\x02\x01\x03");
        assert_eq!(&answer(versions(1, 3), Err(HandshakeRejection::Busy)), b"QPER\x02\x00\x01\x03");
    }

    #[test]
    fn two_sides_speak_the_newest_version_they_share() {
        for (caller, listener, agreed) in [
            (versions(1, 1), versions(1, 1), Some(1)),
            (versions(1, 3), versions(2, 5), Some(3)),
            (versions(2, 5), versions(1, 3), Some(3)),
            (versions(1, 1), versions(2, 2), None),
            (versions(4, 5), versions(1, 3), None),
        ] {
            let verdict = negotiate(listener, encode_hello(caller, Channel::Append)).unwrap();
            assert_eq!(verdict.ok().map(|(_, version)| version), agreed, "{caller:?} calls {listener:?}");
            let response = answer(listener, verdict.map(|(_, version)| version));
            assert_eq!(parse_answer(caller, response).ok(), agreed);
        }
    }

    #[test]
    fn the_handshake_bytes_of_this_version_are_stable() {
        assert_eq!(encode_hello(SUPPORTED_VERSIONS, Channel::Snapshot), *b"QPER\x01\x02\x04\0");
        assert_eq!(answer(SUPPORTED_VERSIONS, Ok(1)), *b"QPER\0\x01\x01\x02");
        let refusals = HandshakeRejection::ALL.map(|refusal| answer(SUPPORTED_VERSIONS, Err(refusal)));
        assert_eq!(
            refusals,
            [
                *b"QPER\x01\0\x01\x02",
                *b"QPER\x02\0\x01\x02",
                *b"QPER\x03\0\x01\x02",
                *b"QPER\x04\0\x01\x02",
                *b"QPER\x05\0\x01\x02"
            ]
        );
        assert_eq!(Channel::ALL.map(Channel::code), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_handshake_rejection_reports_its_reason() {
        let response = |verdict| parse_answer(versions(1, 1), answer(versions(2, 3), Err(verdict))).unwrap_err();
        let version =
            "it speaks peer protocol versions 2 to 3, this member speaks version 1: upgrade the older of the two";
        assert_eq!(response(HandshakeRejection::Version), version);
        assert_eq!(response(HandshakeRejection::Busy), "it has reached its connection limit");
        assert_eq!(response(HandshakeRejection::Channel), "it does not know this channel");
        assert!(parse_answer(versions(1, 1), *b"HTTP/1.1").unwrap_err().contains("not the peer port of a member"));
    }

    #[test]
    fn an_invalid_hello_gets_no_response() {
        assert_eq!(negotiate(SUPPORTED_VERSIONS, *b"GET / HT"), None);
        assert_eq!(negotiate(SUPPORTED_VERSIONS, *b"QPER\x01\x01\x63\x00"), Some(Err(HandshakeRejection::Channel)));
    }

    #[test]
    fn fuzzed_hellos_are_accepted_or_rejected() {
        crate::test_support::fuzz::run(
            [encode_hello(SUPPORTED_VERSIONS, Channel::Snapshot), *b"QPER\0\x01\x01\x01"],
            |bytes| {
                bytes.first_chunk().is_some_and(|received| {
                    negotiate(SUPPORTED_VERSIONS, *received).is_some()
                        | parse_answer(SUPPORTED_VERSIONS, *received).is_ok()
                })
            },
        );
    }
}
