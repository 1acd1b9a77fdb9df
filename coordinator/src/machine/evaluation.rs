//! Federated evaluation of committed models, and selection of the best round.
//!
//! In federated evaluation, each worker evaluates the committed model on its local data and reports totals.
//! Until the evaluation ends, the coordinator keeps six numbers and the custom metrics of each worker.
//! Detailed results are summed on arrival. Evaluation is a separate phase of the run, so that the final model
//! is evaluated too.
//!
//! Evaluations overlap with the next round, so a round's score arrives after its commit. A run with
//! `evaluation.stop` waits for a score only if that score could end the run. It therefore stops after the
//! same round however long evaluation takes. An asynchronous run cannot wait, and stops as soon as the score
//! is known.

use super::{Action, Millis, roster::WorkerRoster, stragglers::ProgressTracker};
use algorithms::evaluation::{
    ACCURACY, ClientSpread, Coverage, EarlyStopping, EvaluationDetails, EvaluationSummary, LOSS, MetricGoal,
    MetricPool, Metrics, ModelSelection, PROBABILITY_SUMS, PooledEvaluation, SelectionCriteria, UnscoredSite,
    UnscoredSites, coverage,
};
use proto::event::{self, ClientScores, PersonalScores, WorkerScores};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most predictions that one worker may report. This keeps the total over all workers far below 2^64.
const PREDICTIONS_MAX: u64 = 1 << 40;
/// The largest loss sum that one worker may report. This keeps the total over all workers finite.
const LOSS_MAX: f64 = 1e30;

/// Totals over the predictions on workers' held-out data.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PredictionTotals {
    /// Number of predictions.
    pub predictions: u64,
    /// Number of correct predictions.
    pub correct: u64,
    /// Sum of the losses.
    pub loss_sum: f64,
}

/// One worker's evaluation report.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WorkerReport {
    /// Totals for the global model.
    pub shared: PredictionTotals,
    /// The model's custom metrics.
    pub metrics: Metrics,
    /// Totals for the worker's personalised model, if the run has personalisation.
    pub personal: Option<PredictionTotals>,
    /// Detailed results, if the run requests them.
    pub details: Option<Box<EvaluationDetails>>,
    /// Whether the site owner allows the scores to be shown under the worker's name.
    pub by_name: bool,
    /// The worker's explanation for a report without scores.
    pub withheld: Option<String>,
}

/// The reason why an evaluation lacks the scores of a worker that was asked for them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MissingScores {
    /// The worker disconnected or missed the deadline.
    NoReport,
    /// The worker declined or failed, with this explanation.
    Withheld(String),
    /// The report has neither predictions nor an explanation.
    Empty,
    /// The report's totals are impossible or not finite.
    Invalid,
}

impl From<PredictionTotals> for WorkerReport {
    fn from(shared: PredictionTotals) -> Self {
        Self { shared, ..Self::default() }
    }
}

impl PredictionTotals {
    fn is_possible(&self) -> bool {
        self.predictions <= PREDICTIONS_MAX
            && self.correct <= self.predictions
            && self.loss_sum.abs() <= LOSS_MAX
    }

    fn plus(self, other: &Self) -> Self {
        Self {
            predictions: self.predictions + other.predictions,
            correct: self.correct + other.correct,
            loss_sum: self.loss_sum + other.loss_sum,
        }
    }

    fn accuracy(&self) -> f64 {
        self.correct as f64 / self.predictions as f64
    }

    fn loss(&self) -> f64 {
        self.loss_sum / self.predictions as f64
    }
}

/// The combined result of a federated evaluation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FederatedEvaluation {
    /// Totals over all predictions.
    pub sums: PredictionTotals,
    /// The distribution of scores across workers. `None` if no worker made a prediction.
    pub clients: Option<Box<ClientScores>>,
    /// The model's custom metrics, combined over all workers.
    pub metrics: Metrics,
    /// The distribution of each custom metric across workers.
    pub spreads: BTreeMap<String, ClientSpread>,
    /// The scores of the workers that agreed to be named.
    pub by_worker: BTreeMap<String, WorkerScores>,
    /// The number of workers that reported scores.
    pub reported: usize,
    /// The number of those workers that reported no detailed results.
    pub without_details: usize,
    /// The workers that were asked and reported no scores.
    pub missing: BTreeMap<String, MissingScores>,
}

