//! Finds a level or a count in which two analyses differ by only a few people, although their cohorts differ by more.
//!
//! A regression gives the sums of each level, and a summary counts each category and the missing values. Refusing such a
//! difference would refuse most sensitivity analyses, so the site only warns its owner.
//!
//! An analysis is stored as its rows and the size of each cell. The present run shows which cell each common row is in, so
//! the difference follows without a set of rows for each level.

use std::collections::{BTreeMap, BTreeSet};

use algorithms::seed::hash_name;
use serde::{Deserialize, Serialize};

use super::{
    AnalysedPart, Audit, SiteLimits,
    cells::{CellCounts, Cells},
    is_small,
    row_set::RowSet,
};
use crate::{Column, Columns, count::Count, people::People, settings::quoted_list};

/// The most analyses, rows of all their tables, and cells that a [`LevelHistory`] keeps.
const REMEMBERED: usize = 64;
const REMEMBERED_ROWS: usize = 1 << 26;
const REMEMBERED_CELLS: usize = 1 << 18;

/// The present run at one site.
#[derive(Debug)]
pub struct AnalysedRun<'a> {
    /// The run's id.
    pub id: &'a str,
    /// The agreed columns.
    pub columns: &'a [Column],
    /// The rows that the filters keep.
    pub rows: &'a Columns,
    /// The audit of those rows.
    pub audit: &'a Audit,
    /// The text of the run's filters.
    pub filters: String,
    /// The definition of each derived variable.
    pub derived: BTreeMap<String, String>,
    /// Whether the result shows only totals over all sites.
    pub is_masked: bool,
}

/// The cells of the earlier analyses of one data set, oldest first. It must stay at the site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelHistory(Vec<Entry>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    run: String,
    basis: Basis,
    /// By [`Cells::id`].
    counts: BTreeMap<u64, CellCounts>,
    curve: Option<Curve>,
}

/// The rows of an analysis, and how they were chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Basis {
    rows: RowSet,
    /// Hashes of the filters, and of the columns that a complete row needs.
    filters: u64,
    required: u64,
    is_masked: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Curve {
    time: String,
    by: Option<String>,
    /// Whether any group is small at this site, so that the pooled result may leave it out.
    has_small_groups: bool,
}

/// One analysis of the present run.
struct Present<'a> {
    run: &'a AnalysedRun<'a>,
    basis: Basis,
    /// The position of each kept row in the table.
    positions: &'a [usize],
    minimum: u64,
}

impl Present<'_> {
    fn has_same_table(&self, earlier: &Basis) -> bool {
        self.basis.rows.table_rows() == earlier.rows.table_rows()
    }

    /// Returns whether any cell differs from that of an earlier analysis by a small number of people.
    fn differs_slightly(&self, cells: &Cells, own: &CellCounts, earlier: &Entry) -> bool {
        let (basis, minimum) = (&earlier.basis, self.minimum);
        let Some(before) = earlier.counts.get(&cells.id) else { return false };
        let has_same_definition =
            (self.basis.filters, self.basis.required) == (basis.filters, basis.required);
        // Equal counts under one definition also cover a table that was only sorted.
        let is_repeat = own.sizes == before.sizes && (has_same_definition || self.basis.rows == basis.rows);
        if is_repeat || own.is_checked && before.is_checked {
            return false;
        }
        let keys = own.sizes.keys().chain(before.sizes.keys().filter(|key| !own.sizes.contains_key(key)));
        let close: Vec<(u64, Count, Count)> = keys
            .map(|&key| (key, own.size(key), before.size(key)))
            .filter(|(_, now, then)| now.people().abs_diff(then.people()) < minimum)
            .collect();
        if close.is_empty() {
            return false;
        }
        if !self.has_same_table(basis) {
            // Positions no longer identify rows, and unrelated cohorts often have similar counts.
            let most_rows = self.run.rows.people.iter().flat_map(People::rows).map(<[u32]>::len);
            let most_rows = most_rows.max().unwrap_or(1) as u64;
            return has_same_definition
                && close.iter().any(|(_, now, then)| {
                    let rows = now.rows().abs_diff(then.rows());
                    is_small(rows, minimum)
                        || (1..=most_rows * now.people().abs_diff(then.people())).contains(&rows)
                });
        }
        if !self.basis.rows.overlaps(&basis.rows) {
            return false;
        }
        let is_common = |row: usize| basis.rows.contains(self.positions[row]);
        let common = cells.count(self.run.rows, &is_common);
        let unchanged = self.run.audit.people.as_deref().map(|people| {
            let changed = self.basis.rows.difference(&basis.rows);
            let changed = (0..people.len()).filter(|&position| changed.contains(position));
            let changed: BTreeSet<u64> = changed.map(|position| people[position]).collect();
            cells.count(self.run.rows, &|row| !changed.contains(&people[self.positions[row]]))
        });
        close.into_iter().any(|(key, now, then)| {
            let both = common.size(key);
            let rows = then.rows().abs_diff(both.rows()) + now.rows() - both.rows();
            // This is exact unless a person has rows in several cells, and otherwise an upper bound.
            let people = unchanged.as_ref().map_or(rows, |unchanged| {
                (then.people() + now.people()).saturating_sub(both.people() + unchanged.size(key).people())
            });
            // Subtracting the results of different people reveals nothing, however few they are.
            let is_related = both.rows() > 0 || now.rows() == 0 || then.rows() == 0;
            is_related && is_small(rows.min(people), minimum)
        })
    }

    /// Returns the `by` of whichever curve may leave out a few people that the other curve includes.
    fn omitted_groups<'c>(&self, own: &'c Curve, earlier: &'c Entry) -> Option<&'c str> {
        let other = earlier.curve.as_ref().filter(|other| other.time == own.time && other.by != own.by)?;
        let by = [own, other].into_iter().find(|curve| curve.has_small_groups)?.by.as_deref();
        let changed = || self.basis.rows.difference(&earlier.basis.rows);
        by.filter(|_| {
            self.has_same_table(&earlier.basis)
                && changed().count(self.run.audit.people.as_deref(), self.minimum) < self.minimum
        })
    }
}

