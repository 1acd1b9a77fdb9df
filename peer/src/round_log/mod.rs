//! Writes a peer's `metrics.jsonl`.
//!
//! Each round's record combines local measurements, the other peers' reports (consensus distance and push-sum
//! weights) and the topology's prediction.

mod metrics_file;

pub(crate) use metrics_file::TrainedRound;

use gossip::{
    Mass,
    predict::ConsensusForecast,
    sketch::{BUCKETS, mean_squared_spread, relative_sum_norm},
};
use metrics_file::{MetricsFile, PendingMetrics};
use proto::{digest::Digest, v1};
use serde::Serialize;
use spec::{MixingSpec, RunSpec};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use training::EvaluationResult;

/// Number of past rounds whose reports are kept.
const KEPT: u64 = 16;
/// Maximum time that a record waits for the other peers' reports.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);

/// One round's record in `metrics.jsonl`.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct PeerRoundMetrics {
    pub(crate) round: u64,
    pub(crate) seconds: f64,
    pub(crate) epoch: u64,
    /// Number of live peers. `reports` is how many of them reported.
    pub(crate) members: usize,
    pub(crate) reports: usize,
    pub(crate) train_loss: Option<f64>,
    pub(crate) eval_loss: Option<f64>,
    pub(crate) eval_accuracy: Option<f64>,
    /// The model's custom metrics.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) eval_metrics: BTreeMap<String, f64>,
    /// Bytes of vectors and push-sum weights sent in this round.
    pub(crate) bytes_sent: u64,
    pub(crate) bytes_received: u64,
    /// `(1/n) Σ‖z_i − z̄‖²` over the reporting peers, estimated from sketches. Absent in private runs.
    pub(crate) consensus_distance: Option<f64>,
    /// Consensus distance that the topology predicts for updates like those of recent rounds.
    pub(crate) consensus_predicted: Option<f64>,
    /// `‖Σ (y_i − g_i)‖ / Σ ‖y_i − g_i‖` over all peers, with gradient tracking. While Σ y = Σ g holds, this
    /// is only rounding error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tracking_error: Option<f64>,
    /// Σ w over the reporting peers. `mass_published` is the sum that they published.
    pub(crate) mass: f64,
    pub(crate) mass_published: f64,
    pub(crate) w: f64,
    pub(crate) w_min: f64,
    pub(crate) w_max: f64,
    /// Total ε that this peer has spent, in a private run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) epsilon: Option<f64>,
    pub(crate) model_digest: Digest,
}

/// Time and traffic of a round.
#[derive(Debug, Clone)]
pub(crate) struct RoundTraffic {
    ended: Instant,
    seconds: f64,
    /// Bytes of vectors and push-sum weights.
    bytes_sent: u64,
    bytes_received: u64,
}

/// This peer's own measurements of a round.
#[derive(Debug, Clone)]
pub(crate) struct LocalRoundMetrics {
    pub(crate) lap: RoundTraffic,
    pub(crate) train_loss: Option<f64>,
    pub(crate) scores: Option<EvaluationResult>,
    pub(crate) digest: Digest,
    pub(crate) epoch: u64,
    pub(crate) members: BTreeSet<u64>,
    pub(crate) w: f64,
    pub(crate) epsilon: Option<f64>,
}

#[derive(Debug)]
struct ReceivedReport {
    mass: Mass,
    account: Mass,
    model: Vec<f32>,
    change: Vec<f32>,
    correction: Option<Vec<f32>>,
}

/// Collects unwritten rounds and recent reports from other peers.
#[derive(Debug)]
pub(crate) struct RoundLog {
    mixing: MixingSpec,
    spec: Arc<RunSpec>,
    file: MetricsFile,
    /// The last local run, until its round is measured.
    trained: Option<TrainedRound>,
    own: BTreeMap<u64, LocalRoundMetrics>,
    reports: BTreeMap<u64, BTreeMap<u64, ReceivedReport>>,
    written: Option<u64>,
    /// Start time of the current round.
    opened: Instant,
    /// Bytes sent in all earlier rounds.
    sent: u64,
    /// Bytes received in the current round.
    received: u64,
    pub(crate) last: Option<Box<PeerRoundMetrics>>,
    /// Consensus forecast, with the set of members that it applies to.
    forecast: Option<(BTreeSet<u64>, ConsensusForecast)>,
}

