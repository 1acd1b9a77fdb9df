//! A site's survey of scales before a private training run. It is stored, charged and sent like a noised evaluation.

use super::{
    JobError,
    description::Contents,
    gateway::JobPermit,
    jobs,
    noised_scores::release_once,
    privacy_account::{PrivacyAccount, PrivacySpent},
};
use data::Split;
use proto::digest::Digest;
use training::{Train, generate_key, scale_survey::survey_scales};

/// The scales as JSON, what they were computed from, and the ledger's total after them.
pub type NoisedScales = (String, Contents, Option<PrivacySpent>);

/// Returns the noised scales. The whole run must fit the budget before any of it is spent.
pub fn survey(
    trainer: &mut dyn Train,
    account: &mut PrivacyAccount,
    permit: &JobPermit,
) -> Result<NoisedScales, JobError> {
    let spec = permit.plan.spec();
    let length = jobs::load_data(trainer, permit, Split::Train)?;
    account.admit(&permit.run, 0, &permit.plan, length)?;
    // No evaluation has this round number.
    let (plan, cost) = account.evaluation_cost(&permit.run, spec.rounds, &permit.plan, length)?;
    let task = Digest::hash(spec.to_job_json().as_bytes());
    let scales = release_once(account, &format!("{}.survey", permit.run), task, &cost, || {
        let examples = trainer.training_examples(&spec::survey::for_reading(spec))?;
        Ok(serde_json::json!(survey_scales(spec, &examples, plan.numbers(), &generate_key()?)?).to_string())
    })?;
    Ok((
        scales,
        Contents::without_figures("counts of values, and the scales of numbers, with noise"),
        account.spent(spec),
    ))
}
