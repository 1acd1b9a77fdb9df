//! Evaluates the global model on the whole held-out set, and the global and personalised models on each
//! client's shard. Evaluation changes no state.

use super::{
    Evaluation, Line, SimulationError, client_index,
    own::{OwnModel, OwnModels},
    shares::Shares,
    states::{States, load},
};
use crate::{
    evaluation::{Assessment, Spread, assess, bins_for, expected_accuracies, own_accuracies},
    parallel::in_order,
};
use algorithms::{
    Algorithm, MODEL, Vectors,
    average::Average,
    buffered::BUFFERS,
    evaluation::{self, ACCURACY, LOSS},
    personal::Own,
};
use coordinator::machine::{Evaluated, Federated};
use data::{DataInfo, Dataset, matched};
use engine::Model;
use proto::{
    event::AverageMetrics,
    spec::{ModelSpec, PartitionSpec, RunSpec},
};
use std::{
    ops::ControlFlow,
    sync::{Arc, Mutex, PoisonError},
};
use training::{EvaluateJob, Measured, Scores, buffers, details, measure, personal_model};

/// Evaluates models on held-out data.
#[derive(Debug)]
pub(super) struct Evaluator<'a> {
    pub(super) spec: Arc<RunSpec>,
    pub(super) algorithm: &'a dyn Algorithm,
    pub(super) model: &'a Model,
    /// Training examples of each client.
    pub(super) shares: &'a Shares,
    pub(super) test: Option<&'a Dataset>,
    /// Held-out examples of each client.
    pub(super) held_out: Option<&'a Shares>,
    pub(super) threads: usize,
    pub(super) states: &'a Mutex<States>,
    /// Parts of the model that each client keeps for itself.
    pub(super) own: Option<&'a Own>,
    pub(super) trained_by: Option<&'a (OwnModels, OwnModel)>,
}

/// Converts scores to the state machine's type.
fn sums(Scores { predictions, correct, loss_sum }: Scores) -> Federated {
    Federated { predictions, correct, loss_sum }
}

