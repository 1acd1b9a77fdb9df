//! Schema negotiation for data that only workers know: decides which runs need it, and merges the answers.

use crate::{
    aggregation::shared_run::SharedRun,
    run::{RunContext, actor::RunActor, lifecycle::persistence::retry_on_full_disk, memory, messages},
    store::{RunRecord, SiteComparison, StoredRunState, begin_analysis, begin_run, summaries},
};
use causes::{Code, Note, PublicMessage};
use proto::{
    alert::AlertKind,
    event::RunEvent,
    model::{InitialModelData, ModelParts},
    secure::introduction_message,
    v1::{RunAlert, SumRequest, coordinator_message::Body},
};
use spec::{
    RunSpec, SpecError,
    schema::{
        Schema,
        masked::{self, MaskedNegotiation, NegotiationStep, SCHEMA_ROUND},
        merge::{COMPARED_SITES_MAX, compares_newcomers, negotiate_for_run, unused_key_notes},
        negotiation::Negotiation,
        placeholder_label,
    },
};
use std::{collections::BTreeMap, sync::Arc};

/// Returns a new record for a run that has not started, or `None` if the record stays. The new record has no
/// model if all workers with the data can describe it. If one cannot, the model is built from the
/// coordinator's view of the data, or an alert explains why that failed.
pub(crate) async fn fresh_record(
    parts: &RunContext,
    shared: &SharedRun,
    record: &RunRecord,
) -> Option<Result<RunRecord, RunAlert>> {
    let RunRecord { spec, state, round, is_given, number, .. } = record;
    let is_new = *state == StoredRunState::Active {} && *round == 0;
    if !is_new || *is_given || !spec.asks_for_schema() || spec.pipeline().is_analysis() {
        return None;
    }
    match (parts.fleet.needs_schema_negotiation(spec), record.has_model()) {
        (Some(true), true) => {
            let history = record.history.clone();
            let signature = record.signature.clone();
            Some(Ok(RunRecord { history, signature, ..RunRecord::accepted(*number, spec.clone()) }))
        }
        (Some(false), false) => {
            let built = retry_on_full_disk(parts, shared, || with_model(parts, record.clone())).await?;
            Some(built.map_err(|why| {
                let detail = format!("only workers that describe their data can take part, because {why}");
                RunAlert::new(AlertKind::ModelUnavailable, "", detail, "")
            }))
        }
        _ => None,
    }
}

fn failure(reason: impl std::fmt::Display) -> PublicMessage {
    PublicMessage::new(Code::RunFailed, reason)
}

/// Builds the run's model on the coordinator and stores it in the record.
async fn with_model(parts: &RunContext, mut record: RunRecord) -> Result<RunRecord, PublicMessage> {
    let context = parts.clone();
    let made = tokio::task::spawn_blocking(move || {
        let own = memory::open_model(&context, &record.spec)?;
        let parts = ModelParts { tensors: own.tensors, ..ModelParts::default() };
        let first = InitialModelData { parts, weights: own.initial, ..InitialModelData::default() };
        begin_run(context.store.blobs(), &mut record, first).map_err(failure)?;
        Ok(record)
    });
    made.await.map_err(failure)?
}

fn masked_step(actor: &RunActor) -> Option<&MaskedNegotiation> {
    actor
        .machine
        .schema_negotiation()
        .filter(|step| step.is_masked_step())
        .and(actor.masked_schema.as_deref())
}

/// Returns the request before the first round: for initial weights, a description, or the masked sums of one.
pub(crate) fn request(actor: &RunActor) -> Body {
    let Some(asked) = masked_step(actor).map(MaskedNegotiation::request) else {
        return Body::Model(messages::first_request(&actor.shared));
    };
    let run = actor.shared.id.clone();
    let keys = asked.nonces.keys().filter_map(|site| actor.record.secure.as_ref()?.introductions.get(site));
    let members = keys.map(|keys| introduction_message(&run, keys)).collect();
    Body::SumScores(SumRequest {
        run,
        round: SCHEMA_ROUND,
        plan: serde_json::json!(asked).to_string(),
        members,
    })
}

