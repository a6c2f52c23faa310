//! Fences the old cluster's witness, so that the other site can't be elected with its vote.

use super::archive::stores::connect;
use super::error::Error;
use crate::backup::store::repository::Repository;
use crate::backup::store::target::Options;
use crate::node::{ArchiveLocation, DeclarationParser};
use crate::raft::WitnessLocation;

/// The old cluster's witness, whose record is readable.
pub(crate) struct OldWitness {
    location: WitnessLocation,
    store: Repository,
}

impl OldWitness {
    /// Opens the store and reads the record. Writes nothing.
    pub(crate) async fn open(
        location: WitnessLocation,
        parser: &DeclarationParser,
        options: &Options,
    ) -> Result<Self, Error> {
        let settings = (parser.read)(&location.declaration, &parser.allow);
        let settings =
            settings.map_err(|error| Error::usage(format!("can't fence the witness: {error}; give --config")))?;
        let read = async |store: &Repository| Ok(location.fence(store, true).await?);
        let connected = connect(&ArchiveLocation::of(&settings), options, read).await;
        let (store, ()) = connected.map_err(|error| failure(&location, &error.reason))?;
        Ok(Self { location, store })
    }

    /// A recovery calls it before the new data is swapped in, so that a failure leaves the directory unchanged.
    pub(crate) async fn fence(&self) -> Result<(), Error> {
        let fenced = self.location.fence(&self.store, false).await;
        fenced.map_err(|error| failure(&self.location, &format!("{error}; the fence may have been stored")))
    }
}

fn failure(location: &WitnessLocation, error: &str) -> Error {
    Error::unavailable(format!(
        "can't fence the witness {}: {error}. The data directory is unchanged. Run the command again, or make sure that \
         the other site can't start and go on without the fence",
        location.url
    ))
}
