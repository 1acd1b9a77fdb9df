//! A site's survey before a private run. Its scales and its values are each stored, charged and sent like a noised evaluation.

use super::{
    JobError,
    description::Contents,
    gateway::JobPermit,
    jobs,
    noised_scores::release_once,
    privacy_account::{PrivacyAccount, PrivacySpent},
};
use data::Split;
use proto::{digest::Digest, v1::DeclineReason};
use spec::survey::{self, SiteSurvey};
use training::{Train, TrainError, generate_key, scale_survey::survey_scales, value_survey::SurveyTable};

/// The survey as JSON, what it was computed from, and the ledger's total after it.
pub type NoisedScales = (String, Contents, Option<PrivacySpent>);

/// Returns the noised survey. The whole run must fit the budget before any of it is spent.
pub fn survey(
    trainer: &mut dyn Train,
    account: &mut PrivacyAccount,
    permit: &JobPermit,
) -> Result<NoisedScales, JobError> {
    let (run, spec) = (&permit.run, permit.plan.spec());
    let length =
        if spec.pipeline().is_analysis() { 0 } else { jobs::load_data(trainer, permit, Split::Train)? };
    account.admit(run, 0, &permit.plan, length)?;
    let config = account.config();
    let unknown =
        || JobError::declined(DeclineReason::Data, format!("it has no data set `{}`", spec.data.name));
    let source = config.datasets.get(&spec.data.name).ok_or_else(unknown)?;
    let table = SurveyTable::read(
        spec,
        &source.for_run(spec, Some(config.name.as_str())).map_err(TrainError::from)?,
    )?;
    // Workers that divide one table must not all pay with the same person's data.
    let shard = config.share.filter(|_| spec.data.partition.is_some());
    let (index, count) = shard.map_or((0, 1), |shard| (shard.index, shard.of));
    let rows = table.cells.divide(count, false).swap_remove(index);

    let (task, mut sent) = (Digest::hash(spec.to_job_json().as_bytes()), SiteSurvey::default());
    // No evaluation has these round numbers.
    if !survey::ranges(spec).is_empty() {
        let (plan, cost) = account.evaluation_cost(run, spec.rounds, &permit.plan, length)?;
        let text: String = release_once(account, &format!("{run}.survey"), task, &cost, || {
            let examples = trainer.training_examples(&survey::for_reading(spec))?;
            let scales = survey_scales(spec, &examples, &table, &rows, plan.numbers(), &generate_key()?)?;
            Ok(serde_json::json!(scales).to_string())
        })?;
        sent.scales = serde_json::from_str(&text).map_err(JobError::panicked)?;
    }
    let mut contents = "counts of values, and the scales of numbers, with noise";
    if spec::surveyed_values::is_needed(spec) {
        let (plan, cost) = account.evaluation_cost(run, spec.rounds + 1, &permit.plan, length)?;
        sent.values = release_once(account, &format!("{run}.values"), task, &cost, || {
            Ok(table.find_values(&rows, plan.numbers(), &generate_key()?)?)
        })?;
        contents = "the frequent values of categories, their counts and any scales of numbers, with noise";
    }
    Ok((serde_json::json!(sent).to_string(), Contents::without_figures(contents), account.spent(spec)))
}