/// Merges the workers' `answers` into one schema, or into the next masked step.
pub(crate) fn step(
    actor: &RunActor,
    answers: BTreeMap<String, String>,
) -> impl Future<Output = Result<NegotiationStep, PublicMessage>> + use<> {
    let (spec, state) = (actor.record.spec.clone(), masked_step(actor).cloned());
    let refusal =
        actor.machine.schema_negotiation().and_then(|step| step.refusal()).filter(|_| state.is_some());
    let refusal =
        refusal.map(|(site, why)| format!("site `{site}` did not add the masked sums of its columns: {why}"));
    let merge = move || {
        let step = match (refusal, state) {
            (Some(refusal), _) => return Err(failure(refusal)),
            (None, Some(state)) => {
                return state.advance(&spec, &answers).map_err(|why| {
                    failure(format!("the sites' data `{}` has no schema: {}", spec.data.name, why.join("; ")))
                });
            }
            (None, None) if masked::is_needed(&spec) => MaskedNegotiation::start(&spec, answers),
            (None, None) => negotiate_for_run(&spec, answers).map(NegotiationStep::Done),
        };
        step.map_err(|why| {
            failure(format!("the sites' data `{}` do not fit together: {}", spec.data.name, why.join("; ")))
        })
    };
    async { tokio::task::spawn_blocking(merge).await.map_err(failure)? }
}

/// Returns the record with a negotiated schema and its model, and notes for the operator. `kept` has the workers' answers.
pub(crate) async fn adopt(
    parts: &RunContext,
    record: &RunRecord,
    Negotiation { schema, mut notes }: Negotiation,
    kept: BTreeMap<String, String>,
) -> Result<(RunRecord, Vec<Note>), PublicMessage> {
    let founders = kept.keys().cloned().collect();
    let mut record = record.clone();
    record.history.founders = founders;
    if compares_newcomers(&record.spec, &schema) {
        let sites = record.history.founders.clone();
        record.history.comparison = Some(SiteComparison { sites, predicts: record.spec.data.predicts });
        let (store, run) = (Arc::clone(&parts.store), record.id.clone());
        let save = move || {
            let mut first = kept.iter().take(COMPARED_SITES_MAX);
            first.try_for_each(|(site, text)| summaries::save_description(&store, &run, site, text))
        };
        tokio::task::spawn_blocking(save).await.map_err(failure)?.map_err(failure)?;
    }
    notes.extend(unused_key_notes(&record.spec, &schema));
    record.alerts = mismatch_alert(&notes).into_iter().collect();
    adopt_schema(&mut record.spec, schema, &Note::render_all(&notes)).map_err(failure)?;
    // The schema now holds this setting.
    record.spec.data.predicts = None;
    if record.spec.pipeline().is_analysis() {
        let (store, warnings) = (Arc::clone(&parts.store), notes.clone());
        let begin = move || begin_analysis(store.blobs(), &mut record, &warnings).map(|()| record);
        let begun = tokio::task::spawn_blocking(begin).await.map_err(failure)?;
        return Ok((begun.map_err(failure)?, notes));
    }
    // Other scales fit the same model, but other categories do not.
    let keeps_model = record.has_model() && !spec::surveyed_values::is_needed(&record.spec);
    Ok((if keeps_model { record } else { with_model(parts, record).await? }, notes))
}

/// Returns the log event for a schema that these sites have agreed on.
pub(crate) fn event(schema: &Schema, sites: Vec<String>, notes: &[Note]) -> RunEvent {
    let columns = schema.columns();
    let predicts = schema.predicts().to_owned();
    let is_analysis = predicts == placeholder_label().name;
    let (inputs, classes) =
        if is_analysis { (columns, Vec::new()) } else { (schema.inputs(), schema.classes()) };
    RunEvent::SchemaAgreed {
        sites,
        columns,
        inputs,
        predicts,
        classes,
        notes: Note::render_all(notes),
        typed_notes: notes.to_vec(),
    }
}

/// Returns the alert that keeps a difference between the sites' data in the run's status.
pub(super) fn mismatch_alert(notes: &[Note]) -> Option<RunAlert> {
    let mut differences = notes.iter().filter(|note| note.is(Code::SiteDifference));
    let detail = differences.next()?.text();
    let remedy = differences.next().map_or("", |_| "`starling run watch` lists further differences");
    Some(RunAlert::new(AlertKind::DataMismatch, "", detail, remedy))
}

/// Puts a negotiated schema into a run file. `notes` are those of the negotiation.
///
/// # Errors
/// Fails if the run does not fit the schema.
pub fn adopt_schema(spec: &mut RunSpec, schema: Schema, notes: &[String]) -> Result<(), SpecError> {
    spec.data.schema = Some(schema);
    let explaining = if spec.pipeline().is_analysis() { notes } else { &[] };
    spec.check().map_err(|error| error.with_notes(explaining))
}
