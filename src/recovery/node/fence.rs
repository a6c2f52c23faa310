//! Decides which witnesses `quorate node recover` fences.

use super::plan::FencePlan;
use super::site::Site;
use crate::backup::target::Options;
use crate::raft::WitnessLocation;
use crate::recovery::error::Error;
use crate::recovery::witness::OldWitness;

const KEEP_HINT: &str = "to go on without the fence, give --keep-witness instead of --fence-witness";

/// What the operator wants done with a witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WitnessChoice {
    /// Nothing was given, so a cluster with a witness is not recovered.
    Unstated,
    Fence,
    Keep,
}

/// The witnesses that are known before the new data is built.
pub(super) struct Fence<'a> {
    site: &'a Site<'a>,
    choice: WitnessChoice,
    options: &'a Options,
    known: Vec<WitnessLocation>,
}

impl<'a> Fence<'a> {
    pub(super) const fn new(site: &'a Site<'a>, choice: WitnessChoice, options: &'a Options) -> Self {
        Self { site, choice, options, known: Vec::new() }
    }

    /// Fails if there is a witness, and the operator has not chosen.
    pub(super) fn add(&mut self, witnesses: impl IntoIterator<Item = WitnessLocation>) -> Result<(), Error> {
        for witness in witnesses {
            if !self.known.contains(&witness) {
                self.known.push(witness);
            }
        }
        match self.known.first() {
            Some(witness) if self.choice == WitnessChoice::Unstated => Err(Error::usage(format!(
                "the cluster has the witness {}, with which its other site could serve as a second cluster; nothing was \
                 changed. For a recovery, add --fence-witness. For a rehearsal, add --rehearse DIR",
                witness.url
            ))),
            _ => Ok(()),
        }
    }

    /// Checks that the known witnesses can be fenced. If the data is `continued` from an archive, which may name a newer
    /// witness, a failure is left to [`Self::fence`].
    pub(super) async fn plan(&self, is_continued: bool) -> Result<FencePlan, Error> {
        match self.choice {
            WitnessChoice::Keep => return Ok(FencePlan::Keep),
            WitnessChoice::Fence if self.known.is_empty() && is_continued => return Ok(FencePlan::IfArchived),
            _ if self.known.is_empty() => return Ok(FencePlan::NoWitness),
            _ => {}
        }
        for witness in self.known.iter().filter(|_| !is_continued) {
            self.open(witness).await?;
        }
        Ok(FencePlan::Fence(self.known.iter().map(|witness| witness.url.clone()).collect()))
    }

    /// Fences the witnesses, and returns the old cluster's last one. `built` is the witness in the new data.
    ///
    /// At the newest state that is the last one, and at an earlier point the known one is. Any other may have been
    /// replaced and deleted since, so a failure to fence it is only a warning.
    pub(super) async fn fence(
        &mut self,
        built: Option<WitnessLocation>,
        is_newest_state: bool,
    ) -> Result<Option<WitnessLocation>, Error> {
        let last = if is_newest_state { built.clone() } else { self.known.first().cloned().or_else(|| built.clone()) };
        self.add(built)?;
        if self.choice != WitnessChoice::Fence {
            return Ok(last);
        }
        // The last one comes first, so that a failure leaves all of them unfenced.
        self.known.sort_by_key(|witness| Some(witness) != last.as_ref());
        for witness in &self.known {
            let fenced = async { self.open(witness).await?.fence().await.map_err(|error| error.with(KEEP_HINT)) };
            match fenced.await {
                Ok(()) => {}
                Err(error) if Some(witness) == last.as_ref() => return Err(error),
                Err(_) => self.site.observer.warn(&format!("the earlier witness {} was not fenced", witness.url)),
            }
        }
        Ok(last)
    }

    async fn open(&self, witness: &WitnessLocation) -> Result<OldWitness, Error> {
        let opened = Box::pin(OldWitness::open(witness.clone(), &self.site.parser, self.options)).await;
        opened.map_err(|error| error.with(KEEP_HINT))
    }
}
