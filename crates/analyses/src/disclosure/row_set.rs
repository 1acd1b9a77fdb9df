//! Sets of a table's rows, and the record of those that earlier runs selected.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{SiteLimits, is_small};
use crate::AnalysisError;

/// The most sets, and the most rows of all their tables, that a [`CohortHistory`] keeps.
const REMEMBERED_SETS: usize = 1_024;
const REMEMBERED_ROWS: usize = 1 << 26;

/// One bit for each row of a table before any filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowSet {
    table_rows: usize,
    words: Vec<u64>,
}

impl RowSet {
    pub(super) fn new(table_rows: usize, members: &mut dyn Iterator<Item = usize>) -> Self {
        let mut words = vec![0; table_rows.div_ceil(64)];
        for row in members {
            words[row / 64] |= 1 << (row % 64);
        }
        Self { table_rows, words }
    }

    /// Returns the rows that are in exactly one of the sets.
    pub(super) fn difference(&self, other: &Self) -> Self {
        Self { words: self.words.iter().zip(&other.words).map(|(a, b)| a ^ b).collect(), ..*self }
    }

    /// Counts the people in the set. Counting may stop at `limit`.
    pub(super) fn count(&self, people: Option<&[u64]>, limit: u64) -> u64 {
        let Some(people) = people else {
            return self.words.iter().map(|word| u64::from(word.count_ones())).sum();
        };
        let mut seen = BTreeSet::new();
        let members = people
            .iter()
            .enumerate()
            .filter(|(row, _)| self.words.get(row / 64).is_some_and(|word| word >> (row % 64) & 1 == 1));
        members.filter(|(_, person)| seen.insert(**person)).take(limit as usize).count() as u64
    }
}

/// A cohort, a level of a derived variable, an indicator or an interaction cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SelectedRows {
    pub(super) name: String,
    /// The columns that a row needs to be complete. `None` for the rows that the filters keep, complete or not.
    pub(super) required: Option<Vec<String>>,
    pub(super) rows: RowSet,
}

/// The rows that earlier runs with expressions selected from one data set. It must stay at the site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CohortHistory(Vec<Entry>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    run: String,
    /// Tells apart runs to which different coordinators gave one id.
    expressions: u64,
    set: SelectedRows,
}

impl CohortHistory {
    /// Adds the rows that a run selects, unless they differ slightly from those of another run. `expressions` is a hash
    /// of the run's expressions.
    pub fn add(
        &mut self,
        run: &str,
        expressions: u64,
        audit: &super::Audit,
        limits: &SiteLimits,
    ) -> Result<(), AnalysisError> {
        let (minimum, people) = (limits.rules.min_count, audit.people.as_deref());
        // A smaller set was accepted for its pooled size, and is close to every other small set.
        let is_new = |set: &&SelectedRows| {
            set.rows.count(people, minimum) >= minimum
                && !self
                    .0
                    .iter()
                    .any(|entry| entry.set.rows == set.rows && entry.set.required == set.required)
        };
        let new: Vec<&SelectedRows> = audit.sets.iter().filter(is_new).collect();
        for entry in self.0.iter().filter(|entry| entry.run != run || entry.expressions != expressions) {
            let earlier = &entry.set;
            for set in &new {
                let by_missing_values = set.required != earlier.required;
                if set.rows.table_rows == earlier.rows.table_rows
                    && set.required.is_some() == earlier.required.is_some()
                    && limits.comparison.covers(by_missing_values)
                    && is_small(set.rows.difference(&earlier.rows).count(people, minimum), minimum)
                {
                    return Err(AnalysisError::Disclosure(format!(
                        "the {} differ from the {} in the earlier run `{}` by fewer than {minimum} {} at this site, and \
                         comparing the results would reveal them: use the earlier definition, or ask the site's owner \
                         about `{}`",
                        set.name,
                        earlier.name,
                        entry.run,
                        if people.is_some() { "people" } else { "rows" },
                        super::limits::comparison_key(by_missing_values)
                    )));
                }
            }
        }
        self.0.extend(new.into_iter().map(|set| Entry {
            run: run.to_owned(),
            expressions,
            set: set.clone(),
        }));
        let mut rows = 0;
        let fits = |entry: &&Entry| {
            let has_room = rows < REMEMBERED_ROWS;
            rows += entry.set.rows.table_rows;
            has_room
        };
        let kept = self.0.iter().rev().take(REMEMBERED_SETS).take_while(fits).count();
        self.0.drain(..self.0.len() - kept);
        Ok(())
    }
}
