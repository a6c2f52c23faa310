//! `quorate backup keys check`: tries private keys on the objects of an archive.

use futures::future::OptionFuture;

use crate::backup::format::layout::is_encrypted;
use crate::backup::format::seal::Identities;
use crate::backup::store::repository::Repository;
use crate::backup::store::transfer;
use crate::recovery::catalogues;
use crate::recovery::error::{Error, store_failure};
use crate::types::ClusterId;

/// Whether the given private keys decrypt an object.
#[derive(PartialEq, Eq)]
pub(crate) enum Decryption {
    NotEncrypted,
    Succeeds,
    Fails(String),
}

/// Tries the keys on all full backups, and on the first and last log segments. Returns each object's name and result.
pub(crate) async fn check(
    repository: &Repository,
    cluster: ClusterId,
    identities: &Identities,
) -> Result<Vec<(String, Decryption)>, Error> {
    let catalogue = catalogues::read(repository, cluster).await?;
    let segments = catalogue.segments();
    let ends = segments.first().into_iter().chain(segments.last()).copied();
    let mut found = Vec::new();
    for object in catalogue.fulls().into_iter().chain(ends) {
        let opened = is_encrypted(&object.name).then(|| transfer::opens(repository, object, identities));
        let decryption = match OptionFuture::from(opened).await {
            None => Decryption::NotEncrypted,
            Some(Ok(())) => Decryption::Succeeds,
            Some(Err(transfer::FetchError::Store(error))) => return Err(store_failure(repository, &error)),
            Some(Err(error)) => Decryption::Fails(error.to_string()),
        };
        found.push((object.name.clone(), decryption));
    }
    found.dedup();
    Ok(found)
}
