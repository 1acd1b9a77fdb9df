//! Remembers which values entered the site's exact analyses, and declines one that differs from an earlier one by only a
//! few people. The difference between the two results would reveal those people.
//!
//! Only analysed rows and columns are compared, so neither a renumbered export nor a new column hides a small change.
//! This prevents accidents. It does not stop an analyst who combines several results.

use super::{
    JobError,
    data_description::{HISTORY_FILE, read, write},
    expressions,
};
use crate::Config;
use algorithms::seed::hash_name;
use analyses::{
    AnalysisKind, Column, ColumnKind, Columns, Values,
    disclosure::{
        SiteLimits,
        earlier_runs::{ComparedRows, Releases, RunComparison, SmallDifference, pooled_difference_refusal},
        levels::CellFindings,
    },
};
use data::{DescriptionHistory, RowFingerprint};
use serde::{Deserialize, Serialize};
use spec::{
    RunSpec,
    names::RunId,
    schema::{normalise_name, normalise_value},
};
use std::collections::{BTreeMap, BTreeSet};
use training::SiteAnalysis;

/// File in the state directory. It is derived from the records, so it never leaves the site.
const FILE: &str = "analysed-rows.json";
/// Number of different analyses of each data set that are remembered.
const REMEMBERED: usize = 64;

/// The values that entered one analysis.
#[derive(Debug, Serialize, Deserialize)]
struct AnalysedRows {
    run: String,
    /// The run's filters and derived variables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    cohort: Vec<String>,
    columns: BTreeMap<String, AnalysedColumn>,
    #[serde(default, skip_serializing_if = "Releases::is_empty")]
    releases: Releases,
    /// False if an earlier release stored this analysis, without its groups, levels and fits.
    #[serde(default)]
    has_levels: bool,
    /// The earlier runs and the columns in which the result hides a small difference.
    #[serde(skip)]
    covered: BTreeSet<(String, String)>,
    /// The columns that lack a value in a row that the filters keep.
    #[serde(skip)]
    incomplete: Vec<String>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct AnalysedColumn {
    /// Hash of all cells in their order. While it is the same, row numbers identify rows.
    version: u64,
    /// The numbers of each person's analysed rows.
    rows: RowFingerprint,
    /// Each person's analysed values.
    values: RowFingerprint,
}

impl AnalysedColumn {
    /// Returns a lower bound on the people who were added, removed or changed, and whether that bound is close. In a
    /// column with few distinct values, changes can cancel out.
    fn changed_people(&self, other: &Self) -> (u64, bool) {
        if self.version == other.version {
            return (self.rows.changed_records(&other.rows), true);
        }
        (self.values.changed_records(&other.values), self.values.is_varied())
    }
}

impl AnalysedRows {
    fn new(
        run: String,
        cohort: Vec<String>,
        columns: &[(&Column, &Values)],
        rows: &Columns,
        is_used: &[bool],
    ) -> Self {
        let mut used: Vec<usize> = (0..rows.rows()).filter(|&row| is_used[row]).collect();
        if let Some(people) = rows.people() {
            used.sort_by_key(|&row| people[row]);
        }
        let is_incomplete = |values: &Values| (0..rows.rows()).any(|row| values.get(row).is_nan());
        let incomplete = columns.iter().filter(|(_, values)| is_incomplete(values));
        let incomplete = incomplete.map(|(column, _)| format!("`{}`", column.name)).collect();
        let columns = columns.iter().map(|&(column, values)| {
            let (version, [rows, values]) =
                RowFingerprint::from_column(values, &level_hashes(column), &used, rows.people());
            let analysed = AnalysedColumn { version, rows, values };
            (normalise_name(&column.name), analysed)
        });
        Self {
            run,
            cohort,
            columns: columns.collect(),
            releases: Releases::default(),
            has_levels: true,
            covered: BTreeSet::new(),
            incomplete,
        }
    }

