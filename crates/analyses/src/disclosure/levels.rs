//! Finds the cells in which two results differ by only a few people, although their cohorts differ by more.
//!
//! A regression gives the sums of each level, and a summary counts each category and the missing values. Such a cell is hidden
//! like a small count. If the sites pool their differences, the totals decide. Otherwise each site's own count does.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use algorithms::seed::{derive, hash_name};
use serde::{Deserialize, Serialize};

use super::{
    AnalysedPart, Audit, CountTable, SiteLimits,
    cell_differences::{Basis, ComparedCell, Gap, levels_to_hide},
    cells::{CellCounts, CellValue, Cells, ResultForm, ShownColumn},
    hidden::HiddenCells,
    is_small,
    summed_cells::SummedCell,
};
use crate::{Column, Columns};

/// The most analyses, rows of all their tables, and cells that a [`LevelHistory`] keeps.
const REMEMBERED: usize = 64;
const REMEMBERED_ROWS: usize = 1 << 26;
const REMEMBERED_CELLS: usize = 1 << 18;
/// Two analyses that differ by fewer than this many times the minimum rarely have a level without a small difference.
const FEW_MINIMUMS: u64 = 4;
/// To avoid hidden cells, a site leaves out at most one in this many rows.
const ROWS_PER_LEFT_OUT: usize = 20;

/// The fewest levels that a model hides. It also gives the variance between its levels, which is a second equation for them.
const HIDDEN_TERMS: usize = 3;

/// The present run at one site.
#[derive(Debug)]
pub struct AnalysedRun<'a> {
    /// The run's id.
    pub id: &'a str,
    /// Identifies the run and its file at every site.
    pub key: u64,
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
    /// The sites of a masked run, once they are known.
    pub sites: &'a [String],
    /// Whether the result shows this site's own sums.
    pub exposes_site: bool,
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
    /// Whether the result lacks the counts of missing values that a summary has.
    #[serde(default)]
    is_model: bool,
    /// The results with these rows and cells. An earlier release has stored none.
    #[serde(default)]
    releases: Vec<Release>,
    /// The sets of rows whose sums the result gives. An earlier release has stored none.
    #[serde(default)]
    sums: Vec<SummedCell>,
}

/// One result of an [`Entry`]. Its sets hold [`Cells::unique_key`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Release {
    run: String,
    /// Identifies the analysis and its run at every site.
    id: u64,
    /// Hashes of the names of the sites. It is empty for a run without masks.
    sites: BTreeSet<u64>,
    exposes_site: bool,
    hidden: BTreeSet<u64>,
    /// It is `None` unless all sites have pooled their differences.
    scarce: Option<ScarceCells>,
}

/// The cells that are small at one or more sites, and those that are empty at one or more.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ScarceCells {
    small: BTreeSet<u64>,
    empty: BTreeSet<u64>,
}

impl Release {
    fn can_pool(&self, other: &Self) -> bool {
        (!other.sites.is_empty() || other.run == self.run) && !(self.exposes_site && other.exposes_site)
    }

    /// Returns the gap that the sites cause which only this result has.
    fn gap_of_own_sites(&self, other: &Self, cell: u64) -> Gap {
        match &self.scarce {
            _ if other.sites.is_empty() || self.sites.is_subset(&other.sites) => Gap::None,
            Some(ScarceCells { small, empty }) if !small.contains(&cell) => {
                if empty.contains(&cell) {
                    Gap::None
                } else {
                    Gap::Large
                }
            }
            _ => Gap::Small,
        }
    }
}

/// What the comparison of a run's cells has found at one site. Only `hidden` may leave it.
#[derive(Debug, Clone)]
pub struct CellFindings {
    /// The cells that the result must hide.
    pub hidden: HiddenCells,
    /// Each analysis, earlier run and column whose small differences hiding covers, because the cohorts differ by more.
    pub covered: BTreeSet<(usize, String, usize)>,
    /// The positions of the few incomplete rows that cause hidden cells, for each pair of analyses.
    pub behind_hidden: Vec<Vec<usize>>,
    /// The positions of the incomplete rows that make a cohort differ slightly from an earlier one, for each pair.
    pub behind_refusals: Vec<Vec<usize>>,
    entries: Vec<Entry>,
}

