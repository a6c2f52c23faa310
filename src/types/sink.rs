//! The destination of a feed: a webhook URL, a NATS subject or a Kafka topic.
//!
//! A parsed sink is complete, contains no password, and prints in the form in which it is parsed.

use std::fmt;
use std::str::FromStr;

use super::{HostPort, InvalidValue, redact_url, redact_url_and_path};

/// The longest name of a topic of Kafka, and the longest subject that is taken, in bytes.
const TOPIC_BYTES_MAX: usize = 249;

const FORMS: &str = "it must be like https://hooks.example/quorate, nats://10.0.0.5:4222/SUBJECT or kafka://10.0.0.6:9092,10.0.0.7:9092/TOPIC; \
                     nats+tls:// and kafka+tls:// are encrypted";

/// See the module.
#[derive(Clone, PartialEq, Eq)]
pub struct Sink {
    text: String,
    kind: SinkKind,
}

/// What takes the events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SinkKind {
    /// A URL that they are posted to.
    Webhook,
    /// JetStream of NATS.
    Nats(Brokers),
    /// Kafka, or what speaks like it.
    Kafka(Brokers),
}

/// Servers that know each other, and what events are filed under there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Brokers {
    /// Any of them.
    pub servers: Vec<HostPort>,
    /// The subject or the topic.
    pub name: String,
    /// Whether they are to be spoken to over TLS.
    pub is_encrypted: bool,
}

impl Sink {
    /// The URL of a sink, valid or not, without the parts that may be secret. The path of a webhook is often its credential.
    #[must_use]
    pub fn redact(text: &str) -> String {
        let is_broker = text.starts_with("nats") || text.starts_with("kafka");
        if is_broker { redact_url(text) } else { redact_url_and_path(text) }
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// What it is.
    #[must_use]
    pub fn kind(&self) -> &SinkKind {
        &self.kind
    }
}

impl fmt::Debug for Sink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sink").field(&Self::redact(&self.text)).finish()
    }
}

/// The full URL, which parses to the same sink. Use [`Sink::redact`] for output.
impl fmt::Display for Sink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for Sink {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let invalid = |why: &str| InvalidValue::new(format!("'{}' {why}; {FORMS}", Self::redact(text)));
        let (scheme, rest) = text.split_once("://").ok_or_else(|| invalid("is not a URL"))?;
        if rest.split('/').next().unwrap_or_default().contains('@') {
            // It would stand in the state of every member, and in each list.
            let why = "a URL with a user or a password would expose them to every user who can view the sync; give the user name and a password file instead";
            return Err(InvalidValue::new(why));
        }
        let (protocol, is_encrypted) = match scheme.split_once('+') {
            Some((protocol, "tls")) => (protocol, true),
            Some(_) => (scheme, false),
            None => (scheme, false),
        };
        let kind = match protocol {
            "http" | "https" if !is_encrypted => {
                let url = url::Url::parse(text).map_err(|error| invalid(&format!("is not a URL ({error})")))?;
                if url.fragment().is_some() {
                    return Err(invalid("has a fragment ('#'), which is never sent"));
                }
                SinkKind::Webhook
            }
            "nats" => SinkKind::Nats(brokers(rest, 4222, is_encrypted, is_subject).map_err(|why| invalid(&why))?),
            "kafka" => SinkKind::Kafka(brokers(rest, 9092, is_encrypted, is_topic).map_err(|why| invalid(&why))?),
            _ => return Err(invalid(&format!("has the scheme '{scheme}'"))),
        };
        Ok(Self { text: text.to_owned(), kind })
    }
}

fn brokers(rest: &str, port: u16, is_encrypted: bool, is_name: fn(&str) -> bool) -> Result<Brokers, String> {
    // The errors below quote parts of the URL.
    if redact_url(rest).split('/').next() != rest.split('/').next() {
        return Err("has credentials or a query in place of its servers".to_owned());
    }
    let (hosts, name) = rest.split_once('/').unwrap_or((rest, ""));
    let server = |host: &str| {
        // The port of an IPv6 address stands behind its bracket.
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'));
        let whole = if has_port { host.to_owned() } else { format!("{host}:{port}") };
        whole.parse::<HostPort>().map_err(|error| format!("has an invalid server address: {error}"))
    };
    let servers = hosts.split(',').map(server).collect::<Result<_, _>>()?;
    if !is_name(name) {
        return Err(match name {
            "" => "has no subject or topic".to_owned(),
            _ => "has an invalid subject or topic".to_owned(),
        });
    }
    Ok(Brokers { servers, name: name.to_owned(), is_encrypted })
}

fn is_topic(name: &str) -> bool {
    let allowed = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
    !name.is_empty() && name.len() <= TOPIC_BYTES_MAX && name.chars().all(allowed) && name != "." && name != ".."
}

/// Without wildcards: something is sent there.
fn is_subject(name: &str) -> bool {
    let allowed = |character: char| character.is_ascii_graphic() && !"*>/".contains(character);
    name.len() <= TOPIC_BYTES_MAX && name.split('.').all(|token| !token.is_empty() && token.chars().all(allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_read_and_printed_as_it_was_written() {
        for text in [
            "https://hooks.example/quorate?shop=1",
            "http://127.0.0.1:8080",
            "nats://10.0.0.5:4222/shop.changes",
            "nats+tls://a,b:4333/changes",
            "kafka://10.0.0.6:9092,10.0.0.7/shop-changes",
            "kafka+tls://[::1]/t",
        ] {
            assert_eq!(text.parse::<Sink>().unwrap().as_str(), text);
        }
        let sink: Sink = "kafka+tls://[::1],b:9093/t".parse().unwrap();
        let SinkKind::Kafka(brokers) = sink.kind() else { panic!("{sink:?}") };
        let servers: Vec<String> = brokers.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["[::1]:9092", "b:9093"]);
        assert_eq!((brokers.name.as_str(), brokers.is_encrypted), ("t", true));
    }

    #[test]
    fn errors_and_debug_output_hide_secrets() {
        for text in
            ["https://a/secret#c", "htps://a/secret", "kafka://a/b?secret", "nats://u:secret/x@a/b", "nats://a?secret"]
        {
            let error = text.parse::<Sink>().unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
        let sink: Sink = "https://a/secret?token=secret".parse().unwrap();
        assert_eq!(format!("{sink:?}"), "Sink(\"https://a/***?***\")");
    }

    #[test]
    fn what_can_not_be_one_is_refused_with_what_could() {
        for (text, why) in [
            ("nowhere", "not a URL"),
            ("ftp://a/b", "the scheme 'ftp'"),
            ("https+tls://a/b", "the scheme 'https+tls'"),
            ("nats+ssl://a/b", "the scheme 'nats+ssl'"),
            ("https://", "not a URL"),
            ("https://a/b#c", "fragment"),
            ("nats://a", "no subject or topic"),
            ("nats://a/b.*", "invalid subject or topic"),
            ("nats://a/b..c", "invalid subject or topic"),
            ("kafka://a/b/c", "invalid subject or topic"),
            ("kafka://a:x/b", "invalid server address"),
            ("kafka:///b", "invalid server address"),
        ] {
            let error = text.parse::<Sink>().unwrap_err().to_string();
            assert!(error.contains(why) && error.contains("kafka://"), "{text}: {error}");
        }
        let error = "kafka://user:secret@a/b".parse::<Sink>().unwrap_err().to_string();
        assert!(error.contains("a password file") && !error.contains("secret"), "{error}");
    }
}