impl Evaluator<'_> {
    /// Builds the evaluation job for the committed model.
    fn committed_model(&self, server: &Vectors) -> EvaluateJob {
        EvaluateJob {
            spec: Arc::clone(&self.spec),
            model: Arc::clone(&server[MODEL]),
            buffers: server.get(BUFFERS).cloned(),
        }
    }

    /// Evaluates the server's vectors on the held-out set and writes the results to `line`.
    pub(super) fn judge(&self, server: &Vectors, line: &mut Line) -> Result<(), SimulationError> {
        if let Some(found) = self.judge_named(server)? {
            (line.metrics.eval_loss, line.metrics.eval_accuracy) = (found.value(LOSS), found.value(ACCURACY));
            line.metrics.eval_metrics = found.others();
            return Ok(());
        }
        let Some(found) = self.assess(server, MODEL)? else { return Ok(()) };
        line.metrics.eval_loss = found.loss();
        line.metrics.eval_accuracy = found.accuracy();
        for which in Average::ALL {
            if let Some(found) = self.assess(server, &which.vector())? {
                let scores = AverageMetrics { eval_loss: found.loss(), eval_accuracy: found.accuracy() };
                line.metrics.averages.insert(which.name().to_owned(), scores);
            }
        }
        let calibration = found.sample.calibration(bins_for(found.sample.len(), 1));
        (line.ece, line.ece_low, line.ece_high) =
            (calibration.map(|c| c.ece), calibration.map(|c| c.low), calibration.map(|c| c.high));
        let spread = self.spread(&found);
        line.client_accuracy = spread.map(|s| s.mean);
        line.client_accuracy_worst_decile = spread.map(|s| s.worst_decile);
        line.client_accuracy_variance = spread.map(|s| s.variance);
        Ok(())
    }

    /// Evaluates one server vector. Returns `None` if the vector or the held-out set is missing.
    fn assess(&self, server: &Vectors, vector: &str) -> Result<Option<Assessment>, SimulationError> {
        let Some(w) = server.get(vector) else { return Ok(None) };
        let Some(test) = self.test.filter(|test| !test.is_empty()) else { return Ok(None) };
        if let ModelSpec::Flat { .. } | ModelSpec::External(_) = self.spec.model {
            return Ok(None);
        }
        let assessed = assess(self.model, w, test, 1, self.threads);
        assessed.map(Some).map_err(|error| SimulationError::Failed(format!("evaluation: {error}")))
    }

    /// Computes the named metrics of a custom or regression model. Returns `None` for other models.
    fn judge_named(&self, server: &Vectors) -> Result<Option<evaluation::Metrics>, SimulationError> {
        let judged = match (self.trained_by, self.test.filter(|test| !test.is_empty())) {
            (Some((_, own)), _) if own.test.is_empty() => return Ok(None),
            (Some((processes, own)), _) => processes.judge(own, &self.committed_model(server), None),
            (None, Some(test)) if matches!(test.info(), DataInfo::Quantity { .. }) => {
                measure(self.model, test, &server[MODEL], &mut |_| ControlFlow::Continue(()))
            }
            (None, _) => return Ok(None),
        };
        judged
            .map(|judged| Some(judged.metrics))
            .map_err(|error| SimulationError::Failed(format!("evaluation: {error}")))
    }

    fn spread(&self, found: &Assessment) -> Option<Spread> {
        let hits = found.sample.hits();
        // A diverged model can produce invalid predictions, which the sample omits.
        let has_all = hits.len() as u64 == found.predictions;
        if let (Some(PartitionSpec::Natural {}), Some(held_out), true) =
            (&self.spec.data.partition, self.held_out, has_all)
        {
            let clients = (0..held_out.clients()).map(|client| held_out.range(client));
            return Spread::of(own_accuracies(&hits, self.test?.len(), clients));
        }
        Spread::of(expected_accuracies(&found.confusion, self.shares.histograms()?))
    }

    /// Returns the full evaluation of the current model.
    pub(super) fn evaluation(&self, server: &Vectors) -> Result<Option<Evaluation>, SimulationError> {
        if let Some(found) = self.judge_named(server)? {
            return Ok(Some(Evaluation {
                accuracy: found.value(ACCURACY),
                loss: found.value(LOSS),
                clients: None,
                calibration: None,
                confusion: None,
                auc: Vec::new(),
            }));
        }
        let Some(found) = self.assess(server, MODEL)? else { return Ok(None) };
        let text = self.test.is_some_and(|test| matches!(test.info(), DataInfo::Text { .. }));
        Ok(Some(Evaluation {
            accuracy: found.accuracy(),
            loss: found.loss(),
            clients: self.spread(&found),
            calibration: found.sample.calibration(bins_for(found.sample.len(), 1)),
            auc: found.ranking.areas(),
            confusion: (!text).then_some(found.confusion),
        }))
    }

    /// Evaluates the named clients and returns their reports in the same order.
    pub(super) fn judge_clients(&self, server: &Vectors, asked: &[(String, u64)]) -> Vec<Evaluated> {
        let clients = self.shares.clients();
        let seed = self.spec.division_seed();
        let Some(test) = self.test else { return vec![Evaluated::default(); asked.len()] };
        let judge = |at: usize| {
            let (Some(divided), Some(client)) = (self.held_out, client_index(&asked[at].0)) else {
                return Evaluated::default();
            };
            let examples = if self.spec.evaluation.matched {
                let histogram = self.shares.of(client).class_histogram();
                test.subset(&matched(test, &histogram, clients, &[seed, client as u64]))
            } else {
                divided.of(client)
            };
            self.judge_client(server, client, &self.shares.as_seen_by(client, examples))
        };
        in_order(self.threads, asked.len(), judge)
    }

    fn judge_client(&self, server: &Vectors, client: usize, examples: &Dataset) -> Evaluated {
        let go = &mut |_| ControlFlow::Continue(());
        let mut judge = |job: &EvaluateJob| match self.trained_by {
            None => measure(self.model, examples, &job.model, go),
            Some((processes, own)) if own.has_own_data() => processes.judge_own(job, client),
            Some((processes, own)) => processes.judge(own, job, Some(&examples.rows())),
        };
        let w = &server[MODEL];
        let Measured { scores: shared, metrics } = judge(&self.committed_model(server)).unwrap_or_default();
        let personal = self.personal(server, client).and_then(|own| judge(&own).ok());
        let told = self.spec.evaluation.details.then(|| details(self.model, examples, w, go).ok());
        Evaluated {
            shared: sums(shared),
            metrics,
            personal: personal.map(|own| sums(own.scores)),
            details: told.flatten().map(Box::new),
            by_name: false,
        }
    }

    /// Builds the evaluation job for a client's personalised model. Returns `None` if the run has none or the
    /// client's state is unreadable.
    fn personal(&self, server: &Vectors, client: usize) -> Option<EvaluateJob> {
        if !self.spec.has_personal_models(self.algorithm) {
            return None;
        }
        let found = self.states.lock().unwrap_or_else(PoisonError::into_inner).find(client);
        let state = load(found).ok()?;
        let shared = self.committed_model(server);
        let model = personal_model(&self.spec, self.algorithm, self.own, &shared.model, &state)?;
        Some(EvaluateJob { model, buffers: buffers(self.own, shared.buffers.as_ref(), &state), ..shared })
    }
}