impl RoundLog {
    pub(crate) fn new(mixing: MixingSpec, spec: Arc<RunSpec>, file: PathBuf) -> Self {
        Self {
            mixing,
            spec,
            file: MetricsFile::new(file),
            trained: None,
            own: BTreeMap::new(),
            reports: BTreeMap::new(),
            written: None,
            opened: Instant::now(),
            sent: 0,
            received: 0,
            last: None,
            forecast: None,
        }
    }

    /// Counts bytes of a vector that has arrived.
    pub(crate) fn receive(&mut self, bytes: u64) {
        self.received += bytes;
    }

    /// Ends the current round and starts the next. `sent` is the total bytes that this peer has sent in all
    /// rounds.
    pub(crate) fn end_round(&mut self, sent: u64) -> RoundTraffic {
        let ended = Instant::now();
        let lap = RoundTraffic {
            ended,
            seconds: ended.duration_since(self.opened).as_secs_f64(),
            bytes_sent: sent - self.sent,
            bytes_received: self.received,
        };
        (self.opened, self.sent, self.received) = (ended, sent, 0);
        lap
    }

    /// Records a peer's report, ignoring it if it is malformed.
    pub(crate) fn report(&mut self, report: &v1::PeerReport) {
        let Some(from) = report.from else { return };
        let vector = |bytes: &[u8]| -> Option<Vec<f32>> {
            (bytes.is_empty() || bytes.len() == 4 * BUCKETS)
                .then(|| bytes.as_chunks::<4>().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect())
        };
        let (Some(model), Some(change)) = (vector(&report.model), vector(&report.change)) else {
            tracing::warn!(from = from.id, "a report without sketches");
            return;
        };
        let correction = vector(&report.correction).filter(|sketch| !sketch.is_empty());
        let mass = Mass::from_units(report.mass.into());
        let account = Mass::from_units(report.account.into());
        // Ignore rounds far from this peer's own, so that other peers cannot exhaust its memory.
        let newest = self.own.keys().next_back().copied().or(self.written).unwrap_or(0);
        if report.round + KEPT < newest || report.round > newest + 4 * KEPT {
            return;
        }
        self.reports
            .entry(report.round)
            .or_default()
            .insert(from.id, ReceivedReport { mass, account, model, change, correction });
    }

    /// Completes the file after a restart. Returns the local run whose round has no record yet.
    pub(crate) fn recover(&mut self) -> Option<TrainedRound> {
        self.trained = self.file.recover();
        self.trained
    }

    /// Records the loss of a local run. Call this before the state that follows from it is saved.
    pub(crate) fn record_trained(&mut self, round: u64, loss: f64) {
        self.trained = Some(TrainedRound { round, loss: loss.is_finite().then_some(loss) });
        self.save_pending();
    }

    /// Records this peer's own measurements and report of a round.
    pub(crate) fn record_local(&mut self, own: LocalRoundMetrics, report: &v1::PeerReport) {
        self.own.insert(report.round, own);
        self.report(report);
        self.trained = None;
        self.save_pending();
    }

    fn save_pending(&self) {
        let provisional = |(round, own): (&u64, &LocalRoundMetrics)| {
            let mut line = self.build_record(*round, own);
            // The reports so far would understate the distance.
            line.consensus_distance = line.consensus_distance.filter(|_| line.reports == line.members);
            serde_json::to_value(line).ok()
        };
        let lines = self.own.iter().filter_map(provisional).collect();
        self.file.save_pending(&PendingMetrics { lines, trained: self.trained });
    }

    /// Writes the rounds that still wait for reports, when the peer exits.
    pub(crate) fn close(&mut self) {
        self.save_pending();
        self.file.recover();
    }

    /// Returns whether all completed rounds have been written.
    pub(crate) fn is_written(&self) -> bool {
        self.own.is_empty()
    }