impl FederatedEvaluation {
    /// Writes the results into the round's metrics record.
    pub fn write_metrics(self, line: &mut event::RoundMetrics) {
        let Self { sums, clients, metrics, spreads, by_worker, .. } = self;
        line.clients = clients;
        (line.federated_loss, line.federated_accuracy) = loss_and_accuracy(sums, &metrics);
        line.eval_metrics = metrics.others();
        line.client_metrics = spreads;
        line.by_worker = by_worker;
    }
}

/// Returns the loss and accuracy from the custom metrics if they include them, and otherwise from the totals.
fn loss_and_accuracy(sums: PredictionTotals, metrics: &Metrics) -> (Option<f64>, Option<f64>) {
    if metrics.has_scores() {
        (metrics.value(LOSS), metrics.value(ACCURACY))
    } else if sums.predictions > 0 {
        (Some(sums.loss()), Some(sums.accuracy()))
    } else {
        (None, None)
    }
}

/// Returns one worker's scores, or `None` if it measured nothing.
fn worker_scores(
    sums: PredictionTotals,
    named: &Metrics,
    details: Option<&EvaluationDetails>,
) -> Option<WorkerScores> {
    let (loss, accuracy) = loss_and_accuracy(sums, named);
    let mut metrics = named.others();
    metrics.extend(
        [(LOSS, loss), (ACCURACY, accuracy)]
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?))),
    );
    let mut tally = PooledEvaluation::default();
    if let Some(details) = details {
        tally.add(details);
    }
    let (confusion, auc) = match EvaluationSummary::new(named, |_| Coverage::default()).curves {
        Some(curves) => (curves.confusion.clone(), curves.areas()),
        None => (tally.confusion(), Vec::new()),
    };
    // AUC exists only for few classes, so in that case the confusion matrix is small enough for every metrics
    // record.
    let confusion = confusion.filter(|_| !auc.is_empty());
    (!metrics.is_empty()).then_some(WorkerScores { metrics, confusion, auc })
}

/// When a total that comes from one site is shown although its owner has not set `report_metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SingleSiteTotals {
    /// Always. Simulated clients have no owners.
    Shown,
    /// Only if the run has no other site, so that the owner could not expect a pooled result.
    #[default]
    ShownIfAlone,
    /// Never.
    Withheld,
}

impl SingleSiteTotals {
    /// Returns the rule of a real run. Selecting one site by name must not reveal its scores.
    pub(crate) fn for_run(spec: &spec::RunSpec) -> Self {
        if spec.cohort.workers.is_some() { Self::Withheld } else { Self::ShownIfAlone }
    }
}

/// The reports received so far in one evaluation.
#[derive(Debug, Clone, Default)]
pub(super) struct EvaluationReports {
    shared: BTreeMap<String, PredictionTotals>,
    personal: BTreeMap<String, PredictionTotals>,
    pool: MetricPool,
    /// Each worker's own values of the custom metrics.
    values: BTreeMap<String, BTreeMap<String, f64>>,
    tally: PooledEvaluation,
    /// The predictions of each worker in `tally`.
    tallied: BTreeMap<String, u64>,
    by_worker: BTreeMap<String, WorkerScores>,
    reported: usize,
    without_details: usize,
    missing: BTreeMap<String, MissingScores>,
    shows_single_site: bool,
}

impl EvaluationReports {
    fn add(&mut self, worker: &str, report: WorkerReport) {
        let WorkerReport { shared, metrics, personal, details, by_name, withheld } = report;
        if !shared.is_possible() {
            self.missing.insert(worker.to_owned(), MissingScores::Invalid);
            return;
        }
        if shared.predictions == 0 && metrics.is_empty() {
            let omitted = metrics.omitted().next().map(|(_, reason)| format!("its metrics are {reason}"));
            self.missing.insert(
                worker.to_owned(),
                withheld.or(omitted).map_or(MissingScores::Empty, MissingScores::Withheld),
            );
            return;
        }
        let details = details.filter(|told| told.is_consistent(shared.predictions, shared.correct));
        self.missing.remove(worker);
        self.reported += 1;
        self.without_details += usize::from(details.is_none() && metrics.scores().next().is_none());
        if by_name && let Some(scores) = worker_scores(shared, &metrics, details.as_deref()) {
            self.by_worker.insert(worker.to_owned(), scores);
        }
        self.shared.insert(worker.to_owned(), shared);
        // With few sites, a spread shows one site's value. The figures that scores add by default therefore have none.
        let named = metrics
            .figures()
            .filter(|(source, name, _)| source == name && !PROBABILITY_SUMS.contains(source));
        self.values
            .insert(worker.to_owned(), named.filter_map(|(_, name, value)| Some((name, value?))).collect());
        self.pool.add(
            worker,
            shared.predictions,
            metrics.with_totals(shared.predictions, shared.correct, shared.loss_sum),
        );
        if let Some(personal) = personal.filter(PredictionTotals::is_possible) {
            self.personal.insert(worker.to_owned(), personal);
        }
        if let Some(details) = details {
            self.tally.add(&details);
            self.tallied.insert(worker.to_owned(), shared.predictions);
        }
    }

