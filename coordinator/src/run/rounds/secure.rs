//! The actor's side of secure aggregation: sends each member its masking group, persists the set of updates,
//! and collects the helpers' votes and shares to unmask the sum.
//!
//! The set is on disk before any worker is asked to vote for it, and a round never has a second set.

use crate::{
    aggregation::{
        aggregator::{Aggregator, MaskedSum},
        masked::{self, MaskedUploads, words_per_integer},
        shared_run::SharedRun,
    },
    machine::{Event, RoundMachine},
    run::{RunContext, context::BlockingContext, messages, status::display::RunDisplay},
    store::{RunRecord, StoreError, StoredMaskedSet},
};
use masks::{
    MaskingGroup, Masks, ProtocolRefusal, RoundParameters, ShareRequest, Signature, UnmaskingPhase, bundle,
};
use proto::{
    digest::Digest,
    secure::width_of,
    v1::{self, CoordinatorMessage, coordinator_message::Body},
};
use std::{collections::BTreeMap, sync::Arc};

/// A set of masked updates whose sum is on disk.
pub(crate) struct SealedSet {
    /// The set's entry in the run record.
    pub(crate) state: StoredMaskedSet,
    pub(crate) closing: UnmaskingPhase,
    /// The workers whose updates are in the set.
    pub(crate) counted: Vec<String>,
}

/// A view of the parts of the actor that a secure round needs.
pub(crate) struct SecureRound<'a> {
    pub(crate) machine: &'a RoundMachine,
    pub(crate) parts: &'a RunContext,
    pub(crate) shared: &'a Arc<SharedRun>,
    pub(crate) record: &'a RunRecord,
    pub(crate) aggregator: &'a mut Aggregator,
    pub(crate) display: &'a mut RunDisplay,
    /// For each worker, the last round whose masking group was sent to it since it connected.
    pub(crate) groups_sent: &'a mut BTreeMap<String, u64>,
}