/// Compares the analyses of one run with each other and with earlier ones.
struct Comparer<'a> {
    run: &'a AnalysedRun<'a>,
    limits: &'a SiteLimits,
    table: Option<&'a mut CountTable>,
    /// For each analysis, the cell that shows each of its [`Entry::sums`].
    summed: Vec<Vec<(ShownColumn, CellValue)>>,
}

/// A result with which an analysis is compared.
struct Other<'a> {
    entry: &'a Entry,
    release: &'a Release,
    /// The index of its analysis, if it belongs to the same run.
    part: Option<usize>,
    /// The people in only one of the two analyses, at all sites if that is known.
    people: u64,
    causes_hiding: bool,
}

impl Comparer<'_> {
    fn minimum(&self) -> u64 {
        self.limits.rules.min_count
    }

    /// Adds a count of the comparison of two results to the size round, and returns its total. While that is pending, any
    /// difference is assumed to be large.
    fn pool(&mut self, [own, other]: [&Release; 2], item: u64, people: u64) -> Option<u64> {
        let people = people.min(FEW_MINIMUMS * self.minimum());
        let table = self.table.as_mut().filter(|_| own.can_pool(other))?;
        let total = table.pool(derive(own.id, "difference", &[other.id, item]), people);
        if table.is_pending() { Some(u64::MAX) } else { total }
    }

    /// Counts the cells of an analysis, and finds those that are scarce at any site.
    fn entry(&mut self, part: &AnalysedPart) -> Entry {
        let (run, minimum) = (self.run, self.minimum());
        let id = derive(run.key, &part.name, &[]);
        let (mut counts, mut stored, mut scarce) = (BTreeMap::new(), 0, ScarceCells::default());
        for cells in part.shown_columns().into_iter().flat_map(|shown| Cells::for_column(run, part, shown)) {
            let own = cells.count(run.rows, &|_| true);
            if let Some(table) = &mut self.table {
                for (index, &key) in cells.keys.iter().enumerate() {
                    let (size, key) = (own.size(key), cells.unique_key(index));
                    let mut is_anywhere =
                        |name, is_here: bool| table.pool(derive(id, name, &[key]), is_here.into()) != Some(0);
                    scarce.small.extend(is_anywhere("small", size.is_small(minimum)).then_some(key));
                    scarce.empty.extend(is_anywhere("empty", size.rows() == 0).then_some(key));
                }
            }
            if stored + own.sizes.len() <= REMEMBERED_CELLS {
                stored += own.sizes.len();
                counts.insert(cells.id, own);
            }
        }
        let pooling_sites = self.table.as_mut().and_then(|table| table.pool(derive(id, "sites", &[]), 1));
        let release = Release {
            run: run.id.to_owned(),
            id,
            sites: run.sites.iter().map(|site| hash_name(site)).collect(),
            exposes_site: run.exposes_site,
            hidden: BTreeSet::new(),
            scarce: (pooling_sites == Some(run.sites.len() as u64)).then_some(scarce),
        };
        let is_model = part.layout.form != ResultForm::Summary;
        let (sums, shown) = SummedCell::for_part(run, part)
            .into_iter()
            .map(|(cell, shown, value)| (cell, (shown, value)))
            .unzip();
        self.summed.push(shown);
        Entry {
            sums,
            run: run.id.to_owned(),
            basis: Basis::new(run, part),
            counts,
            is_model,
            releases: vec![release],
        }
    }

    /// Returns the lines of a column's cells, one for each group, with their gaps to `other`.
    fn lines(
        &mut self,
        own: &Entry,
        all: &[Cells],
        other: &Other,
        is_numeric: bool,
    ) -> Vec<Vec<ComparedCell>> {
        let (releases, minimum) = ([&own.releases[0], other.release], self.minimum());
        let basis = &other.entry.basis;
        let is_related = !own.basis.has_same_table(basis) || own.basis.rows.overlaps(&basis.rows);
        let mut lines: Vec<Vec<ComparedCell>> = Vec::new();
        for cells in all {
            let counts = own.counts.get(&cells.id).zip(other.entry.counts.get(&cells.id));
            let differences = counts.and_then(|(now, before)| {
                own.basis.differences(self.run, cells, now, basis, before, minimum)
            });
            lines.resize(cells.keys.len() / cells.values.len(), Vec::new());
            for (index, difference) in differences.into_iter().flatten().enumerate() {
                let (value, key) = (cells.values[index % cells.values.len()], cells.unique_key(index));
                let is_shown_by_both = match value {
                    CellValue::Level(_) => true,
                    // The rule for cohorts compares the rows of two models.
                    CellValue::Present => is_numeric && !(own.is_model && other.entry.is_model),
                    CellValue::Missing | CellValue::Bins => !own.is_model && !other.entry.is_model,
                };
                if !is_shown_by_both {
                    continue;
                }
                let mut gap = difference.gap(self.pool(releases, key, difference.people), minimum);
                if is_related {
                    let [now, then] = releases;
                    gap = gap.max(now.gap_of_own_sites(then, key)).max(then.gap_of_own_sites(now, key));
                }
                let was_hidden = other.release.hidden.contains(&key);
                lines[index / cells.values.len()].push(ComparedCell { value, gap, was_hidden });
            }
        }
        lines
    }

    /// Returns the gap between two sets of rows, unless they are unrelated at this site.
    ///
    /// There are too many pairs to pool them all. Only the sites at which a pair is close report it, so the total is large
    /// unless all have.
    fn set_gap(&mut self, releases: [&Release; 2], [own, other]: [&SummedCell; 2]) -> Gap {
        let ([now, then], minimum, difference) = (releases, self.minimum(), own.difference(other));
        if difference.people >= minimum {
            return Gap::Large;
        }
        let mut total = None;
        if let Some(table) = self.table.as_mut().filter(|_| now.can_pool(then)) {
            let key = |name| derive(now.id, name, &[then.id, own.key, other.key]);
            let (close, people) = (table.pool(key("close"), 1), table.pool(key("apart"), difference.people));
            let is_close = |close: u64| close >= now.sites.intersection(&then.sites).count() as u64;
            if table.is_pending() || now.scarce.is_some() && close.is_some_and(|close| !is_close(close)) {
                return Gap::Large;
            }
            total = people.filter(|people| *people >= minimum || now.scarce.is_some() && close.is_some());
        }
        let is_related = difference.common > 0
            && (total.is_some() || difference.is_nested || difference.common >= minimum);
        let gap = match total.unwrap_or(difference.people) {
            people if !is_related || people >= minimum => return Gap::Large,
            0 => Gap::None,
            _ => Gap::Small,
        };
        gap.max(now.gap_of_own_sites(then, own.key)).max(then.gap_of_own_sites(now, other.key))
    }

    /// Flags the cells of an analysis that are nearly a set of rows of `other` under another name. Returns whether there are any.
    fn compare_sets(&mut self, index: usize, own: &Entry, other: &Other, hidden: &mut HiddenCells) -> bool {
        let partitions =
            |entry: &Entry| entry.sums.iter().map(|cell| cell.partition).collect::<BTreeSet<_>>();
        let (ours, theirs) = (partitions(own), partitions(other.entry));
        let has_same_filters = own.basis.filters == other.entry.basis.filters;
        // The other rules compare like with like, and a level with the rest of its own cohort.
        let is_compared = |now: &SummedCell, then: &SummedCell| {
            now.variable == then.variable
                && !(theirs.contains(&now.partition) && ours.contains(&then.partition))
                && !((now.is_cohort || then.is_cohort)
                    && (has_same_filters || now.is_cohort == then.is_cohort))
        };
        let mut lines: BTreeMap<ShownColumn, Vec<ComparedCell>> = BTreeMap::new();
        for (now, (shown, value)) in own.sums.iter().zip(self.summed[index].clone()) {
            let mut gaps = BTreeSet::new();
            for then in other.entry.sums.iter().filter(|then| is_compared(now, then)) {
                // Every site must report the same pairs, whatever its own flags have hidden.
                let gap = self.set_gap([&own.releases[0], other.release], [now, then]);
                gaps.extend((!other.release.hidden.contains(&then.key)).then_some(gap));
            }
            let gap =
                [Gap::Small, Gap::None].into_iter().find(|gap| gaps.contains(gap)).unwrap_or(Gap::Large);
            lines.entry(shown).or_default().push(ComparedCell { value, gap, was_hidden: false });
        }
        lines.retain(|_, line| line.iter().any(|cell| cell.gap == Gap::Small));
        for (&shown, line) in &lines {
            let levels = if own.is_model { 0 } else { self.run.columns[shown.column].levels().len() };
            let values = match line[0].value {
                CellValue::Level(_) => levels_to_hide(line, HIDDEN_TERMS),
                _ => (0..levels).map(CellValue::Level).chain([CellValue::Present]).collect(),
            };
            for value in values {
                hidden.hide(index, shown, value);
            }
        }
        !lines.is_empty()
    }

    /// Lists the results with which the analysis `index` is compared. `none` stands for the unknown result of an old entry.
    fn others<'e>(
        &mut self,
        index: usize,
        own: &'e [Entry],
        history: &'e [Entry],
        none: &'e Release,
    ) -> Vec<Other<'e>> {
        let (basis, run) = (&own[index].basis, self.run);
        let earlier = history.iter().flat_map(|entry| {
            let unknown = (entry.releases.is_empty() && entry.run != run.id).then_some(none);
            entry.releases.iter().chain(unknown).map(move |release| (entry, release, None))
        });
        let present = own.iter().enumerate().map(|(part, entry)| (entry, &entry.releases[0], Some(part)));
        let mut others = Vec::new();
        for (entry, release, part) in earlier.chain(present) {
            let by_missing_values =
                entry.basis.filters == basis.filters && entry.basis.required != basis.required;
            if release.id == own[index].releases[0].id || !self.limits.comparison.covers(by_missing_values) {
                continue;
            }
            let limit = FEW_MINIMUMS * self.minimum();
            let people = if basis.has_same_table(&entry.basis) {
                basis.changed_rows(&entry.basis).count(run.audit.people.as_deref(), limit)
            } else {
                0
            };
            let people = self.pool([&own[index].releases[0], release], 0, people).unwrap_or(people);
            others.push(Other { entry, release, part, people, causes_hiding: false });
        }
        others
    }

    /// Returns the positions of the rows in which two analyses differ, if missing values explain all of them.
    fn incomplete_rows(&self, own: &Basis, other: &Basis) -> Option<Vec<usize>> {
        own.has_same_table(other).then_some(())?;
        let rows: Vec<usize> = own.changed_rows(other).members().collect();
        let is_explained = own.filters == other.filters && own.required != other.required
            || rows.iter().all(|&row| self.run.audit.is_incomplete[row]);
        (!rows.is_empty() && is_explained).then_some(rows)
    }

    /// Flags the cells of one analysis. Returns the keys of those that are hidden.
    fn compare(
        &mut self,
        index: usize,
        own: &Entry,
        mut others: Vec<Other>,
        found: &mut CellFindings,
    ) -> BTreeSet<u64> {
        let (run, minimum) = (self.run, self.minimum());
        let (parts, mut hidden_keys) = (run.audit.parts(), BTreeSet::new());
        let is_compared = !others.is_empty();
        // Within a run, the result that matters less hides the cell. Hiding a group hides most.
        let rank = |index: usize, column: usize| {
            let AnalysedPart { layout, required, .. } = &parts[index];
            let is_model = layout.form == ResultForm::Model;
            (
                layout.by == Some(column),
                is_model,
                layout.filters.is_empty(),
                Reverse(required.len()),
                Reverse(index),
            )
        };
        let set_rank = |index: usize| rank(index, parts[index].layout.by.unwrap_or(usize::MAX));
        for other in others.iter_mut().filter(|other| own.basis.has_same_table(&other.entry.basis)) {
            if other.part.is_none_or(|other| set_rank(other) > set_rank(index)) {
                other.causes_hiding |= self.compare_sets(index, own, other, &mut found.hidden);
            }
        }
        let fewest = if parts[index].layout.form == ResultForm::Model { HIDDEN_TERMS } else { 2 };
        for shown in parts[index].shown_columns().into_iter().filter(|_| is_compared) {
            let ShownColumn { column, .. } = shown;
            let (all, is_numeric) =
                (Cells::for_column(run, &parts[index], shown), run.columns[column].levels().is_empty());
            let has_histogram = parts[index].layout.has_histograms && is_numeric && shown.by.is_none();
            let histogram = derive(all[all.len() - 1].id, "histogram", &[]);
            for other in &mut others {
                if other.part.is_some_and(|other| rank(other, column) < rank(index, column)) {
                    continue;
                }
                let lines = self.lines(own, &all, other, is_numeric);
                if !(own.is_model && other.entry.is_model)
                    && other.people >= minimum
                    && lines.iter().any(|line| !line.is_empty())
                {
                    found.covered.extend(
                        [&other.entry.run, &other.release.run].map(|run| (index, run.clone(), column)),
                    );
                }
                // Some bin of a histogram nearly always differs by a few people, if any people differ.
                let has_other_people = lines
                    .iter()
                    .flatten()
                    .any(|cell| cell.value == CellValue::Present && cell.gap != Gap::None);
                if has_histogram
                    && has_other_people
                    && !other.entry.is_model
                    && own.basis.has_same_table(&other.entry.basis)
                    && !other.release.hidden.contains(&histogram)
                {
                    found.hidden.hide(index, shown, CellValue::Bins);
                }
                for line in lines {
                    let is_exposed = |cell: &&ComparedCell| cell.gap == Gap::Small && !cell.was_hidden;
                    let values = if is_numeric {
                        line.iter().filter(is_exposed).map(|cell| cell.value).collect()
                    } else {
                        levels_to_hide(&line, fewest)
                    };
                    other.causes_hiding |= !values.is_empty();
                    for value in values {
                        found.hidden.hide(index, shown, value);
                    }
                }
            }
            hidden_keys.extend(
                (!has_histogram || found.hidden.is_hidden(index, shown, CellValue::Bins))
                    .then_some(histogram),
            );
            for cells in &all {
                let is_hidden =
                    |at: &usize| found.hidden.is_hidden(index, shown, cells.values[at % cells.values.len()]);
                hidden_keys.extend((0..cells.keys.len()).filter(is_hidden).map(|at| cells.unique_key(at)));
            }
        }
        let sites = &own.releases[0].sites;
        for Other { entry, release, part, people, causes_hiding } in others {
            found.hidden.has_other_sites |= causes_hiding
                && [&release.sites, sites].iter().all(|sites| !sites.is_empty())
                && release.sites != *sites;
            if is_small(people, minimum) && part.is_none() {
                found
                    .covered
                    .retain(|(own, run, _)| *own != index || *run != entry.run && *run != release.run);
                found.behind_refusals.extend(self.incomplete_rows(&own.basis, &entry.basis));
            }
            if causes_hiding && people < FEW_MINIMUMS * minimum {
                let most = (run.rows.rows() / ROWS_PER_LEFT_OUT).max(minimum as usize - 1);
                let rows = self.incomplete_rows(&own.basis, &entry.basis);
                found.behind_hidden.extend(rows.filter(|rows| rows.len() <= most));
            }
        }
        hidden_keys
    }
}

