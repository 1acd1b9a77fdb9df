//! Federated evaluation under `[secure]` or `[privacy]`. Clients send the offers and vectors of real sites, without masks.

use super::{EventLoop, Step};
use crate::{parallel::parallel_map, training::client_index};
use coordinator::machine::{Event, PredictionTotals, WorkerReport};
use proto::{
    digest::Digest,
    score_sums::{SiteSums, SumPlan, SumReport},
};
use spec::{SpecError, private_evaluation::PrivateEvaluation};

impl EventLoop<'_, '_> {
    /// Answers the requests of either step.
    pub(super) fn evaluate_for_sum(&mut self) -> Step {
        let asked = std::mem::take(&mut self.evaluating);
        let mut plan = self.machine.sum_plan().cloned();
        if plan.is_none() {
            self.site_sums =
                asked.iter().map(|(worker, _)| worker.clone()).zip(self.measure_sums(&asked)?).collect();
            plan = (!self.machine.rules().secure).then(SumPlan::default);
        }
        for (worker, round) in asked {
            let actions = match &self.site_sums[&worker] {
                Ok(sums) => {
                    let report = match &plan {
                        None => SumReport::Offer(sums.offer(Digest([0; 32]))),
                        Some(plan) => SumReport::Vector(sums.vector(plan).unwrap_or_default(), false),
                    };
                    self.machine.handle_sum_report(&worker, round, report, self.agenda.now)
                }
                Err(reason) => {
                    let report = WorkerReport { withheld: Some(reason.clone()), ..WorkerReport::default() };
                    self.decide(Event::Evaluated { worker, round, report })
                }
            };
            self.due.extend(actions);
        }
        Ok(())
    }

    fn measure_sums(&self, asked: &[(String, u64)]) -> Result<Vec<Result<SiteSums, String>>, SpecError> {
        let (evaluator, vectors, secrets) =
            (&self.server.evaluator, &self.server.vectors, self.server.secrets);
        let Some((settings, plan)) =
            PrivateEvaluation::from_spec(&self.server.spec).zip(self.server.noise_plan)
        else {
            let totals = |totals: PredictionTotals| (totals.predictions, totals.correct, totals.loss_sum);
            let exact = |report: WorkerReport| match report.withheld {
                Some(reason) => Err(reason),
                None => Ok(SiteSums::from_totals(
                    report.metrics,
                    totals(report.shared),
                    report.personal.map(totals),
                )),
            };
            return Ok(evaluator.evaluate_clients(vectors, asked).into_iter().map(exact).collect());
        };
        let noise = settings.noise(plan)?;
        Ok(parallel_map(evaluator.threads, asked.len(), |at| {
            let (name, round) = &asked[at];
            let client = client_index(name).ok_or("it is unknown")?;
            let mut sums = evaluator
                .measure_bounded(vectors, client, &settings.layout)
                .map_err(|error| error.to_string())?;
            noise.add_to(&mut sums, &secrets.evaluation(client, *round));
            Ok(SiteSums::Noised(sums))
        }))
    }
}
