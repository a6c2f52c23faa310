//! The destination of a feed: a webhook URL, a NATS subject or a Kafka topic.
//!
//! A parsed sink is complete, contains no password, and prints in the form in which it is parsed.
//!
//! The fragment of the URL lists the feed's options, as in `kafka://host/topic#tombstones,strict-dataref`. A fragment
//! is never sent to a receiver, and earlier releases reject it.

use std::fmt;
use std::str::FromStr;

use super::{HostPort, InvalidValue, redact_url, redact_url_and_path};

/// The longest Kafka topic or NATS subject, in bytes.
const TOPIC_BYTES_MAX: usize = 249;

const FORMS: &str = "it must be like https://hooks.example/quorate, nats://10.0.0.5:4222/SUBJECT or kafka://10.0.0.6:9092,10.0.0.7:9092/TOPIC; \
                     nats+tls:// and kafka+tls:// are encrypted";

/// The destination of a feed, with its options.
#[derive(Clone, PartialEq, Eq)]
pub struct Sink {
    text: String,
    kind: SinkKind,
}

/// The protocol of a sink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SinkKind {
    /// A URL that events are posted to.
    Webhook,
    /// JetStream of NATS.
    Nats(Brokers),
    /// Kafka, or a compatible broker.
    Kafka(Brokers),
}

/// The servers of a NATS or Kafka cluster, and the subject or topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Brokers {
    /// The servers to connect to first.
    pub servers: Vec<HostPort>,
    /// The subject or the topic.
    pub name: String,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
}

impl Sink {
    /// The option that sends deletes to Kafka as records without a value.
    pub(crate) const TOMBSTONES: &'static str = "tombstones";
    /// The option that makes `dataref` return an event's whole `data`, as CloudEvents requires.
    pub(crate) const STRICT_DATAREF: &'static str = "strict-dataref";

    /// The URL of a sink, valid or not, without the parts that may be secret. The path of a webhook is often its
    /// credential.
    #[must_use]
    pub fn redact(text: &str) -> String {
        let is_broker = text.starts_with("nats") || text.starts_with("kafka");
        let (address, options) = split_options(text);
        let address = if is_broker { redact_url(address) } else { redact_url_and_path(address) };
        address + options
    }

    /// The URL without the options.
    pub(crate) fn address(&self) -> &str {
        split_options(&self.text).0
    }

    /// Whether any option is set. Options need format level 9.
    pub(crate) fn has_options(&self) -> bool {
        self.address() != self.text
    }

    pub(crate) fn has_option(&self, option: &str) -> bool {
        split_options(&self.text).1.split(['#', ',']).any(|given| given == option)
    }

    /// The same sink with one more option.
    pub(crate) fn with_option(self, option: &str) -> Result<Self, InvalidValue> {
        if self.has_option(option) {
            return Ok(self);
        }
        format!("{}{}{option}", self.text, if self.has_options() { ',' } else { '#' }).parse()
    }

    /// The full URL.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The protocol.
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
        let address = split_options(text).0;
        let (scheme, rest) = address.split_once("://").ok_or_else(|| invalid("is not a URL"))?;
        if rest.split('/').next().unwrap_or_default().contains('@') {
            // Credentials in the URL would be stored in the replicated state.
            let why = "a URL with a user or a password would expose them to every user who can view the sync; give the user name and a password file instead";
            return Err(InvalidValue::new(why));
        }
        if address.contains('#') {
            return Err(invalid(
                "has a fragment ('#') that is not a list of the options tombstones and strict-dataref",
            ));
        }
        let (protocol, is_encrypted) = match scheme.split_once('+') {
            Some((protocol, "tls")) => (protocol, true),
            Some(_) => (scheme, false),
            None => (scheme, false),
        };
        let kind = match protocol {
            "http" | "https" if !is_encrypted => {
                url::Url::parse(address).map_err(|error| invalid(&format!("is not a URL ({error})")))?;
                SinkKind::Webhook
            }
            "nats" => SinkKind::Nats(brokers(rest, 4222, is_encrypted, is_subject).map_err(|why| invalid(&why))?),
            "kafka" => SinkKind::Kafka(brokers(rest, 9092, is_encrypted, is_topic).map_err(|why| invalid(&why))?),
            _ => return Err(invalid(&format!("has the scheme '{scheme}'"))),
        };
        let sink = Self { text: text.to_owned(), kind };
        if sink.has_option(Self::TOMBSTONES) && !matches!(sink.kind, SinkKind::Kafka(_)) {
            return Err(InvalidValue::new("tombstones are only for a Kafka sink; remove the option"));
        }
        Ok(sink)
    }
}

/// Splits off the fragment, with its '#', if it consists of known options.
fn split_options(text: &str) -> (&str, &str) {
    let is_known = |option: &str| [Sink::TOMBSTONES, Sink::STRICT_DATAREF].contains(&option);
    match text.split_once('#') {
        Some((address, options)) if options.split(',').all(is_known) => text.split_at(address.len()),
        _ => (text, ""),
    }
}

fn brokers(rest: &str, port: u16, is_encrypted: bool, is_name: fn(&str) -> bool) -> Result<Brokers, String> {
    // Reject credentials first, because the errors below quote parts of the URL.
    if redact_url(rest).split('/').next() != rest.split('/').next() {
        return Err("has credentials or a query in place of its servers".to_owned());
    }
    let (hosts, name) = rest.split_once('/').unwrap_or((rest, ""));
    let server = |host: &str| {
        // The port of an IPv6 address comes after its bracket.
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

/// Whether messages can be published to this subject. That excludes wildcards.
fn is_subject(name: &str) -> bool {
    let allowed = |character: char| character.is_ascii_graphic() && !"*>/".contains(character);
    name.len() <= TOPIC_BYTES_MAX && name.split('.').all(|token| !token.is_empty() && token.chars().all(allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_sink_url_round_trips() {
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
    fn sink_options_are_parsed_from_the_url_fragment_and_are_not_redacted() {
        let plain: Sink = "kafka://a/t".parse().unwrap();
        assert!(!plain.has_options() && !plain.has_option(Sink::TOMBSTONES));
        let sink = [Sink::TOMBSTONES, Sink::STRICT_DATAREF, Sink::TOMBSTONES]
            .into_iter()
            .fold(plain.clone(), |sink, option| sink.with_option(option).unwrap());
        assert_eq!((sink.as_str(), sink.kind()), ("kafka://a/t#tombstones,strict-dataref", plain.kind()));
        let hook: Sink = "https://a/secret?secret#strict-dataref".parse().unwrap();
        assert_eq!(hook.address(), "https://a/secret?secret");
        assert_eq!(Sink::redact(hook.as_str()), "https://a/***?***#strict-dataref");
        assert!(hook.with_option(Sink::TOMBSTONES).unwrap_err().to_string().contains("only for a Kafka sink"));
        assert!("kafka://a/t#tombstone".parse::<Sink>().unwrap_err().to_string().contains("options tombstones"));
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
    fn an_invalid_sink_is_rejected_with_examples_of_valid_ones() {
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
