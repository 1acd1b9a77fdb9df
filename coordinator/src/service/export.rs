//! Exports a run's model: its result, or its last or averaged weights, and the buffers and constants that belong in
//! its file.

use super::{
    best_round::record_at_best_round,
    download::{self, VectorDownload},
    submit::store_failed,
};
use crate::{
    access::Caller,
    fleet::RunHandle,
    run::{
        RunContext,
        lifecycle::final_model::{buffers_and_constants, file_parts, reference},
    },
    store::{RunRecord, Store, audit::AuditAction, describe_missing, read_run},
};
use algorithms::average::AveragingConfig;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use proto::{
    digest::Digest,
    model_file,
    v1::{self, ErrorCode, ExportHeader, ExportMessage, VectorRef, export_message::Body},
};
use std::sync::Arc;
use tonic::Status;

/// Name of the exported vector of an analysis.
const REPORT: &str = "report";

/// Streams the header and chunks of the vector that an operator requests.
pub(super) async fn export(
    parts: &RunContext,
    caller: &Caller,
    run: &RunHandle,
    request: v1::ExportRequest,
) -> Result<impl Stream<Item = Result<ExportMessage, Status>> + Send + use<>, Status> {
    let store = Arc::clone(&parts.store);
    let id = run.shared.id.clone();
    let record = tokio::task::spawn_blocking(move || read_run(&store, &id))
        .await
        .map_err(|error| ErrorCode::Store.status(error.to_string()))?
        .map_err(|error| ErrorCode::Store.status(error.to_string()))?
        .ok_or_else(|| ErrorCode::NotFound.status("the run is not in the store"))?;
    let wants_result = !request.last && request.average.is_empty() && spec::selects_result(&record.spec);
    let best = if request.best {
        Some(record_at_best_round(run, &record)?)
    } else {
        wants_result.then(|| record_at_best_round(run, &record).ok()).flatten()
    };
    let (record, best) = best.map_or((record, None), |(record, best)| (record, Some(best)));
    let sent = select_vector(&record, &request)?;
    let digest = Digest::from_bytes(&sent.digest).expect("the bytes come from a valid digest");
    let reader = parts.store.blobs().reader(digest).map_err(store_failed)?;
    let Some(reader) = reader else { return Err(explain_absence(&parts.store, &record.id, digest).await) };
    parts.access.audit(caller.note(AuditAction::Exported, run.shared.id.as_str())).await?;
    let offset = if request.digest == sent.digest { request.offset } else { 0 };
    let header = ExportHeader { best, ..export_header(&record, sent, request.average) };
    let header = stream::iter([Ok(Body::Header(header))]);
    let chunks = download::chunks(digest, VectorDownload::new(reader, offset, None)).map_ok(Body::Chunk);
    Ok(header.chain(chunks).map_ok(|body| ExportMessage { body: Some(body) }))
}

/// Explains why a vector has no file. If the run still refers to it, the file is lost. Otherwise a commit has
/// replaced it.
async fn explain_absence(store: &Arc<Store>, run: &str, digest: Digest) -> Status {
    let (reading, id) = (Arc::clone(store), run.to_owned());
    let record = match tokio::task::spawn_blocking(move || read_run(&reading, &id)).await {
        Ok(Ok(record)) => record,
        Ok(Err(error)) => return store_failed(error),
        Err(error) => return ErrorCode::Store.status(error.to_string()),
    };
    let record = record.as_ref().filter(|record| record.digests().contains(&digest));
    record.map_or_else(newer, |record| Status::data_loss(describe_missing(store.blobs(), record, digest)))
}

fn newer() -> Status {
    ErrorCode::NotFound.status("a newer model was committed just now; ask again")
}

/// Selects the vector that the request asks for.
fn select_vector(record: &RunRecord, request: &v1::ExportRequest) -> Result<VectorRef, Status> {
    if request.report || record.spec.pipeline().is_analysis() {
        return select_report(record, request);
    }
    if !request.vector.is_empty() {
        let mut others = buffers_and_constants(record).into_iter().flatten();
        return others.find(|vector| vector.digest == request.vector).ok_or_else(newer);
    }
    let model = |digest: &Digest| reference(algorithms::MODEL, *digest, record.length);
    if !record.has_model() {
        return Err(ErrorCode::State.status(record.why_no_model()));
    }
    if request.average.is_empty() {
        return Ok(model(&record.vectors[algorithms::MODEL]));
    }
    let kept = || record.spec.average.iter().flat_map(AveragingConfig::enabled);
    let Some((which, start)) = kept().find(|(which, _)| which.name() == request.average) else {
        let short: String = request.average.chars().take(80).collect();
        let names: Vec<&str> = kept().map(|(which, _)| which.name()).collect();
        let there = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        return Err(ErrorCode::NotFound.status(format!(
            "run `{}` keeps no average `{short}`; it keeps {there} (section `[average]` of its run file)",
            record.id
        )));
    };
    record.vectors.get(&which.vector()).map(model).ok_or_else(|| {
        ErrorCode::State.status(format!(
            "the average `{}` of run `{}` begins with round {start}; {} rounds are committed",
            request.average, record.id, record.round
        ))
    })
}

/// Selects the report of an analysis. Its other vectors derive from raw sums, so they are never exported.
fn select_report(record: &RunRecord, request: &v1::ExportRequest) -> Result<VectorRef, Status> {
    let problem = if !record.spec.pipeline().is_analysis() {
        "is not an analysis, so it has no report"
    } else if !request.report {
        "is an analysis, which has a report instead of weights; upgrade `starling` to export it"
    } else if record.analysis.as_ref().is_some_and(|progress| progress.is_complete) {
        return Ok(reference(REPORT, record.vectors[algorithms::MODEL], record.length_of(algorithms::MODEL)));
    } else {
        "has no result, because the analysis has not finished"
    };
    Err(ErrorCode::State.status(format!("run `{}` {problem}", record.id)))
}

fn export_header(record: &RunRecord, model: VectorRef, average: String) -> ExportHeader {
    if record.spec.pipeline().is_analysis() {
        let tensors = vec![(REPORT.to_owned(), vec![model.length as usize])];
        let header = model_file::describe(&record.id, &record.spec, &tensors, file_parts(record));
        return ExportHeader { round: record.round.checked_sub(1), model: Some(model), ..header };
    }
    let [buffers, constants] = buffers_and_constants(record);
    ExportHeader {
        round: record.round.checked_sub(1),
        model: Some(model),
        average,
        buffers,
        constants,
        ..model_file::describe(&record.id, &record.spec, &record.tensors, file_parts(record))
    }
}
