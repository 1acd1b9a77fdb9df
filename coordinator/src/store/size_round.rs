//! The size round of a masked analysis, for sites whose limits apply to the pooled counts.
//!
//! The first question stays stored. A marker among its vectors asks the sites for their counts instead, and every later
//! question carries the totals.

use super::RunRecord;
use proto::analysis::{COUNTS_PEOPLE, DIFFERENCE_REQUEST, SIZE_REQUEST};
use spec::PlannedAnalysis;

/// Makes the first round a size round, which may also pool the differences from earlier runs. Call this once, when the members
/// are fixed. Without the round, each site applies its limits to its own rows.
pub(crate) fn request_sizes(record: &mut RunRecord, has_differences: bool) {
    // Only an exact analysis has this vector. It is empty, so the marker can share its blob.
    let Some(&empty) = record.vectors.get(COUNTS_PEOPLE) else { return };
    if !record.spec.pipeline().is_masked() {
        return;
    }
    let layout = match PlannedAnalysis::new(&record.spec).and_then(|plan| plan.size_layout(&record.spec)) {
        Ok(layout) => layout,
        Err(error) => return tracing::warn!(%error, "counts cannot be pooled"),
    };
    record.analysis.get_or_insert_default().answer_length = layout.words()
        + if has_differences { analyses::disclosure::earlier_runs::DIFFERENCE_WORDS } else { 0 };
    for marker in [SIZE_REQUEST].into_iter().chain(has_differences.then_some(DIFFERENCE_REQUEST)) {
        record.lengths.insert(marker.to_owned(), record.length_of(COUNTS_PEOPLE));
        record.vectors.insert(marker.to_owned(), empty);
    }
}
