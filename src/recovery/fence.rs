//! Chooses and fences the old cluster's witnesses, so that the other site can't be elected with their votes.

use super::archive::stores::connect;
use super::error::Error;
use super::observer::Observer;
use crate::backup::store::repository::Repository;
use crate::backup::store::target::Options;
use crate::node::{ArchiveLocation, DeclarationParser};
use crate::raft::WitnessLocation;

const KEEP_HINT: &str = "to go on without the fence, give --keep-witness instead of --fence-witness";

/// What the operator wants done with a witness.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum WitnessChoice {
    /// Nothing was given, so a cluster with a witness is not recovered.
    #[default]
    Unstated,
    Fence,
    Keep,
}

impl WitnessChoice {
    /// The choice that the two options make. A rehearsal has both, and keeps the witness.
    pub(crate) const fn of(fences: bool, keeps: bool) -> Self {
        match (fences, keeps) {
            (_, true) => Self::Keep,
            (true, false) => Self::Fence,
            (false, false) => Self::Unstated,
        }
    }
}

/// What happens to the old cluster's witness.
#[derive(Debug)]
pub(crate) enum FencePlan {
    NoWitness,
    /// The witnesses at these URLs are fenced.
    Fence(Vec<String>),
    /// Only the archived data can show whether there is a witness.
    IfArchived,
    /// The operator has chosen to leave it as it is.
    Keep,
}

/// The witnesses that are known so far.
pub(super) struct Fence<'a> {
    parser: &'a DeclarationParser,
    options: &'a Options,
    observer: &'a dyn Observer,
    known: Vec<WitnessLocation>,
}

impl<'a> Fence<'a> {
    pub(super) const fn new(parser: &'a DeclarationParser, options: &'a Options, observer: &'a dyn Observer) -> Self {
        Self { parser, options, observer, known: Vec::new() }
    }

    pub(super) fn add(&mut self, witnesses: impl IntoIterator<Item = WitnessLocation>) {
        for witness in witnesses {
            if !self.known.contains(&witness) {
                self.known.push(witness);
            }
        }
    }

    pub(super) fn first(&self) -> Option<&WitnessLocation> {
        self.known.first()
    }

    /// Checks that the known witnesses can be fenced. If the data is `continued` from an archive, which may name a
    /// newer witness, a failure is left to [`Self::fence`].
    pub(super) async fn plan(&self, choice: WitnessChoice, is_continued: bool) -> Result<FencePlan, Error> {
        match choice {
            WitnessChoice::Keep => return Ok(FencePlan::Keep),
            WitnessChoice::Fence if self.known.is_empty() && is_continued => return Ok(FencePlan::IfArchived),
            _ if self.known.is_empty() => return Ok(FencePlan::NoWitness),
            WitnessChoice::Unstated => return Ok(FencePlan::Keep),
            WitnessChoice::Fence => {}
        }
        for witness in self.known.iter().filter(|_| !is_continued) {
            self.open(witness).await?;
        }
        Ok(FencePlan::Fence(self.known.iter().map(|witness| witness.url.clone()).collect()))
    }

    /// The old cluster's last witness. At the newest state that is the one in the `built` data. At an earlier point,
    /// the members know better.
    pub(super) fn last(&self, built: Option<WitnessLocation>, is_earlier_point: bool) -> Option<WitnessLocation> {
        if is_earlier_point { self.first().cloned() } else { built }
    }

    /// Fences all witnesses. Any but the `last` may have been replaced and deleted, so its failure is only a warning.
    pub(super) async fn fence(&mut self, last: Option<&WitnessLocation>) -> Result<(), Error> {
        // The last one comes first, so that a failure leaves all of them unfenced.
        self.known.sort_by_key(|witness| Some(witness) != last);
        for witness in &self.known {
            let fenced = async { self.open(witness).await?.fence().await.map_err(|error| error.with(KEEP_HINT)) };
            match fenced.await {
                Ok(()) => {}
                Err(error) if Some(witness) == last => return Err(error),
                Err(_) => self.observer.warn(&format!("the earlier witness {} was not fenced", witness.url)),
            }
        }
        Ok(())
    }

    async fn open(&self, witness: &WitnessLocation) -> Result<OldWitness, Error> {
        let opened = Box::pin(OldWitness::open(witness.clone(), self.parser, self.options)).await;
        opened.map_err(|error| error.with(KEEP_HINT))
    }
}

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