impl Basis {
    fn new(run: &AnalysedRun, part: &AnalysedPart, positions: &[usize]) -> Self {
        let mut used = (0..positions.len()).filter(|&row| part.is_used[row]).map(|row| positions[row]);
        let required =
            part.required.iter().map(|&column| hash_name(&run.columns[column].name.to_lowercase()));
        Self {
            rows: RowSet::new(run.audit.is_kept.len(), &mut used),
            filters: hash_name(&format!("{}\n{}", run.filters, part.layout.filters)),
            required: required.fold(0, u64::wrapping_add),
            is_masked: run.is_masked,
        }
    }
}

impl Curve {
    fn new(run: &AnalysedRun, part: &AnalysedPart, minimum: u64) -> Option<Self> {
        let (time, by) = (part.layout.time?, part.layout.by);
        let has_small_groups = by.is_some_and(|by| {
            let group = |row: usize| part.is_used[row].then(|| run.rows.values()[by].get(row) as usize);
            let sizes = run.rows.count_classes(run.columns[by].levels().len(), group);
            sizes.into_iter().any(|size| size.is_small(minimum))
        });
        let name = |column: usize| run.columns[column].name.clone();
        Some(Self { time: name(time), by: by.map(name), has_small_groups })
    }
}

impl LevelHistory {
    /// Adds the analyses of a run. Returns the warnings for the site's owner, which must not leave the site.
    pub fn add(&mut self, run: &AnalysedRun, limits: &SiteLimits) -> Vec<String> {
        let (minimum, is_kept) = (limits.rules.min_count, &run.audit.is_kept);
        let positions: Vec<usize> = (0..is_kept.len()).filter(|&position| is_kept[position]).collect();
        let first_own = self.0.len();
        // The columns with a small difference, by the index of the other analysis.
        let mut found: BTreeMap<usize, BTreeSet<&str>> = BTreeMap::new();
        let mut omitted = None;
        for part in run.audit.parts() {
            let basis = Basis::new(run, part, &positions);
            let present = Present { run, basis, positions: &positions, minimum };
            let basis = &present.basis;
            let is_compared = |other: &Basis| {
                minimum > 1
                    && limits
                        .comparison
                        .covers(other.filters == basis.filters && other.required != basis.required)
            };
            let compared = || self.0.iter().enumerate().rev().filter(|(_, other)| is_compared(&other.basis));
            // What another run has already released needs no second warning.
            let repeated = || {
                self.0.iter().filter(|other| {
                    other.run != run.id
                        && other.basis.rows == basis.rows
                        && other.basis.is_masked == basis.is_masked
                })
            };
            let (mut counts, mut stored) = (BTreeMap::new(), 0);
            for cells in Cells::for_part(run, part) {
                let own = cells.count(run.rows, &|_| true);
                if !repeated().any(|other| other.counts.get(&cells.id) == Some(&own))
                    && let Some((index, _)) =
                        compared().find(|(_, other)| present.differs_slightly(&cells, &own, other))
                {
                    found.entry(index).or_default().insert(&run.columns[cells.column].name);
                }
                if stored + own.sizes.len() <= REMEMBERED_CELLS {
                    stored += own.sizes.len();
                    counts.insert(cells.id, own);
                }
            }
            let curve = Curve::new(run, part, minimum);
            if let Some(own) = curve.as_ref().filter(|_| repeated().all(|other| other.curve != curve)) {
                let mut all = self.0.iter().enumerate().rev().filter(|_| limits.comparison.covers(false));
                omitted = omitted.or_else(|| {
                    all.find_map(|(index, other)| {
                        Some((index, present.omitted_groups(own, other)?.to_owned()))
                    })
                });
            }
            if !self
                .0
                .iter()
                .any(|other| (&other.basis, &other.counts, &other.curve) == (basis, &counts, &curve))
            {
                self.0.push(Entry { run: run.id.to_owned(), basis: present.basis, counts, curve });
            }
        }
        let warnings = Warnings { entries: &self.0, first_own, run, minimum };
        let texts = [warnings.levels(&found), omitted.map(|(index, by)| warnings.curves(index, &by))];
        self.drop_oldest();
        texts.into_iter().flatten().collect()
    }

