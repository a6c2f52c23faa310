//! The endpoints, TLS files and credentials of one command, and the clients that are built from them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::client::{Builder, Client};
use crate::codec::secret;
use crate::config::secret_file;
use crate::tls::ClientTls;
use crate::types::UserName;
use crate::workload;

/// A value that `Debug` does not show.
#[derive(Clone)]
pub(in crate::cli) struct Secret(String);

impl std::str::FromStr for Secret {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.to_owned()))
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("…")
    }
}

/// The credentials of a command.
enum Credentials<'a> {
    Token(&'a str),
    TokenFile(&'a Path),
    PasswordFile(&'a UserName, &'a Path),
}

// How a command reaches a cluster. A doc comment would become help text.
#[derive(Debug, Clone, Default, clap::Args)]
pub(in crate::cli) struct Connection {
    #[arg(skip)]
    pub(in crate::cli) endpoints: Vec<String>,
    #[arg(skip)]
    pub(in crate::cli) timeout: Duration,
    /// File with a token or JWT, reread when it changes; QUORATE_TOKEN can hold the token itself
    #[arg(long, global = true, env = "QUORATE_TOKEN_FILE", value_name = "FILE", hide_env_values = true)]
    pub(in crate::cli) token_file: Option<PathBuf>,
    /// The token itself. Accepted only from the environment, because arguments are visible to other users
    #[arg(long, global = true, env = "QUORATE_TOKEN", value_name = "TOKEN", hide = true, hide_env_values = true)]
    pub(in crate::cli) token: Option<Secret>,
    /// User to authenticate as, with the password in --password-file
    #[arg(long, global = true, env = "QUORATE_LOGIN", value_name = "NAME", hide_env_values = true)]
    #[arg(value_parser = UserName::of_caller)]
    pub(in crate::cli) login: Option<UserName>,
    /// File with the password of --login, reread when it changes
    #[arg(long, global = true, env = "QUORATE_PASSWORD_FILE", value_name = "FILE", hide_env_values = true)]
    pub(in crate::cli) password_file: Option<PathBuf>,
    /// CA certificates to trust for https:// endpoints, in PEM [default: the system's]
    #[arg(long, global = true, env = "QUORATE_CACERT", value_name = "FILE", hide_env_values = true)]
    pub(in crate::cli) cacert: Option<PathBuf>,
    /// Client certificate for mTLS, in PEM; needs --cert-key
    #[arg(long, global = true, env = "QUORATE_CERT", value_name = "FILE", hide_env_values = true)]
    pub(in crate::cli) cert: Option<PathBuf>,
    /// Private key of --cert, in PEM
    #[arg(long, global = true, env = "QUORATE_CERT_KEY", value_name = "FILE", hide_env_values = true)]
    pub(in crate::cli) cert_key: Option<PathBuf>,
    /// Accept any server certificate, such as one from --tls-auto; an attacker can then pose as the node
    #[arg(long, global = true)]
    pub(in crate::cli) insecure_skip_tls_verify: bool,
    /// The name of the context that the endpoints belong to.
    #[arg(skip)]
    pub(in crate::cli) context: Option<String>,
}

impl Connection {
    /// A client of these endpoints.
    pub(in crate::cli) fn client_of(&self, endpoints: &[String]) -> Result<Client, Failure> {
        if self.timeout.is_zero() {
            return Err(Failure::usage("--timeout is 0s; it must be greater than zero"));
        }
        self.build(Client::builder().endpoints(endpoints).retry_writes(true))
    }

    /// A client of one endpoint, without retries. Credentials go to a plaintext URL only if the user gave a plaintext
    /// endpoint.
    pub(in crate::cli) fn client_once(&self, endpoint: &str) -> Result<Client, Failure> {
        let builder = Client::builder().endpoints([endpoint]).attempts_max(1);
        if self.is_downgrade(endpoint) && matches!(self.credentials(), Ok(Some(_))) {
            note(&format!(
                "warning: no credentials are sent to {endpoint}, because it does not use TLS; correct that member's \
                 --advertise-client-url, or add the URL to --endpoint"
            ));
            return Ok(builder.timeout(self.timeout).build()?);
        }
        self.build(builder)
    }

    fn is_downgrade(&self, endpoint: &str) -> bool {
        let uses_tls = |url: &str| url::Url::parse(url.trim()).is_ok_and(|url| url.scheme() == "https");
        !uses_tls(endpoint) && self.endpoints.iter().all(|given| uses_tls(given))
    }

    fn build(&self, builder: Builder) -> Result<Client, Failure> {
        let client = self.secured(builder.timeout(self.timeout)).and_then(|builder| Ok(builder.build()?));
        client.map_err(|failure| self.explained(failure))
    }

    /// Adds the context's name to an error, which may mention options that the user did not type.
    fn explained(&self, failure: Failure) -> Failure {
        match &self.context {
            Some(name) => failure.with(&format!("the context '{name}' is in use: see 'quorate context show {name}'")),
            None => failure,
        }
    }

    /// The TLS settings; `None` if no TLS option was given.
    fn tls(&self) -> Result<Option<ClientTls>, Failure> {
        let identity = match (&self.cert, &self.cert_key) {
            (Some(certificate), Some(key)) => Some((certificate.as_path(), key.as_path())),
            (None, None) => None,
            _ => return Err(Failure::usage("--cert and --cert-key must be given together")),
        };
        if self.cacert.is_none() && identity.is_none() && !self.insecure_skip_tls_verify {
            return Ok(None);
        }
        secret_file::require("--cert-key", self.cert_key.as_deref())?;
        let tls = if self.insecure_skip_tls_verify {
            ClientTls::without_verification(identity)
        } else {
            ClientTls::new(self.cacert.as_deref(), identity)
        };
        tls.map(Some).map_err(|error| Failure::usage(error.to_string()))
    }

    /// The credentials that the options name.
    fn credentials(&self) -> Result<Option<Credentials<'_>>, Failure> {
        let has_token = self.token_file.is_some() || self.token.is_some();
        match (&self.login, &self.password_file, &self.token_file) {
            (Some(_), None, _) | (None, Some(_), _) => {
                Err(Failure::usage("--login and --password-file must be given together"))
            }
            (Some(_), Some(_), _) if has_token => {
                Err(Failure::usage("give either --login or a token (--token-file, QUORATE_TOKEN), not both"))
            }
            (Some(user), Some(path), _) => {
                secret_file::require("--password-file", Some(path))?;
                Ok(Some(Credentials::PasswordFile(user, path)))
            }
            (None, None, Some(path)) if !path.exists() && is_token(&path.to_string_lossy()) => Err(Failure::usage(
                "--token-file was given a token, not a file name; put the token in a file, or in QUORATE_TOKEN",
            )),
            (None, None, Some(path)) => {
                secret_file::require("--token-file", Some(path))?;
                Ok(Some(Credentials::TokenFile(path)))
            }
            (None, None, None) => Ok(self.token.as_ref().map(|token| Credentials::Token(token.0.trim()))),
        }
    }

    /// The TLS settings and the token of a load generator.
    pub(in crate::cli) fn access(&self) -> Result<workload::Credentials, Failure> {
        let token =
            self.credentials().map_err(|failure| self.explained(failure))?.map(|credentials| match credentials {
                Credentials::Token(token) => Ok(token.to_owned()),
                Credentials::TokenFile(path) => {
                    secret::read(path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
                }
                Credentials::PasswordFile(..) => {
                    Err(Failure::usage("this command needs a token, not --login; get one with 'quorate auth sign-in'"))
                }
            });
        let access = self.tls().and_then(|tls| Ok(workload::Credentials { tls, token: token.transpose()? }));
        access.map_err(|failure| self.explained(failure))
    }

    fn secured(&self, mut builder: Builder) -> Result<Builder, Failure> {
        if let Some(tls) = self.tls()? {
            builder = builder.tls(tls);
        }
        Ok(match self.credentials()? {
            Some(Credentials::Token(token)) => builder.token(token),
            Some(Credentials::TokenFile(path)) => builder.token_file(path),
            Some(Credentials::PasswordFile(user, path)) => builder.password_file(user.clone(), path),
            None => builder,
        })
    }
}

/// Whether `text` looks like a Quorate token or a JWT.
fn is_token(text: &str) -> bool {
    text.len() > 60 && !text.contains('/') && (text.starts_with("quorate_") || text.starts_with("eyJ"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_downgrade(given: &[&str], advertised: &str) -> bool {
        let endpoints = given.iter().map(ToString::to_string).collect();
        Connection { endpoints, ..Connection::default() }.is_downgrade(advertised)
    }

    #[test]
    fn credentials_go_to_a_plaintext_member_only_if_a_plaintext_endpoint_was_given() {
        assert!(is_downgrade(&["https://a:7480", "HTTPS://b:7480"], "http://c:7480"));
        assert!(!is_downgrade(&["https://a:7480"], "https://c:7480"));
        assert!(!is_downgrade(&["https://a:7480", "http://b:7480"], "http://c:7480"));
    }
}
