//! Collects the peers' results for each round, and computes evaluation and consensus metrics.

use super::{PeerRoundMetrics, fleet::SimulatedPeers};
use crate::{evaluation::assess, parallel::parallel_map, training::SimulationError};
use data::Dataset;
use gossip::{
    predict::{ConsensusForecast, KEPT},
    sketch::mean_squared_spread,
};
use peer::step::UpdateStatus;
use proto::{digest::Digest, event::RoundMetrics};
use serde::{Deserialize, Serialize};
use spec::ModelSpec;
use std::{collections::BTreeMap, sync::Arc, thread};
use summary::{Participation, PeerRecord};
use training::{EvaluationResult, EvaluationScores, UPDATE_WARNINGS};

/// One peer's results for a round.
#[derive(Debug, Serialize, Deserialize)]
struct PeerReport {
    w: f64,
    model: Vec<f32>,
    change: Vec<f32>,
    loss: f64,
    scores: Option<EvaluationScores>,
}

/// A round that only some peers have finished.
#[derive(Debug, Default, Serialize, Deserialize)]
struct OpenRound {
    told: BTreeMap<usize, PeerReport>,
    /// `Σ w z`, or the concatenated models of all peers if the run needs a robust mean.
    models: Vec<f64>,
    /// Each peer's weight in the consensus model, if that is not its push-sum weight.
    #[serde(skip)]
    shares: BTreeMap<usize, f64>,
}

impl OpenRound {
    fn add(&mut self, fleet: &SimulatedPeers, ends: &[PeerRoundEnd]) {
        self.shares.extend(ends.iter().filter_map(|end| Some((end.at, end.share?))));
        if !fleet.spec.needs_robust_mean() {
            return add(&mut self.models, ends, fleet.threads);
        }
        for PeerRoundEnd { at, z, .. } in ends {
            self.models.resize(fleet.len() * z.len(), 0.0);
            self.models[at * z.len()..].iter_mut().zip(z.iter()).for_each(|(slot, z)| *slot = f64::from(*z));
        }
    }

    /// Returns the consensus model and the peers that it leaves out, once all peers have been added.
    fn consensus(&self, fleet: &SimulatedPeers, round: u64) -> (Vec<f32>, Vec<usize>) {
        let parameters = self.models.len() / fleet.len();
        let share =
            |at: usize| self.shares.get(&at).copied().or_else(|| fleet.node(at).machine.final_weight());
        let Some(mut mean) = fleet.spec.robust_mean(parameters) else {
            let mass: f64 = self.told.iter().map(|(at, report)| share(*at).unwrap_or(report.w)).sum();
            return (self.models.iter().map(|sum| (sum / mass) as f32).collect(), Vec::new());
        };
        loop {
            let models = self.models.chunks(parameters).enumerate();
            let outliers: Vec<usize> = models
                .filter_map(|(at, model)| (!mean.add_weighted(model, share(at).unwrap_or(1.0))).then_some(at))
                .collect();
            if let Some(model) = mean.finish_pass() {
                for at in outliers.iter().copied().filter(|_| round + 1 == fleet.spec.rounds) {
                    let name = &fleet.node(at).name;
                    tracing::warn!(
                        target: UPDATE_WARNINGS,
                        "the consensus model leaves out `{name}`, whose model is far from the others"
                    );
                }
                return (model, outliers);
            }
        }
    }
}

/// Per-round bookkeeping of a decentralised simulation.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RoundLog {
    open: BTreeMap<u64, OpenRound>,
    /// Sketches of the updates in recent rounds.
    changes: BTreeMap<u64, Vec<Vec<f32>>>,
    /// Rebuilt from `changes` after a restart.
    #[serde(skip)]
    forecast: Option<ConsensusForecast>,
    /// Time at which the last round finished. `bytes` counts the traffic since then.
    closed: u64,
    pub(super) bytes: u64,
    /// Accuracy of each peer's model at its last evaluation.
    accuracies: Vec<Option<f64>>,
    /// The number of rounds in which each peer's update was rejected or withheld.
    #[serde(default)]
    rejections: BTreeMap<usize, u64>,
    /// The peers that the last consensus model leaves out.
    #[serde(default)]
    outliers: Vec<usize>,
}

/// A peer's model at the end of a round.
struct PeerRoundEnd {
    at: usize,
    w: f64,
    share: Option<f64>,
    /// Its part of the consensus model.
    z: Arc<Vec<f32>>,
    sketch: Vec<f32>,
    scores: Option<EvaluationResult>,
}

