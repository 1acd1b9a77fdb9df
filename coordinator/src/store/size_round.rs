//! The size round of a masked analysis, for sites whose limits apply to the pooled counts.
//!
//! The first question stays stored. A marker among its vectors asks the sites for their counts instead, and every later
//! question carries the totals.

use super::RunRecord;
use proto::{
    analysis::{COUNTS_PEOPLE, POOLED_LIMITS, SIZE_REQUEST, STUDIES},
    spec::PlannedAnalysis,
};

/// Makes the first round a size round if one member wants it and all can answer it. Call this once, when the members
/// are fixed. Without the round, each site applies its limits to its own rows.
pub(crate) fn request_sizes(record: &mut RunRecord, has_capability: &dyn Fn(&str, &str) -> bool) {
    // Only an exact analysis has this vector. It is empty, so the marker can share its blob.
    let Some(&empty) = record.vectors.get(COUNTS_PEOPLE) else { return };
    let members = || record.members.iter();
    if !record.spec.pipeline().is_masked() || !members().any(|member| has_capability(member, POOLED_LIMITS)) {
        return;
    }
    if let Some(worker) = members().find(|member| !has_capability(member, STUDIES)) {
        return tracing::warn!(worker, "counts cannot be pooled until this worker is upgraded");
    }
    let layout = match PlannedAnalysis::new(&record.spec).and_then(|plan| plan.size_layout(&record.spec)) {
        Ok(layout) => layout,
        Err(error) => return tracing::warn!(%error, "counts cannot be pooled"),
    };
    record.analysis.get_or_insert_default().answer_length = layout.words();
    record.lengths.insert(SIZE_REQUEST.to_owned(), record.length_of(COUNTS_PEOPLE));
    record.vectors.insert(SIZE_REQUEST.to_owned(), empty);
}