impl LevelHistory {
    /// Compares the cells of a run with each other and with earlier ones. `table` is that of a site that pools its differences.
    pub fn compare(
        &self,
        run: &AnalysedRun,
        limits: &SiteLimits,
        table: Option<&mut CountTable>,
    ) -> CellFindings {
        let mut comparer = Comparer { run, limits, table, summed: Vec::new() };
        let mut entries: Vec<Entry> = run.audit.parts().iter().map(|part| comparer.entry(part)).collect();
        let mut found = CellFindings {
            hidden: HiddenCells::for_parts(run.columns, run.audit.parts()),
            covered: BTreeSet::new(),
            behind_hidden: Vec::new(),
            behind_refusals: Vec::new(),
            entries: Vec::new(),
        };
        found.hidden.has_left_out_rows = !run.audit.left_out.is_empty();
        let none = Release::default();
        for index in (0..entries.len()).filter(|_| limits.rules.min_count > 1) {
            let others = comparer.others(index, &entries, &self.0, &none);
            entries[index].releases[0].hidden = comparer.compare(index, &entries[index], others, &mut found);
        }
        CellFindings { entries, ..found }
    }

    /// Remembers the run of `findings`.
    pub fn add(&mut self, findings: &CellFindings) {
        for entry in &findings.entries {
            let is_same = |other: &&mut Entry| {
                (&other.basis, &other.counts, other.is_model) == (&entry.basis, &entry.counts, entry.is_model)
                    && other.sums == entry.sums
                    && (1..REMEMBERED).contains(&other.releases.len())
            };
            match self.0.iter_mut().find(is_same) {
                Some(known) if known.releases.contains(&entry.releases[0]) => {}
                Some(known) => known.releases.extend(entry.releases.iter().cloned()),
                None => self.0.push(entry.clone()),
            }
        }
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