    /// Writes the rounds that all members have reported or that have timed out.
    pub(crate) fn flush_ready(&mut self, now: Instant) {
        while let Some((&round, own)) = self.own.first_key_value() {
            let known = self.reports.get(&round);
            let all = own.members.iter().all(|id| known.is_some_and(|known| known.contains_key(id)));
            let waited = now.duration_since(own.lap.ended) > REPORT_TIMEOUT;
            if !all && !waited {
                return;
            }
            let Some(own) = self.own.remove(&round) else { return };
            let consensus_predicted = self.predicted(round, &own.members);
            let line = PeerRoundMetrics { consensus_predicted, ..self.build_record(round, &own) };
            self.file.append(&line);
            self.written = Some(round);
            let mut line = Box::new(line);
            // The status keeps the latest scores between evaluations.
            if let Some(last) = self.last.take().filter(|_| own.scores.is_none()) {
                (line.eval_loss, line.eval_accuracy, line.eval_metrics) =
                    (last.eval_loss, last.eval_accuracy, last.eval_metrics);
            }
            self.last = Some(line);
            let oldest = round.saturating_sub(KEPT);
            self.reports = self.reports.split_off(&oldest);
        }
    }

    fn build_record(&self, round: u64, own: &LocalRoundMetrics) -> PeerRoundMetrics {
        let none = BTreeMap::new();
        let reports = self.reports.get(&round).unwrap_or(&none);
        let live: Vec<&ReceivedReport> =
            reports.iter().filter(|(id, _)| own.members.contains(id)).map(|(_, report)| report).collect();
        let models: Vec<Vec<f32>> = live.iter().map(|report| report.model.clone()).collect();
        let masses: Vec<f64> = live.iter().map(|report| report.mass.value()).collect();
        let sum =
            |part: fn(&ReceivedReport) -> Mass| live.iter().map(|report| part(report)).sum::<Mass>().value();
        let mass = sum(|report| report.mass);
        let mass_published = sum(|report| report.account);
        let extreme = |start: f64, pick: fn(f64, f64) -> f64| masses.iter().copied().fold(start, pick);
        PeerRoundMetrics {
            round,
            seconds: own.lap.seconds,
            epoch: own.epoch,
            members: own.members.len(),
            reports: live.len(),
            train_loss: own.train_loss,
            eval_loss: own.scores.as_ref().and_then(EvaluationResult::loss),
            eval_accuracy: own.scores.as_ref().and_then(EvaluationResult::accuracy),
            eval_metrics: own.scores.as_ref().map_or_default(|found| found.metrics.others()),
            bytes_sent: own.lap.bytes_sent,
            bytes_received: own.lap.bytes_received,
            consensus_distance: models
                .iter()
                .all(|model| !model.is_empty())
                .then(|| mean_squared_spread(&models)),
            mass,
            mass_published,
            w: own.w,
            w_min: extreme(own.w, f64::min),
            w_max: extreme(own.w, f64::max),
            epsilon: own.epsilon,
            model_digest: own.digest,
            tracking_error: tracking_error(&live, own.members.len()),
            consensus_predicted: None,
        }
    }

    /// Predicts the consensus distance from the updates of recent rounds, if all members reported them.
    fn predicted(&mut self, round: u64, members: &BTreeSet<u64>) -> Option<f64> {
        // The forecast assumes the mixing of equal peers.
        if self.mixing.config.weighted {
            return None;
        }
        let all = self.reports.get(&round).filter(|reports| reports.keys().eq(members.iter()));
        // Private runs report no updates.
        let all = all.filter(|reports| reports.values().all(|report| !report.change.is_empty()));
        let changes = all.map(|reports| reports.values().map(|report| report.change.clone()).collect());
        if self.forecast.as_ref().is_none_or(|(of, _)| of != members) {
            let schedule = self.mixing.schedule().resized(members.len()).ok()?;
            self.forecast = Some((members.clone(), ConsensusForecast::new(schedule, self.mixing.repeats)));
        }
        let (_, forecast) = self.forecast.as_mut()?;
        forecast.after(round, changes, |round| self.spec.lr(round).into())
    }
}

/// Computes [`PeerRoundMetrics::tracking_error`] if all members reported their corrections.
fn tracking_error(live: &[&ReceivedReport], members: usize) -> Option<f64> {
    let corrections: Vec<&[f32]> = live.iter().filter_map(|report| report.correction.as_deref()).collect();
    (corrections.len() == members).then(|| relative_sum_norm(&corrections))
}
