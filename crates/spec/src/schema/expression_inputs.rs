//! Compares the columns that a run's expressions read, as they are before derivation and filtering.
//!
//! A report has no sums, because their difference from the
//! sums after filtering would describe the excluded rows.

use super::{
    ColumnFinding, ColumnReport, TableDescription, normalise_value,
    site_differences::{column_remark, difference, shorten},
};
use causes::Note;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// With more codes than this, two sites often lack one of each other's by chance.
const FEW_CODES: usize = 5;

/// What a site reports about a column that an expression reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InputReport {
    /// The common codes of an undeclared column. Measurements and free text have none.
    Codes,
    /// One value if enough people contradict the column's declaration, and otherwise none.
    Contradiction,
}

impl InputReport {
    pub(super) fn suffix(self) -> &'static str {
        match self {
            Self::Codes => " (codes that expressions read)",
            Self::Contradiction => " (check of its declaration before filtering)",
        }
    }
}

/// Warns about the texts that expressions compare a column with, but that no site reports.
fn unreported_constants(column: &str, sites: &[SiteCodes<'_>], cohort: &crate::ParsedCohort) -> Option<Note> {
    let values: Vec<String> = sites
        .iter()
        .flat_map(|(_, codes)| codes.iter().cloned())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect();
    let mut unknown = cohort.unknown_constants(column, &values, false);
    // A number that no row has is often a guard, as in `nullif(x, 0)`.
    unknown.retain(|constant| constant.starts_with('\''));
    (!unknown.is_empty()).then(|| {
        let finding = format!(
            "is compared with {}, but the sites report only {}; correct the expression, or declare the column's `values` if \
             they are rare",
            shorten(&unknown),
            shorten(&values)
        );
        difference(column, finding).about_sites(sites.iter().map(|(site, _)| site))
    })
}

/// A site's name and the normalised values that it reports.
type SiteCodes<'a> = (&'a str, BTreeSet<String>);

/// Returns the warnings and notes that follow from the sites' reports.
pub(super) fn compare_reports(tables: &[TableDescription], cohort: &crate::ParsedCohort) -> Vec<Note> {
    let mut inputs: BTreeMap<(String, InputReport), Vec<SiteCodes<'_>>> = BTreeMap::new();
    let mut rare: BTreeMap<String, Vec<&[String]>> = BTreeMap::new();
    let mut units: BTreeMap<String, BTreeMap<String, &str>> = BTreeMap::new();
    for TableDescription { site, reports, .. } in tables {
        for ColumnReport { column, finding } in reports {
            match finding {
                ColumnFinding::RareConstants(constants) => {
                    rare.entry(column.clone()).or_default().push(constants);
                }
                ColumnFinding::Unit(unit) => {
                    let unit = unit.to_lowercase();
                    let unit = unit.strip_suffix('s').filter(|stem| stem.len() > 1).unwrap_or(&unit);
                    units.entry(column.clone()).or_default().entry(unit.to_owned()).or_insert(site.as_str());
                }
                ColumnFinding::Input(report, summary) => {
                    let codes = summary.values().iter().map(|value| normalise_value(value)).collect();
                    inputs.entry((column.clone(), *report)).or_default().push((site.as_str(), codes));
                }
                ColumnFinding::Remark(_) => {}
            }
        }
    }
    let (mut notes, mut uncompared) = (Vec::new(), Vec::new());
    for (name, units) in units.iter().filter(|(_, units)| units.len() > 1) {
        let each: Vec<String> = units.iter().map(|(unit, site)| format!("in {unit} at {site}")).collect();
        let finding = format!(
            "is {}, and an expression reads it; convert it in a site's `[data.NAME.variables]`",
            each.join(", but ")
        );
        notes.push(difference(name, finding).about_sites(units.values()));
    }
    for ((name, report), mut sites) in inputs {
        let reporters: Vec<&str> = sites.iter().map(|(site, _)| *site).collect();
        let count = reporters.len();
        sites.retain(|(_, codes)| !codes.is_empty());
        if report == InputReport::Codes {
            // Sites may lack each other's other values, if all have the words that the expressions name.
            let words = cohort.compared_texts(&name);
            let is_shared = |word: &&str| {
                sites.iter().all(|(_, codes)| codes.contains(&normalise_value(word)))
                    && word.parse::<f64>().is_err()
            };
            if words.is_empty() || !words.iter().all(is_shared) {
                notes.extend(differing_codes(&name, &sites));
            }
            notes.extend(unreported_constants(&name, &sites, cohort).filter(|_| sites.len() == count));
            let lists = rare.remove(&name).unwrap_or_default();
            let is_rare = |word: &&str| {
                lists.len() == count && lists.iter().all(|list| list.iter().any(|other| other == word))
            };
            let missed: Vec<String> =
                words.iter().copied().filter(is_rare).map(|word| format!("'{word}'")).collect();
            if !missed.is_empty() {
                let finding = format!(
                    "is compared with {}, which few or no people have at any site; check the spelling",
                    shorten(&missed)
                );
                notes.push(column_remark(&name, finding).about_sites(&reporters));
            }
            uncompared.extend((count > 1 && sites.len() < count && lists.is_empty()).then_some(name));
        } else if !sites.is_empty() {
            let sites: Vec<&str> = sites.iter().map(|(site, _)| *site).collect();
            let finding = format!(
                "contradicts `[data.variables]` at {} before `data.where` is applied; check that the sites use the declared \
                 codes and units",
                shorten(&sites)
            );
            notes.push(difference(&name, finding).about_sites(sites));
        }
    }
    if !uncompared.is_empty() {
        let text = format!(
            "expressions read {}, whose units or codes were not compared between all sites; to check a column, declare its \
             `range` or `values` in `[data.variables]` (a derived variable of the same name would be checked instead)",
            uncompared.join(", ")
        );
        notes.push(Note::remark(text).in_columns(uncompared));
    }
    notes
}

/// Warns about the first site whose codes do not fit those of the site with the most codes.
fn differing_codes(column: &str, sites: &[SiteCodes<'_>]) -> Option<Note> {
    // A column with one value at every site, such as a region, is expected to differ.
    let (first, here) =
        sites.iter().rev().filter(|(_, codes)| codes.len() > 1).max_by_key(|(_, codes)| codes.len())?;
    // A site with only yes and no reports them as 1 and 0, however it spells them.
    let one_form = |codes: &BTreeSet<String>| -> BTreeSet<String> {
        codes
            .iter()
            .map(|code| {
                super::parse_bool(code).map_or_else(|| code.clone(), |truth| u8::from(truth).to_string())
            })
            .collect()
    };
    let usual = one_form(here);
    let differs = |there: BTreeSet<String>| {
        there.is_disjoint(&usual) || usual.len() <= FEW_CODES && !there.is_subset(&usual)
    };
    let (site, there) = sites.iter().find(|(_, there)| differs(one_form(there)))?;
    let [here, there] =
        [here, there].map(|codes| codes.iter().map(String::as_str).collect::<Vec<_>>().join("/"));
    let finding = format!(
        "is coded {here} at {first}, but {there} at {site}, and an expression reads it; check that the sites use the same codes"
    );
    Some(difference(column, finding).about_sites([first, site]))
}
