//! Builds the job messages for workers, which refer to the server vectors in a run's record.

use crate::{
    aggregation::{shared_run::SharedRun, traffic::assigned_vectors},
    store::RunRecord,
};
use algorithms::{MODEL, model_buffers::BUFFERS};
use proto::{
    digest::Digest,
    v1::{Assignment, CandidateRounds, EvaluationRequest, FirstWeightsRequest, VectorRef},
};

/// Builds the assignment of a round. `committed` is the last round that included the worker.
pub(super) fn assignment(
    shared: &SharedRun,
    record: &RunRecord,
    round: u64,
    committed: Option<u64>,
    remaining_ms: u64,
) -> Assignment {
    let vectors = assigned_vectors(&shared.plan, record, round, committed).into_iter();
    let privacy = record.privacy.as_ref().filter(|_| shared.spec.has_central_noise());
    Assignment {
        run: shared.id.clone(),
        round,
        spec: shared.spec_json.clone(),
        lr: shared.spec.lr(round),
        committed,
        vectors: vectors.map(|(name, digest)| vector_ref(record, name, digest)).collect(),
        remaining_ms,
        clip_norm: privacy.map(|state| state.norm.get()),
        begins_anew: record.resets_client_state(committed),
        together: Vec::new(),
        answer_length: record.analysis.as_ref().map_or(0, |progress| progress.answer_length as u64),
        buffer_hashes: spec::buffer_hashes(&shared.spec).map(Into::into).collect(),
        confirm: None,
        unnegotiated_spec: String::new(),
    }
}

/// Builds the request for initial weights, or for a description of the worker's data.
pub(super) fn first_request(shared: &SharedRun) -> FirstWeightsRequest {
    FirstWeightsRequest { run: shared.id.clone(), spec: shared.spec_json.clone() }
}

/// Builds the request to evaluate the newest model.
pub(super) fn evaluation_request(
    shared: &SharedRun,
    record: &RunRecord,
    worker: &str,
    round: u64,
) -> EvaluationRequest {
    // The stored selection is the one that a restart returns to.
    let selection = &record.selected.selection;
    let keeps_rounds = shared.spec.is_personalised() && spec::selects_result(&shared.spec);
    // If the algorithm has a compact form of the model, workers can download that instead.
    let packed = shared.plan.algorithm().and_then(|algorithm| algorithm.packed());
    let packed = packed.and_then(|name| Some(vector_ref(record, name, *record.vectors.get(name)?)));
    let buffers = record.vectors.get(BUFFERS);
    EvaluationRequest {
        run: shared.id.clone(),
        round,
        spec: shared.spec_json.clone(),
        model: Some(vector_ref(record, MODEL, record.vectors[MODEL])),
        packed,
        buffers: buffers.map(|digest| vector_ref(record, BUFFERS, *digest)),
        buffer_hashes: spec::buffer_hashes(&shared.spec).map(Into::into).collect(),
        committed: record.committed.get(worker).copied(),
        candidates: keeps_rounds.then(|| CandidateRounds {
            best: selection.best().map(|best| best.round),
            first_open: selection.next(),
        }),
    }
}

/// Builds the reference to a server vector. The newest model also refers to its compressed form, if it has one.
pub(super) fn vector_ref(record: &RunRecord, name: &str, digest: Digest) -> VectorRef {
    let length = record.length_of(name);
    let encoded = record.encoding_of(digest).map(|encoding| encoding.to_message(length));
    VectorRef { name: name.to_owned(), digest: digest.0.to_vec(), length, encoded }
}
