//! Builds object store clients, and their HTTP client, from options, the environment and AWS profiles.
//!
//! Settings come from the target's options, then from the environment variables that each cloud's own tools read. For
//! S3, the profile in `~/.aws` is used if neither has credentials. Instance roles come last.
//!
//! Every request has a timeout. An `http://` endpoint needs no further setting and no certificates; all others use TLS.
//! Uploads to AWS carry a checksum, which buckets with a default object lock require.

use std::error::Error;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::{HttpClient, HttpConnector};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{BackoffConfig, ClientConfigKey as Setting, ClientOptions, ObjectStore, RetryConfig};
use reqwest::{ClientBuilder, NoProxy, Proxy};
use url::Url;

use super::target::Options;
use super::text_file;
use crate::net::http_resolver::HttpResolver;
use crate::net::names::Server;
use crate::tls::{self, ClientTls, ServerTrust};
use crate::types::redact_urls;
use crate::types::units::parse_case_sensitive_duration;

/// How long connecting to a store may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of one request, long enough to upload one part over a slow link. `repository` detects an unresponsive
/// store earlier. There is no read timeout, because it would also run while a part is being sent.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_mins(5);

/// How many times a request is retried after a transient error.
const RETRIES_MAX: usize = 5;

/// The time limit for all retries of one request. After it, the caller reports the failure and retries later.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The size limit for a Google key file, in bytes.
const KEY_FILE_BYTES_MAX: u64 = 64 * 1024;

/// The option for a file of further trusted certificates. It is Quorate's own, and AWS's tools have it too.
pub(super) const CA_BUNDLE: &str = "ca_bundle";

const KEY_PAIR: [&str; 2] = ["aws_access_key_id", "aws_secret_access_key"];

const VIRTUAL_HOSTED: &str = "aws_virtual_hosted_style_request";

/// The domains of S3, R2, B2 and Wasabi. On another host, a part that looks like the bucket may be the server's name.
const PROVIDER_DOMAINS: [&str; 4] =
    [".amazonaws.com", ".r2.cloudflarestorage.com", ".backblazeb2.com", ".wasabisys.com"];

/// A supported object store API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cloud {
    S3,
    Azure,
    Google,
}

/// Option names that only Azure's own tools use, each with the store client's name for it.
const AZURE_ALIASES: [(&str, &str); 2] =
    [("azure_storage_account", "azure_storage_account_name"), ("azure_storage_key", "azure_storage_account_key")];

/// Groups of alternative options. The store client prefers one of each group, regardless of where it was set.
const ALTERNATIVE_OPTIONS: [&[&str]; 3] = [
    &["aws_endpoint", "aws_endpoint_url_s3"],
    &[
        "azure_storage_account_key",
        "azure_storage_client_secret",
        "azure_storage_sas_key",
        "azure_storage_token",
        "azure_federated_token_file",
    ],
    &["google_application_credentials", "google_bearer_token", "google_service_account", "google_service_account_key"],
];

/// Whether a store of any cloud has an option of this name.
pub(super) fn is_option(name: &str) -> bool {
    Cloud::ALL.iter().any(|cloud| cloud.option(name).is_some())
}

/// Whether two names are aliases of the same option for any cloud.
pub(super) fn is_same_option(one: &str, other: &str) -> bool {
    Cloud::ALL.iter().any(|cloud| cloud.option(one).is_some_and(|name| cloud.option(other) == Some(name)))
}

/// Whether `given` has an alternative to the option `name` of `defaults`, or another key than its session token is for.
pub(super) fn is_superseded(name: &str, defaults: &Options, given: &Options) -> bool {
    fn value<'a>(options: &'a Options, option: &str) -> Option<&'a String> {
        options.iter().find(|(name, _)| is_same_option(name, option)).map(|(_, value)| value)
    }
    if is_same_option(name, "aws_session_token") {
        let keys = value(defaults, "aws_access_key_id").zip(value(given, "aws_access_key_id"));
        if keys.is_some_and(|(default, given)| default != given) {
            return true;
        }
    }
    ALTERNATIVE_OPTIONS.iter().any(|alternatives| {
        alternatives.iter().any(|option| is_same_option(name, option))
            && alternatives.iter().any(|option| value(given, option).is_some())
    })
}

