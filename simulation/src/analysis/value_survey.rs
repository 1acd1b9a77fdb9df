//! Finds the categories of a simulated private analysis, as its sites would before the first round.

use super::{AnalysisFailure, AnalysisOptions};
use causes::Note;
use coordinator::adopt_schema;
use data::DataSource;
use spec::{
    RunSpec,
    plan::{RunPlan, Target},
    schema::{merge::negotiate_for_run, negotiation::Negotiation},
    survey::{self, SiteSurvey},
};
use training::{PrivacyPlan, TrainError, value_survey::SurveyTable};

/// Returns the run with the values that its survey finds, and the survey's notes.
pub(super) fn apply(
    spec: &RunSpec,
    source: &DataSource,
    options: AnalysisOptions,
) -> Result<(RunSpec, Vec<Note>), AnalysisFailure> {
    let mut spec = spec.clone();
    if !survey::is_pending(&spec) {
        return Ok((spec, Vec::new()));
    }
    let failed = |error: TrainError| AnalysisFailure::Failed(error.to_string());
    let table = SurveyTable::read(&spec, &source.for_run(&spec, None)?).map_err(failed)?;
    let plan = PrivacyPlan::from_plan(&RunPlan::from_validated(spec.clone(), Target::Simulator)?, 0)?;
    let plan =
        plan.ok_or_else(|| AnalysisFailure::Failed("a run with a survey has no privacy plan".to_owned()))?;
    let count = options.sites.unwrap_or(table.cells.sites.names.len()).max(1);
    let ask = |(site, rows): (usize, Vec<usize>)| {
        // No round has this number.
        let values = table.find_values(&rows, plan.numbers(), &options.noise_key(&spec, u64::MAX, site)?)?;
        Ok((site.to_string(), serde_json::json!(SiteSurvey { scales: None, values }).to_string()))
    };
    let sent = table.cells.divide(count, options.sites.is_none()).into_iter().enumerate().map(ask);
    let Negotiation { schema, notes } =
        negotiate_for_run(&spec, sent.collect::<Result<_, _>>().map_err(failed)?)
            .map_err(|problems| AnalysisFailure::Failed(problems.join("; ")))?;
    adopt_schema(&mut spec, schema, &Note::render_all(&notes))?;
    Ok((spec, notes))
}
