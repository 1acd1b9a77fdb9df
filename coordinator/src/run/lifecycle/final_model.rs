//! Refers to the vectors of a run's model file, and announces the model of a finished run to its sites.

use crate::{
    fleet::Fleet,
    run::messages::vector_ref,
    store::{RunRecord, SHARED_REPORT, StoredRunState},
};
use algorithms::MODEL;
use proto::{
    digest::Digest,
    model::{BUFFERS, CONSTANTS, FileParts, ModelParts},
    v1::{CoordinatorMessage, VectorRef, coordinator_message::Body},
};
use summary::ResultSummary;

/// Builds a reference to a stored vector.
pub(crate) fn reference(name: &str, digest: Digest, length: u64) -> VectorRef {
    VectorRef { name: name.to_owned(), digest: digest.0.to_vec(), length, encoded: None }
}

/// Returns references to the model's buffers and constants, where it has them.
pub(crate) fn buffers_and_constants(record: &RunRecord) -> [Option<VectorRef>; 2] {
    let buffers = record.vectors.get(BUFFERS);
    let constants = record.file.as_ref().and_then(|file| {
        let bytes = file.parts.constants.iter().filter_map(|constant| constant.bytes().ok()).sum::<usize>();
        Some(reference(CONSTANTS, file.constants?, bytes.div_ceil(4) as u64))
    });
    [buffers.map(|digest| reference(BUFFERS, *digest, record.length_of(BUFFERS))), constants]
}

/// Returns the layout of the constants and tied tensors.
pub(crate) fn file_parts(record: &RunRecord) -> FileParts {
    record.file.as_ref().map_or_default(|file| file.parts.clone())
}

/// Sends the final model, or what `share_result` selects, to a member of a finished run, if the worker keeps models. Returns whether it was sent.
/// The caller must send `Abandon` afterwards.
pub(crate) fn announce(
    fleet: &Fleet,
    record: &RunRecord,
    worker: &str,
    summary: Option<&ResultSummary>,
) -> bool {
    let is_finished =
        matches!(record.state, StoredRunState::Finished { .. } | StoredRunState::Exhausted { .. });
    let took_part = record.members.contains(worker) || record.committed.contains_key(worker);
    let is_shared = spec::project::shares_result(&record.spec);
    // The other vectors of an analysis derive from raw sums, or describe single sites.
    let is_analysis = record.spec.pipeline().is_analysis();
    let has_model = if is_analysis {
        is_shared && record.vectors.contains_key(SHARED_REPORT)
    } else {
        record.has_model()
    };
    if !(is_finished && has_model && took_part && fleet.receives_final_models(worker)) {
        return false;
    }
    // Without `share_result`, the approval has announced the last round.
    let selected = record.as_of_selected_round().filter(|selected| selected.round != record.round);
    let summary = summary.map_or_else(String::new, |summary| {
        if selected.is_some() && (!is_shared || summary.lacks_best_round()) {
            summary.clone().for_other_model().for_sites()
        } else {
            summary.for_sites()
        }
        .to_json()
    });
    let record = selected.as_ref().filter(|_| is_shared).unwrap_or(record);
    let [buffers, constants] = buffers_and_constants(record);
    let parts =
        ModelParts { tensors: record.tensors.clone(), file: file_parts(record), ..ModelParts::default() };
    let vector = if is_analysis {
        reference(MODEL, record.vectors[SHARED_REPORT], record.length_of(SHARED_REPORT))
    } else {
        vector_ref(record, MODEL, record.vectors[MODEL])
    };
    let model = proto::v1::FinalModel {
        summary,
        run: record.id.clone(),
        round: record.round.checked_sub(1),
        committed: record.committed.get(worker).copied(),
        parts: Some((&parts).into()),
        model: Some(vector),
        buffers,
        constants,
    };
    fleet.send(worker, CoordinatorMessage { body: Some(Body::FinalModel(model)) });
    true
}