impl Cloud {
    const ALL: [Self; 3] = [Self::S3, Self::Azure, Self::Google];

    /// The cloud for a URL scheme.
    pub(in crate::backup) fn of(scheme: &str) -> Option<Self> {
        match scheme {
            "s3" => Some(Self::S3),
            "az" => Some(Self::Azure),
            "gs" => Some(Self::Google),
            _ => None,
        }
    }

    /// The canonical name of an option; `None` if the store has no such option.
    pub(in crate::backup) fn option(self, name: &str) -> Option<String> {
        fn known<K: FromStr + AsRef<str>>(name: &str) -> Option<String> {
            K::from_str(name).ok().map(|key| key.as_ref().to_owned())
        }
        let name = name.to_ascii_lowercase();
        match self {
            _ if name == CA_BUNDLE => Some(name),
            Self::S3 if name == "aws_ca_bundle" => Some(CA_BUNDLE.to_owned()),
            Self::S3 => known::<AmazonS3ConfigKey>(&name),
            Self::Azure => {
                let client = AZURE_ALIASES.iter().find(|(tools, _)| *tools == name).map(|(_, client)| *client);
                known::<AzureConfigKey>(client.unwrap_or(&name))
            }
            Self::Google => known::<GoogleConfigKey>(&name),
        }
    }

    /// The options that environment variables set, by canonical name.
    fn environment(self, variables: &Options) -> Options {
        let (prefix, (extra_variable, extra_option)) = match self {
            Self::S3 => ("AWS_", ("", "")),
            Self::Azure => ("AZURE_", ("IDENTITY_ENDPOINT", "azure_msi_endpoint")),
            Self::Google => ("GOOGLE_", ("SERVICE_ACCOUNT", "google_service_account")),
        };
        let mut found = Options::new();
        for (name, value) in variables.iter().filter(|(name, _)| *name == extra_variable || name.starts_with(prefix)) {
            let Some(option) = self.option(if name == extra_variable { extra_option } else { name }) else { continue };
            // Of two aliases, the variable with the canonical name wins.
            if name.eq_ignore_ascii_case(&option) || !found.contains_key(&option) {
                found.insert(option, value.clone());
            }
        }
        // The bucket comes from the URL.
        found.retain(|option, _| !matches!(option.as_str(), "aws_bucket" | "azure_container_name" | "google_bucket"));
        found
    }

    /// Merges `options` into the environment's settings. `options` take precedence.
    fn merged(self, options: &Options, mut environment: Options) -> Options {
        let given: Options =
            options.iter().filter_map(|(name, value)| Some((self.option(name)?, value.clone()))).collect();
        let differs = |option: &str| {
            given.get(option).zip(environment.get(option)).is_some_and(|(given, from_env)| given != from_env)
        };
        if differs("aws_access_key_id") {
            environment.remove("aws_session_token");
        }
        for alternatives in ALTERNATIVE_OPTIONS {
            if alternatives.iter().any(|option| given.contains_key(*option)) {
                environment.retain(|option, _| !alternatives.contains(&option.as_str()));
            }
        }
        environment.extend(given);
        environment
    }

    /// The configured endpoint; `None` means the cloud's default.
    fn endpoint(self, settings: &Options) -> Option<&str> {
        let names: &[&str] = match self {
            Self::S3 => &["aws_endpoint_url_s3", "aws_endpoint"],
            Self::Azure => &["azure_storage_endpoint"],
            Self::Google => &["google_base_url"],
        };
        names.iter().find_map(|name| settings.get(*name)).map(String::as_str)
    }

    fn address(self, settings: &Options) -> Result<Option<Url>, String> {
        let parse = |text: &str| Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        // Don't quote the address: a malformed one may contain credentials.
        let invalid = || "the store's address (endpoint) must begin with https:// or http://".to_owned();
        self.endpoint(settings).map(|text| parse(text).ok_or_else(invalid)).transpose()
    }

