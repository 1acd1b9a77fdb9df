//! The comparison of a table's columns between sites, from profiles to findings.
//!
//! The sites of an analysis apply the rules themselves, to a total that masks can protect. In training, the machine that
//! negotiates the schema applies them for each site.

use super::{
    Expectation,
    layout::{ColumnLayout, Difference, Word},
    profile::ColumnProfile,
    rules::Contrast,
};
use crate::Column;
use causes::Code;

/// With more sites than this that flag a reversed outcome, all are named.
const MAX_SUSPECTS: usize = 10;

/// The column that a run explains or predicts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outcome {
    /// Its index among the columns.
    pub index: usize,
    /// Whether all other columns are inputs of a prediction, so that none should determine it.
    pub is_predicted: bool,
}

/// The columns that are compared.
#[derive(Debug, Clone)]
pub struct Comparison {
    pub(super) layouts: Vec<ColumnLayout>,
    pub(super) outcome: Option<Outcome>,
    /// Whether a profile tells a constant column from a nearly constant one. Those that training sends do not.
    pub(super) has_exact_constants: bool,
}

/// The flag of a difference that is probably no fault. It exceeds the sum of all sites' plain flags.
pub(super) const EXPLAINED: i64 = 1 << 20;

/// Words or flags, by column.
pub(super) type ByColumn = Vec<Vec<i64>>;

/// A difference that the flags of all sites show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Finding {
    /// The index of the column.
    pub column: usize,
    /// What was found.
    pub difference: Difference,
    /// The number of sites that flag it.
    pub sites: i64,
    /// Whether those sites have other outcomes, which can explain it.
    pub is_explained: bool,
}

impl Finding {
    /// Returns the code of its warning.
    pub fn code(&self) -> Code {
        match self.difference {
            _ if self.is_explained => Code::Remark,
            Difference::Leak => Code::OutcomeLeak,
            Difference::Duplicate => Code::DuplicateSite,
            _ => Code::SiteDifference,
        }
    }

    /// Returns its warning or remark.
    pub fn note(&self, text: String) -> causes::Note {
        if self.is_explained { causes::Note::remark(text) } else { causes::Note::warning(self.code(), text) }
    }
}

impl Comparison {
    /// Creates the comparison of `columns`.
    pub fn new(columns: &[(Column, Expectation)], outcome: Option<Outcome>) -> Self {
        let layout = |(index, (column, expectation)): (usize, &(Column, Expectation))| {
            let is_outcome = outcome.is_some_and(|outcome| outcome.index == index);
            let outcome = outcome.filter(|_| !is_outcome).map(|outcome| &columns[outcome.index].0);
            ColumnLayout::new(column.clone(), *expectation, is_outcome, outcome)
        };
        Self {
            layouts: columns.iter().enumerate().map(layout).collect(),
            outcome,
            has_exact_constants: false,
        }
    }

    /// Returns a site's terms of the totals.
    pub(super) fn words(&self, profiles: &[ColumnProfile], is_full: bool) -> ByColumn {
        self.layouts.iter().zip(profiles).map(|(layout, profile)| layout.encode(profile, is_full)).collect()
    }

    /// Returns a site's flags. Unless `is_full`, it has added only the basic words to `totals`, and raises only basic flags.
    pub(super) fn flags(&self, profiles: &[ColumnProfile], is_full: bool, totals: &ByColumn) -> ByColumn {
        let columns = self.layouts.iter().zip(profiles).zip(totals);
        let table: Vec<_> = columns
            .map(|((layout, own), total)| Contrast::new(layout, own, layout.encode(own, is_full), total))
            .collect();
        let flags = |(layout, column): (&ColumnLayout, &Contrast<'_>)| {
            let flag = |(at, difference)| {
                let is_raised = at < layout.flags(is_full)
                    && self.applies(layout, difference)
                    && column.shows(difference, &table)
                    && !(difference == Difference::Constant && self.has_exact_constants && column.may_vary());
                let is_explained = is_raised
                    && difference == Difference::Opposite
                    && self.outcome.is_some_and(|outcome| table[outcome.index].has_other_outcomes());
                if is_explained { EXPLAINED } else { is_raised.into() }
            };
            layout.differences().enumerate().map(flag).collect()
        };
        self.layouts.iter().zip(&table).map(flags).collect()
    }