impl RoundLog {
    pub(super) fn new(fleet: &SimulatedPeers) -> Self {
        Self { accuracies: vec![None; fleet.len()], ..Self::default() }
    }

    /// Returns the accuracy of a peer's model at its last evaluation.
    pub(super) fn accuracy(&self, at: usize) -> Option<f64> {
        self.accuracies[at]
    }

    /// Returns the part that each peer has taken in a finished run.
    pub(super) fn participation(&self, fleet: &SimulatedPeers) -> Participation {
        let (mut participation, rounds) = (Participation::default(), fleet.spec.rounds);
        for at in 0..fleet.len() {
            let record = PeerRecord {
                trained: rounds,
                rejected: self.rejections.get(&at).copied().unwrap_or(0),
                trained_last: true,
                is_stuck: false,
                is_outlier: self.outliers.contains(&at),
            };
            participation.record_peer(&fleet.node(at).name, record, rounds);
        }
        participation
    }

    /// Records that `peers` have finished `round`. Once all peers have, returns the round's metrics and the
    /// consensus model.
    pub(super) fn record_finished(
        &mut self,
        fleet: &SimulatedPeers,
        round: u64,
        peers: &[usize],
        test: Option<&Dataset>,
        now: u64,
    ) -> Result<Option<(PeerRoundMetrics, Vec<f32>)>, SimulationError> {
        let due = fleet.is_due(round);
        let flat = matches!(fleet.spec.model, ModelSpec::Flat { .. });
        let test = test.filter(|test| due && !flat && !test.is_empty());
        let ends =
            parallel_map(fleet.threads, peers.len(), |index| inspect_peer(fleet, peers[index], round, test));
        let open = self.open.entry(round).or_default();
        let ends: Vec<PeerRoundEnd> = ends.into_iter().collect::<Result<_, _>>()?;
        open.add(fleet, &ends);
        for PeerRoundEnd { at, w, sketch, scores, .. } in ends {
            self.accuracies[at] =
                scores.as_ref().and_then(|found| accuracy(fleet, found)).or(self.accuracies[at]);
            let scores = scores.map(|found| found.scores).filter(|scores| scores.predictions > 0);
            if fleet.status(at) != UpdateStatus::Accepted {
                *self.rejections.entry(at).or_default() += 1;
            }
            let (change, loss) = fleet.node(at).trained.clone();
            open.told.insert(at, PeerReport { w, model: sketch, change, loss, scores });
        }
        if open.told.len() < fleet.len() {
            return Ok(None);
        }
        if fleet.count(UpdateStatus::Quarantined) == fleet.len() {
            let text = "every peer is quarantined; lower the learning rate, or raise `update_validation.max_norm` if it is set";
            return Err(SimulationError::Failed(text.into()));
        }
        let Some(open) = self.open.remove(&round) else { return Ok(None) };
        let model;
        (model, self.outliers) = open.consensus(fleet, round);
        let reports: Vec<PeerReport> = open.told.into_values().collect();
        let mut line = self.line(fleet, round, now, &reports);
        line.metrics.model_digest = Digest::hash_vector(&model);
        if let Some(test) = test {
            if fleet.model.predicts_numbers() || fleet.processes.is_some() {
                let found = fleet.evaluate(&model, test).map_err(failed)?;
                (line.consensus_accuracy, line.consensus_loss) = (accuracy(fleet, &found), found.loss());
                line.metrics.eval_metrics = found.metrics.others();
                if found.loss().is_none() {
                    line.metrics.eval_loss = None;
                }
            } else {
                let found = assess(&fleet.model, &model, test, 1, false, fleet.threads).map_err(failed)?;
                (line.consensus_accuracy, line.consensus_loss) = (found.accuracy(), found.loss());
            }
        }
        Ok(Some((line, model)))
    }