    /// Adds the defaults that depend on other settings. Fails if TLS is needed, and no certificate is trusted.
    fn complete(self, settings: &mut Options, has_roots: bool) -> Result<(), String> {
        let address = self.address(settings)?;
        let has_kms_key = settings.contains_key("aws_sse_kms_key_id");
        let is_plain = address.as_ref().is_some_and(|url| url.scheme() == "http");
        let host = address.as_ref().and_then(Url::host_str);
        let is_aws = host.is_none_or(|host| host.ends_with(".amazonaws.com") || host.ends_with(".amazonaws.com.cn"));
        let mut default = |option: &str, value: &str| {
            settings.entry(option.to_owned()).or_insert_with(|| value.to_owned());
        };
        if is_plain {
            default("allow_http", "true");
        }
        // Some S3-compatible stores reject every checksum.
        if self == Self::S3 && is_aws {
            default("aws_checksum_algorithm", "sha256");
        }
        if self == Self::S3 {
            // Objects are deleted one at a time anyway, and some stores lack the bulk request.
            default("aws_disable_bulk_delete", "true");
        }
        // The store client sends the key only with the kind of encryption.
        if has_kms_key {
            default("aws_server_side_encryption", "aws:kms");
        }
        let is_on = |option: &str| settings.get(option).is_some_and(|value| is_true(value));
        if !has_roots && !is_plain && !is_on("azure_storage_use_emulator") && !is_on("allow_invalid_certificates") {
            return Err(tls::NO_ROOTS.to_owned());
        }
        Ok(())
    }

    /// Checks settings that are meant to be complete without the environment.
    pub(super) fn check_complete(self, options: &Options) -> Result<(), String> {
        let settings = self.merged(options, Options::new());
        self.address(&settings)?;
        match KEY_PAIR.map(|option| settings.contains_key(option)) {
            [true, false] => Err(format!("it has {}, but no {}; add it", KEY_PAIR[0], KEY_PAIR[1])),
            [false, true] => Err(format!("it has {}, but no {}; add it", KEY_PAIR[1], KEY_PAIR[0])),
            _ => Ok(()),
        }
    }

    /// The settings from all sources: `options`, the environment, the profile and a key file.
    pub(in crate::backup) fn settings(self, options: &Options) -> Result<Options, String> {
        let variables = variables();
        let mut settings = self.merged(options, self.environment(&variables));
        let has = |option: &str| settings.contains_key(option);
        let has_role = has("aws_web_identity_token_file") && has("aws_role_arn");
        let has_key = KEY_PAIR.into_iter().any(has) || has("aws_skip_signature");
        if self == Self::S3 && !has_role && !has_key {
            let profile = profile_options(&variables, std::env::home_dir())?;
            settings = self.merged(&settings, profile);
        }
        if self == Self::Google {
            google_key(&mut settings)?;
        }
        Ok(settings)
    }

    /// Builds the client for a bucket without sending a request. Options that the store does not have are ignored.
    ///
    /// # Errors
    /// A description of the invalid setting, without secrets.
    pub(in crate::backup) fn open(self, bucket: &str, options: &Options) -> Result<Arc<dyn ObjectStore>, String> {
        let mut settings = self.settings(options)?;
        let trust = trusted_certificates(&mut settings, options)?;
        self.complete(&mut settings, !trust.is_empty())?;
        if self == Self::S3 {
            match_addressing_style(&mut settings, bucket);
        }
        self.build_client(bucket, settings, Connector(trust)).map_err(|error| redact_urls(&error.to_string()))
    }

    fn build_client(
        self,
        bucket: &str,
        settings: Options,
        http: Connector,
    ) -> object_store::Result<Arc<dyn ObjectStore>> {
        let client = ClientOptions::new().with_connect_timeout(CONNECT_TIMEOUT).with_timeout(REQUEST_TIMEOUT);
        let retry =
            RetryConfig { backoff: BackoffConfig::default(), max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT };
        Ok(match self {
            Self::S3 => {
                let mut builder = AmazonS3Builder::new().with_client_options(client).with_bucket_name(bucket);
                for (option, value) in settings {
                    builder = builder.with_config(option.parse()?, value);
                }
                Arc::new(builder.with_http_connector(http).with_retry(retry).build()?)
            }
            Self::Azure => {
                let mut builder = MicrosoftAzureBuilder::new().with_client_options(client).with_container_name(bucket);
                for (option, value) in settings {
                    builder = builder.with_config(option.parse()?, value);
                }
                Arc::new(builder.with_http_connector(http).with_retry(retry).build()?)
            }
            Self::Google => {
                let mut builder = GoogleCloudStorageBuilder::new().with_client_options(client).with_bucket_name(bucket);
                for (option, value) in settings {
                    builder = builder.with_config(option.parse()?, value);
                }
                Arc::new(builder.with_http_connector(http).with_retry(retry).build()?)
            }
        })
    }
}

