//! Resolves a node's settings from its flags, variables and configuration file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use crate::config::{NodeSettings, ResolvedConfig};
use crate::recovery::Error;

/// The variables of a process by their names.
pub(crate) type Variables = BTreeMap<OsString, OsString>;

/// Merges the flags and variables over the file. Also returns the warnings about the file and the JWT claim.
pub(crate) fn resolve(
    file: Option<&Path>,
    flags: NodeSettings,
    unknown: &[String],
) -> Result<(ResolvedConfig, Vec<String>), Error> {
    let resolved = file.map(NodeSettings::from_file_with_warnings).transpose().and_then(|file| {
        let (file, mut warnings) = file.unwrap_or_default();
        let settings = flags.or(file);
        warnings.extend(settings.jwt_claim.as_deref().and_then(jwt_claim_warning));
        let config = ResolvedConfig::resolve(settings)?;
        if config.encryption_key.is_some() {
            warnings.extend(config.archive.plaintext_warnings());
        }
        Ok((config, warnings))
    });
    resolved.map_err(|error| match unknown {
        [] => Error::from(error),
        names => Error::usage(format!("{error}; unknown environment variables: {}", names.join(", "))),
    })
}

/// The warning for a claim that does not identify a user for good.
fn jwt_claim_warning(claim: &str) -> Option<String> {
    let editable = ["preferred_username", "email", "name", "nickname", "given_name", "family_name", "upn"];
    editable.contains(&claim).then(|| {
        format!(
            "--jwt-claim: '{claim}' can change at the provider, and a user who takes another user's name there gets that \
             user's roles here; use 'sub' or 'oid'"
        )
    })
}
