//! Finds the risks of an accepted analysis that the site does not refuse. They are for its owner, and never leave the site.

use super::{
    JobError, analysed_rows,
    data_description::{read, write},
};
use crate::{Config, config::policy::SitePolicy};
use analyses::disclosure::levels::{AnalysedRun, LevelHistory};
use spec::{Cohort, RunSpec, names::RunId};
use std::collections::BTreeMap;
use training::SiteAnalysis;

/// File in the state directory with the [`LevelHistory`] of each data set.
const FILE: &str = "levels.json";

/// Returns whether a run's result may show this site's own sums in spite of masks.
pub fn exposes_site(spec: &RunSpec, site: &SiteAnalysis) -> bool {
    spec::names_site(spec) || site.audit().exposes_site()
}

/// Compares the levels and counts of an exact run with those of earlier ones, and stores them if `remember` is set.
pub fn compare_levels(
    config: &Config,
    policy: &SitePolicy,
    run: &RunId,
    spec: &RunSpec,
    site: &SiteAnalysis,
    remember: bool,
) -> Result<Vec<String>, JobError> {
    let cohort = Cohort::for_run(spec);
    let analysed = AnalysedRun {
        id: run.as_str(),
        columns: &site.plan().context.columns,
        rows: site.rows(),
        audit: site.audit(),
        filters: cohort.filters().join("\n"),
        derived: cohort.derived().iter().map(|(name, text)| (name.clone(), text.clone())).collect(),
        is_masked: spec.pipeline().is_masked() && !exposes_site(spec, site),
    };
    let file = config.state_dir.join(FILE);
    let mut histories: BTreeMap<String, LevelHistory> = read(&file)?;
    let warnings = histories.entry(spec.data.name.clone()).or_default().add(&analysed, &policy.limits(spec));
    if remember {
        write(&file, &histories)?;
    }
    Ok(warnings)
}

/// Explains that an exact run cannot be compared in full with analyses from before the worker's upgrade, if there are any.
/// With `has_unnamed`, the site has analyses of which it knows only the table.
pub fn uncompared_analyses(
    config: &Config,
    spec: &RunSpec,
    site: &SiteAnalysis,
    has_unnamed: bool,
) -> Result<Option<String>, JobError> {
    let earlier = match analysed_rows::latest_before_upgrade(config, spec, site)? {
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