/// Makes the store client add the bucket to a provider's endpoint exactly if the endpoint lacks it. Consoles show
/// endpoints with the bucket, and other tools add it to the host name for the virtual-hosted style.
fn match_addressing_style(settings: &mut Options, bucket: &str) {
    let Ok(Some(url)) = Cloud::S3.address(settings) else { return };
    let Some(host) = url.host_str().filter(|host| PROVIDER_DOMAINS.iter().any(|domain| host.ends_with(*domain))) else {
        return;
    };
    let path = url.path().trim_matches('/');
    let is_in_host = host.starts_with(&format!("{bucket}."));
    if path == bucket || (is_in_host && path.is_empty()) {
        // With this option, the client uses the endpoint as it is, even with a slash at its end.
        settings.insert(VIRTUAL_HOSTED.to_owned(), "true".to_owned());
        settings.remove("aws_endpoint_url_s3");
        settings.insert("aws_endpoint".to_owned(), url.as_str().trim_end_matches('/').to_owned());
    } else if host.starts_with("s3.") && path.is_empty() {
        settings.remove(VIRTUAL_HOSTED);
    }
}

/// The certificates that a store may have, or be signed by. Removes the option that store clients don't know.
fn trusted_certificates(settings: &mut Options, options: &Options) -> Result<ServerTrust, String> {
    let mut trust = ServerTrust::default();
    if !settings.get("disable_system_certificates").is_some_and(|value| is_true(value)) {
        trust.add_system();
    }
    if let Some(pem) = settings.get("proxy_ca_certificate").filter(|_| settings.contains_key("proxy_url")) {
        trust.add_pem(pem).map_err(|error| format!("the option proxy_ca_certificate: {error}"))?;
    }
    if let Some(Err(error)) = settings.remove(CA_BUNDLE).map(|path| trust.add_file(path.as_ref())) {
        if options.keys().any(|name| is_same_option(name, CA_BUNDLE)) {
            return Err(format!("the option {CA_BUNDLE}: {error}"));
        }
        // The environment and the profile also serve other programs, and the system's CAs may be enough.
        tracing::warn!(%error, "ignoring AWS_CA_BUNDLE, or the profile's ca_bundle");
    }
    Ok(trust)
}

/// Reads the service account key file on behalf of the store client. The client accepts only UTF-8 without a byte order
/// mark, and its parse error does not name the file.
fn google_key(settings: &mut Options) -> Result<(), String> {
    let named = ["google_service_account", "google_application_credentials"];
    let file = named.iter().find_map(|option| settings.get(*option).map(|path| (*option, path.clone())));
    let Some((option, path)) = file.filter(|_| !settings.contains_key("google_service_account_key")) else {
        return Ok(());
    };
    let text = text_file::read(path.as_ref(), KEY_FILE_BYTES_MAX);
    let text = text.map_err(|error| format!("can't read the key file {path}: {error}"))?;
    if text.trim().is_empty() {
        return Err(format!("the key file {path} is empty; save the service account's key (JSON) in it"));
    }
    let key: serde_json::Value = serde_json::from_str(&text)
        .map_err(|error| format!("{path} is not a Google service account key file (JSON): {error}"))?;
    // Other credential types, such as those from `gcloud auth`, are left to the client.
    if option == "google_service_account" || key["type"] == "service_account" {
        settings.remove(option);
        settings.insert("google_service_account_key".to_owned(), key.to_string());
    }
    Ok(())
}

/// The environment variables that are not empty.
fn variables() -> Options {
    let text = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let values = text.map(|(name, value)| (name, text_file::value(&value).unwrap_or(&value).to_owned()));
    values.filter(|(_, value)| !value.is_empty()).collect()
}

