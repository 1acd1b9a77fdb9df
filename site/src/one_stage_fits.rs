//! Remembers the site's regressions, so that a one-stage fit never reveals a term that the site withholds from a
//! meta-analysis in another run.

use super::{
    JobError,
    data_description::{read, write},
};
use crate::{Config, config::policy::SitePolicy};
use analyses::{
    Question,
    study::{AskedFits, FitHistory},
};
use proto::v1::DeclineReason;
use spec::{RunSpec, names::RunId};
use std::collections::BTreeMap;
use training::SiteAnalysis;

/// File in the state directory with the history of each data set. It never leaves the site.
const FILE: &str = "fits.json";

/// Records the regressions that a question continues, and returns the form in which the site must answer it.
pub fn admit(
    config: &Config,
    policy: &SitePolicy,
    run: &RunId,
    spec: &RunSpec,
    site: &mut SiteAnalysis,
    question: &Question,
) -> Result<Question, JobError> {
    let limits = policy.limits(spec);
    let is_compared = limits.comparison.covers(false) && !spec.pipeline().is_private();
    let Some(study) = spec::study(spec).filter(|_| is_compared) else { return Ok(question.clone()) };
    let figures = if study.has_meta_analysis() { site.question_figures(question)? } else { Vec::new() };
    let asked = AskedFits::new(run.as_str(), &study, &site.plan().context, site.audit(), &figures);
    let file = config.state_dir.join(FILE);
    let mut histories: BTreeMap<String, FitHistory> = read(&file)?;
    let history = histories.entry(spec.data.name.clone()).or_default();
    let before = history.clone();
    // The coordinator knows which terms the site has withheld, so the cause is not hidden.
    let admitted = history
        .admit(question, asked, limits.rules.min_count)
        .map_err(|cause| JobError::declined(DeclineReason::Data, cause.to_string()))?;
    if *history != before {
        write(&file, &histories)?;
    }
    Ok(admitted)
}
