//! A validated [`LoadConfig`] with parsed endpoints, shared by all clients.

use bytes::Bytes;
use http::HeaderValue;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{CLIENTS_MAX, Credentials, Error, KEYS_MAX, LoadConfig, RATE_MAX};
use crate::tls::ClientTls;
use crate::types::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

/// The characters to percent-encode in a path.
pub(super) const PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Values are slices of a random text that is this many bytes longer than one value. No value has to be built, and
/// values rarely overlap within a storage page, so compression does not skew the results.
const VALUE_POOL_BYTES: usize = 8 * 1024 * 1024;

/// The digits of a key after its prefix.
const KEY_DIGITS: usize = 9;

/// Where a client connects.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub(super) host: String,
    pub(super) port: u16,
    /// The value of the `Host` header.
    pub(super) authority: HeaderValue,
    /// The TLS settings, for an `https://` endpoint.
    pub(super) tls: Option<ClientTls>,
    /// The `Authorization` header, if any.
    pub(super) authorization: Option<HeaderValue>,
}

/// The validated configuration, and the data that requests are built from.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) config: LoadConfig,
    pub(super) endpoints: Vec<Endpoint>,
    /// The prefix, escaped for a path.
    pub(super) path_prefix: String,
    pool: Bytes,
}

/// Rejects a setting outside its allowed range.
pub(super) fn check_range(what: &str, value: u64, least: u64, most: u64) -> Result<(), Error> {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    Err(Error::Usage(format!("{what} is {value}; it must be {least} to {most}")))
}

/// Checks the settings that load runs and recordings share.
pub(super) fn check_clients(endpoints: &[String], clients: usize, rate: Option<u64>) -> Result<(), Error> {
    if endpoints.is_empty() {
        return Err(Error::Usage("no endpoint is given; give one like http://10.0.0.1:7480".to_owned()));
    }
    check_range("the number of clients", clients as u64, 1, CLIENTS_MAX as u64)?;
    check_range("the rate", rate.unwrap_or(1), 1, RATE_MAX)
}

impl Plan {
    pub(super) fn new(config: &LoadConfig, access: &Credentials) -> Result<Self, Error> {
        check_clients(&config.endpoints, config.clients, config.rate)?;
        check_range("the number of keys", config.keys, 1, KEYS_MAX)?;
        check_range("the size of a value", config.value_size as u64, 0, VALUE_BYTES_MAX as u64)?;
        if config.duration.is_zero() {
            return Err(Error::Usage("the duration is zero; it must be longer".to_owned()));
        }
        let key_bytes = config.key_prefix.len() + KEY_DIGITS;
        if key_bytes > KEY_BYTES_MAX {
            return Err(Error::Usage(format!("keys would have {key_bytes} bytes; the limit is {KEY_BYTES_MAX}")));
        }
        let endpoints = config.endpoints.iter().map(|text| endpoint(text, access)).collect::<Result<_, _>>()?;
        let mut random = SmallRng::seed_from_u64(config.seed);
        // The values are ASCII, because some requests carry them in JSON strings.
        let pool: Vec<u8> = (0..config.value_size + VALUE_POOL_BYTES)
            .map(|_| b"abcdefghijklmnopqrstuvwxyz0123456789"[random.random_range(0..36)])
            .collect();
        let path_prefix = utf8_percent_encode(&config.key_prefix, PATH).to_string();
        Ok(Self { config: config.clone(), endpoints, path_prefix, pool: pool.into() })
    }

    /// A random value of the configured size, sliced from the pool without a copy.
    pub(super) fn value(&self, random: &mut impl RngExt) -> Bytes {
        let start = random.random_range(0..VALUE_POOL_BYTES);
        self.pool.slice(start..start + self.config.value_size)
    }

    /// A random key number.
    pub(super) fn key(&self, random: &mut impl RngExt) -> u64 {
        random.random_range(0..self.config.keys)
    }

    /// The key with this number, after a prefix that may be escaped.
    pub(super) fn name(prefix: &str, key: u64) -> String {
        format!("{prefix}{key:0KEY_DIGITS$}")
    }
}

/// Parses a URL like `http://10.0.0.1:7480`. An `https://` endpoint without TLS settings trusts the system's CAs.
pub(super) fn endpoint(text: &str, access: &Credentials) -> Result<Endpoint, Error> {
    let usage = |why: &str| Error::Usage(format!("the endpoint '{text}' {why}; it must be like http://10.0.0.1:7480"));
    let url = url::Url::parse(text).map_err(|error| usage(&format!("is not a URL ({error})")))?;
    let (is_encrypted, port) = match url.scheme() {
        "http" => (false, 80),
        "https" => (true, 443),
        _ => return Err(usage("is not of the form http://host:port")),
    };
    if url.path() != "/" || url.query().is_some() {
        return Err(usage("is not of the form http://host:port"));
    }
    let tls = match &access.tls {
        _ if !is_encrypted => None,
        Some(tls) => Some(tls.clone()),
        None => Some(ClientTls::new(None, None).map_err(|error| Error::Usage(error.to_string()))?),
    };
    let host = url.host_str().ok_or_else(|| usage("has no host"))?;
    let port = url.port().unwrap_or(port);
    let authority =
        HeaderValue::try_from(format!("{host}:{port}")).map_err(|_| usage("is not valid in a Host header"))?;
    // A socket takes an IPv6 address without the brackets of a URL.
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let authorization = access.token.as_ref().map(|token| HeaderValue::try_from(format!("Bearer {token}")));
    let authorization =
        authorization.transpose().map_err(|_| Error::Usage("the token is not valid in an HTTP header".to_owned()))?;
    Ok(Endpoint { host, port, authority, tls, authorization })
}