    /// Returns whether a total over these workers may be shown.
    fn may_show(&self, mut workers: impl Iterator<Item = impl AsRef<str>>) -> bool {
        match (workers.next(), workers.next()) {
            (Some(only), None) => self.shows_single_site || self.by_worker.contains_key(only.as_ref()),
            _ => true,
        }
    }

    fn findings(&self) -> (FederatedEvaluation, EvaluationSummary) {
        let (metrics, mut summary) =
            self.pool.finish(self.reported + self.missing.len(), |site| self.may_show([site].iter()));
        let spread = |name: &String| {
            let own = self.values.iter().filter_map(|(worker, values)| Some((worker, *values.get(name)?)));
            let (workers, values): (Vec<_>, _) = own.unzip();
            let spread = match MetricGoal::for_metric(name) {
                MetricGoal::Min => ClientSpread::from_losses(values),
                MetricGoal::Max => ClientSpread::from_scores(values),
            };
            Some((name.clone(), spread.filter(|_| self.may_show(workers.iter()))?))
        };
        let spreads = summary.figures.keys().filter_map(spread).collect();
        // The totals of a worker that lacks loss or accuracy have 0 in its place.
        let sites =
            |name| metrics.get(name).and(summary.figures.get(name)).map(|figure| figure.coverage.sites);
        let has_both =
            sites(LOSS).is_some() && metrics.value(ACCURACY) <= Some(1.0) && sites(LOSS) == sites(ACCURACY);
        let clients = has_both.then(|| self.clients(&mut summary)).flatten().map(Box::new);
        let found = FederatedEvaluation {
            sums: if metrics.has_scores() { self.sums() } else { PredictionTotals::default() },
            clients,
            metrics,
            spreads,
            by_worker: self.by_worker.clone(),
            reported: self.reported,
            without_details: self.without_details,
            missing: self.missing.clone(),
        };
        (found, summary)
    }

    /// Sums the reports in name order, so that the result does not depend on the order of arrival.
    fn sums(&self) -> PredictionTotals {
        self.shared.values().fold(PredictionTotals::default(), PredictionTotals::plus)
    }

    /// Returns the spread across workers and the per-class results, whose coverage it adds to `summary`.
    fn clients(&self, summary: &mut EvaluationSummary) -> Option<ClientScores> {
        let (accuracy, loss) = spreads(&self.shared)?;
        let personal = personal(&self.personal).filter(|_| self.may_show(self.personal.keys()));
        let mut clients =
            ClientScores { accuracy, loss, personal, calibration: None, confusion: None, auc: Vec::new() };
        if !self.may_show(self.tallied.keys()) {
            summary.notes.push("per-class results are withheld, because only one site sent them".to_owned());
        } else if !self.tallied.is_empty() {
            (clients.calibration, clients.confusion) = (self.tally.calibration(), self.tally.confusion());
            let sites: Vec<_> = self.tallied.iter().map(|(site, rows)| (site.as_str(), *rows)).collect();
            summary.per_class = Some(coverage(&sites));
        }
        if let Some(curves) = summary.curves.as_ref().filter(|curves| curves.confusion.is_some())
            && let Some(figure) = summary.figures.get(&curves.figure)
            && figure.coverage.sites >= self.tallied.len()
        {
            (clients.confusion, clients.auc) = (curves.confusion.clone(), curves.areas());
            summary.per_class = Some(figure.coverage);
        }
        Some(clients)
    }
}