    /// Fails if these values and those of an earlier analysis differ by 1 to `minimum` − 1 people in a column of both.
    fn compare(
        &self,
        rows: ComparedRows<'_>,
        earlier: &Self,
        limits: &SiteLimits,
        unit: &str,
        comparison: &mut RunComparison,
    ) -> Result<(), JobError> {
        let minimum = limits.rules.min_count;
        let shared = self
            .columns
            .iter()
            .filter_map(|(name, own)| Some((name, own.changed_people(earlier.columns.get(name)?))));
        let changes: Vec<_> = shared.collect();
        // Unrelated cohorts often have similar counts.
        let are_all_small =
            self.cohort == earlier.cohort && changes.iter().all(|(_, (people, _))| *people < minimum);
        for (name, (people, is_close)) in changes {
            if !limits.comparison.covers(self.columns[name].version == earlier.columns[name].version) {
                continue;
            }
            let is_small = (1..minimum).contains(&people)
                && (is_close || are_all_small)
                && !self.covered.contains(&(earlier.run.clone(), name.clone()));
            let verdict = comparison.compare(rows, &earlier.releases, name, people, is_small, minimum);
            verdict.map_err(|rule| {
                let detail = match rule {
                    SmallDifference::AtSite => self.explain(earlier, name, limits, unit),
                    SmallDifference::Pooled => {
                        let by_missing_values = self.cohort == earlier.cohort
                            && self.columns[name].version == earlier.columns[name].version;
                        let what = if by_missing_values && !self.incomplete.is_empty() {
                            format!("the rows where {} is missing", self.incomplete.join(" or "))
                        } else {
                            format!("column `{name}`")
                        };
                        pooled_difference_refusal(&what, &earlier.run, minimum, unit, by_missing_values)
                    }
                };
                JobError::disclosure(detail)
            })?;
        }
        Ok(())
    }

