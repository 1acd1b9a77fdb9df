//! Evaluates the global model on the whole held-out set, and the model that each client uses on its
//! shard. Evaluation changes no state.

use super::{
    FinalEvaluation, SimulatedRoundMetrics, SimulationError, client_index,
    custom_model::{CustomModelInfo, CustomModelPool},
    shards::ClientShards,
    states::{ClientStates, load},
};
use crate::{
    evaluation::{ClientSpread, PredictionSummary, assess, bins_for, expected_accuracies, local_accuracies},
    parallel::parallel_map,
};
use algorithms::{
    Algorithm, MODEL, Vectors,
    average::AverageKind,
    evaluation::{self, ACCURACY, Coverage, EvaluationSummary, LOSS, ScoreCurves},
    model_buffers::BUFFERS,
    personal::PersonalLayers,
};
use coordinator::machine::{FederatedEvaluation, MissingScores, PredictionTotals, WorkerReport};
use data::{DataInfo, Dataset};
use engine::Model;
use proto::event::AverageMetrics;
use spec::{ModelSpec, PartitionSpec, RunSpec};
use std::{
    ops::ControlFlow,
    sync::{Arc, Mutex, PoisonError},
};
use training::{
    EvaluateJob, EvaluationResult, EvaluationScores, TrainError, buffers, measure, measure_bounded,
    measure_in_detail, objective::ClientData, personal_model,
};

/// Evaluates models on held-out data.
#[derive(Debug)]
pub(super) struct Evaluator<'a> {
    pub(super) spec: Arc<RunSpec>,
    pub(super) algorithm: &'a dyn Algorithm,
    pub(super) model: &'a Model,
    /// Training examples of each client.
    pub(super) shares: &'a ClientShards,
    pub(super) test: Option<&'a Dataset>,
    /// Held-out examples of each client.
    pub(super) held_out: Option<&'a ClientShards>,
    pub(super) threads: usize,
    pub(super) states: &'a Mutex<ClientStates>,
    /// Parts of the model that each client keeps for itself.
    pub(super) own: Option<&'a PersonalLayers>,
    pub(super) trained_by: Option<&'a (CustomModelPool, CustomModelInfo)>,
}

/// Converts scores to the state machine's type.
fn sums(EvaluationScores { predictions, correct, loss_sum }: EvaluationScores) -> PredictionTotals {
    PredictionTotals { predictions, correct, loss_sum }
}