fn is_true(value: &str) -> bool {
    boolean(value) == Some(true)
}

/// The size limit for each of the two files, in bytes.
const PROFILE_BYTES_MAX: u64 = 1024 * 1024;

/// The profile that is used if the environment names none.
const DEFAULT_PROFILE: &str = "default";

/// The supported profile settings, each with the store option that it sets.
const PROFILE_SETTINGS: [(&str, &str); 9] = [
    ("aws_access_key_id", "aws_access_key_id"),
    ("aws_secret_access_key", "aws_secret_access_key"),
    ("aws_session_token", "aws_session_token"),
    ("region", "aws_region"),
    ("endpoint_url", "aws_endpoint"),
    ("ca_bundle", "ca_bundle"),
    ("role_arn", "aws_role_arn"),
    ("role_session_name", "aws_role_session_name"),
    ("web_identity_token_file", "aws_web_identity_token_file"),
];

/// The options of the profile that the environment names, or of the default one; none if there is no such file.
///
/// # Errors
/// A named profile does not exist, or has no usable credentials.
///
/// A profile is used completely or not at all. A named profile that can't be used is an error, never a fallback to
/// another identity. Profiles that get their credentials from another program or a login are not supported.
pub(in crate::backup) fn profile_options(variables: &Options, home: Option<PathBuf>) -> Result<Options, String> {
    let named = variables.get("AWS_PROFILE").or_else(|| variables.get("AWS_DEFAULT_PROFILE"));
    let name = named.map_or(DEFAULT_PROFILE, String::as_str);
    let folder = home.unwrap_or_default().join(".aws");
    let file = |set: &str, own: &str| variables.get(set).map_or_else(|| folder.join(own), PathBuf::from);
    let files = [file("AWS_CONFIG_FILE", "config"), file("AWS_SHARED_CREDENTIALS_FILE", "credentials")];
    let mut profile = Options::new();
    let mut exists = false;
    let mut unreadable = None;
    for path in &files {
        // Like AWS's tools, treat an unreadable file as absent.
        let text = text_file::read(path, PROFILE_BYTES_MAX).unwrap_or_default();
        let section = section(&text, name, |line, why| {
            unreadable.get_or_insert_with(|| format!("{}:{line}: {why}", path.display()));
        });
        exists |= section.is_some();
        profile.extend(section.unwrap_or_default());
    }
    let has = |key: &str| profile.contains_key(key);
    let has_role = has("role_arn") && has("web_identity_token_file");
    let has_key = has("aws_access_key_id") && has("aws_secret_access_key") && !has("role_arn");
    if let (Some(_), Some(why)) = (named, unreadable) {
        return Err(why);
    }
    match named {
        _ if has_role || has_key => {}
        None => return Ok(Options::new()),
        Some(name) => {
            let [config, credentials] = files.each_ref().map(|path| path.display());
            return Err(match exists {
                false => format!("AWS_PROFILE is {name}, and there is no such profile in {credentials} or {config}"),
                true => format!(
                    "AWS_PROFILE is {name}, and that profile has no access key in {credentials} or {config}; add \
                     one, or put the output of `aws configure export-credentials --profile {name} --format env` into \
                     the environment"
                ),
            });
        }
    }
    let taken = PROFILE_SETTINGS.iter().filter_map(|(key, option)| Some(((*option).to_owned(), profile.remove(*key)?)));
    Ok(taken.collect())
}

