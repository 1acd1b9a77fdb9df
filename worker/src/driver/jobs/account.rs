//! Privacy costs of the rounds in which a worker adds noise itself, and the budget that its owner allows.
//!
//! A worker that adds noise keeps the upload, not the secret. The key of a local run comes from the operating
//! system, lives in memory for that run and is written nowhere. First the finished upload is durable, then a
//! line in the ledger that names it by its digest, then it is offered. A crash before the first repeats the
//! training with other noise and costs nothing, since nothing left; a crash after it sends the same bytes,
//! which cost once.
//!
//! Nobody is believed about noise: plan, noise and cost follow from the run file and the model. What would
//! exceed the run's ε on this ledger, or the owner's budget, is declined. The budget is a Rényi filter at an
//! order that follows from the budget alone, so that it is valid whatever is asked for next.

use super::Ended;
use crate::{
    client_state::Pending,
    ledger::{LedgerFault, Ledgers, Payment},
    message::Assignment,
};
use algorithms::Algorithm;
use privacy::{Budget, Gate, Rule, accountants::filter::Measure};
use proto::{spec::RunSpec, v1::DeclineReason};
use std::{collections::BTreeMap, sync::Arc};
use training::{LocalNoise, PrivacyPlan, draw_key};

/// Ledgers, budgets, and the privacy plan of the last run.
pub(in crate::driver) struct Account {
    ledgers: Ledgers,
    budgets: BTreeMap<String, Budget>,
    last: Option<(Arc<RunSpec>, usize, Option<Arc<PrivacyPlan>>)>,
}

impl From<LedgerFault> for Ended {
    fn from(error: LedgerFault) -> Self {
        Self::Declined(DeclineReason::Privacy, error.to_string())
    }
}

impl Account {
    pub(in crate::driver) fn new(ledgers: Ledgers, budgets: BTreeMap<String, Budget>) -> Self {
        Self { ledgers, budgets, last: None }
    }

    fn plan(
        &mut self,
        spec: &Arc<RunSpec>,
        algorithm: &dyn Algorithm,
        length: usize,
    ) -> Result<Option<Arc<PrivacyPlan>>, Ended> {
        if let Some((_, _, plan)) = self.last.as_ref().filter(|(of, l, _)| of == spec && *l == length) {
            return Ok(plan.clone());
        }
        let made = PrivacyPlan::of(spec, algorithm, length);
        let made = made.map_err(|error| Ended::Declined(DeclineReason::Spec, error.to_string()))?;
        let plan = made.map(Arc::new);
        self.last = Some((Arc::clone(spec), length, plan.clone()));
        Ok(plan)
    }

    /// A secret for one local run, if this worker adds noise of its own in it.
    pub(super) fn private(
        &mut self,
        spec: &Arc<RunSpec>,
        algorithm: &dyn Algorithm,
        length: usize,
    ) -> Result<Option<LocalNoise>, Ended> {
        let plan = self.plan(spec, algorithm, length)?.filter(|plan| plan.is_alone());
        let Some(plan) = plan else { return Ok(None) };
        Ok(Some(LocalNoise::new(plan, draw_key()?)))
    }

    /// Whether the round fits what the ledger has left, before anything is computed.
    pub(super) fn admit(
        &mut self,
        order: &Assignment,
        algorithm: &dyn Algorithm,
        length: usize,
    ) -> Result<(), Ended> {
        let data = &order.spec.data.name;
        match self.plan(&order.spec, algorithm, length)? {
            Some(plan) => Ok(self.ledgers.admit(&self.payment(order, &plan)?)?),
            None if self.budgets.contains_key(data) => Err(Ended::Declined(
                DeclineReason::Privacy,
                format!(
                    "this worker's owner has set a privacy budget for `{data}`, so that it takes part only in runs \
                     whose noise holds against the coordinator: `dp_sgd`, `local_gaussian`, or noise shares with [secure]"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Pays for an upload before it is offered: once, however often it is.
    pub(super) fn pay(
        &mut self,
        order: &Assignment,
        algorithm: &dyn Algorithm,
        length: usize,
        pending: &Pending,
    ) -> Result<(), Ended> {
        let Some(plan) = self.plan(&order.spec, algorithm, length)? else { return Ok(()) };
        let payment = self.payment(order, &plan)?;
        Ok(self.ledgers.pay(&payment, &pending.digest.to_string())?)
    }

    fn payment(&self, order: &Assignment, plan: &PrivacyPlan) -> Result<Payment, Ended> {
        let spec = plan.spec();
        let dataset = order.spec.data.name.clone();
        let own = self.budgets.get(&dataset).map(|budget| {
            // Nothing is known of later requests: the order follows from the budget alone.
            let measure = Measure::of(*budget)
                .map_err(|error| Ended::Declined(DeclineReason::Privacy, error.to_string()))?;
            Ok::<_, Ended>(Gate { budget: *budget, rule: Rule::Filter { measure } })
        });
        let gates = plan.numbers().gate.into_iter().chain(own.transpose()?).collect();
        Ok(Payment {
            dataset,
            run: order.run.to_string(),
            round: order.round + 1,
            unit: spec.unit(),
            adjacency: spec.adjacency(),
            event: plan.cost().clone(),
            gates,
        })
    }
}