    /// Returns the length of [`Self::site_words`].
    pub fn word_count(&self) -> usize {
        self.layouts.iter().map(|layout| layout.words(true)).sum()
    }

    /// Returns the length of [`Self::site_flags`].
    pub fn flag_count(&self) -> usize {
        self.layouts.iter().map(|layout| layout.differences().count()).sum()
    }

    fn by_column(&self, words: &[i64], length: fn(&ColumnLayout) -> usize) -> ByColumn {
        let mut words = words.iter().copied();
        self.layouts.iter().map(|layout| words.by_ref().take(length(layout)).collect()).collect()
    }

    /// Returns a site's terms of the totals, as one vector.
    pub fn site_words(&self, profiles: &[ColumnProfile]) -> Vec<i64> {
        self.words(profiles, true).concat()
    }

    /// Returns a site's flags, given the sum of all [`Self::site_words`].
    pub fn site_flags(&self, profiles: &[ColumnProfile], totals: &[i64]) -> Vec<i64> {
        self.flags(profiles, true, &self.by_column(totals, |layout| layout.words(true))).concat()
    }

    /// Interprets the sum of all [`Self::site_flags`].
    pub fn read_flags(&self, flags: &[i64], totals: &[i64]) -> Vec<Finding> {
        let flags = self.by_column(flags, |layout| layout.differences().count());
        self.findings(&flags, &self.by_column(totals, |layout| layout.words(true)))
    }

    fn applies(&self, layout: &ColumnLayout, difference: Difference) -> bool {
        match (layout.expectation, difference) {
            (Expectation::Strata, _) => difference == Difference::Empty,
            // A declared range is checked exactly.
            (Expectation::Range(_), Difference::Scale) => false,
            (_, Difference::Leak) => self.outcome.is_some_and(|outcome| outcome.is_predicted),
            _ => true,
        }
    }

    /// Interprets the sum of the sites' flags. One cause often raises several, so a column keeps the first of each code.
    pub(super) fn findings(&self, flags: &ByColumn, totals: &ByColumn) -> Vec<Finding> {
        let mut findings: Vec<Finding> = Vec::new();
        for (column, layout) in self.layouts.iter().enumerate() {
            for (difference, &sites) in layout.differences().zip(&flags[column]) {
                let needed = match difference {
                    Difference::Leak => totals[column][layout.at(Word::SitesTestedForLeak)].max(0) / 2 + 1,
                    Difference::Duplicate => 2,
                    _ => 1,
                };
                let is_explained = sites % EXPLAINED == 0;
                let sites = if is_explained { sites / EXPLAINED } else { sites % EXPLAINED };
                let finding = Finding { column, difference, sites, is_explained };
                let is_known = |known: &Finding| known.column == column && known.code() == finding.code();
                if sites >= needed && self.applies(layout, difference) && !findings.iter().any(is_known) {
                    findings.push(finding);
                }
            }
        }
        if findings.iter().any(|finding| finding.difference == Difference::Reversed) {
            findings.retain(|finding| finding.difference != Difference::Opposite);
        }
        findings
    }

