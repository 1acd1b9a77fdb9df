//! Compares the sites' columns during schema negotiation, with the rules of [`analyses::site_comparison`].
//!
//! A site whose owner allows it adds a profile of each column to its description. For the others, the exact sums give an
//! approximate profile, without the outcome's associations.

use super::{
    Column, ColumnKind, ColumnSummary, ReportedColumn, SiteDescription, TableDescription, binary_code,
    normalise_value, requirements::RunRequirements, site_differences::shorten,
};
use analyses::site_comparison::{
    Expectation,
    comparison::{Comparison, Finding, Outcome},
    layout::Difference,
    profile::ColumnProfile,
};
use causes::{Code, Note};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The profiles of a table's columns, by the names in its description.
pub type TableProfile = BTreeMap<String, ColumnProfile>;

/// A description as it is sent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProfiledSite {
    /// The description.
    #[serde(flatten)]
    pub site: SiteDescription,
    /// It is empty unless the site has a table to train on, and its policy allows profiles.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub profile: TableProfile,
}

impl From<SiteDescription> for ProfiledSite {
    fn from(site: SiteDescription) -> Self {
        Self { site, profile: TableProfile::new() }
    }
}

/// Returns the name of a level in a profile, which is the same for all its spellings.
pub fn profile_level(value: &str) -> String {
    normalise_value(binary_code(value).unwrap_or(value))
}

/// Returns a column as a profile describes it. No and yes are the levels 0 and 1.
pub fn profile_column(name: &str, kind: &ColumnKind) -> analyses::Column {
    let levels = match kind {
        ColumnKind::Number { .. } => None,
        ColumnKind::YesNo {} => Some(vec!["0".to_owned(), "1".to_owned()]),
        ColumnKind::Category { values } => Some(values.iter().map(|value| profile_level(value)).collect()),
    };
    let number = analyses::ColumnKind::Number { mean: 0.0, std: 1.0, unit: None };
    let kind = levels.map_or(number, |levels| analyses::ColumnKind::Category { levels });
    analyses::Column { name: name.to_owned(), kind }
}

/// A column of the schema, with each site's report of it.
pub(super) struct ComparedColumn<'a> {
    pub(super) column: Column,
    pub(super) reports: Vec<&'a ReportedColumn>,
}

fn moments(summary: &ColumnSummary) -> Option<(u64, f64, f64)> {
    let (ColumnSummary::Number { moments, .. } | ColumnSummary::YesNo { moments, .. }) = summary else {
        return None;
    };
    let (mean, deviation) = moments.mean_and_deviation()?;
    Some((moments.count, mean, deviation))
}

/// Creates the comparison of `columns`. With `has_label`, the last one is the outcome.
pub(super) fn comparison<'a>(
    columns: impl Iterator<Item = &'a Column>,
    has_label: bool,
    run: &RunRequirements,
) -> Comparison {
    let expected = |Column { name, kind }: &Column| {
        let expectation = match run.declared.get(name).and_then(super::DeclaredVariable::range) {
            _ if run.is_local_stratum(name) => Expectation::Strata,
            range => range.map_or(Expectation::Any, Expectation::Range),
        };
        (profile_column(name, kind), expectation)
    };
    let columns: Vec<_> = columns.map(expected).collect();
    Comparison::new(&columns, has_label.then(|| Outcome { index: columns.len() - 1, is_predicted: true }))
}

/// Returns the profile of a column in a table of this many `rows`. Unless all sites have `sent` one, it is approximated.
pub(super) fn column_profile(
    rows: u64,
    report: &ReportedColumn,
    sent: Option<&ColumnProfile>,
    is_sent_by_all: bool,
) -> ColumnProfile {
    let (moments, is_empty) = (moments(&report.told), report.told == ColumnSummary::Empty {});
    match sent {
        Some(profile) if is_sent_by_all && is_empty => profile.clone().without_values(),
        Some(profile) if is_sent_by_all => profile.clone().with_exact_codes(moments),
        _ if is_empty => ColumnProfile::empty(rows),
        // The values of a categorical column have no counts.
        _ if moments.is_none() && report.told.values().len() > 1 => {
            ColumnProfile::default().with_association_of(sent)
        }
        _ => ColumnProfile::from_moments(rows, moments).with_association_of(sent),
    }
}

