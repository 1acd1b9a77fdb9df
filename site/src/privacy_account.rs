//! Privacy accounting for rounds in which the worker adds noise itself.
//!
//! The worker stores the noised upload, never the noise key. The key comes from the operating system and
//! exists only in memory during the local run. The upload is first made durable, then charged to the ledger
//! under its digest, and only then sent. A crash before the first step repeats the training with new noise at
//! no cost, because nothing was released. After a later crash the same bytes are resent and charged only
//! once.
//!
//! The coordinator is not trusted to choose the noise. The plan, the noise and the cost derive from the run
//! file and the model.

use super::JobError;
use crate::{
    Config,
    budget::{PrivacyBudgets, RunCost},
    ledger::LedgerError,
};
use proto::{digest::Digest, v1::DeclineReason};
use spec::{RunSpec, names::RunId, plan::RunPlan};
use std::sync::Arc;
use training::{LocalNoise, PrivacyPlan, generate_key};

/// Smallest noise multiplier that exempts an update from the minimum number of records. One step at this
/// multiplier costs an ε of about 90. Without a floor, negligible noise would bypass the minimum.
const MIN_NOISE_MULTIPLIER: f64 = 0.1;

/// Ledgers, budgets, and the privacy plan of the last run.
pub struct PrivacyAccount {
    config: Config,
    budgets: PrivacyBudgets,
    last: Option<(Arc<RunSpec>, usize, Option<Arc<PrivacyPlan>>)>,
}

/// A ledger's total privacy spending after a release. With a budget, it is the enforced total at the owner's δ.
#[derive(Debug, Clone, Copy)]
pub struct PrivacySpent {
    pub epsilon: f64,
    pub delta: f64,
    /// The ε of the budget and what remains of it, if there is one.
    pub budget: Option<(f64, f64)>,
}

impl From<LedgerError> for JobError {
    fn from(error: LedgerError) -> Self {
        Self::declined(DeclineReason::Privacy, error.to_string())
    }
}

impl PrivacyAccount {
    pub fn open(config: &Config) -> Result<Self, LedgerError> {
        Ok(Self { config: config.clone(), budgets: PrivacyBudgets::open(config)?, last: None })
    }

    fn plan(&mut self, run: &RunPlan, length: usize) -> Result<Option<Arc<PrivacyPlan>>, JobError> {
        let spec = run.spec();
        if let Some((_, _, plan)) = self.last.as_ref().filter(|(of, l, _)| of == spec && *l == length) {
            return Ok(plan.clone());
        }
        let made = PrivacyPlan::from_plan(run, length);
        let made = made.map_err(|error| JobError::declined(DeclineReason::Spec, error.to_string()))?;
        let plan = made.map(Arc::new);
        self.last = Some((Arc::clone(spec), length, plan.clone()));
        Ok(plan)
    }

    /// Generates the noise key for one local run, if this worker adds local noise in it.
    pub fn local_noise(&mut self, run: &RunPlan, length: usize) -> Result<Option<LocalNoise>, JobError> {
        let plan = self.plan(run, length)?.filter(|plan| plan.is_local());
        let Some(plan) = plan else { return Ok(None) };
        Ok(Some(LocalNoise::new(plan, generate_key()?)))
    }

    /// Checks that the whole run fits the remaining budget and reserves it. The model has `length`
    /// parameters.
    pub fn admit(&mut self, id: &RunId, round: u64, run: &RunPlan, length: usize) -> Result<(), JobError> {
        let Some(plan) = self.plan(run, length)? else { return Ok(()) };
        check_noise(&self.config, &plan)?;
        let cost = RunCost::new(&self.config, id.as_str(), round, run.spec(), &plan);
        self.budgets.reserve_run(&cost, &plan, super::unix_time())?;
        Ok(self.budgets.admit_round(&cost.round)?)
    }

    /// Charges an upload before it is sent. Resending it costs nothing more. Returns `None` if the run does
    /// not charge this worker.
    pub fn charge(
        &mut self,
        id: &RunId,
        round: u64,
        run: &RunPlan,
        length: usize,
        digest: Digest,
    ) -> Result<Option<PrivacySpent>, JobError> {
        let Some(plan) = self.plan(run, length)? else { return Ok(None) };
        let cost = RunCost::new(&self.config, id.as_str(), round, run.spec(), &plan);
        self.record(&cost, digest)?;
        Ok(self.spent(run.spec()))
    }

    /// Charges the release with this digest, unless it is already charged.
    pub fn record(&mut self, cost: &RunCost, digest: Digest) -> Result<(), JobError> {
        Ok(self.budgets.record(cost, &digest.to_string(), super::unix_time())?)
    }

    /// Returns the run's plan and the cost of its evaluation after `round`.
    pub(crate) fn evaluation_cost(
        &mut self,
        id: &RunId,
        round: u64,
        run: &RunPlan,
        length: usize,
    ) -> Result<(Arc<PrivacyPlan>, RunCost), JobError> {
        let unplanned = || LedgerError::refused("the run's privacy guarantee covers no evaluation");
        let plan = self.plan(run, length)?.ok_or_else(unplanned)?;
        check_noise(&self.config, &plan)?;
        let cost = RunCost::new(&self.config, id.as_str(), round, run.spec(), &plan)
            .evaluations(&plan)
            .ok_or_else(unplanned)?;
        Ok((plan, cost))
    }

    /// Checks that an evaluation with new noise fits the budget.
    pub(crate) fn admit_evaluation(&mut self, cost: &RunCost) -> Result<(), JobError> {
        self.budgets.reserve(cost, super::unix_time())?;
        Ok(self.budgets.admit_round(&cost.round)?)
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub fn state_dir(&self) -> &std::path::Path {
        &self.config.state_dir
    }

    /// Returns the total of a private run's ledger so far.
    pub fn spent(&self, spec: &RunSpec) -> Option<PrivacySpent> {
        let (epsilon, delta) =
            self.budgets.spent(&self.config.ledger_name(spec), spec.privacy.as_ref()?.delta());
        Some(PrivacySpent { epsilon, delta, budget: self.budgets.remaining(&self.config.ledger_name(spec)) })
    }

    /// Frees the budget that a run has reserved and not spent.
    pub fn release(&mut self, run: &RunId) -> Result<(), JobError> {
        Ok(self.budgets.release(run.as_str())?)
    }
}

/// Rejects noise that is too weak to stand in for the site's minimum number of records.
pub(crate) fn check_noise(config: &Config, plan: &PrivacyPlan) -> Result<(), LedgerError> {
    let policy = &config.policy;
    // Withholding a small class instead would reveal that it is small.
    if plan.numbers().evaluations().is_some_and(|event| !policy.is_evaluation_exempt(event)) {
        return Err(LedgerError::refused(
            "the run's evaluations have too little noise to hide small counts at this site (`policy.max_exempt_epsilon`); \
             lower the run's ε or `evaluation.budget_share`",
        ));
    }
    let multiplier = plan.numbers().noise_multiplier.get();
    if multiplier < MIN_NOISE_MULTIPLIER && policy.min_records > 1 {
        return Err(LedgerError::Refused(format!(
            "a noise multiplier of {multiplier} hides no record, and this site has a minimum number of records \
             (`policy.min_records`); use at least {MIN_NOISE_MULTIPLIER}, or leave [privacy] out"
        )));
    }
    Ok(())
}
