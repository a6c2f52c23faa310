//! The HTTP client that object store clients send their requests with.
//!
//! It verifies certificates and resolves names as the rest of the process does. object_store's own client can't trust a
//! self-signed certificate, which openssl creates with `CA:TRUE`.

use std::error::Error;
use std::time::Duration;

use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientConfigKey as Setting, ClientOptions};
use reqwest::{ClientBuilder, NoProxy, Proxy};

use crate::net::http_resolver::HttpResolver;
use crate::net::names::Server;
use crate::tls::{ClientTls, ServerTrust};
use crate::types::units::parse_case_sensitive_duration;

type BoxError = Box<dyn Error + Send + Sync>;

/// Builds the clients for a store, and for the services that issue its credentials.
#[derive(Debug)]
pub(super) struct Connector(pub(super) ServerTrust);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self.client(&Settings(options));
        client.map(HttpClient::new).map_err(|source| object_store::Error::Generic { store: "HTTP client", source })
    }
}

impl Connector {
    fn client(&self, settings: &Settings<'_>) -> Result<reqwest::Client, BoxError> {
        let allows_plain = settings.flag(Setting::AllowHttp)?;
        let resolver = HttpResolver {
            server: if allows_plain { Server::Unverified } else { Server::Verified },
            shuffles: settings.flag(Setting::RandomizeAddresses)?,
        };
        let agent = settings.text(Setting::UserAgent).unwrap_or_else(|| "quorate".to_owned());
        let mut client = ClientBuilder::new().https_only(!allows_plain).dns_resolver(resolver).user_agent(agent);
        // Decompression would change `Content-Length`, which is the object's size.
        client = client.no_gzip().no_brotli().no_zstd().no_deflate();
        if let Some(url) = settings.text(Setting::ProxyUrl) {
            let excluded = settings.text(Setting::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
            client = client.proxy(Proxy::all(url)?.no_proxy(excluded));
        }
        let tls = match settings.flag(Setting::AllowInvalidCertificates)? {
            true => ClientTls::without_verification(None)?,
            false => self.0.client_tls()?,
        };
        let mut tls = tls.config();
        let protocols: &[&str] = if settings.flag(Setting::Http2Only)? {
            client = client.http2_prior_knowledge();
            &["h2"]
        } else if settings.flag(Setting::Http1Only)? {
            client = client.http1_only();
            &["http/1.1"]
        } else {
            &["h2", "http/1.1"]
        };
        tls.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(with_limits(client, settings)?.tls_backend_preconfigured(tls).build()?)
    }
}

fn with_limits(mut client: ClientBuilder, settings: &Settings<'_>) -> Result<ClientBuilder, BoxError> {
    type Apply = fn(ClientBuilder, Duration) -> ClientBuilder;
    let durations: [(Setting, Apply); 6] = [
        (Setting::Timeout, ClientBuilder::timeout),
        (Setting::ConnectTimeout, ClientBuilder::connect_timeout),
        (Setting::ReadTimeout, ClientBuilder::read_timeout),
        (Setting::PoolIdleTimeout, ClientBuilder::pool_idle_timeout),
        (Setting::Http2KeepAliveInterval, ClientBuilder::http2_keep_alive_interval),
        (Setting::Http2KeepAliveTimeout, ClientBuilder::http2_keep_alive_timeout),
    ];
    for (setting, apply) in durations {
        if let Some(duration) = settings.parsed(setting, "a duration such as 30s", parse_case_sensitive_duration)? {
            client = apply(client, duration);
        }
    }
    if let Some(count) = settings.parsed(Setting::PoolMaxIdlePerHost, "a number", |text| text.parse().ok())? {
        client = client.pool_max_idle_per_host(count);
    }
    let frame_bytes: Option<u32> = settings.parsed(Setting::Http2MaxFrameSize, "a number", |text| text.parse().ok())?;
    let pings_while_idle = settings.flag(Setting::Http2KeepAliveWhileIdle)?;
    Ok(client.http2_max_frame_size(frame_bytes).http2_keep_alive_while_idle(pings_while_idle))
}

/// The options that every cloud's client has.
struct Settings<'a>(&'a ClientOptions);

impl Settings<'_> {
    fn text(&self, setting: Setting) -> Option<String> {
        self.0.get_config_value(&setting)
    }

    fn parsed<T>(&self, setting: Setting, expected: &str, parse: fn(&str) -> Option<T>) -> Result<Option<T>, String> {
        let invalid = || format!("the option {} must be {expected}", setting.as_ref());
        self.text(setting).map(|text| parse(&text).ok_or_else(invalid)).transpose()
    }

    fn flag(&self, setting: Setting) -> Result<bool, String> {
        self.parsed(setting, "true or false", boolean).map(Option::unwrap_or_default)
    }
}

/// Parses a boolean as the store clients do.
pub(super) fn boolean(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" | "y" => Some(true),
        "0" | "false" | "off" | "no" | "n" => Some(false),
        _ => None,
    }
}
