//! `backup keys`: generates key pairs for archives, and checks that a private key decrypts one.
//!
//! A private key is written only to a new file that only its owner can read, never to the terminal.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::location::ArchiveArgs;
use crate::backup::format::seal::Identities;
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::fields;
use crate::recovery::verification::{Decryption, check_keys};

/// Generate and check the keys of encrypted archives
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum KeysCommand {
    /// Generate a key pair: write the private key to a file, and print the public key
    ///
    /// Add the public key (age1…) to 'recipients' of the backup target. Add the public key of a second pair too, and store
    /// that pair elsewhere: an archive can't be restored without a private key. The files are compatible with age-keygen.
    #[command(after_help = "Example:\n  quorate backup keys generate key.txt")]
    Generate {
        /// File for the private key; must not exist yet
        file: PathBuf,
    },
    /// Check that private keys decrypt an archive's full backups, and its first and last log segments
    #[command(after_help = "Example:\n  quorate backup keys check s3://bucket/prefix --identity key.txt")]
    Check(ArchiveArgs),
}

impl KeysCommand {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Generate { file } => {
                if file.as_os_str() == "-" {
                    return Err(Failure::usage("a private key is never printed; give a file name"));
                }
                let public = Identities::generate_into(&file).map_err(|error| Failure::usage(error.to_string()))?;
                fields::print(
                    global,
                    vec![("public_key", json!(public)), ("identity_file", json!(file.display().to_string()))],
                )
            }
            Self::Check(archive) => check(global, &archive).await,
        }
    }
}

async fn check(global: &Global, archive: &ArchiveArgs) -> Result<(), Failure> {
    let identities = archive.keys.identities()?;
    if identities.is_empty() {
        return Err(Failure::usage("give a private key file with --identity"));
    }
    let (repository, cluster) = archive.open(global).await?;
    let found = check_keys(&repository, cluster, &identities).await?;
    let undecryptable = found.iter().filter(|(_, state)| matches!(state, Decryption::Fails(_))).count();
    let objects: Value =
        found.iter().map(|(name, state)| json!({ "name": name, "state": state_text(state) })).collect();
    let result = json!({ "public_keys": identities.public(), "objects": objects, "shut": undecryptable });
    global.print_with(&result, |out| {
        identities.public().iter().try_for_each(|public| out.line(&format!("public key  {public}")))?;
        out.table(&[], found.iter().map(|(name, state)| vec![state_text(state).to_owned(), name.clone()]))
    })?;
    if undecryptable > 0 {
        return Err(Failure::refused(format!("these keys can't decrypt {undecryptable} of {} objects", found.len())));
    }
    Ok(())
}

/// The value of `state` in the output.
fn state_text(decryption: &Decryption) -> &str {
    match decryption {
        Decryption::NotEncrypted => "not encrypted",
        Decryption::Succeeds => "opens",
        Decryption::Fails(reason) => reason,
    }
}