/// Returns whether a `known` note already describes a difference in the codes of the column `name`.
pub(super) fn is_known(finding: Finding, name: &String, known: &[Note]) -> bool {
    matches!(finding.difference, Difference::Absent(_))
        && known.iter().any(|note| note.is(Code::SiteDifference) && note.columns().contains(name))
}

fn about_column(finding: Finding, name: &str, text: String) -> Note {
    finding.note(text).in_columns((finding.difference != Difference::Duplicate).then_some(name))
}

/// Describes a finding in the column `name`, without naming its sites.
pub(super) fn unnamed_warning(comparison: &Comparison, finding: Finding, name: &str) -> Note {
    about_column(finding, name, comparison.explain(finding, name, None)).about_unnamed_sites()
}

/// Returns the warnings about `columns` and `label`, apart from differences in codes that a `known` note describes.
pub(super) fn compare<'a>(
    tables: &[TableDescription],
    profiles: &BTreeMap<String, TableProfile>,
    mut columns: Vec<ComparedColumn<'a>>,
    label: Option<ComparedColumn<'a>>,
    run: &RunRequirements,
    known: &[Note],
) -> Vec<Note> {
    let is_complete = |column: &ComparedColumn<'_>| column.reports.len() == tables.len();
    columns.retain(is_complete);
    let label = label.filter(is_complete);
    let has_label = label.is_some();
    columns.extend(label);
    let comparison = comparison(columns.iter().map(|compared| &compared.column), has_label, run);
    let mut sites = vec![Vec::new(); tables.len()];
    let sizes: Vec<u64> = tables.iter().map(|table| table.summed_rows().unwrap_or(0)).collect();
    for column in &columns {
        let sent = |(table, report): (&TableDescription, &&ReportedColumn)| {
            profiles.get(&table.site)?.get(&report.name)
        };
        let sent: Vec<Option<&ColumnProfile>> = tables.iter().zip(&column.reports).map(sent).collect();
        // An approximate scale is comparable only with other approximations.
        let is_sent_by_all = sent.iter().all(Option::is_some);
        for (((site, report), sent), rows) in sites.iter_mut().zip(&column.reports).zip(sent).zip(&sizes) {
            site.push(column_profile(*rows, report, sent, is_sent_by_all));
        }
    }
    let is_new = |(finding, _): &(Finding, _)| match finding.difference {
        // The sites of an analysis test for these themselves, with exact counts.
        Difference::Empty | Difference::Constant => !tables[0].is_for_analysis(),
        _ => !is_known(*finding, &columns[finding.column].column.name, known),
    };
    let note = |(finding, found): (Finding, Vec<usize>)| {
        warning(&comparison, finding, &columns[finding.column], tables, &found, run.is_masked)
    };
    comparison.compare(&sites).into_iter().filter(is_new).map(note).collect()
}

/// Describes a finding at the sites with the indices `found`. The warning of a masked run names none of them.
fn warning(
    comparison: &Comparison,
    finding: Finding,
    ComparedColumn { column, reports }: &ComparedColumn<'_>,
    tables: &[TableDescription],
    found: &[usize],
    is_masked: bool,
) -> Note {
    let name = &column.name;
    let note = |text: String| about_column(finding, name, text);
    if is_masked || finding.difference == Difference::Leak {
        return unnamed_warning(comparison, finding, name);
    }
    let mean = |site: usize| Some((&tables[site].site, moments(&reports[site].told)?.1));
    // With equally many sites in each unit, all of them flag it.
    let means = found.last().and_then(|last| mean(*last)).and_then(|(site, odd)| {
        let distance = |other: f64| (other / odd).abs().ln().abs();
        let usual = (0..tables.len()).filter(|site| !found.contains(site)).find_map(mean).or_else(|| {
            found.iter().filter_map(|site| mean(*site)).max_by(|a, b| distance(a.1).total_cmp(&distance(b.1)))
        });
        Some((usual?, (site, odd)))
    });
    if let (Difference::Scale, Some(((first, usual), (site, odd)))) = (finding.difference, means) {
        let [usual, odd] = [usual, odd].map(analyses::rounding::significant);
        let text = format!(
            "column {name} is about {usual} at {first}, but about {odd} at {site}; unless their populations differ \
             this much, check that they use the same unit"
        );
        return note(text).about_sites([first, site]);
    }
    let names: Vec<&String> = found.iter().map(|site| &tables[*site].site).collect();
    note(comparison.explain(finding, name, Some(&shorten(&names)))).about_sites(names)
}
