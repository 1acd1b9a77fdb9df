//! Prevents differencing attacks on data descriptions. An earlier description is repeated until the data has
//! changed enough that the difference cannot reveal a single record.

use super::{Disclosure, Histogram, ReportBasis, ReportRule, disclose};
use crate::{AnalysisTables, DataError, DataSource, table::ProfiledColumn};
use analyses::site_comparison::profile::ColumnProfile;
use serde::{Deserialize, Serialize};
use spec::{
    ColumnSelection, DataSpec,
    schema::{
        ColumnFinding, ColumnSummary, ImageDescription, ImageSchema, MIN_REPORTED_ROWS, Moments,
        SiteDescription, normalise_name, profiles::TableProfile,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Number of past descriptions kept for each column and for each image size.
const REMEMBERED: usize = 16;

/// The descriptions that a site has sent for one data set. The history is derived from the records, so it
/// must stay at the site.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct DescriptionHistory {
    columns: BTreeMap<String, Versions<ColumnSummary>>,
    images: BTreeMap<String, Versions<ImageDescription>>,
    /// The conditions of the versions in `columns`.
    #[serde(default)]
    conditions: BTreeMap<String, Vec<ReportConditions>>,
    /// The numeric columns whose sums have left the site, by their key in `columns`.
    #[serde(default)]
    with_sums: BTreeSet<String>,
    /// The profiles that were sent, by site, label and column.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    profiles: BTreeMap<String, Versions<ColumnProfile>>,
}

/// The rule under which a column was reported, and the people behind the report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct ReportConditions {
    minimum: u64,
    /// The histogram by person, if the table had a `person` column.
    people: Option<Histogram>,
    behind_sums: Option<u64>,
    behind_values: Option<u64>,
}

/// The conditions of a report by an earlier release.
const UNRECORDED: ReportConditions =
    ReportConditions { minimum: MIN_REPORTED_ROWS, people: None, behind_sums: None, behind_values: None };

/// A description of a site's data, with the local account of what it is based on.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct DataDescription {
    /// The part that may leave the site.
    pub sites: Vec<SiteDescription>,
    /// Each described column, with the fewest people behind any of its sums or values. `None` means that only its name
    /// and type are reported.
    pub columns: Vec<(String, Option<u64>)>,
    /// The profile of each of `sites`, which may leave the site too. It is empty unless it was asked for.
    pub profiles: Vec<TableProfile>,
}

impl DataDescription {
    fn add_column(&mut self, name: &str, people: Option<u64>) {
        // The tables of a folder have the same columns.
        let known = if self.sites.is_empty() {
            None
        } else {
            self.columns.iter_mut().find(|(known, _)| known == name)
        };
        match known {
            Some((_, fewest)) => *fewest = people.into_iter().chain(*fewest).min(),
            None => self.columns.push((name.to_owned(), people)),
        }
    }
}

/// Reports, oldest first, each with a histogram of the values that it was computed from.
type Versions<T> = Vec<(Histogram, T)>;

impl DescriptionHistory {
    /// Describes the data as [`DataSource::describe_for_schema`] does, but repeats an earlier report of any column (or set of
    /// images) that has changed too little since. Each figure needs `minimum` people, and never fewer than
    /// [`MIN_REPORTED_ROWS`]. Store the history before the result leaves the site.
    ///
    /// `earlier` holds descriptions that were sent before this history was kept.
    ///
    /// # Errors
    /// Those of [`DataSource::describe_for_schema`].
    pub fn describe(
        &mut self,
        source: &DataSource,
        run: &DataSpec,
        site: &str,
        earlier: &[SiteDescription],
        minimum: u64,
    ) -> Result<DataDescription, DataError> {
        self.describe_for_training(source, run, site, earlier, minimum, false)
    }

    /// Like [`Self::describe`]. With `with_profiles`, tables also get the profiles for the comparison of sites.
    ///
    /// # Errors
    /// Those of [`DataSource::describe_for_schema`].
    pub fn describe_for_training(
        &mut self,
        source: &DataSource,
        run: &DataSpec,
        site: &str,
        earlier: &[SiteDescription],
        minimum: u64,
        with_profiles: bool,
    ) -> Result<DataDescription, DataError> {
        let minimum = minimum.max(MIN_REPORTED_ROWS);
        Ok(self.filter(disclose(source, run, site, minimum, with_profiles)?, earlier, minimum, true))
    }

    /// Like [`Self::describe`], for the columns of an analysis.
    ///
    /// # Errors
    /// Those of [`AnalysisTables::describe`].
    pub fn describe_columns(
        &mut self,
        tables: &AnalysisTables,
        selection: &ColumnSelection,
        site: &str,
        earlier: &[SiteDescription],
        minimum: u64,
    ) -> Result<DataDescription, DataError> {
        let minimum = minimum.max(MIN_REPORTED_ROWS);
        Ok(self.filter(
            tables.disclose(selection, Some(site), minimum)?,
            earlier,
            minimum,
            selection.with_sums,
        ))
    }

