//! The rounds in which the sites of an exact analysis apply their disclosure rules, before any of them sends a sum.
//!
//! The first question stays stored, and markers among its vectors ask for something else. A masked run has a size round if a
//! site pools its counts, and then a round of agreement. If a site leaves out rows in the latter, both are repeated.

use super::RunRecord;
use algorithms::Vectors;
use analyses::disclosure::CountTable;
use proto::analysis::{
    AGREEMENT_REQUEST, CELL_REQUEST, COUNTS_PEOPLE, DIFFERENCE_REQUEST, POOLED_COUNTS, SIZE_REQUEST, pack,
};
use spec::{PlannedAnalysis, SpecError};

/// A round before the first sums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScreeningRound {
    Sizes,
    Agreement,
}

impl ScreeningRound {
    pub(super) fn marker(self) -> &'static str {
        match self {
            Self::Sizes => SIZE_REQUEST,
            Self::Agreement => AGREEMENT_REQUEST,
        }
    }

    /// Returns the record's open round, if that is one.
    pub(super) fn current(record: &RunRecord) -> Option<Self> {
        [Self::Sizes, Self::Agreement].into_iter().find(|round| record.vectors.contains_key(round.marker()))
    }

    pub(super) fn answer_length(
        self,
        record: &RunRecord,
        plan: &PlannedAnalysis,
    ) -> Result<usize, SpecError> {
        if self == Self::Agreement {
            return Ok(1);
        }
        let has = |marker: &str| usize::from(record.vectors.contains_key(marker));
        Ok(plan.size_layout(&record.spec)?.words()
            + has(DIFFERENCE_REQUEST) * (1 + has(CELL_REQUEST)) * CountTable::WORDS)
    }

    /// Returns the round that follows this one, unless the sums do, and the vectors that it adds to the first question.
    pub(super) fn next(self, record: &RunRecord, server: &Vectors, sum: &[i64]) -> (Option<Self>, Vectors) {
        let has = |marker: &str| record.vectors.contains_key(marker);
        let mut vectors: Vectors = [DIFFERENCE_REQUEST, CELL_REQUEST]
            .into_iter()
            .filter(|marker| has(marker))
            .map(|marker| (marker.to_owned(), pack(&[])))
            .collect();
        let next = match (self, server.get(POOLED_COUNTS)) {
            (Self::Sizes, _) => {
                let round = (has(DIFFERENCE_REQUEST) && has(CELL_REQUEST)).then_some(record.round as i64);
                let totals: Vec<u8> = sum.iter().copied().chain(round).flat_map(i64::to_le_bytes).collect();
                vectors.insert(POOLED_COUNTS.to_owned(), pack(&totals));
                Some(Self::Agreement)
            }
            (Self::Agreement, Some(_)) if sum != [0] => Some(Self::Sizes),
            (Self::Agreement, totals) => {
                vectors.extend(totals.map(|totals| (POOLED_COUNTS.to_owned(), totals.clone())));
                None
            }
        };
        vectors.extend(next.map(|round| (round.marker().to_owned(), pack(&[]))));
        (next, vectors)
    }
}

/// Puts the screening before the first round of an exact masked analysis. Call this once, when the members are fixed.
/// Without `has_sizes`, each site applies its limits to its own rows.
pub(crate) fn request_screening(record: &mut RunRecord, has_sizes: bool, has_differences: bool) {
    // Only an exact analysis has this vector. It is empty, so the markers can share its blob.
    let Some(&empty) = record.vectors.get(COUNTS_PEOPLE) else { return };
    if !record.spec.pipeline().is_masked() || record.members.is_empty() {
        return;
    }
    let mark = |record: &mut RunRecord, marker: &str| {
        record.lengths.insert(marker.to_owned(), record.length_of(COUNTS_PEOPLE));
        record.vectors.insert(marker.to_owned(), empty);
    };
    if has_differences {
        mark(record, DIFFERENCE_REQUEST);
    }
    let sizes = |record: &RunRecord| {
        let length = PlannedAnalysis::new(&record.spec)
            .and_then(|plan| ScreeningRound::Sizes.answer_length(record, &plan));
        length.inspect_err(|error| tracing::warn!(%error, "counts cannot be pooled")).ok()
    };
    let (round, length) = match has_sizes.then(|| sizes(record)).flatten() {
        Some(length) => (ScreeningRound::Sizes, length),
        None => (ScreeningRound::Agreement, 1),
    };
    record.analysis.get_or_insert_default().answer_length = length;
    mark(record, round.marker());
}