/// The settings of one profile, except nested ones. Calls `unreadable` with the line and the reason for each supported
/// value that can't be parsed.
fn section(text: &str, name: &str, mut unreadable: impl FnMut(usize, String)) -> Option<Options> {
    let mut found = None;
    let mut inside = false;
    let lines = (1..).zip(text.lines());
    for (number, line) in lines.filter(|(_, line)| !text_file::is_comment(line) && !line.starts_with([' ', '\t'])) {
        if let Some(header) = line.trim_start_matches(text_file::is_blank).strip_prefix('[') {
            let header = header.split(']').next().unwrap_or_default().trim();
            inside = header.strip_prefix("profile ").map_or(header, str::trim) == name;
            if inside {
                found.get_or_insert_with(Options::new);
            }
        } else if let (true, Some(settings), Some((key, value))) = (inside, &mut found, line.split_once('=')) {
            let key = key.trim_matches(text_file::is_blank).to_ascii_lowercase();
            match text_file::value(value) {
                // An empty value is unset, as in the environment.
                Ok("") => {}
                Ok(value) => drop(settings.insert(key, value.to_owned())),
                Err(why) if PROFILE_SETTINGS.iter().any(|(taken, _)| *taken == key) => {
                    unreadable(number, format!("the value of {key} can't be read: {why}"));
                }
                Err(_) => {}
            }
        }
    }
    found
}

type BoxError = Box<dyn Error + Send + Sync>;