    /// Forgets the sums that later descriptions would repeat.
    pub fn forget_sums(&mut self) {
        self.columns.retain(|key, _| key.ends_with("/category"));
        self.conditions.retain(|key, _| key.ends_with("/category"));
    }

    /// Returns whether a numeric column differs by 1 to `minimum` − 1 people from a version whose sums were described.
    pub fn differs_slightly(
        &self,
        site: &str,
        column: &str,
        values: &[f64],
        people: Option<&[u64]>,
        minimum: u64,
    ) -> bool {
        let key = format!("{site}/{}/number", normalise_name(column));
        let Some((versions, conditions)) =
            self.columns.get(&key).zip(self.conditions.get(&key)).filter(|_| self.with_sums.contains(&key))
        else {
            return false;
        };
        let bits = values.iter().map(|x| Moments::accepts(*x).then(|| (x + 0.0).to_bits()));
        let now = ReportRule { minimum, people }.basis(Histogram::from_numbers(values.iter().copied()), bits);
        versions.iter().zip(conditions).any(|((rows, _), then)| {
            let (now, then) = now.people.as_ref().zip(then.people.as_ref()).unwrap_or((&now.rows, rows));
            // Among few distinct values, many edits can look like few.
            (1..minimum).contains(&now.changed_records(then))
                && (now.is_varied() || now.total() != then.total())
        })
    }

    fn filter(
        &mut self,
        disclosures: Vec<Disclosure>,
        earlier: &[SiteDescription],
        minimum: u64,
        with_sums: bool,
    ) -> DataDescription {
        let earlier = if *self == Self::default() { earlier } else { &[] };
        let mut description = DataDescription::default();
        for Disclosure { mut site, bases, profile, .. } in disclosures {
            let mut sent = TableProfile::new();
            site.reuse_previous_sums(earlier);
            match &mut site {
                SiteDescription::Table(table) => {
                    let place = format!("{}/{}", table.site, normalise_name(&table.label.name));
                    sent.extend(profile.into_iter().filter_map(|column| self.filter_profile(&place, column)));
                    // The label of an analysis is a placeholder.
                    let has_label = !table.is_for_analysis();
                    let columns = table.columns.iter_mut().chain(has_label.then_some(&mut table.label));
                    let mut bases = bases.into_iter();
                    for (column, mut basis) in columns.zip(&mut bases) {
                        let name = format!("{}/{}", table.site, normalise_name(&column.name));
                        self.filter_column(&name, &mut basis, &mut column.told, minimum);
                        let (sums, _) = parts(&mut column.told);
                        let has_sums = sums.is_some_and(|sums| {
                            if !with_sums {
                                *sums = Moments::default();
                            }
                            sums.count > 0
                        });
                        self.with_sums.extend(has_sums.then(|| format!("{name}/number")));
                        let behind_sums = has_sums.then(|| basis.behind_sums.unwrap_or(minimum));
                        description.add_column(
                            &column.name,
                            behind_sums.into_iter().chain(basis.behind_values).min(),
                        );
                    }
                    for report in &mut table.reports {
                        let label = report.label();
                        let mut people = None;
                        if let ColumnFinding::Input(_, summary) = &mut report.finding {
                            let mut basis = bases.next().expect("each report with values has a basis");
                            let name = format!("{}/{}", table.site, normalise_name(&label));
                            self.filter_column(&name, &mut basis, summary, minimum);
                            people = basis.behind_values;
                        }
                        description.add_column(&label, people);
                    }
                }
                SiteDescription::Images(images) => {
                    for basis in bases {
                        self.filter_images(basis.rows, images, minimum);
                    }
                }
                SiteDescription::Text(_) => {}
            }
            description.sites.push(site);
            description.profiles.push(sent);
        }
        description
    }

    /// Replaces a summary with an earlier one if too few people have changed, and updates the counts in `basis`.
    fn filter_column(
        &mut self,
        name: &str,
        basis: &mut ReportBasis,
        summary: &mut ColumnSummary,
        minimum: u64,
    ) {
        // Each kind has its own history, because a run's `predicts` can switch a label between two of them.
        let (kind, distance, is_withheld): (_, Distance, _) = match summary {
            ColumnSummary::Number { moments, .. } => {
                ("number", Histogram::changed_values, moments.count == 0)
            }
            ColumnSummary::YesNo { moments, .. } => ("yes-no", Histogram::changed_values, moments.count == 0),
            ColumnSummary::Category { .. } => ("category", Histogram::changed_records, false),
            ColumnSummary::Empty {} => return,
        };
        let key = format!("{name}/{kind}");
        let versions = self.columns.entry(key.clone()).or_default();
        let conditions = self.conditions.entry(key).or_default();
        conditions.resize(versions.len(), UNRECORDED);
        let close = versions.iter().zip(&*conditions).rfind(|((rows, _), then)| {
            let people = basis.people.as_ref().zip(then.people.as_ref());
            distance(&basis.rows, rows) < minimum
                || people.is_some_and(|(now, then)| distance(now, then) < minimum)
        });
        if let Some(((rows, earlier), then)) = close {
            let is_same_rule = then.minimum == minimum && then.people.is_some() == basis.people.is_some();
            if is_same_rule {
                return repeat(summary, basis, earlier, then);
            }
            repeat_allowed_parts(summary, earlier.clone(), minimum, *rows == basis.rows);
            // The history must hold the values that the repeated sums came from.
            basis.rows.clone_from(rows);
        }
        if !is_withheld {
            let ReportBasis { rows, people, behind_sums, behind_values } = basis.clone();
            remember(versions, (rows, summary.clone()));
            remember(conditions, ReportConditions { minimum, people, behind_sums, behind_values });
        }
    }