fn personal(reports: &BTreeMap<String, PredictionTotals>) -> Option<PersonalScores> {
    let (accuracy, loss) = spreads(reports)?;
    let sums = reports.values().fold(PredictionTotals::default(), PredictionTotals::plus);
    Some(PersonalScores { mean_accuracy: sums.accuracy(), mean_loss: sums.loss(), accuracy, loss })
}

/// Returns the distributions of accuracy and loss across the workers that made a prediction, or `None` if
/// none did.
fn spreads(reports: &BTreeMap<String, PredictionTotals>) -> Option<(ClientSpread, ClientSpread)> {
    let with_predictions = || reports.values().filter(|report| report.predictions > 0);
    let accuracy = ClientSpread::from_scores(with_predictions().map(PredictionTotals::accuracy).collect())?;
    Some((accuracy, ClientSpread::from_losses(with_predictions().map(PredictionTotals::loss).collect())?))
}

/// The evaluation state of a run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct EvaluationState {
    /// The reports of the current evaluation. Empty between evaluations.
    #[serde(skip)]
    reports: EvaluationReports,
    /// Takes the place of `reports` in a run with masks or noise.
    #[serde(skip)]
    pub(super) sums: Option<Box<super::score_sums::ScoreSums>>,
    /// Workers whose reports are pending.
    pub(super) awaiting: BTreeSet<String>,
    /// The progress of those workers, and when they were asked.
    #[serde(skip)]
    pub(super) motions: ProgressTracker,
    #[serde(skip)]
    pub(super) asked_at: Millis,
    /// The members that the latest evaluation could not ask.
    #[serde(skip)]
    unasked: BTreeSet<String>,
    /// The best-round selection, based on the rounds evaluated so far.
    #[serde(default)]
    pub(super) selection: ModelSelection,
    /// Whether workers must evaluate the last committed round again.
    #[serde(default)]
    pub(super) unevaluated: bool,
    /// The round and the summary of the latest evaluation.
    #[serde(skip)]
    pub(super) summary: Option<(u64, EvaluationSummary)>,
    #[serde(skip)]
    pub(super) single_site_totals: SingleSiteTotals,
    /// Whether an evaluation has found more than one worker in the run.
    #[serde(skip)]
    has_several_sites: bool,
    /// Whether the absence of the selection metric has been reported.
    #[serde(skip)]
    pub(super) is_missing_reported: bool,
}

impl EvaluationState {
    /// Restores the results of the evaluated rounds.
    pub(super) fn restore(selection: ModelSelection) -> Self {
        Self { selection, ..Self::default() }
    }

    /// Starts the evaluation of a round and sends requests to those of `workers` that are connected.
    pub(super) fn begin(
        &mut self,
        workers: Vec<String>,
        round: u64,
        roster: &WorkerRoster,
        out: &mut Vec<Action>,
    ) {
        let missing = workers.iter().map(|worker| (worker.clone(), MissingScores::NoReport)).collect();
        self.reports = EvaluationReports { missing, ..EvaluationReports::default() };
        if let Some(sums) = &mut self.sums {
            sums.begin(&workers);
        }
        self.has_several_sites |= workers.len() > 1 || roster.lost().next().is_some();
        self.awaiting = workers.into_iter().collect();
        self.unasked = &roster.members - &self.awaiting;
        for worker in self.awaiting.iter().filter(|worker| roster.is_connected(worker)) {
            out.push(Action::Evaluate { worker: worker.clone(), round });
        }
    }

    /// Starts tracking the progress of the workers that have just been asked.
    pub(super) fn watch(&mut self, now: Millis) {
        self.asked_at = now;
        self.motions.clear();
        for worker in &self.awaiting {
            self.motions.begin(worker, now);
        }
    }

    /// Records a worker's report. Returns false if no report from it was pending.
    pub(super) fn report(&mut self, worker: &str, report: WorkerReport) -> bool {
        let was_awaited = self.awaiting.remove(worker);
        if was_awaited {
            match &mut self.sums {
                Some(sums) => sums.withhold(worker, report),
                None => self.reports.add(worker, report),
            }
        }
        was_awaited
    }