/// Builds the clients for a store, and for the services that issue its credentials.
///
/// It verifies certificates and resolves names as the rest of the process does. object_store's own client can't trust a
/// self-signed certificate, which openssl creates with `CA:TRUE`.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(pairs: &[(&str, &str)]) -> Options {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn complete(cloud: Cloud, settings: &[(&str, &str)], has_roots: bool) -> Result<Options, String> {
        let mut settings = pairs(settings);
        cloud.complete(&mut settings, has_roots).map(|()| settings)
    }

    #[test]
    fn the_environment_is_read_by_the_names_that_each_clouds_tools_use() {
        let variables = pairs(&[
            ("AWS_ACCESS_KEY_ID", "me"),
            ("AWS_BUCKET", "another"),
            ("AWS_CA_BUNDLE", "/ca.pem"),
            ("AWS_ENDPOINT_URL_S3", "https://s3.example"),
            ("AWS_PROFILE", "x"),
            ("AZURE_STORAGE_ACCOUNT", "account"),
            ("AZURE_STORAGE_KEY", "key"),
            ("GOOGLE_APPLICATION_CREDENTIALS", "/key.json"),
            ("IDENTITY_ENDPOINT", "http://127.0.0.1:9"),
            ("SERVICE_ACCOUNT", "/other.json"),
        ]);
        let s3 = pairs(&[
            ("aws_access_key_id", "me"),
            ("aws_endpoint_url_s3", "https://s3.example"),
            ("ca_bundle", "/ca.pem"),
        ]);
        assert_eq!(Cloud::S3.environment(&variables), s3);
        let azure = pairs(&[
            ("azure_msi_endpoint", "http://127.0.0.1:9"),
            ("azure_storage_account_key", "key"),
            ("azure_storage_account_name", "account"),
        ]);
        assert_eq!(Cloud::Azure.environment(&variables), azure);
        let google =
            pairs(&[("google_application_credentials", "/key.json"), ("google_service_account", "/other.json")]);
        assert_eq!(Cloud::Google.environment(&variables), google);
        let two = pairs(&[("AZURE_STORAGE_ACCOUNT_KEY", "its own"), ("AZURE_STORAGE_KEY", "the tools'")]);
        assert_eq!(Cloud::Azure.environment(&two), pairs(&[("azure_storage_account_key", "its own")]));
    }

    #[test]
    fn options_override_the_environment_under_any_alias() {
        let from_env = pairs(&[
            ("aws_access_key_id", "theirs"),
            ("aws_endpoint_url_s3", "https://theirs.example"),
            ("aws_region", "theirs"),
            ("aws_session_token", "theirs"),
        ]);
        let options = pairs(&[("access_key_id", "ours"), ("AWS_Endpoint_URL", "https://ours.example")]);
        let merged = Cloud::S3.merged(&options, from_env.clone());
        let expected =
            pairs(&[("aws_access_key_id", "ours"), ("aws_endpoint", "https://ours.example"), ("aws_region", "theirs")]);
        assert_eq!(merged, expected);
        let merged = Cloud::S3.merged(&pairs(&[("access_key_id", "theirs")]), from_env.clone());
        assert_eq!(merged, from_env, "the token belongs to this key");
        let from_env = pairs(&[("azure_storage_account_key", "theirs"), ("azure_storage_account_name", "theirs")]);
        let expected = pairs(&[("azure_storage_account_name", "theirs"), ("azure_storage_sas_key", "ours")]);
        assert_eq!(Cloud::Azure.merged(&pairs(&[("sas_token", "ours")]), from_env), expected);
    }

    #[test]
    fn a_google_key_file_may_have_a_bom_or_be_utf16() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key.json").display().to_string();
        let read = |option: &str, bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            let mut settings = pairs(&[(option, &path)]);
            google_key(&mut settings).map(|()| settings)
        };
        let text = r#"{"private_key":"hunter2","type":"service_account"}"#;
        let marked = format!("\u{FEFF}{text}\r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &utf16] {
            for option in ["google_service_account", "google_application_credentials"] {
                assert_eq!(read(option, bytes).unwrap(), pairs(&[("google_service_account_key", text)]), "{option}");
            }
        }
        let of_user = read("google_application_credentials", br#"{"type":"authorized_user"}"#).unwrap();
        assert_eq!(of_user, pairs(&[("google_application_credentials", &path)]));
        let error = read("google_service_account", b"{\n\"private_key\": \xE2\x80\x9Chunter2\"}").unwrap_err();
        assert!(error.contains("key.json") && error.contains("line 2") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn the_endpoint_determines_plaintext_and_checksum_defaults() {
        let single_deletes = ("aws_disable_bulk_delete", "true");
        let plain = pairs(&[("allow_http", "true"), ("aws_endpoint", "http://minio:9000"), single_deletes]);
        assert_eq!(complete(Cloud::S3, &[("aws_endpoint", "http://minio:9000")], true).unwrap(), plain);
        for aws in ["https://s3.eu-central-1.amazonaws.com", "https://s3.cn-north-1.amazonaws.com.cn"] {
            assert_eq!(
                complete(Cloud::S3, &[("aws_endpoint", aws)], true).unwrap()["aws_checksum_algorithm"],
                "sha256"
            );
        }
        assert_eq!(
            complete(Cloud::S3, &[], true).unwrap(),
            pairs(&[("aws_checksum_algorithm", "sha256"), single_deletes])
        );
        let given = [("aws_checksum_algorithm", "crc64nvme"), ("aws_disable_bulk_delete", "false")];
        assert_eq!(complete(Cloud::S3, &given, true).unwrap(), pairs(&given));
        for (cloud, option) in [(Cloud::Azure, "azure_storage_endpoint"), (Cloud::Google, "google_base_url")] {
            assert_eq!(complete(cloud, &[], true).unwrap(), Options::new());
            assert_eq!(complete(cloud, &[(option, "http://localhost:9")], true).unwrap()["allow_http"], "true");
            let error = complete(cloud, &[(option, "me:hunter2@localhost")], true).unwrap_err();
            assert!(error.contains("must begin with https://") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn the_addressing_style_follows_the_endpoint_of_a_known_provider() {
        let style = |endpoint: &str, given: &str| {
            let mut settings = pairs(&[("aws_endpoint", endpoint), (VIRTUAL_HOSTED, given)]);
            match_addressing_style(&mut settings, "backup");
            (settings.get(VIRTUAL_HOSTED).is_some_and(|value| is_true(value)), settings["aws_endpoint"].clone())
        };
        assert_eq!(Cloud::S3.option(VIRTUAL_HOSTED).as_deref(), Some(VIRTUAL_HOSTED));
        for endpoint in ["https://id.r2.cloudflarestorage.com/backup", "https://backup.s3.eu-west-1.amazonaws.com"] {
            assert_eq!(style(&format!("{endpoint}/"), "false"), (true, endpoint.to_owned()));
        }
        assert!(!style("https://s3.eu-central-1.wasabisys.com", "true").0);
        assert!(!style("https://backup.example", "false").0, "a server may have the name of its bucket");
        assert!(style("https://s3.example", "true").0, "a host name may stand for a bucket");
    }

    #[test]
    fn half_a_key_or_an_endpoint_without_a_scheme_is_incomplete() {
        let check = |options: &[(&str, &str)]| Cloud::S3.check_complete(&pairs(options));
        let key = ("AWS_ACCESS_KEY_ID", "me");
        let secret = ("secret_access_key", "hunter2");
        assert_eq!([check(&[]), check(&[key, secret, ("endpoint", "http://minio")])], [Ok(()), Ok(())]);
        assert!(check(&[key]).unwrap_err().contains("no aws_secret_access_key"));
        assert!(check(&[secret]).unwrap_err().contains("no aws_access_key_id"));
        assert!(check(&[("aws_endpoint_url", "minio:9000")]).unwrap_err().contains("must begin with https://"));
    }

    #[test]
    fn missing_root_certificates_are_an_error_only_if_tls_needs_them() {
        for (cloud, settings) in [
            (Cloud::S3, [("aws_endpoint", "http://minio:9000")]),
            (Cloud::S3, [("allow_invalid_certificates", "true")]),
            (Cloud::Azure, [("azure_storage_use_emulator", "1")]),
        ] {
            complete(cloud, &settings, false).unwrap();
        }
        for settings in [&[][..], &[("aws_endpoint", "https://minio:9000")]] {
            let error = complete(Cloud::S3, settings, false).unwrap_err();
            assert!(error.contains("ca-certificates") && error.contains("SSL_CERT_FILE"), "{error}");
        }
    }

    fn chosen(variables: &[(&str, &str)], credentials: &str, config: &str) -> Result<Options, String> {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/credentials"), credentials).unwrap();
        std::fs::write(home.path().join(".aws/config"), config).unwrap();
        profile_options(&pairs(variables), Some(home.path().to_owned()))
    }

    const CREDENTIALS: &str = "[default]\naws_access_key_id = one\naws_secret_access_key=first # of the store\n\n\
         [backup]\naws_access_key_id = two\naws_secret_access_key = second\n";
    const CONFIG: &str = "[default]\nregion = eu-west-1\noutput = json\n\n[profile backup]\nregion = eu-central-1\n\
         s3 =\n  region = nowhere\nendpoint_url = https://s3.example\n\n[profile login]\nsso_session = x\nregion = x\n";

    #[test]
    fn a_profile_provides_credentials_region_and_endpoint() {
        let default =
            pairs(&[("aws_access_key_id", "one"), ("aws_region", "eu-west-1"), ("aws_secret_access_key", "first")]);
        assert_eq!(chosen(&[], CREDENTIALS, CONFIG).unwrap(), default);
        let backup = pairs(&[
            ("aws_access_key_id", "two"),
            ("aws_endpoint", "https://s3.example"),
            ("aws_region", "eu-central-1"),
            ("aws_secret_access_key", "second"),
        ]);
        assert_eq!(chosen(&[("AWS_PROFILE", "backup")], CREDENTIALS, CONFIG).unwrap(), backup);
        let role = "[default]\nrole_arn = arn\nweb_identity_token_file = /token\n";
        let expected = pairs(&[("aws_role_arn", "arn"), ("aws_web_identity_token_file", "/token")]);
        assert_eq!(chosen(&[], "", role).unwrap(), expected);
    }

    #[test]
    fn an_aws_profile_without_an_access_key_is_an_error_only_if_explicitly_selected() {
        assert_eq!(chosen(&[], "", CONFIG).unwrap(), Options::new());
        for (name, expected) in [("login", "export-credentials"), ("bakcup", "no such profile")] {
            let error = chosen(&[("AWS_PROFILE", name)], CREDENTIALS, CONFIG).unwrap_err();
            assert!(error.contains(expected) && error.contains(name) && error.contains(".aws/credentials"), "{error}");
        }
        let open = "[x]\naws_access_key_id=a\naws_secret_access_key=\"hunter2\n";
        let error = chosen(&[("AWS_PROFILE", "x")], open, "").unwrap_err();
        assert!(error.contains("credentials:3: the value of aws_secret") && !error.contains("hunter2"), "{error}");
        assert_eq!(chosen(&[], &open.replace('x', "default"), "").unwrap(), Options::new());
        // A profile with `role_arn` is rejected although it has a key: that key may only be allowed to assume the role.
        let assumed = "[x]\naws_access_key_id=a\naws_secret_access_key=b\nrole_arn=c\nsource_profile=default\n";
        assert!(chosen(&[("AWS_PROFILE", "x")], assumed, "").is_err());
    }
}
