//! Uploads an update under secure aggregation: encodes it as integers, validates it and adds the masks.
//!
//! The coordinator cannot validate a masked update, and the header's metadata is constant. The pending upload
//! on disk is the unmasked update. The masks are derived from its integers, so a retry sends the same bytes.

use super::{EncodedUpload, JobError, JobPermit, JobRunner, round::RoundResult, unless_cancelled};
use crate::driver::masked_scores::OTHER_SITES;
use algorithms::{MODEL, fold::UploadMetadata, ring::RingVector};
use bytes::Bytes;
use masks::{Masks, UploadMasking, Word};
use proto::{
    digest::Digest,
    secure::{self, RING, SEALED},
    v1::{self, DeclineReason, ElementType},
};
use site::{client_state::UpdateMetadata, message::Assignment};
use std::{sync::Arc, thread};
use tokio::task::{JoinError, spawn_blocking};
use tokio_util::sync::CancellationToken;
use training::{RoundScale, TrainError, answer_integers, integers};

impl JobRunner {
    /// Waits until the round's masking group is accepted, then masks the pending update and uploads it.
    pub(super) async fn upload_masked(
        &mut self,
        order: &Assignment,
        result: RoundResult,
        permit: &JobPermit,
        cancel: &CancellationToken,
    ) -> Result<(), JobError> {
        let run = &order.run;
        let round = order.round;
        let refuse = |detail: &str| JobError::declined(DeclineReason::Secure, detail.to_owned());
        let mut masking =
            self.masking.clone().ok_or_else(|| refuse("this worker has no secret to mask with"))?;
        let task = order.task.ok_or_else(|| refuse("the assignment names no task"))?;
        unless_cancelled(cancel, masking.wait_for_group(run, round)).await??;
        let of = run.clone();
        let needed = order.spec.required_updates();
        let members = masking.with_rounds(move |rounds| rounds.check_min_updates(&of, round, needed)).await?;
        let mut pinned = None;
        if result.pins_members {
            let of = run.clone();
            let names = masking.with_rounds(move |rounds| rounds.member_names(&of, round)).await?;
            pinned = Some(names.clone());
            let of = run.clone();
            self.trainer.with_tables(move |tables| tables.pin_members(&of, names)).await?;
            let (of, spec) = (run.clone(), Arc::clone(&order.spec));
            if !masking.with_rounds(move |rounds| rounds.commit_evaluation(&of, round, &spec)).await? {
                return Err(JobError::declined(DeclineReason::Secure, OTHER_SITES.to_owned()));
            }
        }
        if let Some(model) = order.vectors.iter().find(|vector| vector.name == MODEL) {
            let of = run.clone();
            let (model, spec) = (model.digest, Arc::clone(&order.spec));
            masking.with_rounds(move |rounds| rounds.note_sum(&of, round, &spec, &model)).await?;
        }
        let spec = Arc::clone(&order.spec);
        let update = result.pending.clone();
        let scale = RoundScale { length: result.parameters, members, clip_norm: order.clip_norm };
        let algorithm = result.algorithm.clone();
        let counting = spawn_blocking(move || {
            let UpdateMetadata { examples, steps, lr, train_loss, .. } = update.facts;
            let metadata = UploadMetadata { examples, steps, lr };
            let words = match algorithm {
                Some(algorithm) => {
                    integers(&spec, algorithm.as_ref(), scale, &update.upload, metadata, train_loss)?
                }
                None => answer_integers(&update.upload),
            };
            let digest = *blake3::hash(words.as_ref()).as_bytes();
            Ok::<_, TrainError>((words, digest))
        });
        let (mut words, update) = counting.await.map_err(interrupted)??;
        let of = run.clone();
        let count = words.len();
        let has_shares = order.spec.has_noise_shares();
        let masked = masking.with_rounds(move |rounds| {
            // These steps share the lock with `mask`, so that the group cannot change in between.
            if let Some(names) = pinned {
                rounds.require_members(&of, round, &names)?;
            }
            if has_shares {
                rounds.bind_noise_share(&of, round, &update)?;
            }
            rounds.mask(&of, round, &task, update, count)
        });
        let UploadMasking { masks, sealed } = masked.await?;
        let threads = self.threads;
        let hiding = spawn_blocking(move || {
            match &mut words {
                RingVector::Narrow(words) => apply_masks(&masks, words, threads),
                RingVector::Wide(words) => apply_masks(&masks, words, threads),
            }
            let digest = blake3::Hasher::new().update(words.as_ref()).update(&sealed).finalize();
            (Bytes::from_owner(words), Bytes::from(sealed), Digest(*digest.as_bytes()))
        });
        let (ring, sealed, digest) = hiding.await.map_err(interrupted)?;
        // Charge the budget now, because the masked update is released whatever the outcome of the round.
        let spent = self.trainer.charge(order, &permit.plan, &result).await?;
        let vectors = [
            (RING, count, secure::element(secure::width_of(&order.spec))),
            (SEALED, sealed.len() / 4, ElementType::Packed),
        ];
        let header = header(order, self.worker.as_str(), vectors, digest);
        let RoundResult { pending, contents, kind, .. } = result;
        let upload =
            EncodedUpload { header, parts: vec![ring, sealed], basis: pending.basis, spent, contents, kind };
        self.record_and_upload(run, upload, permit, cancel).await
    }
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn interrupted(error: JoinError) -> JobError {
    if error.is_panic() { JobError::panicked(error) } else { JobError::Cancelled }
}

/// Adds the masks, splitting the vector among `threads` threads.
fn apply_masks<W: Word + Send>(masks: &Masks, words: &mut [W], threads: usize) {
    let size = words.len().div_ceil(threads.max(1)).max(1);
    thread::scope(|scope| {
        for (at, part) in words.chunks_mut(size).enumerate() {
            scope.spawn(move || masks.apply((at * size) as u64, part));
        }
    });
}

/// Builds an upload header in which only the worker's name and the digest of the masked bytes differ between
/// workers.
fn header(
    order: &Assignment,
    worker: &str,
    vectors: [(&str, usize, ElementType); 2],
    digest: Digest,
) -> v1::UploadHeader {
    let shape = |(name, length, element): (&str, usize, ElementType)| v1::VectorShape {
        name: name.to_owned(),
        length: length as u64,
        element: element.into(),
    };
    v1::UploadHeader {
        run: order.run.to_string(),
        round: order.round,
        worker: worker.to_owned(),
        vectors: vectors.map(shape).to_vec(),
        digest: digest.0.to_vec(),
        examples: 1,
        steps: 1,
        lr: order.lr,
        ..v1::UploadHeader::default()
    }
}