    /// Awaits a new offer for a masked sum from a worker whose session has changed, if it had made one.
    pub(super) fn discard_offer(&mut self, worker: &str) {
        if self.sums.as_mut().is_some_and(|sums| sums.discard_offer(worker)) {
            self.awaiting.insert(worker.to_owned());
        }
    }

    /// Returns the members whose scores are not in the evaluation that has just ended.
    pub(super) fn unscored(
        &self,
        found: &FederatedEvaluation,
        summary: &EvaluationSummary,
        roster: &WorkerRoster,
    ) -> UnscoredSites {
        // Simulated clients share one held-out set, so a client without rows leaves none out.
        let is_simulated = self.single_site_totals == SingleSiteTotals::Shown;
        let asked = found.missing.iter().filter_map(|(site, why)| {
            Some(match why {
                MissingScores::Empty if is_simulated => return None,
                MissingScores::Empty => UnscoredSite::declined(site, "no predictions"),
                MissingScores::Withheld(reason) => UnscoredSite::declined(site, reason),
                MissingScores::Invalid => {
                    UnscoredSite::lost(site, "scores that are impossible or not finite")
                }
                MissingScores::NoReport if roster.is_connected(site) => {
                    UnscoredSite::lost(site, "too slow for `evaluation.timeout_s`")
                }
                MissingScores::NoReport => UnscoredSite::lost(site, "not connected"),
            })
        });
        let unasked = self.unasked.iter().map(|site| {
            UnscoredSite::lost(
                site,
                if roster.is_quarantined(site) { "quarantined" } else { "not connected" },
            )
        });
        // A masked sum leaves out the sites that lack its main metric. Their names could show which has a rare class.
        let summed = summary.figures.values().map(|figure| figure.coverage.sites).max();
        let unnamed =
            summed.filter(|_| summary.masked).map_or(0, |summed| found.reported.saturating_sub(summed));
        UnscoredSites::new(asked.chain(unasked).collect(), unnamed)
    }

    /// Returns the combined result once no report is pending.
    pub(super) fn finish(&mut self, min_workers: usize) -> Option<(FederatedEvaluation, EvaluationSummary)> {
        self.reports.shows_single_site = match self.single_site_totals {
            SingleSiteTotals::Shown => true,
            SingleSiteTotals::ShownIfAlone => min_workers <= 1 && !self.has_several_sites,
            SingleSiteTotals::Withheld => false,
        };
        self.awaiting.is_empty().then(|| match &mut self.sums {
            Some(sums) => sums.finish(self.reports.shows_single_site),
            None => std::mem::take(&mut self.reports).findings(),
        })
    }

    /// Returns the reason for early stopping, if the metric has not improved for long enough.
    pub(super) fn reason_to_stop(&self, criteria: &SelectionCriteria) -> Option<String> {
        self.selection.should_stop(criteria).then(|| no_improvement(criteria))
    }
}