    fn drop_oldest(&mut self) {
        let (mut rows, mut cells) = (0, 0);
        let fits = |entry: &&Entry| {
            let has_room = rows < REMEMBERED_ROWS && cells < REMEMBERED_CELLS;
            rows += entry.basis.rows.table_rows();
            cells += entry.counts.values().map(|counts| counts.sizes.len()).sum::<usize>();
            has_room
        };
        let kept = self.0.iter().rev().take(REMEMBERED).take_while(fits).count();
        self.0.drain(..self.0.len() - kept);
    }
}

/// Words the findings of one run.
struct Warnings<'a> {
    entries: &'a [Entry],
    /// The index of the first entry that the run has added.
    first_own: usize,
    run: &'a AnalysedRun<'a>,
    minimum: u64,
}

impl Warnings<'_> {
    fn few(&self) -> String {
        let unit = if self.run.audit.people.is_some() { "people" } else { "rows" };
        format!("fewer than {} of this site's {unit}", self.minimum)
    }

    fn pair(&self, index: usize) -> String {
        if index < self.first_own {
            format!("this run and the earlier run `{}`", self.entries[index].run)
        } else {
            "two analyses of this run".to_owned()
        }
    }

    fn levels(&self, found: &BTreeMap<usize, BTreeSet<&str>>) -> Option<String> {
        let (&index, _) = found.range(..self.first_own).next_back().or(found.last_key_value())?;
        let other = &self.entries[index];
        let (mut columns, mut runs) = (BTreeSet::new(), BTreeSet::new());
        for (&at, names) in found {
            if self.entries[at].run == other.run {
                columns.extend(names.iter().copied());
            } else {
                runs.insert(self.entries[at].run.as_str());
            }
        }
        let is_changed = other.basis.rows.table_rows() != self.run.audit.is_kept.len();
        Some(format!(
            "{} differ by {} in a level or a count of {}{}. Comparing the results can reveal them{}.{} {NEXT_STEP}",
            self.pair(index),
            self.few(),
            quoted_list(&columns),
            if is_changed { " (a net change, since the table has changed)" } else { "" },
            if self.run.is_masked || other.basis.is_masked {
                ", unless the other sites add enough to that difference, which this site cannot see"
            } else {
                ""
            },
            if runs.is_empty() {
                String::new()
            } else {
                format!(" Other columns differ as little from an analysis of {}.", quoted_list(&runs))
            }
        ))
    }

    fn curves(&self, index: usize, by: &str) -> String {
        format!(
            "{} have survival curves with and without `by = \"{by}\"`, and a group has {}. If it is also small over all \
             sites, one result leaves it out, and comparing the curves reveals its times. {NEXT_STEP}",
            self.pair(index),
            self.few(),
        )
    }
}

/// The end of each warning about two results.
const NEXT_STEP: &str = "Ask the analyst not to share both results. With `policy.runs = \"approved\"`, you can refuse \
                             such a run before it starts";
