//! A run's filters, derived variables, formula terms and weights: how the owner sees them, and the checks of the rows that
//! they select.

use super::{
    JobError,
    data_description::{read, write},
};
use crate::{Config, config::policy::SitePolicy};
use analyses::{
    AnalysisError,
    disclosure::{Audit, CohortHistory, CountScope, earlier_runs::RunComparison},
};
use data::SelectedData;
use proto::v1::DeclineReason;
use spec::{Cohort, RunSpec, names::RunId};
use std::collections::BTreeMap;
use training::TrainError;

/// File in the state directory with the [`CohortHistory`] of each data set. It never leaves the site.
const FILE: &str = "cohorts.json";

pub(crate) const SITE_VARIABLE_REFUSAL: &str = "the variable `site` would reveal this site's own sums; ask its owner to set \
                                                `policy.site_variable = true`, or remove it from the run file";

/// Lists everything in a run file with which an analyst could single out rows.
pub fn list(spec: &RunSpec) -> Vec<String> {
    [cohort(spec), spec::study(spec).map_or_default(|study| study.expressions())].concat()
}

/// Lists a run's derived variables and filters.
pub(crate) fn cohort(spec: &RunSpec) -> Vec<String> {
    let cohort = Cohort::for_run(spec);
    let derived = cohort
        .derived()
        .iter()
        .map(|(name, text)| format!("{name} = {}", text.trim_end_matches(" AND TRUE")));
    derived.chain(cohort.filters().iter().map(|text| format!("where {text}"))).collect()
}

/// Requires the owner's consent to the built-in variable `site`. Only the header shows whether a run uses it.
pub fn check_site_variable(config: &Config, policy: &SitePolicy, spec: &RunSpec) -> Result<(), JobError> {
    let Some(source) = config.datasets.get(&spec.data.name) else { return Ok(()) };
    if policy.site_variable || !data::uses_built_in_site(source, spec).map_err(TrainError::from)? {
        return Ok(());
    }
    Err(JobError::declined(DeclineReason::Privacy, SITE_VARIABLE_REFUSAL.to_owned()))
}

/// Checks the rows that a run selects for training, evaluation or schema statistics, and stores them if `remember` is set.
pub fn check_table(
    config: &Config,
    policy: &SitePolicy,
    run: &RunId,
    spec: &RunSpec,
    remember: bool,
) -> Result<(), JobError> {
    let config = &super::snapshots::redirected(config);
    let Some(source) = config.datasets.get(&spec.data.name) else { return Ok(()) };
    check_site_variable(config, policy, spec)?;
    // The statistics of a masked analysis have no sums. Its rows are checked before the first answer.
    let is_deferred = spec.pipeline().is_analysis() && spec.pipeline().is_masked();
    // Under differential privacy, a refusal would reveal a count.
    let is_noised = || policy.is_exempt_by_noise(spec) || config.budgeted_ledger(spec).is_some();
    if policy.min_records <= 1 || Cohort::for_run(spec).is_empty() || is_deferred || is_noised() {
        return Ok(());
    }
    let owners_label =
        if let data::DataSource::Table(table) = source { table.keys.label.clone() } else { None };
    let label = owners_label.or_else(|| Some(spec.data.schema.as_ref()?.predicts().to_owned()));
    let label = Vec::from_iter(label.filter(|_| !spec.pipeline().is_analysis()));
    // Rows keep their positions, by which cohorts are compared.
    let source = source.clone().leaving_out(None);
    let mut data =
        SelectedData::read(&source, spec, Some(config.name.as_str()), &label).map_err(TrainError::from)?;
    data.leave_out(&super::left_out::positions(config, spec)?);
    let audit = Audit::for_table(data.derived, &label, &data.selection, policy.min_records);
    audit.check(&policy.limits(spec)).map_err(|error| refusal(&error))?;
    compare_cohorts(config, policy, run, spec, &audit, &mut RunComparison::local(), remember)
}

/// Compares the rows that a run selects with those of earlier runs, and stores them if `remember` is set.
pub fn compare_cohorts(
    config: &Config,
    policy: &SitePolicy,
    run: &RunId,
    spec: &RunSpec,
    audit: &Audit,
    comparison: &mut RunComparison,
    remember: bool,
) -> Result<(), JobError> {
    // A peer works on several runs at once.
    static FILE_LOCK: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let (expressions, limits) = (list(spec), policy.limits(spec));
    if expressions.is_empty() && !audit.has_groups() && limits.counts != CountScope::PooledAcrossRuns {
        return Ok(());
    }
    let _guard = FILE_LOCK.lock();
    let file = config.state_dir.join(FILE);
    let mut histories: BTreeMap<String, CohortHistory> = read(&file)?;
    let hash = algorithms::seed::hash_name(&expressions.join("\n"));
    let history = histories.entry(spec.data.name.clone()).or_default();
    history.add_compared(run.as_str(), hash, audit, &limits, comparison).map_err(|error| refusal(&error))?;
    if remember && !comparison.is_undecided() {
        write(&file, &histories)?;
    }
    Ok(())
}

fn refusal(error: &AnalysisError) -> JobError {
    JobError::disclosure(error.to_string())
}
