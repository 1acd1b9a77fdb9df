//! The size round of a masked analysis, for sites whose limits apply to the pooled counts.
//!
//! The first question stays stored. A marker among its vectors asks the sites for their counts instead, and every later
//! question carries the totals.

use super::RunRecord;
use proto::{
    DIFFERENCE_REQUEST, EXTENDED_STUDIES, POOLS_DIFFERENCES,
    analysis::{COUNTS_PEOPLE, POOLED_LIMITS, SIZE_REQUEST, STUDIES},
};
use spec::PlannedAnalysis;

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
    let outdated = members().find(|member| !has_capability(member, EXTENDED_STUDIES));
    let is_wanted = members().any(|member| has_capability(member, POOLS_DIFFERENCES));
    if let Some(worker) = outdated.filter(|_| is_wanted) {
        tracing::warn!(
            worker,
            "differences from earlier runs cannot be pooled until this worker is upgraded"
        );
    }
    let has_differences = is_wanted && outdated.is_none();
    record.analysis.get_or_insert_default().answer_length = layout.words()
        + if has_differences { analyses::disclosure::earlier_runs::DIFFERENCE_WORDS } else { 0 };
    for marker in [SIZE_REQUEST].into_iter().chain(has_differences.then_some(DIFFERENCE_REQUEST)) {
        record.lengths.insert(marker.to_owned(), record.length_of(COUNTS_PEOPLE));
        record.vectors.insert(marker.to_owned(), empty);
    }
}
