//! The size of a round's uploads and downloads.
//!
//! The coordinator accepts uploads of exactly this size, the simulator reports it, and `starling run check` predicts
//! it. As in `metrics.jsonl`, only payloads count. Message headers, TLS and the votes of a secure round do not.

use super::masked::words_per_integer;
use crate::store::RunRecord;
use algorithms::{Algorithm, MODEL, compress::UploadCodec, fold::UPLOADS_MAX, initial_server_state};
use masks::{GroupSizes, UploadTrailer};
use proto::{
    analysis::PACKING_BYTES,
    digest::Digest,
    secure::{RING, width_of},
};
use spec::{
    PlannedAnalysis, SpecError,
    plan::{RunKind, RunPlan},
};
use std::{collections::BTreeMap, sync::Arc};

const WORD_BYTES: u64 = 4;

/// The payload bytes of one worker in one round without faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoundTraffic {
    upload: u64,
    first_download: u64,
    download: u64,
    is_upper_bound: bool,
}

impl RoundTraffic {
    /// Computes the traffic for a model with these `tensors` and a cohort of `members`. An analysis has no tensors.
    ///
    /// # Errors
    /// Fails for a decentralised run, an analysis without a schema, a masking group of an unsupported size, or a key that
    /// matches no tensor.
    pub fn new(plan: &RunPlan, tensors: &[(String, Vec<usize>)], members: usize) -> Result<Self, SpecError> {
        let spec = plan.spec();
        let length = tensors.iter().map(|(_, shape)| shape.iter().product::<usize>()).sum();
        match plan.kind() {
            RunKind::Training(algorithm) => {
                let algorithm = algorithm.as_ref();
                let wire = wire_lengths(plan, spec.packing(algorithm, tensors)?.as_ref(), length);
                let model = spec.download.map_or(length, |format| format.words(length).min(length));
                Ok(Self {
                    upload: upload_bytes(plan, wire.iter().map(|(_, words)| words).sum(), members)?,
                    first_download: (length + initial_state_words(algorithm, length)) as u64 * WORD_BYTES,
                    download: (model + state_words(algorithm, length)) as u64 * WORD_BYTES,
                    is_upper_bound: algorithm.packed().is_some(),
                })
            }
            RunKind::Analysis(_) => {
                let limits = PlannedAnalysis::new(spec)?.analysis.limits();
                let words = limits.answer_words * words_per_integer(width_of(spec));
                // A question has a body, and at most one block for each earlier round.
                let download = (limits.question_bytes + PACKING_BYTES * limits.rounds as usize) as u64;
                let upload = upload_bytes(plan, words, members)?;
                Ok(Self { upload, first_download: download, download, is_upper_bound: true })
            }
            RunKind::Evaluation => {
                let buffers = spec.external().map_or(0, spec::ExternalModel::buffer_scalars);
                let download = (length + buffers) as u64 * WORD_BYTES;
                Ok(Self { upload: 0, first_download: download, download, is_upper_bound: false })
            }
            _ => Err(SpecError::new("mode", "the traffic between peers depends on their topology")),
        }
    }

    /// Returns the bytes of one upload.
    pub fn upload(&self) -> u64 {
        self.upload
    }

    /// Returns the bytes that a worker downloads in round 0.
    pub fn first_download(&self) -> u64 {
        self.first_download
    }

    /// Returns the bytes that a worker downloads if it took part in the previous round.
    pub fn download(&self) -> u64 {
        self.download
    }

    /// Returns whether the sizes depend on the data, so that these are only limits.
    pub fn is_upper_bound(&self) -> bool {
        self.is_upper_bound
    }
}

/// Returns the names of an update's vectors on the wire, and their lengths in 4-byte words. Only training has updates.
pub(crate) fn wire_lengths(
    plan: &RunPlan,
    codec: Option<&UploadCodec>,
    length: usize,
) -> Vec<(&'static str, usize)> {
    let (spec, Some(algorithm)) = (plan.spec(), plan.algorithm()) else { return Vec::new() };
    if plan.pipeline().is_masked() {
        return vec![(
            RING,
            spec.ring_length(algorithm.as_ref(), length) * words_per_integer(width_of(spec)),
        )];
    }
    codec.map_or_else(|| spec.upload(algorithm.as_ref(), length), UploadCodec::wire_lengths)
}

