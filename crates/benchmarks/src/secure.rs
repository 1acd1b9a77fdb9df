//! Measures the cost of secure aggregation, compared with aggregating the same updates unmasked.
//!
//! Simulated workers mask, vote and reveal shares using the production code. The workers and the coordinator
//! all run on one thread of this process.

use crate::{ModelSize, OnResult, process};
use algorithms::{
    Vectors,
    fold::{Accumulator, Fold, Scale, UploadMetadata, Weighting, accumulators_of, drain_into},
    ring::{self, IntegerEncoding, NarrowBounds, RingVector},
};
use causes::{CommandError, FailureCode};
use coordinator::MaskedUploads;
use masks::{
    FederationSecret, KeyAnnouncement, MaskKey, MaskingGroup, Masks, Participant, RoundParameters,
    ShareRequest, Sign, UnmaskingPhase, UploadSecret, Word, WordWidth, WorkerKeys, WorkerSigningKey, bundle,
    closing::{UnmaskingAction as Step, UnmaskingEvent as News},
    participant::{GroupPolicy, ParticipantAction, ParticipantEvent, ParticipantRecord},
};
use page::table;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hint::black_box,
};

const RUN: &str = "bench";
/// Strict upper bound on the magnitude of update elements.
const LARGEST: f64 = 0.0625;
const FOLDS: [Fold; 1] =
    [Fold { into: "delta", from: "delta", weighting: Weighting::Examples, scale: Scale::One }];

/// Size of the secure aggregation benchmark.
#[derive(Debug, Clone)]
pub struct SecureOptions {
    /// Number of workers in the round.
    pub workers: u16,
    /// Number of model parameters.
    pub parameters: ModelSize,
    /// Width of the summed integers, like `secure.bits` in a run file.
    pub bits: IntegerWidth,
    /// Percentages of workers that drop out. Each value is measured separately.
    pub lost: Vec<u8>,
}

/// Width of the masked integers.
#[derive(Debug, Clone, Copy)]
pub enum IntegerWidth {
    /// 32 bits.
    Narrow,
    /// 64 bits.
    Wide,
}

/// Measures one round for each dropout percentage, and passes each result to `on_result` as a JSON object.
pub fn measure(options: &SecureOptions, on_result: OnResult<'_, Value>) -> Result<(), CommandError> {
    let size = options.parameters.get();
    // Per parameter: the update, its integer encoding, and the sum from which the mean is computed.
    let needed = size * (4 + 8 + 8);
    if process::available_memory().is_some_and(|free| needed > free / 10 * 9) {
        let message = format!("{size} parameters need about {}: choose fewer", table::bytes(needed));
        return Err(CommandError::new(FailureCode::Failed, message));
    }
    let pool = rayon::ThreadPoolBuilder::new().num_threads(1).build().map_err(CommandError::internal)?;
    options.lost.iter().try_for_each(|lost| on_result(pool.install(|| measure_round(options, *lost))?))
}

fn measure_round(options: &SecureOptions, lost: u8) -> Result<Value, CommandError> {
    let workers = usize::from(options.workers);
    let lost = (workers * usize::from(lost)).div_ceil(100);
    let round = SimulatedRound::new(workers, lost, options.parameters.get() as usize, options.bits)?;
    let (plain, seen) = measured(|| Ok(round.plain()))?;
    let expected = match options.bits {
        IntegerWidth::Narrow => round.narrow_mean()?,
        IntegerWidth::Wide => seen,
    };
    let (masked, found) = measured(|| round.masked())?;
    if found != expected {
        return Err(CommandError::internal(
            "the mean of masked updates differs from the mean of the same updates without masks",
        ));
    }
    Ok(json!({
        "workers": workers, "parameters": options.parameters.get(), "lost": lost,
        "bits": if matches!(options.bits, IntegerWidth::Narrow) { 32 } else { 64 },
        "client_seconds": masked.client, "helper_seconds": masked.helper,
        "coordinator_seconds": masked.coordinator, "client_bytes": masked.client_bytes,
        "helper_bytes": masked.helper_bytes, "peak_bytes": masked.peak,
        "plain_client_seconds": plain.client, "plain_coordinator_seconds": plain.coordinator,
        "plain_client_bytes": plain.client_bytes, "plain_peak_bytes": plain.peak,
    }))
}

