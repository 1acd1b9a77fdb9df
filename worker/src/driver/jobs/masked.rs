//! Uploads an update under secure aggregation: encodes it as integers, validates it and adds the masks.
//!
//! The coordinator cannot validate a masked update, and the header's metadata is constant. The pending upload
//! on disk is the unmasked update. The masks are derived from its integers, so a retry sends the same bytes.

use super::{Ended, Jobs, Permit, Upload, unless};
use crate::{
    client_state::{Facts, Pending},
    message::Assignment,
};
use algorithms::{Algorithm, MODEL, fold::UploadFacts, ring::Integers};
use bytes::Bytes;
use data::Split;
use masks::{Masked, Masks, Word};
use proto::{
    digest::Digest,
    secure::{self, RING, SEALED},
    v1::{self, DeclineReason, ElementType},
};
use std::{sync::Arc, thread};
use tokio::task::{JoinError, spawn_blocking};
use tokio_util::sync::CancellationToken;
use training::{RoundScale, TrainError, integers};

impl Jobs {
    /// Waits until the round's masking group is accepted, then masks the pending update and uploads it.
    pub(super) async fn offer_masked(
        &mut self,
        order: &Assignment,
        algorithm: Arc<dyn Algorithm>,
        pending: &Pending,
        permit: &Permit,
        cancel: &CancellationToken,
    ) -> Result<(), Ended> {
        let run = &order.run;
        let round = order.round;
        let refuse = |detail: &str| Ended::Declined(DeclineReason::Secure, detail.to_owned());
        let mut masking =
            self.masking.clone().ok_or_else(|| refuse("this worker has no secret to mask with"))?;
        let task = order.task.ok_or_else(|| refuse("the assignment names no task"))?;
        let length = self.trainer.begin(run, &order.spec, Split::Train).await?;
        unless(cancel, masking.accepted(run, round)).await??;
        let of = run.clone();
        let needed = order.spec.least_updates();
        let members = masking.with(move |rounds| rounds.check_least(&of, round, needed)).await?;
        if let Some(model) = order.vectors.iter().find(|vector| vector.name == MODEL) {
            let of = run.clone();
            let model = model.digest;
            masking.with(move |rounds| rounds.note_model(&of, round, &model)).await?;
        }
        let spec = Arc::clone(&order.spec);
        let update = pending.clone();
        let scale = RoundScale { length, members, clip_norm: order.clip_norm };
        let rule = Arc::clone(&algorithm);
        let counting = spawn_blocking(move || {
            let Facts { examples, steps, lr, train_loss, .. } = update.facts;
            let facts = UploadFacts { examples, steps, lr };
            let words = integers(&spec, rule.as_ref(), scale, &update.upload, facts, train_loss)?;
            let digest = *blake3::hash(words.as_ref()).as_bytes();
            Ok::<_, TrainError>((words, digest))
        });
        let (mut words, update) = counting.await.map_err(interrupted)??;
        let of = run.clone();
        let count = words.len();
        let has_shares = order.spec.has_shares();
        let masked = masking.with(move |rounds| {
            // Bind the noise share under the same lock as `mask`, so that the group cannot change in between.
            if has_shares {
                rounds.bind_noise_share(&of, round, &update)?;
            }
            rounds.mask(&of, round, &task, update, count)
        });
        let Masked { masks, sealed } = masked.await?;
        let threads = self.threads;
        let hiding = spawn_blocking(move || {
            match &mut words {
                Integers::Narrow(words) => hide(&masks, words, threads),
                Integers::Wide(words) => hide(&masks, words, threads),
            }
            let digest = blake3::Hasher::new().update(words.as_ref()).update(&sealed).finalize();
            (Bytes::from_owner(words), Bytes::from(sealed), Digest(*digest.as_bytes()))
        });
        let (ring, sealed, digest) = hiding.await.map_err(interrupted)?;
        // Charge the budget now, because the masked update is released whatever the outcome of the round.
        let spent = self.trainer.pay(order, algorithm, pending).await?;
        let vectors = [
            (RING, count, secure::element(secure::width_of(&order.spec))),
            (SEALED, sealed.len() / 4, ElementType::Packed),
        ];
        let header = header(order, self.worker.as_str(), vectors, digest);
        let upload = Upload { header, parts: vec![ring, sealed], basis: pending.basis, spent };
        self.deliver(run, upload, permit, cancel).await
    }
}

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn interrupted(error: JoinError) -> Ended {
    if error.is_panic() {
        Ended::Failed(DeclineReason::Training, format!("internal error of the worker: {error}"))
    } else {
        Ended::Cancelled
    }
}

/// Adds the masks, splitting the vector among `threads` threads.
fn hide<W: Word + Send>(masks: &Masks, words: &mut [W], threads: usize) {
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
