//! Sets of a table's rows, and the record of those that earlier runs selected.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    CountScope, SiteLimits,
    earlier_runs::{
        ComparedRows, Releases, RunComparison, SmallDifference, item_keys, pooled_difference_refusal,
    },
    is_small,
};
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

    /// Returns the set without the rows at these positions.
    pub(super) fn without(mut self, positions: &[usize]) -> Self {
        for &row in positions.iter().filter(|row| **row < self.table_rows) {
            self.words[row / 64] &= !(1 << (row % 64));
        }
        self
    }

    pub(super) fn members(&self) -> impl Iterator<Item = usize> {
        let filled = self.words.iter().enumerate().filter(|(_, word)| **word != 0);
        filled.flat_map(|(index, _)| 64 * index..64 * (index + 1)).filter(|row| self.contains(*row))
    }

    pub(super) fn table_rows(&self) -> usize {
        self.table_rows
    }

    pub(super) fn contains(&self, row: usize) -> bool {
        self.words.get(row / 64).is_some_and(|word| word >> (row % 64) & 1 == 1)
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.words.iter().zip(&other.words).any(|(a, b)| a & b != 0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// Counts the people in the set. Counting may stop at `limit`.
    pub(super) fn count(&self, people: Option<&[u64]>, limit: u64) -> u64 {
        let Some(people) = people else {
            return self.words.iter().map(|word| u64::from(word.count_ones())).sum();
        };
        let mut seen = BTreeSet::new();
        self.members()
            .filter_map(|row| people.get(row))
            .filter(|person| seen.insert(**person))
            .take(limit as usize)
            .count() as u64
    }
}

/// A cohort, a group of `by`, a level of a derived variable, an indicator or an interaction cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SelectedRows {
    pub(super) name: String,
    /// The columns that a row needs to be complete. `None` for the rows that the filters keep, complete or not.
    pub(super) required: Option<Vec<String>>,
    pub(super) rows: RowSet,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) group: Option<Group>,
}

/// Identifies a group of `by` in every run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Group {
    /// A hash of the column's name and the value.
    pub(super) key: u64,
    /// The people in the analysis's other groups. `None` if the checks within the run have covered that difference.
    pub(super) others: Option<u64>,
}

impl SelectedRows {
    fn group_key(&self) -> Option<u64> {
        self.group.map(|group| group.key)
    }

    /// Returns whether the set is compared with all others, and not only with the same group in other runs.
    ///
    /// A small set was accepted for its pooled size, and is close to every other small set. Likewise, a group that has
    /// nearly all of this site's rows is close to its own cohort.
    fn is_distinct(&self, people: Option<&[u64]>, limits: &SiteLimits) -> bool {
        let minimum = limits.rules.min_count;
        let is_nearly_all = self.group.and_then(|group| group.others).is_some_and(|others| others < minimum);
        self.rows.count(people, minimum) >= minimum
            && (!is_nearly_all || limits.counts == CountScope::PooledAcrossRuns)
    }

    /// Returns whether these are the same rows as `other`, and need at least its columns.
    fn extends(&self, other: &Self) -> bool {
        let required = self.required.as_ref().zip(other.required.as_ref());
        self.rows == other.rows
            && required.is_some_and(|(own, other)| other.iter().all(|name| own.contains(name)))
    }
}

/// The rows that earlier runs with expressions or groups selected from one data set. It must stay at the site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CohortHistory(Vec<Entry>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    run: String,
    /// Tells apart runs to which different coordinators gave one id.
    expressions: u64,
    set: SelectedRows,
    #[serde(default, skip_serializing_if = "Releases::is_empty")]
    releases: Releases,
    /// The positions of the rows that the site had left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    left_out: Vec<usize>,
}

/// A set of the present run, with its place in a [`CohortHistory`].
struct Candidate<'a> {
    set: &'a SelectedRows,
    item: u64,
    is_distinct: bool,
    /// The index of its own entry.
    known: Option<usize>,
    /// The index of an entry whose rows it repeats.
    repeated: Option<usize>,
}