/// Cost of a round. Client and helper figures are per worker, in seconds and bytes.
#[derive(Debug, Default)]
struct RoundCost {
    client: f64,
    helper: f64,
    coordinator: f64,
    client_bytes: usize,
    helper_bytes: usize,
    peak: Option<u64>,
}

/// Digest of the mean update of a round.
type MeanDigest = blake3::Hash;

fn measured(
    round: impl FnOnce() -> Result<(RoundCost, MeanDigest), CommandError>,
) -> Result<(RoundCost, MeanDigest), CommandError> {
    process::reset_peak_memory();
    let (cost, sum) = round()?;
    Ok((RoundCost { peak: process::peak_memory(std::process::id()), ..cost }, sum))
}

/// Runs `work` and adds its CPU seconds to `spent`.
fn timed<T>(spent: &mut f64, work: impl FnOnce() -> T) -> T {
    let now = platform::system::own_cpu_seconds;
    let started = now();
    let done = work();
    *spent += now() - started;
    done
}

/// A simulated round in which some workers drop out before uploading.
struct SimulatedRound {
    group: MaskingGroup,
    /// CPU seconds that a worker needs to verify the members of the masking group.
    checking: f64,
    present: Vec<usize>,
    shapes: [(&'static str, usize); 1],
    ring: IntegerEncoding,
    /// The update that every worker sends. Only the example counts differ between workers.
    update: Vec<f32>,
}

impl SimulatedRound {
    fn new(workers: usize, lost: usize, size: usize, bits: IntegerWidth) -> Result<Self, CommandError> {
        let weight = facts(workers).examples;
        let (width, ring) = match bits {
            IntegerWidth::Narrow => (
                WordWidth::Bits32,
                IntegerEncoding::Narrow(NarrowBounds { members: workers, range: LARGEST, weight }),
            ),
            IntegerWidth::Wide => (WordWidth::Bits64, IntegerEncoding::Wide),
        };
        let shapes = [("delta", size)];
        let terms = RoundParameters {
            run: RUN.to_owned(),
            round: 0,
            task: [0; 32],
            width,
            length: ring::encoded_length(&FOLDS, &shapes) as u64,
            min_updates: 2,
        };
        let introduce = |index: usize| {
            let WorkerKeys { name, mask_key, vouching_key, .. } = identity(index);
            KeyAnnouncement::new(RUN, &name, &mask_key, &vouching_key)
        };
        let members = (0..workers).map(introduce).collect();
        let mut checking = 0.0;
        let group =
            timed(&mut checking, || MaskingGroup::new(terms, members)).map_err(CommandError::internal)?;
        let silent: BTreeSet<usize> = (0..lost).map(|at| at * workers / lost).collect();
        let present = (0..workers).filter(|index| !silent.contains(index)).collect();
        let update = (0..size).map(|at| (at % 1_013) as f32 * 1e-4 - 0.05).collect();
        Ok(Self { group, checking, present, shapes, ring, update })
    }

    /// Aggregates the updates without masks.
    fn plain(&self) -> (RoundCost, MeanDigest) {
        let mut cost = RoundCost { client_bytes: size_of_val(&self.update[..]), ..RoundCost::default() };
        let mut accumulators = accumulators_of(FOLDS.to_vec(), &self.shapes);
        timed(&mut cost.client, || black_box(blake3::hash(bytemuck::cast_slice(&self.update))));
        for index in &self.present {
            timed(&mut cost.coordinator, || {
                coordinator::accumulate(&mut accumulators, &self.shapes, &self.update, &facts(*index));
            });
        }
        (cost, digest_by_parts(&mut accumulators[0]))
    }

    /// Computes the unmasked mean with the coarser 32-bit encoding.
    fn narrow_mean(&self) -> Result<MeanDigest, CommandError> {
        let mut sum = vec![0_i32; ring::encoded_length(&FOLDS, &self.shapes)];
        for index in &self.present {
            i32::combine(&mut sum, self.integers(*index)?.as_ref(), Sign::Plus);
        }
        let decoded = self.ring.decode(&FOLDS, &self.shapes, RingVector::Narrow(sum), self.present.len());
        Ok(digest(&decoded.map_err(CommandError::internal)?.0))
    }

    fn integers(&self, index: usize) -> Result<RingVector, CommandError> {
        let words = self.ring.encode(&FOLDS, &self.shapes, &self.update, &facts(index), Some(0.5));
        words.map_err(CommandError::internal)
    }

    /// Masks the updates, sums them and unmasks the sum.
    fn masked(mut self) -> Result<(RoundCost, MeanDigest), CommandError> {
        let mut cost = RoundCost::default();
        let mut uploads = MaskedUploads::default();
        let mut records = BTreeMap::new();
        for index in &self.present {
            let (words, sealed, record) = timed(&mut cost.client, || self.upload(*index))?;
            let integers: &[u8] = words.as_ref();
            cost.client_bytes = integers.len() + sealed.len();
            records.insert(*index, record);
            let name = self.group.name(*index);
            let added = timed(&mut cost.coordinator, || match words {
                RingVector::Narrow(words) => uploads.add_parts(&self.group, name, words, &sealed),
                RingVector::Wide(words) => uploads.add_parts(&self.group, name, words, &sealed),
            });
            added.map_err(CommandError::internal)?;
        }
        cost.client = cost.client / self.present.len() as f64 + self.checking;
        // Free the update, because a real coordinator does not hold it.
        self.update = Vec::new();
        let masks = self.open(&uploads, records, &mut cost)?;
        let decoded = timed(&mut cost.coordinator, || {
            let mut sum = uploads.into_sum();
            coordinator::unmask(&mut sum, &masks);
            self.ring.decode(&FOLDS, &self.shapes, sum, self.present.len())
        });
        Ok((cost, digest(&decoded.map_err(CommandError::internal)?.0)))
    }

    /// Builds a worker's upload. Returns the masked integers, the encrypted shares that follow them, and the
    /// worker's persistent record.
    fn upload(&self, index: usize) -> Result<(RingVector, Vec<u8>, ParticipantRecord), CommandError> {
        let mut words = self.integers(index)?;
        // A real worker computes this hash to recognise the update after a restart.
        black_box(blake3::hash(words.as_ref()));
        let mut worker = self.participant(index, ParticipantRecord::default());
        let secret = UploadSecret(key(index, 3));
        let masked = match worker.handle(ParticipantEvent::Trained { round: 0, task: [0; 32], secret }).pop()
        {
            Some(ParticipantAction::Upload { masked, .. }) => *masked,
            other => {
                return Err(CommandError::internal(format!(
                    "expected an upload from the worker, got: {other:?}"
                )));
            }
        };
        match &mut words {
            RingVector::Narrow(words) => masked.masks.apply(0, words),
            RingVector::Wide(words) => masked.masks.apply(0, words),
        }
        black_box(blake3::Hasher::new().update(words.as_ref()).update(&masked.sealed).finalize());
        Ok((words, masked.sealed, worker.record().clone()))
    }

    /// Creates a worker that has accepted the masking group, as it would after a restart.
    fn participant(&self, index: usize, record: ParticipantRecord) -> Participant {
        let owner = GroupPolicy { least: 3, keys: BTreeMap::new(), is_closed: false };
        let mut worker = Participant::new(identity(index), owner, record);
        worker.handle(ParticipantEvent::Members(Box::new(self.group.clone())));
        worker
    }

    /// Collects votes and shares from the remaining helpers. Returns the masks that must still be removed
    /// from the sum.
    fn open(
        &self,
        uploads: &MaskedUploads,
        mut records: BTreeMap<usize, ParticipantRecord>,
        cost: &mut RoundCost,
    ) -> Result<Masks, CommandError> {
        let salts = uploads.salts();
        let parts = uploads.parts(&self.group);
        let begin = || UnmaskingPhase::new(self.group.clone(), uploads.receipts().clone()).map_err(too_few);
        let closing = timed(&mut cost.coordinator, || {
            let misfit = uploads.find_mask_mismatch(&self.group);
            misfit.map_or_else(begin, |misfit| Err(CommandError::internal(misfit.reason)))
        });
        let mut closing = closing?;
        let helping = self.group.helper_indices();
        let there = (0..helping.len()).filter(|helper| records.contains_key(&helping[*helper]));
        let mut steps: VecDeque<Step> =
            there.clone().flat_map(|helper| closing.handle(News::Joined(helper))).collect();
        let helpers = there.count();
        let mut helped = 0.0;
        while let Some(step) = steps.pop_front() {
            let (helper, event) = match step {
                Step::AskVote(helper) => (helper, ParticipantEvent::Close { round: 0, salts: salts.clone() }),
                Step::AskShares { helper, votes } => {
                    let sealed = timed(&mut cost.coordinator, || bundle(&self.group, helper, &parts));
                    cost.helper_bytes = sealed.len();
                    let set = salts.keys().copied().collect();
                    (
                        helper,
                        ParticipantEvent::Open { round: 0, opening: ShareRequest { set, votes, sealed } },
                    )
                }
                Step::Unmask(masks) => {
                    cost.helper = helped / helpers as f64;
                    return Ok(masks);
                }
                other => {
                    return Err(CommandError::internal(format!("unmasking failed: {other:?}")));
                }
            };
            let record = records.entry(helping[helper]).or_default();
            let answer = timed(&mut helped, || {
                let mut worker = self.participant(helping[helper], record.clone());
                let answer = worker.handle(event).pop();
                *record = worker.record().clone();
                answer
            });
            let news = match answer {
                Some(ParticipantAction::Vote { signature, .. }) => News::Voted { helper, signature },
                Some(ParticipantAction::Reveal { shares, .. }) => {
                    cost.helper_bytes += shares.len();
                    News::Revealed { helper, shares }
                }
                other => {
                    return Err(CommandError::internal(format!(
                        "expected a vote or shares from the helper, got: {other:?}"
                    )));
                }
            };
            steps.extend(timed(&mut cost.coordinator, || closing.handle(news)));
        }
        Err(too_few("the remaining workers cannot unmask the sum"))
    }
}

fn too_few(why: impl std::fmt::Display) -> CommandError {
    CommandError::new(
        FailureCode::Failed,
        format!("too few workers are left, choose a smaller `--lost`: {why}"),
    )
}

fn key(index: usize, purpose: u8) -> [u8; 32] {
    let mut key = [purpose; 32];
    // Key clamping discards the lowest bits, so put the index further in.
    key[8..16].copy_from_slice(&(index as u64).to_le_bytes());
    key
}

fn identity(index: usize) -> WorkerKeys {
    WorkerKeys {
        name: format!("w{index:04}"),
        mask_key: MaskKey::new(key(index, 1)),
        vouching_key: WorkerSigningKey::new(&key(index, 2)),
        federation: FederationSecret([9; 32]),
    }
}

fn facts(index: usize) -> UploadMetadata {
    UploadMetadata { examples: 100 + index as u64, steps: 1, lr: 0.1 }
}

fn digest(means: &Vectors) -> MeanDigest {
    blake3::hash(bytemuck::cast_slice(&means[FOLDS[0].into]))
}

/// Computes the digest of the mean block by block, without holding the whole mean in memory. The coordinator
/// updates its model in the same way.
fn digest_by_parts(accumulator: &mut Accumulator) -> MeanDigest {
    let mut hasher = blake3::Hasher::new();
    let (sum, unit) = accumulator.drain().unwrap_or_default();
    for sum in sum.chunks_mut(1 << 16) {
        let mut mean = vec![0.0; sum.len()];
        drain_into(&mut mean, sum, unit);
        hasher.update(bytemuck::cast_slice(&mean));
    }
    hasher.finalize()
}
