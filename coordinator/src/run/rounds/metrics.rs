//! Holds the records of `metrics.jsonl` until their evaluations finish, and releases them in round order.

use crate::{fleet::command::CentralEvaluation, machine::FederatedEvaluation};
use proto::event::RoundMetrics;
use std::collections::BTreeMap;

/// The metrics of committed rounds whose evaluation is pending.
#[derive(Debug, Default)]
pub(crate) struct PendingMetrics(BTreeMap<u64, PendingRound>);

#[derive(Debug)]
struct PendingRound {
    metrics: RoundMetrics,
    central: bool,
    federated: bool,
    /// Whether the round has a federated evaluation, which then supplies the custom metrics.
    by_workers: bool,
}

impl PendingMetrics {
    /// Adds the metrics of a committed round, with the evaluations that they wait for.
    pub(crate) fn insert(&mut self, metrics: RoundMetrics, central: bool, federated: bool) {
        let has_worker_metrics = metrics.federated_loss.is_some() || !metrics.eval_metrics.is_empty();
        self.0.insert(
            metrics.round,
            PendingRound { metrics, central, federated, by_workers: federated || has_worker_metrics },
        );
    }

    /// Records the central evaluation, or `None` if it gave no result.
    pub(crate) fn record_central(&mut self, round: u64, result: Option<CentralEvaluation>) {
        let Some(line) = self.0.get_mut(&round) else { return };
        line.central = false;
        let Some(CentralEvaluation { model, averages }) = result else { return };
        let found = model.scores();
        (line.metrics.eval_loss, line.metrics.eval_accuracy) = (found.eval_loss, found.eval_accuracy);
        if !line.by_workers {
            line.metrics.eval_metrics = model.metrics.others();
        }
        line.metrics
            .averages
            .extend(averages.into_iter().map(|(which, found)| (which.name().to_owned(), found.scores())));
    }

    /// Records the federated evaluation.
    pub(crate) fn record_federated(&mut self, round: u64, found: FederatedEvaluation) {
        let Some(line) = self.0.get_mut(&round) else { return };
        line.federated = false;
        found.write_metrics(&mut line.metrics);
    }

    /// Returns the pending metrics of a round.
    pub(crate) fn get(&self, round: u64) -> Option<&RoundMetrics> {
        self.0.get(&round).map(|line| &line.metrics)
    }

    /// Takes the oldest round's metrics if they are complete.
    pub(crate) fn pop(&mut self) -> Option<RoundMetrics> {
        let first = self.0.first_entry()?;
        let line = first.get();
        if line.central || line.federated {
            return None;
        }
        Some(first.remove().metrics)
    }

    /// Returns whether no metrics are pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EvaluationTotals;
    use algorithms::average::AverageKind;
    use proto::{digest::Digest, event::AverageMetrics};

    fn metrics(round: u64) -> RoundMetrics {
        RoundMetrics { seconds: 1.0, participants: 1, ..RoundMetrics::new(round, Digest([0; 32])) }
    }

    #[test]
    fn metrics_are_emitted_in_round_order() {
        let mut pending = PendingMetrics::default();
        pending.insert(metrics(0), true, false);
        pending.insert(metrics(1), false, false);
        assert_eq!(pending.pop(), None, "round 1 is done, round 0 is not");
        let found = |correct| EvaluationTotals { loss_sum: 5.0, correct, predictions: 10 };
        pending.record_central(
            0,
            Some(CentralEvaluation {
                model: found(9).into(),
                averages: vec![(AverageKind::Swa, found(8).into())],
            }),
        );
        let first = pending.pop().unwrap();
        assert_eq!(first.averages["swa"], AverageMetrics { eval_loss: Some(0.5), eval_accuracy: Some(0.8) });
        assert_eq!((first.round, first.eval_loss, first.eval_accuracy), (0, Some(0.5), Some(0.9)));
        assert_eq!(pending.pop().unwrap().round, 1);
        assert!(pending.is_empty());
    }
}