impl CohortHistory {
    fn candidates<'a>(&self, audit: &'a super::Audit, limits: &SiteLimits) -> Vec<Candidate<'a>> {
        let is_pooled = limits.counts == CountScope::PooledAcrossRuns;
        let implicit = audit.implicit_sets.iter().filter(|set| is_pooled || set.group.is_some());
        let sets: Vec<&SelectedRows> = audit.sets.iter().chain(implicit).collect();
        let keys = item_keys(sets.iter().map(|set| set.name.as_str()));
        let candidate = |(set, item): (&'a SelectedRows, u64)| {
            let is_distinct = set.is_distinct(audit.people.as_deref(), limits);
            let find = |matches: &dyn Fn(&Entry) -> bool| self.0.iter().position(matches);
            let is_same = |entry: &Entry| entry.set.rows == set.rows && entry.set.required == set.required;
            let known = find(&|entry| is_same(entry) && entry.set.group_key() == set.group_key());
            // A meta-analysis repeats the rows of its model, and also requires the column of centres.
            let is_extended = |entry: &Entry| !entry.releases.is_empty() && set.extends(&entry.set);
            let repeated = known
                .or_else(|| find(&|entry| is_distinct && is_same(entry)))
                .or_else(|| find(&|entry| is_distinct && is_extended(entry)));
            (is_distinct || set.group.is_some()).then_some(Candidate {
                set,
                item,
                is_distinct,
                known,
                repeated,
            })
        };
        sets.into_iter().zip(keys).filter_map(candidate).collect()
    }

    /// Adds the rows that a run selects, unless they differ slightly from those of another run. `expressions` is a hash
    /// of the run's expressions.
    pub fn add(
        &mut self,
        run: &str,
        expressions: u64,
        audit: &super::Audit,
        limits: &SiteLimits,
    ) -> Result<(), AnalysisError> {
        self.add_compared(run, expressions, audit, limits, &mut RunComparison::local())
    }

    /// Like [`Self::add`], but `comparison` decides whether the other sites' people count towards a difference.
    pub fn add_compared(
        &mut self,
        run: &str,
        expressions: u64,
        audit: &super::Audit,
        limits: &SiteLimits,
        comparison: &mut RunComparison,
    ) -> Result<(), AnalysisError> {
        let (minimum, people) = (limits.rules.min_count, audit.people.as_deref());
        let unit = if people.is_some() { "people" } else { "rows" };
        let sets = self.candidates(audit, limits);
        let overlapping =
            self.0.iter().filter(|entry| sets.iter().any(|own| own.set.rows.overlaps(&entry.set.rows)));
        let overlapping_runs: BTreeSet<&str> = overlapping.map(|entry| entry.run.as_str()).collect();
        for entry in self.0.iter().filter(|entry| entry.run != run || entry.expressions != expressions) {
            let earlier = &entry.set;
            let was_distinct = earlier.group.is_none() || earlier.is_distinct(people, limits);
            // Subtracting the results of different people reveals nothing, however few they are.
            let is_same_group = |set: &SelectedRows| {
                set.group.is_some()
                    && set.group_key() == earlier.group_key()
                    && (set.rows.overlaps(&earlier.rows)
                        || (set.rows.is_empty() || earlier.rows.is_empty())
                            && overlapping_runs.contains(entry.run.as_str()))
            };
            for &Candidate { set, item, is_distinct, repeated, .. } in &sets {
                let by_missing_values = set.required != earlier.required;
                let rows = ComparedRows { item, repeats: repeated.map(|index| &self.0[index].releases) };
                if set.rows.table_rows != earlier.rows.table_rows
                    || set.required.is_some() != earlier.required.is_some()
                    || !(is_distinct && was_distinct || is_same_group(set))
                    || !limits.comparison.covers(by_missing_values)
                    || !comparison.compares(rows, &entry.releases)
                {
                    continue;
                }
                let difference =
                    set.rows.difference(&earlier.rows).without(&audit.left_out).without(&entry.left_out);
                let count = difference.count(people, comparison.count_limit(minimum));
                let verdict =
                    comparison.compare(rows, &entry.releases, "", count, is_small(count, minimum), minimum);
                verdict.map_err(|rule| {
                    AnalysisError::Disclosure(match rule {
                        SmallDifference::Pooled => {
                            let columns = by_missing_values.then(|| audit.incomplete_columns(&difference));
                            let what = format!("the {}{}", set.name, columns.unwrap_or_default());
                            pooled_difference_refusal(&what, &entry.run, minimum, unit, by_missing_values)
                        }
                        SmallDifference::AtSite => format!(
                            "the {} differ from the {} in the earlier run `{}` by fewer than {minimum} {unit} at this site, \
                             and comparing the results would reveal them: use the earlier definition, or ask the site's \
                             owner about `{}`{}",
                            set.name,
                            earlier.name,
                            entry.run,
                            super::limits::comparison_key(by_missing_values),
                            limits.counts.local_difference_hint()
                        ),
                    })
                })?;
            }
        }
        for Candidate { set, item, known, .. } in sets {
            match known {
                Some(index) => comparison.add_release(item, &mut self.0[index].releases),
                None => self.0.push(Entry {
                    run: run.to_owned(),
                    expressions,
                    set: set.clone(),
                    releases: comparison.first_release(item),
                    left_out: audit.left_out.clone(),
                }),
            }
        }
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
