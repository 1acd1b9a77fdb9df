//! Prepares an update for upload: applies the algorithm's `finish`, the privacy mechanism and compression.
//!
//! The worker daemon and the simulator both use this code, so they send identical bytes.
//!
//! The compression residual (error feedback) is stored in the client state with the algorithm's own vectors.
//! It takes effect only when the round is confirmed, so a resent update has the same bytes. Client state that
//! has a counterpart on the coordinator is adjusted to match the decompressed update.
//!
//! Noise is added before compression. The payload and the residual are therefore functions of noised updates alone.

use super::{TrainError, UploadProtection, finish_update::finish_update};
use algorithms::{
    Algorithm, Finished, LocalRun, Vectors,
    compress::{EncodedVector, UploadCodec, vector_seed},
    model_buffers::BUFFERS,
    personal::PersonalLayers,
};
use std::sync::Arc;

/// Prefix of the client state entries that hold compression residuals.
const RESIDUAL_PREFIX: &str = "lost.";

/// Processing to apply to an update after the local run.
#[derive(Debug, Clone, Copy)]
pub(super) struct UploadPlan<'a> {
    /// Round number.
    pub(super) round: u64,
    /// Clipping and noise for the update in a private run.
    pub(super) protection: UploadProtection<'a>,
    /// Compression settings, and the compression seed for this run and worker.
    pub(super) packing: Option<(&'a UploadCodec, u64)>,
    /// Layout of the personal tensors, and their values to store in the client state.
    pub(super) own: Option<(&'a PersonalLayers, &'a Vectors)>,
}

impl UploadPlan<'_> {
    fn store_personal_tensors(&self, next: &mut Vectors) {
        let kept = self.own.iter().flat_map(|(_, kept)| kept.iter());
        next.extend(kept.map(|(name, vector)| (name.clone(), Arc::clone(vector))));
    }
}

/// An update that is ready to upload, with the client state that follows from it.
#[derive(Debug, Clone, PartialEq)]
pub struct PreparedUpload {
    /// Vectors to send: the update itself, or its compressed encoding.
    pub payload: Vectors,
    /// The update as the coordinator sees it after decompression.
    pub read: Vectors,
    /// The complete next client state.
    pub next: Vectors,
}

