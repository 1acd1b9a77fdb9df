//! Compares the columns that a run's expressions read, as they are before derivation and filtering.
//!
//! Like a remark, each report is sent as a column with a reserved name. It has no sums, because their difference from the
//! sums after filtering would describe the excluded rows.

use super::{
    ColumnSummary, ReportedColumn, SITE_DIFFERENCE, TableDescription, normalise_value,
    site_differences::shorten,
};
use std::collections::{BTreeMap, BTreeSet};

/// With more codes than this, two sites often lack one of each other's by chance.
const FEW_CODES: usize = 5;

/// What a site reports about a column that an expression reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum InputReport {
    /// The common codes of an undeclared column. Measurements and free text have none.
    Codes,
    /// One value if enough people contradict the column's declaration, and otherwise none.
    Contradiction,
}

impl InputReport {
    fn suffix(self) -> &'static str {
        match self {
            Self::Codes => " (codes that expressions read)",
            Self::Contradiction => " (check of its declaration before filtering)",
        }
    }

    /// Returns the entry of a table description that reports `values` for `column`.
    pub fn to_column(self, column: &str, values: Vec<String>) -> ReportedColumn {
        ReportedColumn {
            name: format!("{column}{}", self.suffix()),
            told: ColumnSummary::Category { values },
        }
    }

    /// Reverses [`Self::to_column`].
    pub(super) fn parse(column: &ReportedColumn) -> Option<(&str, Self)> {
        let mut all = [Self::Codes, Self::Contradiction].into_iter();
        all.find_map(|report| Some((column.name.strip_suffix(report.suffix())?, report)))
    }
}

/// A site's name and the normalised values that it reports.
type SiteCodes<'a> = (&'a str, BTreeSet<String>);

/// Removes the reports from the sites' columns, and returns the resulting warnings and notes.
pub(super) fn take_reports(tables: &mut [TableDescription]) -> Vec<String> {
    let mut inputs: BTreeMap<(String, InputReport), Vec<SiteCodes<'_>>> = BTreeMap::new();
    for TableDescription { site, columns, .. } in tables {
        for column in &*columns {
            let Some((name, report)) = InputReport::parse(column) else { continue };
            let codes = column.told.values().iter().map(|value| normalise_value(value)).collect();
            inputs.entry((name.to_owned(), report)).or_default().push((site.as_str(), codes));
        }
        columns.retain(|column| InputReport::parse(column).is_none());
    }
    let (mut notes, mut uncompared) = (Vec::new(), Vec::new());
    for ((name, report), mut sites) in inputs {
        let count = sites.len();
        sites.retain(|(_, codes)| !codes.is_empty());
        if report == InputReport::Codes {
            notes.extend(differing_codes(&name, &sites));
            uncompared.extend((count > 1 && sites.len() < count).then_some(name));
        } else if !sites.is_empty() {
            let sites = shorten(&sites.iter().map(|(site, _)| *site).collect::<Vec<_>>());
            notes.push(format!(
                "{SITE_DIFFERENCE}{name} contradicts `[data.variables]` at {sites} before `data.where` is applied; check \
                 that the sites use the declared codes and units"
            ));
        }
    }
    if !uncompared.is_empty() {
        notes.push(format!(
            "expressions read {}, whose units or codes were not compared between all sites; to check a column, declare its \
             `range` or `values` in `[data.variables]` (a derived variable of the same name would be checked instead)",
            uncompared.join(", ")
        ));
    }
    notes
}

/// Warns about the first site whose codes do not fit those of the site with the most codes.
fn differing_codes(column: &str, sites: &[SiteCodes<'_>]) -> Option<String> {
    // A column with one value at every site, such as a region, is expected to differ.
    let (first, here) =
        sites.iter().rev().filter(|(_, codes)| codes.len() > 1).max_by_key(|(_, codes)| codes.len())?;
    let (site, there) = sites
        .iter()
        .find(|(_, there)| there.is_disjoint(here) || here.len() <= FEW_CODES && !there.is_subset(here))?;
    let [here, there] =
        [here, there].map(|codes| codes.iter().map(String::as_str).collect::<Vec<_>>().join("/"));
    Some(format!(
        "{SITE_DIFFERENCE}{column} is coded {here} at {first}, but {there} at {site}, and an expression reads it; check that \
         the sites use the same codes"
    ))
}