/// Returns the bytes of an upload of `words` words. A masked one also carries encrypted shares for the other `members`.
pub(crate) fn upload_bytes(plan: &RunPlan, words: usize, members: usize) -> Result<u64, SpecError> {
    let values = words as u64 * WORD_BYTES;
    if !plan.pipeline().is_masked() {
        return Ok(values);
    }
    let sizes = GroupSizes::for_members(members).ok_or_else(|| {
        SpecError::new("secure", format!("the size of a round is {members}, expected 2 to {UPLOADS_MAX}"))
    })?;
    Ok(values + UploadTrailer::length_for_sizes(&sizes) as u64)
}

/// Returns the words of the algorithm's own vectors for a worker that took part in the previous round. The vectors that
/// are recalled for such a worker are the current ones.
fn state_words(algorithm: &dyn Algorithm, length: usize) -> usize {
    let recalled = algorithm.recalled().iter().map(|(name, _)| name);
    let recalled = recalled.filter(|name| **name != MODEL && !algorithm.down().contains(name));
    algorithm.down().iter().chain(recalled).map(|name| algorithm.length_of(name, length)).sum()
}

/// Returns the words of the algorithm's own vectors in round 0. Vectors that start out equal are downloaded once.
fn initial_state_words(algorithm: &dyn Algorithm, length: usize) -> usize {
    let state = initial_server_state(algorithm, Arc::new(vec![1.0, 2.0]));
    let mut distinct = vec![(state.get(MODEL), length)];
    for name in algorithm.down() {
        let vector = (state.get(*name), algorithm.length_of(name, length));
        if !distinct.contains(&vector) {
            distinct.push(vector);
        }
    }
    distinct[1..].iter().map(|(_, words)| words).sum()
}

/// Returns the bytes that a worker downloads for the record's open round. `committed` is the last round that included
/// its update.
pub fn download_bytes(plan: &RunPlan, record: &RunRecord, committed: Option<u64>) -> u64 {
    let vectors = assigned_vectors(plan, record, record.round, committed);
    let packed = plan.algorithm().and_then(|algorithm| algorithm.packed());
    let has_packed = vectors.iter().any(|(name, _)| Some(*name) == packed);
    let has_previous = committed.is_some_and(|round| round + 1 == record.round);
    let mut words = BTreeMap::new();
    for (name, digest) in vectors.into_iter().filter(|(name, _)| !(has_packed && *name == MODEL)) {
        let length = record.length_of(name);
        let encoding = record.encoding_of(digest).filter(|encoding| has_previous || encoding.base.is_none());
        words.insert(
            digest,
            encoding.map_or(length, |encoding| encoding.format.words(length as usize) as u64),
        );
    }
    words.values().sum::<u64>() * WORD_BYTES
}

/// Lists the vectors that an assignment names. `committed` is the last round that included the worker. Some algorithms
/// also send it the server vectors from that round.
pub(crate) fn assigned_vectors<'a>(
    plan: &RunPlan,
    record: &'a RunRecord,
    round: u64,
    committed: Option<u64>,
) -> Vec<(&'a str, Digest)> {
    let mut vectors = Vec::from_iter(record.model_of(round).map(|digest| (MODEL, digest)));
    if let Some(algorithm) = plan.algorithm() {
        let current = algorithm.down().iter().copied().chain(algorithm.packed());
        vectors.extend(current.filter_map(|name| Some((name, *record.vectors.get(name)?))));
        let earlier = committed.and_then(|round| record.recalled.get(&round));
        vectors.extend(
            algorithm.recalled().iter().filter_map(|(name, alias)| Some((*alias, *earlier?.get(*name)?))),
        );
    } else {
        let blocks = record.vectors.iter().filter(|(name, _)| proto::analysis::accompanies_question(name));
        vectors.extend(blocks.map(|(name, digest)| (name.as_str(), *digest)));
    }
    vectors
}