/// Builds the payload and the next client state from a local run. `seen` is called with each block of each
/// payload vector, in order.
///
/// # Errors
/// Returns the local run's error, or fails if a vector is not finite.
pub(super) fn prepare_upload(
    algorithm: &dyn Algorithm,
    trained: Result<LocalRun, TrainError>,
    down: &Vectors,
    state: &Vectors,
    plan: &UploadPlan<'_>,
    seen: &mut dyn FnMut(&[f32]),
) -> Result<PreparedUpload, TrainError> {
    let Some((packing, seed)) = plan.packing else {
        let Finished { upload, mut next } = finish_update(algorithm, trained, down, state, plan, seen)?;
        plan.store_personal_tensors(&mut next);
        return Ok(PreparedUpload { payload: upload.clone(), read: upload, next });
    };
    // With noise on the whole update, nothing below may read the local run, or fail because that run did.
    let run = trained.as_ref().ok().filter(|_| !plan.protection.hides_failure());
    let steps = run.map(LocalRun::plain_steps);
    let whole = run.filter(|_| algorithm.keeps_what_is_read()).cloned();
    let Finished { upload, mut next } = finish_update(algorithm, trained, down, state, plan, &mut |_| ())?;
    let mut out = PreparedUpload { payload: Vectors::new(), read: Vectors::new(), next: Vectors::new() };
    let mut errors = Vectors::new();
    for (name, vector) in upload {
        if name == BUFFERS {
            seen(&vector);
            out.payload.insert(name.clone(), Arc::clone(&vector));
            out.read.insert(name, vector);
            continue;
        }
        let kept = [RESIDUAL_PREFIX, &name].concat();
        let seed = vector_seed(seed, plan.round, &name);
        let residual = state.get(&kept).map(|lost| lost.as_slice());
        // Only client state is corrected for the compression error.
        let original = (steps.is_some() && !next.is_empty()).then(|| vector.to_vec());
        let EncodedVector { words, decoded, residual } = packing
            .pack_owned(Arc::unwrap_or_clone(vector), residual, seed)
            .map_err(|error| TrainError::Training(format!("compression of `{name}`: {error}")))?;
        if let Some(lost) = residual {
            out.next.insert(kept, Arc::new(lost));
        }
        if let Some(mut error) = original {
            error.iter_mut().zip(&decoded).for_each(|(meant, read)| *meant = read - *meant);
            errors.insert(name.clone(), Arc::new(error));
        }
        seen(&words);
        out.payload.insert(name.clone(), Arc::new(words));
        out.read.insert(name, Arc::new(decoded));
    }
    if let Some(kept) = whole.and_then(|run| algorithm.keep(&run, &out.read, down, state)) {
        next = kept;
    } else if let Some(steps) = steps {
        algorithm.realign(&mut next, &errors, steps);
    }
    plan.store_personal_tensors(&mut next);
    // A hidden failure keeps the old state, whose residuals have now been sent.
    next.retain(|name, _| !name.starts_with(RESIDUAL_PREFIX));
    out.next.extend(next);
    if out.next.values().chain(out.read.values()).all(|vector| algorithms::is_finite(vector)) {
        return Ok(out);
    }
    let rate = steps.map_or_default(|(_, lr)| format!(" (learning rate {lr})"));
    let detail = format!("compression in round {} produced a value that is not finite{rate}", plan.round);
    Err(TrainError::Training(detail))
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::{compress::Compressor, seed};

    const D: usize = 64;

    fn some(salt: u64) -> Vec<f32> {
        (0..D as u64).map(|i| seed::unit_interval(seed::mix(salt ^ i)) as f32 - 0.5).collect()
    }

    fn sent(kind: &str, packing: Option<&UploadCodec>, state: &Vectors) -> PreparedUpload {
        let algorithm = algorithms::make(kind, &algorithms::Params::new()).unwrap();
        let server = algorithms::initial_server_state(algorithm.as_ref(), Arc::new(some(1)));
        let run = LocalRun::new(Arc::new(some(1)), some(2), 3, 0.1);
        let plan = UploadPlan {
            round: 4,
            protection: UploadProtection::Open,
            packing: packing.map(|packing| (packing, 7)),
            own: None,
        };
        let mut seen = Vec::new();
        let sent = prepare_upload(algorithm.as_ref(), Ok(run), &server, state, &plan, &mut |block| {
            seen.extend_from_slice(block);
        });
        let sent = sent.unwrap();
        let payload: Vec<u32> =
            sent.payload.values().flat_map(|vector| vector.iter().map(|word| word.to_bits())).collect();
        assert_eq!(seen.iter().map(|word| word.to_bits()).collect::<Vec<_>>(), payload);
        sent
    }

    fn packing(compressor: Compressor) -> UploadCodec {
        UploadCodec::for_uploads(compressor, true, vec![("delta", D)], &[vec![D]]).unwrap()
    }

    #[test]
    fn uncompressed_uploads_are_unchanged() {
        let plain = sent("scaffold", None, &Vectors::new());
        assert_eq!(plain.payload, plain.read);
        let packed = sent("scaffold", Some(&packing(Compressor::None {})), &Vectors::new());
        assert_eq!((&packed.payload, &packed.read), (&plain.payload, &plain.read));
        assert_eq!(packed.next["c"], plain.next["c"]);
        assert!(packed.next["lost.delta"].iter().all(|lost| *lost == 0.0));
    }

    #[test]
    fn client_and_server_use_the_decoded_upload_and_the_residual_is_kept() {
        let packing = packing(Compressor::TopK { ratio: 0.1 });
        let state = Vectors::from([("lost.delta".to_owned(), Arc::new(some(3)))]);
        let plain = sent("scaffold", None, &state);
        let packed = sent("scaffold", Some(&packing), &state);
        let words: Vec<f32> = packed.payload.values().flat_map(|vector| vector.iter().copied()).collect();
        assert_eq!(&packing.unpack(&words).unwrap(), packed.read["delta"].as_ref());
        assert!(words.len() < D / 3, "{} words", words.len());
        for (at, lost) in state["lost.delta"].iter().enumerate() {
            let (read, meant) = (packed.read["delta"][at], plain.read["delta"][at]);
            let kept = packed.next["lost.delta"][at] + read - meant - lost;
            assert!(kept.abs() < 1e-6, "what is not read is kept");
            // c_i is computed from the decompressed update Δ, as -Δ/(K η).
            let own = packed.next["c"][at] - plain.next["c"][at] + (read - meant) / 0.3;
            assert!(own.abs() < 1e-5, "{own}");
        }
        assert_eq!(packed, sent("scaffold", Some(&packing), &state), "a retry sends the same bytes");
    }
}
