//! Decides which scores of a run may leave the site, and says beforehand which will not.

use super::{JobKind, JobRefusal, check_initial_weights, require};
use crate::{Config, config::policy::SitePolicy, planned_jobs::asks_for_weights};
use algorithms::evaluation::ScorePolicy;
use spec::plan::RunPlan;
use training::PrivacyPlan;

/// Checks an evaluation job. In a private run, only noised sums may leave.
pub(super) fn check_evaluation(policy: &SitePolicy, plan: &RunPlan) -> Result<(), JobRefusal> {
    if plan.pipeline().has_peers() && !spec::peer_sum::shares_scores(plan) {
        return require(plan.evaluation.every > 0 && !plan.pipeline().is_private(), || {
            "the run is private or has no evaluation, so scores stay at each site".to_owned()
        });
    }
    let noised = plan.private_evaluation();
    let has_histograms = noised.is_some_and(|noised| noised.layout.has_scores());
    let withholds = has_histograms && policy.score_histograms != ScorePolicy::Histograms;
    require(!withholds || noise_hides_bins(policy, plan), || {
        format!(
            "this site sends score histograms only with enough noise (`policy.score_histograms`), at most ε = {} at δ = 1e-5 \
             (`policy.max_exempt_epsilon`); lower the run's ε or `evaluation.budget_share`, or remove `evaluation.details`",
            policy.max_exempt_epsilon
        )
    })?;
    require(plan.evaluation.federated && (noised.is_some() || !plan.pipeline().is_private()), || {
        "the run file does not set `evaluation.federated`, so this worker sends no scores".to_owned()
    })
}

fn noise_hides_bins(policy: &SitePolicy, plan: &RunPlan) -> bool {
    // Calibrating the noise is too slow for every job, and the evaluations cost less than the whole run.
    let calibrated = || PrivacyPlan::from_plan(plan, 1).ok().flatten();
    policy.allows_stated_epsilon(plan)
        || calibrated().is_some_and(|noise| {
            noise.numbers().evaluations().is_some_and(|event| policy.hides_counts(event))
        })
}

/// Describes what a run asks for and the site withholds, although it takes part.
pub(crate) fn withheld_parts(config: &Config, policy: &SitePolicy, plan: &RunPlan) -> Vec<String> {
    // A private run is given its initial weights, and its noise replaces the limit on histograms.
    if plan.pipeline().is_private() {
        return Vec::new();
    }
    let asks_for_details = match plan.study() {
        Some(study) => study.is_evaluated(),
        None => plan.evaluation.details && JobKind::in_rounds(plan).any(|kind| kind == JobKind::Evaluation),
    };
    let details = (asks_for_details && policy.score_histograms == ScorePolicy::Withheld).then(|| {
        "this site sends a classifier's scores without results by class (`policy.score_histograms`); its owner can set \
         that key to \"pooled\"".to_owned()
    });
    let needs_weights = asks_for_weights(plan) && !plan.pipeline().is_evaluation();
    let weights = needs_weights.then(|| check_initial_weights(config, plan).err()).flatten();
    details.into_iter().chain(weights.map(|refusal| refusal.detail)).collect()
}
