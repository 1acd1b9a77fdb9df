//! The actor's side of secure aggregation: sends each member its masking group, persists the set of updates,
//! and collects the helpers' votes and shares to unmask the sum.
//!
//! The set is on disk before any worker is asked to vote for it, and a round never has a second set.

use super::{
    RunContext, Shared,
    aggregator::{Aggregator, MaskedSum},
    context::BlockingContext,
    display::RunDisplay,
    masked::{self, MaskedUploads, words_of},
    messages,
};
use crate::{
    machine::Event,
    store::{ClosingState, RunRecord, StoreError},
};
use masks::{Circle, Closing, Masks, Objection, Opening, Signature, Terms, bundle};
use proto::{
    digest::Digest,
    secure::width_of,
    v1::{self, CoordinatorMessage, coordinator_message::Body},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

/// The masking group of the newest round, shared with the upload service.
#[derive(Debug, Default)]
pub(crate) struct NewestCircle(Mutex<Option<Arc<Circle>>>);

impl NewestCircle {
    /// Returns the masking group of this round, if it has been formed.
    pub(crate) fn of(&self, round: u64) -> Option<Arc<Circle>> {
        let circle = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        circle.clone().filter(|circle| circle.terms().round == round)
    }

    pub(super) fn set(&self, circle: Arc<Circle>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(circle);
    }
}

/// A set of masked updates whose sum is on disk.
pub(super) struct SealedSet {
    /// The set's entry in the run record.
    pub(super) state: ClosingState,
    pub(super) closing: Closing,
    /// The workers whose updates are in the set.
    pub(super) counted: Vec<String>,
}

/// A view of the parts of the actor that a secure round needs.
pub(super) struct SecureRound<'a> {
    pub(super) round: u64,
    pub(super) parts: &'a RunContext,
    pub(super) shared: &'a Arc<Shared>,
    pub(super) record: &'a RunRecord,
    pub(super) aggregator: &'a mut Aggregator,
    pub(super) display: &'a mut RunDisplay,
    /// For each worker, the last round whose masking group was sent to it since it connected.
    pub(super) told: &'a mut BTreeMap<String, u64>,
}

