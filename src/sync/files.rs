//! Reads the local files that sync declarations refer to: tokens, secrets and certificates.
//!
//! A declaration comes from a client and names the hosts that receive a token. Files are therefore read only from one
//! directory, which the node's own settings name. They are read again on each use.

use std::path::{Component, Path, PathBuf};

use super::sinks::Signer;
use crate::codec::secret;
use crate::tls::ClientTls;
use crate::types::InvalidValue;
use crate::wire::SyncDeclaration;

/// The directory with the tokens, secrets and certificates that syncs use.
#[derive(Debug, Clone)]
pub(super) struct SyncFiles(pub(super) PathBuf);

impl SyncFiles {
    fn path(&self, name: &str) -> Result<PathBuf, String> {
        let path = self.0.join(name);
        let leaves = path.components().any(|part| part == Component::ParentDir);
        if leaves || !path.starts_with(&self.0) {
            let folder = self.0.display();
            return Err(format!("{name} is outside {folder}, where this node keeps files for syncs (--sync-files)"));
        }
        Ok(path)
    }

    /// The secret in a file, with any quotes.
    fn read(&self, name: &str) -> Result<String, String> {
        let path = self.path(name)?;
        secret::read_with_quotes(&path).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Checks that all files of a declaration can be used. The error never quotes their contents.
    pub(super) fn check(&self, declaration: &SyncDeclaration) -> Result<(), String> {
        self.sink_token(declaration)?;
        self.signer(declaration)?;
        self.tls(declaration).map(drop)
    }

    /// The token or password for a sink. Surrounding quotes are kept, because they may be part of the password.
    pub(super) fn sink_token(&self, declaration: &SyncDeclaration) -> Result<Option<String>, String> {
        declaration.token_file.as_deref().map(|name| self.read(name)).transpose()
    }

    /// The token for a source cluster, without quotes.
    pub(super) fn source_token(&self, declaration: &SyncDeclaration) -> Result<Option<String>, String> {
        let Some(name) = &declaration.token_file else { return Ok(None) };
        let path = self.path(name)?;
        secret::read(&path).map(Some).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// The signing keys of a webhook.
    pub(super) fn signer(&self, declaration: &SyncDeclaration) -> Result<Option<Signer>, String> {
        let Some(name) = &declaration.secret_file else { return Ok(None) };
        Signer::new(&self.read(name)?).map(Some).map_err(|error| format!("{name}: {error}"))
    }

    /// Calls `build` with the paths of a declaration's CA file, and of its client certificate and key.
    fn with_tls_files<T>(
        &self,
        declaration: &SyncDeclaration,
        build: impl FnOnce(Option<&Path>, Option<(&Path, &Path)>) -> Result<T, InvalidValue>,
    ) -> Result<T, String> {
        let path = |name: &Option<String>| name.as_deref().map(|name| self.path(name)).transpose();
        let SyncDeclaration { cacert_file, cert_file, cert_key_file, .. } = declaration;
        let authorities = path(cacert_file)?;
        let certificate = path(cert_file)?;
        let key = path(cert_key_file)?;
        build(authorities.as_deref(), certificate.as_deref().zip(key.as_deref())).map_err(|error| error.to_string())
    }

    /// The CA certificates and the client certificate, if the declaration names any.
    pub(super) fn tls(&self, declaration: &SyncDeclaration) -> Result<Option<ClientTls>, String> {
        self.with_tls_files(declaration, |authorities, identity| {
            (authorities.is_some() || identity.is_some()).then(|| ClientTls::new(authorities, identity)).transpose()
        })
    }

    /// One configuration for each CA of the declaration, or one for all of the system's.
    pub(super) fn tls_per_ca(&self, declaration: &SyncDeclaration) -> Result<Vec<ClientTls>, String> {
        self.with_tls_files(declaration, |authorities, identity| match authorities {
            Some(file) => ClientTls::per_ca(file, identity),
            None => Ok(vec![ClientTls::new(None, identity)?]),
        })
    }

    /// A configuration that accepts every server. Never send a token with it.
    pub(super) fn tls_without_verification(&self, declaration: &SyncDeclaration) -> Result<ClientTls, String> {
        self.with_tls_files(declaration, |_, identity| ClientTls::without_verification(identity))
    }
}

/// Rewrites the client flags in a TLS error, such as `--cacert`, to a sync's flags, such as `--remote-cacert`.
pub(super) fn with_sync_options(error: &str) -> String {
    error.replace("--cacert", "--remote-cacert").replace("--cert", "--remote-cert")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_inside_the_directory_are_read() {
        let folder = tempfile::tempdir().unwrap();
        let inner = folder.path().join("files");
        std::fs::create_dir(&inner).unwrap();
        std::fs::write(inner.join("token"), "\u{feff}secret\r\n").unwrap();
        std::fs::write(folder.path().join("other"), "not for this").unwrap();
        let files = SyncFiles(inner.clone());
        let whole = inner.join("token").display().to_string();
        for name in ["token", "./token", &whole] {
            assert_eq!(files.read(name).as_deref(), Ok("secret"), "{name}");
        }
        let outside = folder.path().join("other").display().to_string();
        for name in ["../other", "/etc/hostname", &outside, "a/../../other"] {
            let error = files.read(name).unwrap_err();
            assert!(error.contains("is outside") && error.contains("--sync-files"), "{error}");
        }
        assert!(files.read("none").unwrap_err().contains("none"));
    }

    #[test]
    fn quotes_are_dropped_from_the_token_of_a_source_but_not_from_a_password() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("token"), "\"abc\"\n").unwrap();
        let files = SyncFiles(folder.path().to_owned());
        let declaration = SyncDeclaration { token_file: Some("token".to_owned()), ..SyncDeclaration::default() };
        assert_eq!(files.source_token(&declaration).unwrap().as_deref(), Some("abc"));
        assert_eq!(files.sink_token(&declaration).unwrap().as_deref(), Some("\"abc\""));
    }
}