impl SecureRound<'_> {
    /// Returns the round's masked updates. Call this only if [`Self::masking_group`] has returned a masking group.
    fn uploads(&mut self) -> &mut MaskedUploads {
        let Aggregator::Masked(sum) = self.aggregator else {
            unreachable!("only a secure run has a masking group")
        };
        &mut sum.uploads
    }

    /// Returns the open round's masking group. It depends only on state that was persisted before the first
    /// assignment.
    pub(crate) fn masking_group(&self) -> Option<Arc<MaskingGroup>> {
        let members = &self.record.secure.as_ref()?.members;
        let round = self.machine.round();
        if members.is_empty() {
            return None;
        }
        if let Some(group) = self.shared.masking_group.for_round(round) {
            return Some(group);
        }
        let order = messages::assignment(self.shared, self.record, round, None, 0);
        let width = width_of(&self.shared.spec);
        let terms = RoundParameters {
            run: self.shared.id.clone(),
            round,
            task: proto::secure::assignment_digest(&order).ok()?,
            width,
            length: (self.shared.wire_words() / words_per_integer(width)) as u64,
            // With this minimum, the members of an analysis refuse to unmask any subset.
            min_updates: if self.shared.plan.pipeline().is_analysis() {
                members.len()
            } else {
                self.shared.spec.required_updates()
            },
        };
        match MaskingGroup::new(terms, members.clone()) {
            Ok(group) => {
                let group = Arc::new(group);
                self.shared.masking_group.set(Arc::clone(&group));
                Some(group)
            }
            Err(objection) => {
                tracing::error!(run = self.shared.id, round, %objection, "the masking group cannot be formed");
                None
            }
        }
    }

    /// Sends a worker the masking group, after its assignment.
    pub(crate) fn send_masking_group(&mut self, worker: &str) {
        if let Some(group) = self.masking_group() {
            self.groups_sent.insert(worker.to_owned(), group.terms().round);
            self.send(worker, Body::Mask(proto::secure::mask_message(&group)));
        }
    }

    /// Writes the round's set of updates to disk. Returns `None` if the coordinator shuts down first.
    ///
    /// # Errors
    /// Returns the event that tells the machine why the set cannot be sealed.
    pub(crate) async fn seal(&mut self, round: u64) -> Result<Option<SealedSet>, Box<Event>> {
        let spoilt = |reason: String, worker| Box::new(Event::Spoilt { round, reason, worker });
        let Some(group) = self.masking_group() else {
            return Err(spoilt("the round has no masking group".to_owned(), None));
        };
        if let Some(mut misfit) = self.uploads().find_mask_mismatch(&group) {
            misfit.reason = self.machine.explain_mask_mismatch(misfit.reason);
            if let Some(worker) = &misfit.worker {
                self.display.note_ineligible(worker, Some(misfit.reason.clone()));
            }
            // If the faulty worker is unknown, notify all of them.
            let recipients =
                misfit.worker.clone().map_or_else(|| self.uploads().workers(&group), |one| vec![one]);
            for worker in recipients {
                let text = format!("run {}, round {round}: {}", self.shared.id, misfit.reason);
                self.send(&worker, Body::Notice(v1::Notice { text }));
            }
            return Err(spoilt(misfit.reason, misfit.worker));
        }
        let receipts = self.uploads().receipts.clone();
        let closing = match UnmaskingPhase::new(MaskingGroup::clone(&group), receipts.clone()) {
            Ok(closing) => closing,
            Err(objection @ ProtocolRefusal::CutOff { .. }) => {
                tracing::info!(run = self.shared.id, round, "waiting for more updates: {objection}");
                return Err(Box::new(Event::Short { round }));
            }
            Err(objection) => return Err(spoilt(objection.to_string(), None)),
        };
        let kept = self.store_masked_sum().await.map_err(Event::failed)?;
        Ok(kept.map(|[sum, sealed]| SealedSet {
            state: StoredMaskedSet { sum, sealed, receipts },
            closing,
            counted: self.uploads().workers(&group),
        }))
    }

    /// Writes the masked sum and the encrypted shares to disk. Returns `None` if the coordinator shuts down
    /// first.
    async fn store_masked_sum(&mut self) -> Result<Option<[Digest; 2]>, String> {
        let context = BlockingContext::new(self.parts, self.shared);
        let fleet = Arc::clone(&self.parts.fleet);
        let masked = std::mem::take(self.uploads());
        let written = tokio::task::spawn_blocking(move || {
            let put = |bytes: &[u8]| {
                let digest = context.retry_write(|| context.store.blobs().put_bytes(bytes))?;
                fleet.retain_vector(&context.shared.id, digest);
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
    pub(crate) async fn restore(
        &mut self,
        state: StoredMaskedSet,
    ) -> Result<(UnmaskingPhase, Vec<String>), String> {
        let StoredMaskedSet { sum, sealed, receipts } = state;
        let round = self.machine.round();
        let group = self
            .masking_group()
            .ok_or_else(|| format!("the masked sum of round {round} has no masking group"))?;
        let store = Arc::clone(&self.parts.store);
        let members = Arc::clone(&group);
        let read = tokio::task::spawn_blocking(move || {
            let sum = store.blobs().get(sum, Vec::new)?;
            let sealed = store.blobs().get(sealed, Vec::new)?;
            Ok::<_, StoreError>(MaskedUploads::restore(&members, receipts, &sum, &sealed))
        });
        let read = read.await.map_err(|error| error.to_string());
        let read = read.and_then(|read| read.map_err(|error| error.to_string()));
        let whole = read.and_then(|masked| masked.ok_or_else(|| "it has the wrong length".to_owned()));
        let begun = whole.and_then(|masked| {
            let closing = UnmaskingPhase::new(MaskingGroup::clone(&group), masked.receipts.clone());
            Ok((closing.map_err(|error| error.to_string())?, masked))
        });
        let (closing, masked) =
            begun.map_err(|error| format!("the masked sum of round {round} cannot be read: {error}"))?;
        let counted = masked.workers(&group);
        *self.uploads() = masked;
        Ok((closing, counted))
    }

    /// Asks a worker to vote for the set.
    pub(crate) fn ask_vote(&mut self, worker: &str) {
        let Some(group) = self.masking_group() else { return };
        self.ensure_group_sent(worker, &group);
        let salts = self.uploads().salts();
        self.send(worker, Body::Close(proto::secure::close_message(&group, &salts)));
    }

    /// Asks a helper for its shares, and sends it the other helpers' votes.
    pub(crate) fn ask_shares(&mut self, worker: &str, helper: usize, votes: BTreeMap<usize, Signature>) {
        let Some(group) = self.masking_group() else { return };
        self.ensure_group_sent(worker, &group);
        let masked = self.uploads();
        let sealed = bundle(&group, helper, &masked.parts(&group));
        let opening = ShareRequest { set: masked.set(), votes, sealed };
        for piece in proto::secure::split_open(proto::secure::open_message(&group, &opening)) {
            self.send(worker, Body::Open(piece));
        }
    }

    /// Sends the masking group to a worker that has not received it since it connected.
    fn ensure_group_sent(&mut self, worker: &str, group: &MaskingGroup) {
        if self.groups_sent.get(worker) != Some(&group.terms().round) {
            self.send_masking_group(worker);
        }
    }

    /// Unmasks and decodes the sum. Returns the event that reports the result to the machine.
    pub(crate) async fn unmask(&mut self, round: u64, masks: Masks) -> Event {
        let Some(group) = self.masking_group() else {
            return Event::Unmasked { round, fault: Some("the round has no masking group".to_owned()) };
        };
        let masked = std::mem::take(self.uploads());
        let shared = Arc::clone(self.shared);
        let state = self.record.privacy.clone();
        let unmasked = tokio::task::spawn_blocking(move || {
            let MaskedUploads { mut sum, receipts, .. } = masked;
            masked::unmask(&mut sum, &masks);
            if shared.plan.pipeline().is_analysis() {
                return Ok(Aggregator::from_answers(sum.widened()));
            }
            MaskedSum::from_unmasked(
                &shared,
                state.as_ref(),
                sum,
                receipts.len(),
                round,
                group.members().len(),
            )
            .map(Aggregator::Masked)
        });
        let fault = match unmasked.await {
            Ok(Ok(aggregator)) => {
                *self.aggregator = aggregator;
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
