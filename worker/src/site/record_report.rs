//! Decides what the operator learns about the records that a pretrained model leaves out or truncates.

use super::{
    JobError,
    description::Contents,
    gateway::{Checked, JobPermit, PendingDisclosure},
};
use crate::disclosures::DisclosureKind;
use analyses::disclosure::Figure;
use proto::current::{RecordReport, worker_message::Body};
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

/// Releases the counts that the policy allows. A withheld count cannot be told from a count of zero.
pub(crate) fn release(
    trainer: &mut dyn Train,
    permit: &JobPermit,
) -> Result<Option<Checked<Body>>, JobError> {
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
    let report = RecordReport { run: permit.run.to_string(), used, dropped, truncated };
    permit.release_blocking(Body::Records(report), disclosure, contents).map(Some)
}