impl SecureRound<'_> {
    /// Returns the round's masked updates. Call this only if [`Self::circle`] has returned a masking group.
    fn uploads(&mut self) -> &mut MaskedUploads {
        let Aggregator::Masked(sum) = self.aggregator else {
            unreachable!("only a secure run has a masking group")
        };
        &mut sum.uploads
    }

    /// Returns the open round's masking group. It depends only on state that was persisted before the first
    /// assignment.
    pub(super) fn circle(&self) -> Option<Arc<Circle>> {
        let members = &self.record.secure.as_ref()?.members;
        let round = self.round;
        if members.is_empty() {
            return None;
        }
        if let Some(circle) = self.shared.circle.of(round) {
            return Some(circle);
        }
        let order = messages::assignment(self.shared, self.record, round, None, 0);
        let width = width_of(&self.shared.spec);
        let terms = Terms {
            run: self.shared.id.clone(),
            round,
            task: proto::secure::task(&order).ok()?,
            width,
            length: (self.shared.words() / words_of(width)) as u64,
            min_updates: self.shared.spec.least_updates(),
        };
        match Circle::new(terms, members.clone()) {
            Ok(circle) => {
                let circle = Arc::new(circle);
                self.shared.circle.set(Arc::clone(&circle));
                Some(circle)
            }
            Err(objection) => {
                tracing::error!(run = self.shared.id, round, %objection, "the masking group cannot be formed");
                None
            }
        }
    }

    /// Sends a worker the masking group, after its assignment.
    pub(super) fn tell_members(&mut self, worker: &str) {
        if let Some(circle) = self.circle() {
            self.told.insert(worker.to_owned(), circle.terms().round);
            self.send(worker, Body::Mask(proto::secure::mask(&circle)));
        }
    }

    /// Writes the round's set of updates to disk. Returns `None` if the coordinator shuts down first.
    ///
    /// # Errors
    /// Returns the event that tells the machine why the set cannot be sealed.
    pub(super) async fn seal(&mut self, round: u64) -> Result<Option<SealedSet>, Event> {
        let spoilt = |reason: String, worker| Event::Spoilt { round, reason, worker };
        let Some(circle) = self.circle() else {
            return Err(spoilt("the round has no masking group".to_owned(), None));
        };
        if let Some(misfit) = self.uploads().misfit(&circle) {
            if let Some(worker) = &misfit.worker {
                self.display.note_unfit(worker, Some(misfit.reason.clone()));
            }
            // If the faulty worker is unknown, notify all of them.
            let told = misfit.worker.clone().map_or_else(|| self.uploads().workers(&circle), |one| vec![one]);
            for worker in told {
                let text = format!("run {}, round {round}: {}", self.shared.id, misfit.reason);
                self.send(&worker, Body::Notice(v1::Notice { text }));
            }
            return Err(spoilt(misfit.reason, misfit.worker));
        }
        let receipts = self.uploads().receipts.clone();
        let closing = match Closing::new(Circle::clone(&circle), receipts.clone()) {
            Ok(closing) => closing,
            Err(objection @ Objection::CutOff { .. }) => {
                tracing::info!(run = self.shared.id, round, "waits for more updates: {objection}");
                return Err(Event::Short { round });
            }
            Err(objection) => return Err(spoilt(objection.to_string(), None)),
        };
        let kept = self.keep_masked().await.map_err(|reason| Event::Failed { reason })?;
        Ok(kept.map(|[sum, sealed]| SealedSet {
            state: ClosingState { sum, sealed, receipts },
            closing,
            counted: self.uploads().workers(&circle),
        }))
    }

    /// Writes the masked sum and the encrypted shares to disk. Returns `None` if the coordinator shuts down
    /// first.
    async fn keep_masked(&mut self) -> Result<Option<[Digest; 2]>, String> {
        let context = BlockingContext::new(self.parts, self.shared);
        let fleet = Arc::clone(&self.parts.fleet);
        let masked = std::mem::take(self.uploads());
        let written = tokio::task::spawn_blocking(move || {
            let put = |bytes: &[u8]| {
                let digest = context.retry_write(|| context.store.blobs().put_bytes(bytes))?;
                fleet.keep_also(&context.shared.id, digest);
                Some(digest)
            };
            let digests = [put(masked.sum.as_ref())?, put(&masked.all_sealed())?];
            Some((masked, digests))
        });
        let written = written.await.map_err(|error| format!("cannot store the masked sum: {error}"))?;
        let Some((masked, digests)) = written else { return Ok(None) };
        *self.uploads() = masked;
        Ok(Some(digests))
    }

    /// Reads the set that was being unmasked when the coordinator stopped. Returns it with the names of its
    /// workers.
    ///
    /// # Errors
    /// Returns the reason why the run must fail. Collecting another set is not an option, because the
    /// difference between the two could reveal an update.
    pub(super) async fn restore(&mut self, state: ClosingState) -> Result<(Closing, Vec<String>), String> {
        let ClosingState { sum, sealed, receipts } = state;
        let round = self.round;
        let circle =
            self.circle().ok_or_else(|| format!("the masked sum of round {round} has no masking group"))?;
        let store = Arc::clone(&self.parts.store);
        let members = Arc::clone(&circle);
        let read = tokio::task::spawn_blocking(move || {
            let sum = store.blobs().get(sum, Vec::new)?;
            let sealed = store.blobs().get(sealed, Vec::new)?;
            Ok::<_, StoreError>(MaskedUploads::restore(&members, receipts, &sum, &sealed))
        });
        let read = read.await.map_err(|error| error.to_string());
        let read = read.and_then(|read| read.map_err(|error| error.to_string()));
        let whole = read.and_then(|masked| masked.ok_or_else(|| "it has the wrong length".to_owned()));
        let begun = whole.and_then(|masked| {
            let closing = Closing::new(Circle::clone(&circle), masked.receipts.clone());
            Ok((closing.map_err(|error| error.to_string())?, masked))
        });
        let (closing, masked) =
            begun.map_err(|error| format!("the masked sum of round {round} cannot be read: {error}"))?;
        let counted = masked.workers(&circle);
        *self.uploads() = masked;
        Ok((closing, counted))
    }

    /// Asks a worker to vote for the set.
    pub(super) fn ask_vote(&mut self, worker: &str) {
        let Some(circle) = self.circle() else { return };
        self.remind(worker, &circle);
        let salts = self.uploads().salts();
        self.send(worker, Body::Close(proto::secure::close(&circle, &salts)));
    }

    /// Asks a helper for its shares, and sends it the other helpers' votes.
    pub(super) fn ask_shares(&mut self, worker: &str, helper: usize, votes: BTreeMap<usize, Signature>) {
        let Some(circle) = self.circle() else { return };
        self.remind(worker, &circle);
        let masked = self.uploads();
        let sealed = bundle(&circle, helper, &masked.parts(&circle));
        let opening = Opening { set: masked.set(), votes, sealed };
        for piece in proto::secure::pieces(proto::secure::open(&circle, &opening)) {
            self.send(worker, Body::Open(piece));
        }
    }

    /// Sends the masking group to a worker that has not received it since it connected.
    fn remind(&mut self, worker: &str, circle: &Circle) {
        if self.told.get(worker) != Some(&circle.terms().round) {
            self.tell_members(worker);
        }
    }

    /// Unmasks and decodes the sum. Returns the event that reports the result to the machine.
    pub(super) async fn unmask(&mut self, round: u64, masks: Masks) -> Event {
        let Some(circle) = self.circle() else {
            return Event::Unmasked { round, fault: Some("the round has no masking group".to_owned()) };
        };
        let masked = std::mem::take(self.uploads());
        let shared = Arc::clone(self.shared);
        let state = self.record.privacy.clone();
        let unmasked = tokio::task::spawn_blocking(move || {
            let MaskedUploads { mut sum, receipts, .. } = masked;
            masked::unmask(&mut sum, &masks);
            MaskedSum::from_unmasked(&shared, state.as_ref(), sum, receipts.len(), &circle)
        });
        let fault = match unmasked.await {
            Ok(Ok(sum)) => {
                *self.aggregator = Aggregator::Masked(sum);
                None
            }
            Ok(Err(fault)) => Some(fault),
            Err(error) => Some(format!("unmasking failed: {error}")),
        };
        Event::Unmasked { round, fault }
    }

    fn send(&self, worker: &str, body: Body) {
        self.parts.fleet.send(worker, CoordinatorMessage { body: Some(body) });
    }
}