    /// Repeats an earlier profile if too few people have changed, or withholds it if the minimum has risen since.
    fn filter_profile(&mut self, place: &str, column: ProfiledColumn) -> Option<(String, ColumnProfile)> {
        let ProfiledColumn { name, profile, basis } = column;
        let versions = self.profiles.entry(format!("{place}/{}", normalise_name(&name))).or_default();
        let close = versions.iter().rfind(|(earlier, _)| basis.changed_records(earlier) < profile.minimum());
        match close {
            Some((_, sent)) if sent.minimum() >= profile.minimum() => return Some((name, sent.clone())),
            Some((earlier, _)) if *earlier != basis => return None,
            _ => remember(versions, (basis, profile.clone())),
        }
        Some((name, profile))
    }

    fn filter_images(&mut self, histogram: Histogram, site: &mut ImageDescription, minimum: u64) {
        let ImageSchema { channels, height, width, fit, bits, .. } = site.images;
        let form = format!("{}/{channels}x{height}x{width}/{fit:?}/{bits}", site.site);
        let versions = self.images.entry(form).or_default();
        let close = versions.iter().rfind(|(earlier, _)| histogram.changed_values(earlier) < minimum);
        match close.map(|(_, report)| report) {
            // Without a change to the images, other class names mean that the owner has renamed folders.
            Some(earlier)
                if earlier.sums == site.sums && earlier.images.classes.len() == site.images.classes.len() => {
            }
            Some(earlier) => {
                let allowed = std::mem::replace(site, earlier.clone()).images.classes;
                // The earlier report may have had a lower minimum.
                site.images.classes.retain(|class| minimum == MIN_REPORTED_ROWS || allowed.contains(class));
            }
            None => remember(versions, (histogram, site.clone())),
        }
    }
}

type Distance = fn(&Histogram, &Histogram) -> u64;

/// Returns the sums and the list of values, where a summary has them.
fn parts(summary: &mut ColumnSummary) -> (Option<&mut Moments>, Option<&mut Vec<String>>) {
    match summary {
        ColumnSummary::Number { moments, .. } => (Some(moments), None),
        ColumnSummary::YesNo { values, moments } => (Some(moments), Some(values)),
        ColumnSummary::Category { values } => (None, Some(values)),
        ColumnSummary::Empty {} => (None, None),
    }
}

/// Repeats a report that was made under the current rule.
fn repeat(
    summary: &mut ColumnSummary,
    basis: &mut ReportBasis,
    earlier: &ColumnSummary,
    then: &ReportConditions,
) {
    match (earlier, summary) {
        // The unit is not derived from the values, and its owner may have corrected it.
        (ColumnSummary::Number { moments: earlier, .. }, ColumnSummary::Number { moments, .. }) => {
            moments.clone_from(earlier);
        }
        (_, summary) => summary.clone_from(earlier),
    }
    basis.behind_sums = then.behind_sums.or(basis.behind_sums);
    basis.behind_values = then.behind_values.or(basis.behind_values);
}

/// Repeats a report from before the owner changed `min_records` or `person`, as far as `summary` shows that the current
/// rule allows it.
fn repeat_allowed_parts(
    summary: &mut ColumnSummary,
    mut earlier: ColumnSummary,
    minimum: u64,
    is_unchanged: bool,
) {
    let (sums, values) = parts(summary);
    let (earlier_sums, earlier_values) = parts(&mut earlier);
    if let Some((sums, earlier)) = sums.zip(earlier_sums).filter(|(sums, _)| sums.count > 0) {
        *sums = if earlier.count >= minimum { earlier.clone() } else { Moments::default() };
    }
    if let Some((values, earlier)) = values.zip(earlier_values).filter(|_| !is_unchanged) {
        values.retain(|value| earlier.contains(value));
    }
}

fn remember<T>(versions: &mut Vec<T>, version: T) {
    if versions.len() >= REMEMBERED {
        versions.remove(0);
    }
    versions.push(version);
}