    /// Compares sites whose profiles are all known. Returns each finding with the indices of the sites that show it.
    pub fn compare(&self, sites: &[Vec<ColumnProfile>]) -> Vec<(Finding, Vec<usize>)> {
        let (totals, flags) = self.flags_among(sites, None);
        let with_sites = |finding: Finding| {
            let mut differences = self.layouts[finding.column].differences();
            let at = differences.position(|difference| difference == finding.difference).unwrap_or_default();
            let is_raised = |flags: &ByColumn| flags[finding.column][at] > 0;
            let mut found: Vec<usize> = (0..sites.len()).filter(|site| is_raised(&flags[*site])).collect();
            // A large reversed site also outweighs the rest for a correct one. Without it, the others agree.
            if finding.difference == Difference::Reversed && (2..=MAX_SUSPECTS).contains(&found.len()) {
                let is_cause = |site: &usize| !self.flags_among(sites, Some(*site)).1.iter().any(is_raised);
                let causes: Vec<usize> = found.iter().copied().filter(is_cause).collect();
                found = if causes.is_empty() { found } else { causes };
            }
            (finding, found)
        };
        self.findings(&sum(flags.iter().cloned()), &totals).into_iter().map(with_sites).collect()
    }

    fn flags_among(&self, sites: &[Vec<ColumnProfile>], without: Option<usize>) -> (ByColumn, Vec<ByColumn>) {
        let sites = || sites.iter().enumerate().filter(|(index, _)| Some(*index) != without);
        let totals = sum(sites().map(|(_, profiles)| self.words(profiles, true)));
        let flags = sites().map(|(_, profiles)| self.flags(profiles, true, &totals)).collect();
        (totals, flags)
    }

    /// Describes a finding, without a full stop. `column` is the name as it is shown. Without `names`, the sites are counted.
    pub fn explain(&self, finding: Finding, column: &str, names: Option<&str>) -> String {
        let layout = &self.layouts[finding.column];
        let counted =
            if finding.sites == 1 { "one site".to_owned() } else { format!("{} sites", finding.sites) };
        let sites = names.unwrap_or(&counted);
        let text = match finding.difference {
            _ if finding.is_explained => format!(
                "has the opposite association with the outcome at {sites}, which the different outcomes there can explain"
            ),
            Difference::Empty => format!("has no usable value at {sites}, or hardly any"),
            Difference::Constant if layout.is_outcome => {
                format!("is the outcome, but has only one value at {sites}; check that site's export")
            }
            Difference::Constant => format!(
                "is constant at {sites}, or nearly so, but varies elsewhere; check for a code that stands for a missing value"
            ),
            // Sites in the majority can raise these two flags as well, so their number would mislead.
            Difference::Scale => {
                "differs in scale between the sites. Unless their populations differ this much, check \
                                  that they use the same unit and codes"
                    .to_owned()
            }
            Difference::Reversed => format!(
                "is the outcome, and its associations with the inputs are reversed at {}; check that the sites use the same \
                 codes",
                names.unwrap_or("some of the sites")
            ),
            Difference::Absent(class) => {
                let name = layout.classes[class].escape_debug();
                let what = match (layout.is_numeric(), class) {
                    (false, _) => format!("the value `{name}`"),
                    (true, ..3) => format!("the value {name}"),
                    (true, _) => name.to_string(),
                };
                format!(
                    "rarely or never has {what} at {sites}, but often elsewhere; check that the sites use the same codes"
                )
            }
            Difference::Opposite => format!(
                "has the opposite association with the outcome at {sites}; check that the sites use the same codes"
            ),
            Difference::Leak => {
                "alone determines the outcome; if it is not known before the outcome, add it to \
                                 `exclude` at the sites"
                    .to_owned()
            }
            Difference::Duplicate => {
                return format!(
                    "{sites} seem to have the same table, whose rows then count twice; check their `path`"
                );
            }
        };
        format!("column {column} {text}")
    }
}

/// A profile from another machine may hold any numbers, so the sums wrap.
fn sum(sites: impl Iterator<Item = ByColumn>) -> ByColumn {
    let add = |mut totals: ByColumn, site: ByColumn| {
        for (total, word) in totals.iter_mut().flatten().zip(site.into_iter().flatten()) {
            *total = total.wrapping_add(word);
        }
        totals
    };
    sites.reduce(add).unwrap_or_default()
}
