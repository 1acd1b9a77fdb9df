//! Compares the rows that a question selects, such as a quartile, with all other selected rows.

use std::collections::BTreeMap;

use super::{
    AnalysedPart, Audit, Figure, SiteLimits,
    figure::FigureKind,
    row_set::{RowSet, SelectedRows},
    selection::SelectedTable,
};
use crate::AnalysisError;

/// What an [`Audit`] keeps to compare such rows.
#[derive(Debug, Clone, Default)]
pub(super) struct AskedSets {
    /// The columns that a complete row needs, by the name of the analysis.
    required: BTreeMap<String, Option<Vec<String>>>,
    sets: Vec<SelectedRows>,
}

impl AskedSets {
    pub(super) fn new(table: &SelectedTable, parts: &[AnalysedPart]) -> Self {
        let required =
            |part: &AnalysedPart| table.named(part, "", RowSet::new(0, &mut [].into_iter())).required;
        Self {
            required: parts.iter().map(|part| (part.name.clone(), required(part))).collect(),
            sets: Vec::new(),
        }
    }
}

impl Audit {
    /// Adds the subsets that a question selects, unless one differs slightly from other selected rows. Returns whether
    /// `figures` has any, so that the site must also compare them with earlier runs.
    pub fn add_asked_sets(&mut self, figures: &[Figure], limits: &SiteLimits) -> Result<bool, AnalysisError> {
        let mut has_any = false;
        for figure in figures {
            let (FigureKind::Subset(Some((_, members))), Some(required)) =
                (&figure.kind, figure.asked_by.as_ref().and_then(|name| self.asked.required.get(name)))
            else {
                continue;
            };
            has_any = true;
            let rows =
                RowSet::new(self.table_rows, &mut members.iter().map(|&row| self.positions[row as usize]));
            let set =
                SelectedRows { name: figure.name.clone(), required: required.clone(), rows, group: None };
            let others = || self.sets.iter().chain(&self.asked.sets);
            if others().any(|other| *other == set) {
                continue;
            }
            let difference = |other: &SelectedRows| {
                Figure::new(
                    format!("rows by which the {} differ from the {}", set.name, other.name),
                    set.rows.difference(&other.rows).count(self.people.as_deref(), limits.rules.min_count),
                    FigureKind::Difference { by_missing_values: set.required != other.required },
                )
            };
            limits.check_all(&others().map(difference).collect::<Vec<_>>(), self.people.is_some())?;
            self.asked.sets.push(set);
        }
        Ok(has_any)
    }

    /// Returns an audit of only the subsets that questions have selected. The run's other rows were compared with earlier
    /// runs before its first answer, perhaps by pooled counts.
    #[must_use]
    pub fn asked_only(&self) -> Self {
        let mut audit = Self::default();
        audit.sets.clone_from(&self.asked.sets);
        audit.people.clone_from(&self.people);
        audit.left_out.clone_from(&self.left_out);
        audit
    }
}
