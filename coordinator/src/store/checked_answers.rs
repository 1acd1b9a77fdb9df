//! Falls back to plain answers in an analysis that has workers of an earlier release.

use super::RunRecord;
use causes::Code;
use proto::{
    analysis::{BLOCK_PREFIX, pack},
    digest::Digest,
};
use spec::PlannedAnalysis;

/// Removes the marker that asks for counts of undeclared values, if the `outdated` members cannot add them. Call this
/// when the members are fixed, or on a copy of the record for one worker.
pub(crate) fn allow_outdated_members(record: &mut RunRecord, outdated: &[String]) {
    if !outdated.is_empty() && remove_marker(record, analyses::study::checked::FIRST_MARKER).is_some() {
        record.analysis.get_or_insert_default().note_outdated(Code::NotChecked, outdated);
    }
}

/// Makes a meta-analysis fit its models from sums, if the `outdated` members cannot fit them alone. Call this when the
/// members are fixed.
pub(crate) fn allow_summed_fits(record: &mut RunRecord, outdated: &[String]) {
    if !outdated.is_empty() {
        remove_marker(record, analyses::study::combined::LOCAL_FITS_MARKER);
    }
}

/// Removes the last block of the first question. Returns `None` if that is not `marker`.
fn remove_marker(record: &mut RunRecord, marker: &[u8]) -> Option<()> {
    let marker = Digest::hash_vector(&pack(marker));
    let block =
        record.vectors.iter().find(|(name, digest)| name.starts_with(BLOCK_PREFIX) && **digest == marker);
    let block = block?.0.clone();
    let plan = PlannedAnalysis::new(&record.spec).ok()?;
    let mut question = plan.analysis.start().question;
    question.blocks.pop();
    let length = plan.analysis.answer_length(&question).ok()?;
    record.vectors.remove(&block);
    record.lengths.remove(&block);
    record.analysis.get_or_insert_default().answer_length = length;
    Some(())
}