    /// Explains a small difference at this site in the column `name`.
    fn explain(&self, earlier: &Self, name: &str, limits: &SiteLimits, unit: &str) -> String {
        let (run, few) =
            (&earlier.run, format!("fewer than {} of this site's {unit}", limits.rules.min_count));
        let (problem, advice, key) = if self.columns[name].version == earlier.columns[name].version {
            (
                format!("missing values make this analysis and `{run}` differ by {few}"),
                "use columns with the same complete rows",
                "compare_incomplete_rows",
            )
        } else if self.cohort == earlier.cohort {
            (
                format!("{few} have changed since the earlier analysis `{run}`"),
                "wait until more rows have changed",
                "compare_analyses",
            )
        } else {
            (
                format!("this cohort and that of `{run}` differ by {few}"),
                "use the earlier definition",
                "compare_analyses",
            )
        };
        format!(
            "{problem}, and comparing the results would reveal their `{name}` (`policy.min_records`): {advice}, or ask \
             the site's owner about `policy.{key}`{}",
            limits.counts.local_difference_hint()
        )
    }
}

/// The earlier analyses of each data set, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
struct AnalysisHistory(BTreeMap<String, Vec<AnalysedRows>>);

impl AnalysisHistory {
    /// Adds the analyses of one run, each with its key, unless one is too close to an earlier analysis. Returns whether any
    /// is new.
    fn add(
        &mut self,
        dataset: &str,
        run: Vec<(u64, AnalysedRows)>,
        limits: &SiteLimits,
        unit: &str,
        comparison: &mut RunComparison,
    ) -> Result<bool, JobError> {
        let known = self.0.entry(dataset.to_owned()).or_default();
        let position =
            |analysis: &AnalysedRows| known.iter().position(|earlier| earlier.columns == analysis.columns);
        let positions: Vec<_> = run.iter().map(|(_, analysis)| position(analysis)).collect();
        for ((item, analysis), position) in run.iter().zip(&positions) {
            // A meta-analysis repeats the rows of its model, and adds the column of centres.
            let is_extended = |earlier: &&AnalysedRows| {
                !earlier.releases.is_empty()
                    && earlier.columns.iter().all(|(name, column)| analysis.columns.get(name) == Some(column))
            };
            let repeated = position.map(|index| &known[index]).or_else(|| known.iter().find(is_extended));
            let rows = ComparedRows { item: *item, repeats: repeated.map(|earlier| &earlier.releases) };
            for earlier in &*known {
                if comparison.compares(rows, &earlier.releases) {
                    analysis.compare(rows, earlier, limits, unit, comparison)?;
                }
            }
        }
        let is_new = positions.contains(&None);
        for ((item, analysis), position) in run.into_iter().zip(positions) {
            match position {
                Some(index) => comparison.add_release(item, &mut known[index].releases),
                None => known.push(AnalysedRows { releases: comparison.first_release(item), ..analysis }),
            }
        }
        known.drain(..known.len().saturating_sub(REMEMBERED));
        Ok(is_new)
    }
}

/// Describes the analyses of a run, each with its key.
fn analyses(run: &str, spec: &RunSpec, site: &SiteAnalysis) -> Vec<(u64, AnalysedRows)> {
    let (columns, rows, cohort) = (&site.plan().context.columns, site.rows(), expressions::cohort(spec));
    let analyses = site.audit().parts().iter().map(|part| {
        let own: Vec<_> =
            part.columns.iter().map(|&index| (&columns[index], &rows.values()[index])).collect();
        (hash_name(&part.name), AnalysedRows::new(run.to_owned(), cohort.clone(), &own, rows, &part.is_used))
    });
    analyses.collect()
}

/// Explains that an exact run cannot be compared in full with analyses from before the worker's upgrade, if there are any.
/// With `has_unnamed`, the site has analyses of which it knows only the table.
pub fn uncompared_analyses(
    config: &Config,
    spec: &RunSpec,
    site: &SiteAnalysis,
    has_unnamed: bool,
) -> Result<Option<String>, JobError> {
    let earlier = match latest_before_upgrade(config, spec, site)? {
        Some(run) => format!("analyses of the same columns, most recently `{run}`"),
        None if has_unnamed => "analyses of this data set".to_owned(),
        None => return Ok(None),
    };
    Ok(Some(format!(
        "before its upgrade, this worker answered {earlier}. It did not store their groups, levels and fits, so it cannot \
         tell whether comparing them with this run reveals a few people. Find those runs with `starling worker history`, \
         and ask the analyst how they differ from this one"
    )))
}

/// Returns the last run from before the worker's upgrade whose groups, levels or fit could matter to an exact run.
fn latest_before_upgrade(
    config: &Config,
    spec: &RunSpec,
    site: &SiteAnalysis,
) -> Result<Option<String>, JobError> {
    let AnalysisHistory(mut history) = read(&config.state_dir.join(FILE))?;
    let mut known = history.remove(&spec.data.name).unwrap_or_default();
    known.retain(|earlier| !earlier.has_levels);
    let Some(study) = spec::study(spec).filter(|_| !known.is_empty()) else { return Ok(None) };
    let own = analyses("", spec, site);
    let columns = site.plan().context.columns.iter().zip(site.rows().values());
    let has_levels = |values: &Values| match values {
        Values::Numbers(numbers) => numbers.iter().all(|x| x.is_nan() || *x == 0.0 || *x == 1.0),
        Values::Codes(_) => true,
    };
    let with_levels: Vec<String> = columns
        .filter(|(_, values)| has_levels(values))
        .map(|(column, _)| normalise_name(&column.name))
        .collect();
    let matters = |earlier: &AnalysedRows| {
        study.analyses().iter().zip(&own).any(|(settings, (_, analysis))| {
            let shared: Vec<_> =
                analysis.columns.keys().filter(|name| earlier.columns.contains_key(*name)).collect();
            let is_counted = |name| settings.kind() == AnalysisKind::Describe || with_levels.contains(name);
            // Either analysis may be a meta-analysis, which has the columns of its model and one of centres.
            let [only_own, only_earlier] = [analysis, earlier].map(|one| one.columns.len() - shared.len());
            let may_share_model = matches!(settings.kind(), AnalysisKind::Glm | AnalysisKind::Cox)
                && shared.len() > 1
                && (only_earlier == 1 || study.has_meta_analysis() && only_own == 1);
            may_share_model
                || shared
                    .iter()
                    .any(|&name| is_counted(name) && analysis.columns[name] != earlier.columns[name])
        })
    };
    Ok(known.into_iter().rfind(matters).map(|earlier| earlier.run))
}

/// Compares an exact run with earlier cohorts, analyses and schema statistics. If it passes all three and `remember` is
/// set, later runs are compared with it.
pub fn compare_with_earlier(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
    site: &SiteAnalysis,
    cells: &CellFindings,
    comparison: &mut RunComparison,
    remember: bool,
) -> Result<(), JobError> {
    let (columns, rows, dataset) = (&site.plan().context.columns, site.rows(), &spec.data.name);
    let (policy, mut own) = (&config.policy, analyses(run.as_str(), spec, site));
    let limits = policy.limits(spec);
    // Hiding does not keep this site's own sums from the coordinator.
    for (part, run, column) in cells.covered.iter().filter(|_| limits.rules.allows_small_counts) {
        own[*part].1.covered.insert((run.clone(), normalise_name(&columns[*column].name)));
    }
    let file = config.state_dir.join(FILE);
    let mut history: AnalysisHistory = read(&file)?;
    let is_new = history.add(
        dataset,
        own,
        &limits,
        if rows.people().is_some() { "people" } else { "rows" },
        comparison,
    )?;
    if is_new && limits.comparison.covers(false) {
        check_descriptions(config, dataset, columns, rows, limits.rules.min_count)?;
    }
    expressions::compare_cohorts(config, policy, run, spec, site.audit(), comparison, remember)?;
    if remember && !comparison.is_undecided() {
        write(&file, &history)?;
    }
    Ok(())
}

/// Fails if a column has changed slightly since its sums were sent for a schema.
fn check_descriptions(
    config: &Config,
    dataset: &str,
    columns: &[Column],
    rows: &Columns,
    minimum: u64,
) -> Result<(), JobError> {
    let histories: BTreeMap<String, DescriptionHistory> = read(&config.state_dir.join(HISTORY_FILE))?;
    for (Column { name, .. }, values) in columns.iter().zip(rows.values()) {
        if let (Some(history), Values::Numbers(values)) = (histories.get(dataset), values)
            && history.differs_slightly(config.name.as_str(), name, values, rows.people(), minimum)
        {
            let detail = format!(
                "this site's rows have changed only slightly since it sent the sums of `{name}` for a schema, and the result \
                 would reveal the change (`policy.min_records`): wait until more rows have changed, or ask \
                 the site's owner about `policy.compare_analyses`"
            );
            return Err(JobError::disclosure(detail));
        }
    }
    Ok(())
}

/// Hashes each level by its value, because codes and types depend on the run's schema.
fn level_hashes(column: &Column) -> Vec<u64> {
    let ColumnKind::Category { levels } = &column.kind else { return Vec::new() };
    let hash = |level: &String| match normalise_value(level).as_str() {
        "no" | "false" => 0_f64.to_bits(),
        "yes" | "true" => 1_f64.to_bits(),
        other => other.parse().map_or_else(|_| hash_name(other), f64::to_bits),
    };
    levels.iter().map(hash).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    /// Analyses the `used` ones among some visits. Each person has `visits` of them.
    fn analysed(table: Range<u32>, used: Range<u32>, visits: u32) -> AnalysedRows {
        let kind = ColumnKind::Number { mean: 0.0, std: 1.0, unit: None };
        let columns = ["crp", "flag"].map(|name| Column { name: name.to_owned(), kind: kind.clone() });
        let values = [u32::MAX, 3].map(|kinds| table.clone().map(|row| f64::from(row % kinds)).collect());
        let pseudonyms = table.clone().map(|row| (row / visits + table.start).into()).collect();
        let rows = Columns::from_numbers(&columns, values.into()).unwrap().with_people(pseudonyms).unwrap();
        AnalysedRows::new(
            "r-1".into(),
            Vec::new(),
            &columns.iter().zip(rows.values()).collect::<Vec<_>>(),
            &rows,
            &table.map(|row| used.contains(&row)).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn only_a_difference_of_fewer_people_than_the_minimum_is_declined() {
        for (table, used, visits, is_declined) in [
            (0..601, 0..999, 1, false),
            (4..601, 0..999, 1, true),
            (5..601, 0..999, 1, false),
            (0..601, 1..999, 1, true),
            (0..601, 5..999, 1, false),
            // The counts of `flag` change by 1, although 50 rows were replaced.
            (50..651, 0..999, 1, false),
            (24..601, 0..999, 6, true),
            (30..601, 0..999, 6, false),
            (0..601, 6..999, 6, true),
        ] {
            let mut limits = SiteLimits::new(analyses::SiteRules { min_count: 5, allows_small_counts: true });
            limits.comparison = analyses::disclosure::Comparison::AllRows;
            let mut history = AnalysisHistory::default();
            let mut remember =
                |rows| history.add("ward", vec![(0, rows)], &limits, "people", &mut RunComparison::local());
            remember(analysed(0..601, 0..999, visits)).unwrap();
            let case = format!("{table:?} {used:?} {visits}");
            assert_eq!(remember(analysed(table, used, visits)).is_err(), is_declined, "{case}");
        }
    }
}
