//! Decides what the operator learns about the records that a site leaves out or truncates.

use super::results::ResultRecorder;
use super::{
    JobError,
    description::Contents,
    gateway::{Checked, JobPermit, PendingDisclosure},
};
use crate::disclosures::DisclosureKind;
use analyses::disclosure::Figure;
use proto::current::LeftOutRows;
use proto::current::{RecordReport, worker_message::Body};
use spec::schema::SchemaContent;
use spec::{ExternalModel, RunSpec, pretrained::protocol::RecordCounts};
use training::Train;

/// Returns whether a worker reports the counts of this run.
pub(crate) fn is_reported(spec: &RunSpec, hides_failures: bool) -> bool {
    let model = spec.external().and_then(ExternalModel::fine_tuning);
    // A run's own template could turn the counts into a query on the text.
    model.is_some_and(|model| model.chat_template.is_none())
        && !hides_failures
        && !spec.pipeline().hides_site_metrics()
}

/// Releases the counts that are due before a round. `is_first` is whether this process has not trained the run yet.
pub(crate) fn release_due(
    trainer: Option<&mut dyn Train>,
    results: &mut ResultRecorder,
    permit: &JobPermit,
    is_first: bool,
) -> Result<Option<Checked<Body>>, JobError> {
    match trainer {
        Some(trainer) if is_first && is_reported(permit.plan.spec(), permit.hides_failures()) => {
            release(trainer, permit)
        }
        Some(trainer) => release_rows(trainer, results, permit),
        None => Ok(None),
    }
}

/// Releases the counts that the policy allows. A withheld count looks like a count of zero.
fn release(trainer: &mut dyn Train, permit: &JobPermit) -> Result<Option<Checked<Body>>, JobError> {
    let Some(RecordCounts { used, dropped, truncated }) = trainer.record_counts(permit.plan.spec()) else {
        return Ok(None);
    };
    let allows = |count: u64| count == 0 || permit.allows(&Figure::total("records", count));
    let dropped = if allows(dropped) { dropped } else { 0 };
    let truncated = if allows(truncated) && allows(used.saturating_sub(truncated)) { truncated } else { 0 };
    if dropped == 0 && truncated == 0 {
        return Ok(None);
    }
    let counts = [("training records", used), ("dropped records", dropped), ("truncated records", truncated)];
    let counts = counts.into_iter().filter(|(_, count)| *count > 0);
    let text: Vec<String> = counts.clone().map(|(label, count)| format!("{count} {label}")).collect();
    let contents = Contents::new(counts.map(|(label, count)| Figure::total(label, count)).collect());
    let disclosure = PendingDisclosure::text(DisclosureKind::StepCounts, &text.join(", "));
    let report =
        RecordReport { run: permit.run.to_string(), used, dropped, truncated, ..RecordReport::default() };
    permit.release_blocking(Body::Records(report), disclosure, contents).map(Some)
}

/// Returns whether a worker reports the rows that it leaves out of a table.
pub(crate) fn reports_rows(spec: &RunSpec, hides_failures: bool) -> bool {
    let is_table =
        spec.data.schema.as_ref().is_none_or(|schema| matches!(schema.content(), SchemaContent::Table(_)));
    let is_built_in =
        spec.external().is_none() && !spec.pipeline().is_analysis() && !spec.pipeline().is_gossip();
    is_table && is_built_in && !hides_failures && !spec.pipeline().hides_site_metrics()
}

/// Keeps a table's row counts for the owner. Releases them if they are new, rows are left out, and the policy allows every
/// count. The total would reveal a single withheld count, and counts of rows may describe too few people.
fn release_rows(
    trainer: &mut dyn Train,
    results: &mut ResultRecorder,
    permit: &JobPermit,
) -> Result<Option<Checked<Body>>, JobError> {
    let spec = permit.plan.spec();
    let Some(rows) = trainer.row_tally(spec) else { return Ok(None) };
    let earlier = results.record_rows(&permit.run, &rows);
    let lacks_rows = !rows.left_out.is_empty() || rows.read.is_some_and(|read| read != rows.explained());
    let is_news = earlier.map_or(lacks_rows, |earlier| earlier != rows);
    let parts = rows.left_out.iter().map(|part| ("rows left out", part.rows));
    let counts: Vec<_> = parts
        .chain([("training rows", rows.used), ("held-out rows", rows.held_out)])
        .filter(|(_, count)| *count > 0)
        .collect();
    let figures: Vec<Figure> = counts.iter().map(|(label, count)| Figure::total(*label, *count)).collect();
    if !is_news
        || !reports_rows(spec, permit.hides_failures())
        || permit.counts_people()
        || permit.check(&figures).is_err()
    {
        return Ok(None);
    }
    let text: Vec<String> = counts.iter().map(|(label, count)| format!("{count} {label}")).collect();
    let disclosure = PendingDisclosure::text(DisclosureKind::StepCounts, &text.join(", "));
    let left_out = rows.left_out.into_iter().map(|part| LeftOutRows {
        code: part.code,
        column: part.column,
        rows: part.rows,
    });
    let report = RecordReport {
        run: permit.run.to_string(),
        used: rows.used,
        read: rows.read.unwrap_or(0),
        held_out: rows.held_out,
        left_out: left_out.collect(),
        ..RecordReport::default()
    };
    permit.release_blocking(Body::Records(report), disclosure, Contents::new(figures)).map(Some)
}