    fn line(
        &mut self,
        fleet: &SimulatedPeers,
        round: u64,
        now: u64,
        reports: &[PeerReport],
    ) -> PeerRoundMetrics {
        let honest = || (0..reports.len()).filter(|at| fleet.is_honest(*at)).map(|at| &reports[at]);
        let sketches: Vec<Vec<f32>> = honest().map(|reports| reports.model.clone()).collect();
        let measured = fleet.is_measured(round);
        let changes = measured.then(|| reports.iter().map(|reports| reports.change.clone()).collect());
        let predicted = self
            .predicted(fleet, round, changes)
            .filter(|_| measured && fleet.spec.attack.is_none() && !fleet.mixing.config.weighted);
        let evaluations: Vec<EvaluationScores> =
            reports.iter().filter_map(|reports| reports.scores).collect();
        let mean =
            |values: Vec<f64>| (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64);
        let classified = if self.accuracies.iter().any(Option::is_some) { &evaluations[..] } else { &[] };
        let accuracies = || classified.iter().map(|scores| scores.correct as f64 / scores.predictions as f64);
        let losses = evaluations.iter().map(mean_loss);
        let masses = || reports.iter().map(|reports| reports.w);
        let before = std::mem::replace(&mut self.closed, now);
        let bytes = std::mem::take(&mut self.bytes);
        PeerRoundMetrics {
            metrics: RoundMetrics {
                seconds: (now - before) as f64 / 1e3,
                participants: reports.len(),
                rejected: fleet.count(UpdateStatus::Rejected),
                train_loss: mean(honest().map(|report| report.loss).filter(|loss| !loss.is_nan()).collect()),
                eval_loss: mean(losses.collect()),
                eval_accuracy: mean(accuracies().collect()),
                bytes_up: bytes,
                ..RoundMetrics::new(round, Digest([0; 32]))
            },
            worst_accuracy: accuracies().reduce(f64::min),
            consensus_accuracy: None,
            consensus_loss: None,
            consensus_distance: measured.then(|| mean_squared_spread(&sketches)),
            consensus_predicted: predicted,
            mass: masses().sum(),
            w_min: masses().fold(f64::INFINITY, f64::min),
            w_max: masses().fold(0.0, f64::max),
        }
    }
}

impl RoundLog {
    fn predicted(
        &mut self,
        fleet: &SimulatedPeers,
        round: u64,
        changes: Option<Vec<Vec<f32>>>,
    ) -> Option<f64> {
        let rate = |round| fleet.spec.lr(round).into();
        let forecast = self.forecast.get_or_insert_with(|| {
            let mut forecast = ConsensusForecast::new(fleet.schedule.clone(), fleet.mixing.repeats);
            for (round, changes) in &self.changes {
                forecast.after(*round, Some(changes.clone()), rate);
            }
            forecast
        });
        let predicted = forecast.after(round, changes.clone(), rate);
        self.changes.extend(changes.map(|changes| (round, changes)));
        self.changes = self.changes.split_off(&(round + 1).saturating_sub(KEPT as u64));
        predicted
    }
}

/// Returns the accuracy, or `None` if the model has none.
fn accuracy(fleet: &SimulatedPeers, result: &EvaluationResult) -> Option<f64> {
    result.accuracy().filter(|_| !fleet.model.predicts_numbers())
}

fn mean_loss(scores: &EvaluationScores) -> f64 {
    scores.loss_sum / scores.predictions as f64
}

fn failed(error: impl std::fmt::Display) -> SimulationError {
    SimulationError::Failed(format!("evaluation: {error}"))
}

/// Captures a peer's current model, and evaluates it if `test` is given and the peer is honest.
fn inspect_peer(
    fleet: &SimulatedPeers,
    at: usize,
    round: u64,
    test: Option<&Dataset>,
) -> Result<PeerRoundEnd, SimulationError> {
    let (w, share, z) = {
        let node = fleet.node(at);
        (node.machine.mass().value(), node.machine.final_weight(), node.machine.model())
    };
    let z = z.ok_or_else(|| SimulationError::Failed("a peer has no push-sum weight".into()))?;
    let test = test.filter(|_| fleet.is_honest(at));
    let scores = test.map(|test| fleet.evaluate(&z, test)).transpose().map_err(failed)?;
    let sketch = fleet.sketch(round, &z);
    let last = (round + 1 == fleet.spec.rounds).then(|| fleet.node(at).machine.final_model()).flatten();
    Ok(PeerRoundEnd { at, w, share, sketch, z: last.unwrap_or(z), scores })
}

/// Computes `sum ← sum + Σ w z`. Each coordinate is summed in peer order, so the result does not depend on
/// the thread count.
fn add(sum: &mut Vec<f64>, ends: &[PeerRoundEnd], threads: usize) {
    let Some(length) = ends.first().map(|end| end.z.len()) else { return };
    sum.resize(length, 0.0);
    let part = length.div_ceil(threads).max(1);
    thread::scope(|scope| {
        for (number, sum) in sum.chunks_mut(part).enumerate() {
            scope.spawn(move || {
                for PeerRoundEnd { w, share, z, .. } in ends {
                    let w = share.unwrap_or(*w);
                    let z = &z[number * part..][..sum.len()];
                    sum.iter_mut().zip(z).for_each(|(sum, z)| *sum += w * f64::from(*z));
                }
            });
        }
    });
}