fn no_improvement(criteria: &SelectionCriteria) -> String {
    let metric = &criteria.best.metric;
    let Some(EarlyStopping { after, by }) = criteria.stop else { return String::new() };
    let least = if by > 0.0 { format!(" by {by}") } else { String::new() };
    format!("`{metric}` did not improve{least} in {after} evaluated rounds")
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::evaluation::{ConfusionCell, Metric};
    use proto::digest::Digest;

    fn of(predictions: u64, correct: u64, loss_sum: f64) -> PredictionTotals {
        PredictionTotals { predictions, correct, loss_sum }
    }

    #[test]
    fn workers_are_weighted_equally_and_personal_models_are_reported_separately() {
        let mut reports = EvaluationReports::default();
        for (worker, shared, personal) in [
            ("a", of(10, 5, 20.0), Some(of(10, 9, 1.0))),
            ("b", of(30, 30, 3.0), Some(of(30, 31, 1.0))),
            ("c", PredictionTotals::default(), None),
            ("d", of(1, 2, 0.0), Some(of(1, 1, 0.0))),
        ] {
            let count = |label, prediction, count| ConfusionCell { label, prediction, count };
            let cells = vec![
                count(0, 0, shared.correct),
                count(1, 0, shared.predictions - shared.correct.min(shared.predictions)),
            ];
            let details = EvaluationDetails { confusion: cells, ..EvaluationDetails::default() };
            let details = Some(Box::new(details));
            reports.add(worker, WorkerReport { shared, personal, details, ..WorkerReport::default() });
        }
        assert_eq!(reports.sums(), of(40, 35, 23.0), "an impossible report does not count");
        assert_eq!(reports.findings().0.clients.unwrap().personal, None, "it is the score of one site");
        reports.shows_single_site = true;
        let clients = reports.findings().0.clients.unwrap();
        assert_eq!(
            (clients.accuracy.clients, clients.accuracy.mean, clients.accuracy.worst_decile),
            (2, 0.75, 0.5)
        );
        assert!((clients.accuracy.variance - 0.0625).abs() < 1e-12);
        assert_eq!((clients.loss.worst_decile, clients.loss.clients), (2.0, 2));
        let personal = clients.personal.unwrap();
        assert_eq!((personal.accuracy.clients, personal.mean_accuracy, personal.mean_loss), (1, 0.9, 0.1));
        let confusion = clients.confusion.unwrap();
        assert_eq!((confusion.classes, confusion.counts), (2, vec![35, 0, 5, 0]));
        assert_eq!(EvaluationReports::default().findings().0.clients, None);
    }

    #[test]
    fn every_worker_without_scores_has_a_reason() {
        let mut state = EvaluationState::default();
        let workers = ["diverged", "good", "old", "policy", "silent"].map(str::to_owned);
        state.begin(workers.to_vec(), 0, &WorkerRoster::default(), &mut Vec::new());
        state.report("diverged", of(4, 3, f64::NAN).into());
        state.report("good", of(4, 3, 2.0).into());
        state.report("old", WorkerReport::default());
        state.report("policy", WorkerReport { withheld: Some("no".to_owned()), ..WorkerReport::default() });
        state.awaiting.clear();
        let (found, summary) = state.finish(1).unwrap();
        assert!(
            summary.figures.is_empty() && found.sums.predictions == 0,
            "the totals are those of one site"
        );
        assert_eq!((found.reported, found.without_details), (1, 1));
        let withheld = MissingScores::Withheld("no".to_owned());
        let reasons = [MissingScores::Invalid, MissingScores::Empty, withheld, MissingScores::NoReport];
        assert_eq!(found.missing.into_values().collect::<Vec<_>>(), reasons);
    }

    #[test]
    fn only_a_worker_whose_owner_allows_it_is_named() {
        let mut reports = EvaluationReports::default();
        reports.add("shy", of(10, 5, 20.0).into());
        reports.add("open", WorkerReport { by_name: true, ..of(4, 3, 2.0).into() });
        reports.add("idle", WorkerReport { by_name: true, ..WorkerReport::default() });
        let metrics = BTreeMap::from([("accuracy".to_owned(), 0.75), ("loss".to_owned(), 0.5)]);
        let expected =
            BTreeMap::from([("open".to_owned(), WorkerScores { metrics, ..WorkerScores::default() })]);
        assert_eq!(reports.findings().0.by_worker, expected);
    }

    /// Three workers report. The second makes no prediction that counts towards accuracy.
    #[test]
    fn custom_metrics_are_summed_before_they_are_divided() {
        let mut reports = EvaluationReports::default();
        for (worker, named) in [
            ("a", vec![("loss", 4.0, 2.0), ("auc", 0.9, 1.0)]),
            ("b", vec![("auc", 0.5, 1.0)]),
            ("c", vec![("loss", 2.0, 6.0), ("auc", 0.7, 1.0)]),
        ] {
            let mut metrics = Metrics::default();
            for (name, sum, weight) in named {
                metrics.insert(name, Metric::new(sum, weight)).unwrap();
            }
            reports.add(worker, WorkerReport { metrics, ..WorkerReport::default() });
        }
        let mut line = event::RoundMetrics::new(0, Digest([0; 32]));
        reports.findings().0.write_metrics(&mut line);
        assert_eq!((line.federated_loss, line.federated_accuracy), (Some(0.75), None));
        assert_eq!(line.clients, None, "without an accuracy there is none of each worker");
        assert_eq!(line.eval_metrics.keys().collect::<Vec<_>>(), ["auc"]);
        assert!((line.eval_metrics["auc"] - 0.7).abs() < 1e-12);
        let worst = |name: &str| line.client_metrics[name].worst_decile;
        assert_eq!((worst("auc"), worst("loss")), (0.5, 2.0));
    }
}
