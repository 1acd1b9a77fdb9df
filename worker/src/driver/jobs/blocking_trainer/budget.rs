//! The trainer's jobs that reserve, charge and free a run's privacy budget.

use super::{BlockingTrainer, JobContext, JobError, JobPermit, log_state_error};
use crate::driver::jobs::round::RoundResult;
use site::{
    message::Assignment,
    noised_scales::{self, NoisedScales},
    privacy_account::PrivacySpent,
};
use spec::{names::RunId, plan::RunPlan};

impl BlockingTrainer {
    /// Checks that the run fits the privacy budget.
    pub(in crate::driver::jobs) async fn admit(
        &mut self,
        order: &Assignment,
        plan: RunPlan,
        length: usize,
    ) -> Result<(), JobError> {
        let order = order.clone();
        self.run_blocking(move |context| context.account.lock().admit(&order.run, order.round, &plan, length))
            .await
    }

    /// Returns the noised scales of a private run.
    pub(in crate::driver::jobs) async fn survey(
        &mut self,
        permit: &JobPermit,
    ) -> Result<NoisedScales, JobError> {
        let permit = permit.clone();
        self.run_blocking(move |JobContext { trainer, account, .. }| {
            noised_scales::survey(trainer.acquire(), &mut account.lock(), &permit)
        })
        .await
    }

    /// Frees a run's reserved budget after one of its jobs has failed, because the run may never continue.
    pub(in crate::driver::jobs) async fn release_budget(&mut self, run: &RunId) {
        let run = run.clone();
        log_state_error(self.run_blocking(move |context| context.account.lock().release(&run)).await);
    }

    /// Charges a result to the ledger, if its run has noise that this worker adds.
    pub(in crate::driver::jobs) async fn charge(
        &mut self,
        order: &Assignment,
        plan: &RunPlan,
        result: &RoundResult,
    ) -> Result<Option<PrivacySpent>, JobError> {
        if !plan.charges_workers() {
            return Ok(None);
        }
        let (run, round, plan) = (order.run.clone(), order.round, plan.clone());
        let (length, digest) = (result.parameters, result.pending.digest);
        self.run_blocking(move |context| context.account.lock().charge(&run, round, &plan, length, digest))
            .await
    }
}
