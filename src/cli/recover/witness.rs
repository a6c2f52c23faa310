//! `recover --fence-witness`: keeps the old cluster's other site from being elected with the witness.

use super::stores::{connect, store_options};
use crate::backup::repository::Repository;
use crate::cli::Failure;
use crate::cli::archive::StoreArgs;
use crate::cli::failure::note;
use crate::node::{ArchiveLocation, DeclarationParser};
use crate::raft::WitnessLocation;

/// The old cluster's witness, whose record is readable.
pub(super) struct OldWitness {
    location: WitnessLocation,
    store: Repository,
}

impl OldWitness {
    /// Opens the store and reads the record. Writes nothing.
    pub(super) async fn open(
        location: Option<WitnessLocation>,
        parser: &DeclarationParser,
        args: &StoreArgs,
    ) -> Result<Self, Failure> {
        let Some(location) = location else {
            return Err(Failure::usage(
                "this data names no witness; omit --fence-witness. If it was recovered already, run \
                 'quorate recover --fence-former-witness' on it instead",
            ));
        };
        let options = store_options(args)?;
        let settings = (parser.read)(&location.declaration, &parser.allow);
        let settings =
            settings.map_err(|error| Failure::usage(format!("can't fence the witness: {error}; give --config")))?;
        let read = async |store: &Repository| Ok(location.fence(store, true).await?);
        let connected = connect(&ArchiveLocation::of(&settings), &options, read).await;
        let (store, ()) = connected.map_err(|error| failure(&location, &error.reason))?;
        Ok(Self { location, store })
    }

    /// A recovery calls it before the new data is swapped in, so that a failure leaves the directory unchanged.
    pub(super) async fn fence(&self) -> Result<(), Failure> {
        let fenced = self.location.fence(&self.store, false).await;
        fenced.map_err(|error| failure(&self.location, &format!("{error}; the fence may have been stored")))
    }
}

pub(super) fn warn_unfenced(WitnessLocation { url, folder, .. }: &WitnessLocation) {
    note(&format!(
        "warning: the witness is not fenced, so the old cluster's other site can start and serve as a second cluster. \
         Unless this is a rehearsal, recover with --as-new-cluster --fence-witness. After the recovery, \
         'quorate recover --data-dir DIR --fence-former-witness' fences {url}/{folder}"
    ));
}

fn failure(location: &WitnessLocation, error: &str) -> Failure {
    Failure::unavailable(format!(
        "can't fence the witness {}: {error}. The data directory is unchanged. Run the command again, or make sure that \
         the other site can't start and go on without the fence",
        location.url
    ))
}