/// Explains what a federated evaluation lacks. It names only the first client that failed, because there may be thousands.
pub(super) fn explain_omissions(spec: &RunSpec, found: &FederatedEvaluation) -> Vec<String> {
    let failure = found.missing.iter().find_map(|(client, why)| {
        let cause = match why {
            MissingScores::Withheld(reason) => reason,
            MissingScores::Invalid => "its loss is not finite, or its totals are impossible",
            MissingScores::Empty | MissingScores::NoReport => return None,
        };
        Some(format!("client `{client}` reported no scores: {cause}"))
    });
    let details = (spec.evaluation.details
        && found.without_details > 0
        && found.metrics.get("mean_error").is_none())
    .then(|| {
        format!(
            "`evaluation.details` has no effect for {} of {} clients that reported, because class scores are \
             missing; a custom classifier must return `starling.Scores` at every client, or call `add_classification` in Rust",
            found.without_details, found.reported
        )
    });
    let is_empty =
        found.reported == 0 && found.missing.iter().any(|(_, why)| matches!(why, MissingScores::Empty));
    let empty = is_empty.then(|| {
        "the clients' metrics are missing, because they have no held-out examples; hold out more examples, or simulate \
         fewer clients"
            .to_owned()
    });
    failure.or(empty).into_iter().chain(details).collect()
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
    pub(super) fn evaluate_central(
        &self,
        server: &Vectors,
        line: &mut SimulatedRoundMetrics,
    ) -> Result<(), SimulationError> {
        if let Some(found) = self.evaluate_named(server)? {
            (line.metrics.eval_loss, line.metrics.eval_accuracy) = (found.value(LOSS), found.value(ACCURACY));
            line.metrics.eval_metrics = found.others();
            return Ok(());
        }
        let Some(found) = self.assess(server, MODEL, false)? else { return Ok(()) };
        line.metrics.eval_loss = found.loss();
        line.metrics.eval_accuracy = found.accuracy();
        for which in AverageKind::ALL {
            if let Some(found) = self.assess(server, &which.vector(), false)? {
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
    fn assess(
        &self,
        server: &Vectors,
        vector: &str,
        with_scores: bool,
    ) -> Result<Option<PredictionSummary>, SimulationError> {
        let Some(w) = server.get(vector) else { return Ok(None) };
        let Some(test) = self.test.filter(|test| !test.is_empty()) else { return Ok(None) };
        if let ModelSpec::Flat { .. } | ModelSpec::External(_) = self.spec.model {
            return Ok(None);
        }
        let assessed = assess(self.model, w, test, 1, with_scores, self.threads);
        assessed.map(Some).map_err(|error| SimulationError::Failed(format!("evaluation: {error}")))
    }

    /// Computes the named metrics of a custom or regression model. Returns `None` for other models.
    fn evaluate_named(&self, server: &Vectors) -> Result<Option<evaluation::Metrics>, SimulationError> {
        let evaluation = match (self.trained_by, self.test.filter(|test| !test.is_empty())) {
            (Some((_, own)), _) if own.test.is_empty() => return Ok(None),
            (Some((processes, own)), _) => processes.evaluate(own, &self.committed_model(server), None),
            (None, Some(test)) if matches!(test.info(), DataInfo::Quantity { .. }) => {
                measure(self.model, test, &server[MODEL], &mut |_| ControlFlow::Continue(()))
            }
            (None, _) => return Ok(None),
        };
        evaluation
            .map(|evaluation| Some(evaluation.metrics))
            .map_err(|error| SimulationError::Failed(format!("evaluation: {error}")))
    }

    fn spread(&self, found: &PredictionSummary) -> Option<ClientSpread> {
        let hits = found.sample.hits();
        // A diverged model can produce invalid predictions, which the sample omits.
        let has_all = hits.len() as u64 == found.predictions;
        if let (Some(PartitionSpec::Natural {}), Some(held_out), true) =
            (&self.spec.data.partition, self.held_out, has_all)
        {
            let clients = (0..held_out.clients()).map(|client| held_out.range(client));
            return ClientSpread::from_scores(local_accuracies(&hits, self.test?.len(), clients));
        }
        ClientSpread::from_scores(expected_accuracies(&found.confusion, self.shares.histograms()?))
    }

    /// Returns the full evaluation of the current model.
    pub(super) fn evaluation(&self, server: &Vectors) -> Result<Option<FinalEvaluation>, SimulationError> {
        if let Some(found) = self.evaluate_named(server)? {
            // A custom model's held-out set has only placeholder labels, so classes come from its own scores or not at all.
            let curves = EvaluationSummary::new(&found, |_| Coverage::default()).curves;
            return Ok(Some(FinalEvaluation {
                accuracy: found.value(ACCURACY),
                loss: found.value(LOSS),
                clients: None,
                calibration: None,
                auc: curves.as_ref().map_or_default(ScoreCurves::areas),
                confusion: curves.and_then(|curves| curves.confusion),
            }));
        }
        let Some(found) = self.assess(server, MODEL, true)? else { return Ok(None) };
        let text = self.test.is_some_and(|test| matches!(test.info(), DataInfo::Text { .. }));
        Ok(Some(FinalEvaluation {
            accuracy: found.accuracy(),
            loss: found.loss(),
            clients: self.spread(&found),
            calibration: found.sample.calibration(bins_for(found.sample.len(), 1)),
            auc: found.areas(),
            confusion: (!text).then_some(found.confusion),
        }))
    }

    /// Evaluates the named clients and returns their reports in the same order.
    pub(super) fn evaluate_clients(&self, server: &Vectors, asked: &[(String, u64)]) -> Vec<WorkerReport> {
        let Some(test) = self.test else { return vec![WorkerReport::default(); asked.len()] };
        let run_evaluation = |at: usize| {
            let (Some(divided), Some(client)) = (self.held_out, client_index(&asked[at].0)) else {
                return WorkerReport::default();
            };
            self.evaluate_client(server, client, &self.shares.held_out(&self.spec, client, test, divided))
        };
        parallel_map(self.threads, asked.len(), run_evaluation)
    }

    /// Returns a client's sums for a private evaluation, without noise.
    pub(super) fn measure_bounded(
        &self,
        server: &Vectors,
        client: usize,
        layout: &evaluation::BoundedLayout,
    ) -> Result<Vec<i64>, TrainError> {
        let shard = self
            .held_out
            .map(|shards| shards.shard(client))
            .ok_or_else(|| TrainError::Data("it has no held-out records".to_owned()))?;
        let examples = self.shares.with_client_noise(client, shard);
        let Some((processes, own)) = self.trained_by else {
            return measure_bounded(self.model, &examples, &server[MODEL], layout, &mut |_| {
                ControlFlow::Continue(())
            });
        };
        let number = own.data_index(&self.shares.shard(client));
        let rows = number.is_none().then(|| examples.rows());
        let data = ClientData { name: "", number, examples: rows.as_deref() };
        processes.measure_bounded(&self.committed_model(server), data, layout)
    }

    fn evaluate_client(&self, server: &Vectors, client: usize, examples: &Dataset) -> WorkerReport {
        let go = &mut |_| ControlFlow::Continue(());
        let mut run_evaluation = |job: &EvaluateJob| match self.trained_by {
            None => measure(self.model, examples, &job.model, go),
            Some((processes, own)) => match own.data_index(&self.shares.shard(client)) {
                Some(index) => processes.evaluate_client(job, index),
                None => processes.evaluate(own, job, Some(&examples.rows())),
            },
        };
        let own = self.personal(server, client);
        let is_personal = own.is_some();
        let job = own.unwrap_or_else(|| self.committed_model(server));
        let detailed = (self.spec.evaluation.details && self.trained_by.is_none())
            .then(|| measure_in_detail(self.model, examples, &job.model, &mut |_| ControlFlow::Continue(())));
        let measured = match detailed {
            Some(detailed) => detailed.map(|(result, details)| (result, Some(Box::new(details)))),
            None => run_evaluation(&job).map(|result| (result, None)),
        };
        let (EvaluationResult { scores: shared, metrics }, details) = match measured {
            Ok(measured) => measured,
            Err(error) => {
                return WorkerReport { withheld: Some(error.to_string()), ..WorkerReport::default() };
            }
        };
        WorkerReport {
            shared: sums(shared),
            metrics,
            personal: is_personal.then(|| sums(shared)),
            details,
            ..WorkerReport::default()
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
