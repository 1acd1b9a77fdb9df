//! The result of a decentralised run: its final model, who contributed to it, and its pooled metrics.

use super::round_scores::PooledRound;
use algorithms::evaluation::{
    BestMetric, EvaluationSummary, Metric, MetricExtras, MetricPool, MetricTransform, Metrics, ScoreCurves,
    SitePanel, UnscoredSite, UnscoredSites,
};
use proto::digest::Digest;
use serde::{Deserialize, Deserializer, Serialize};
use spec::{RunSpec, noised_totals::NoisedTotals};
use std::collections::{BTreeMap, BTreeSet};
use training::{EvaluationResult, EvaluationScores};

/// The most non-empty histogram bins that a member sends. Every notice repeats them.
const BINS_MAX: usize = 20_000;

const OTHER_FORM: &str = "its scores do not have the form that the run file specifies";

/// How much one member has trained.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Contribution {
    pub(crate) rounds: u64,
    /// The rounds among those whose update `[update_validation]` rejected.
    pub(crate) rejected: u64,
}

/// The final model, or a candidate for it, without its weights.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct FinalModel {
    pub(super) digest: Digest,
    /// The total push-sum weight of `members`.
    pub(super) mass: f64,
    /// The members whose last models were averaged.
    pub(crate) members: BTreeMap<String, Contribution>,
    /// All other peers that have been members, are in the members file or were offered the run.
    pub(crate) missing: BTreeSet<String>,
    /// The members that had no final step. Only results of releases before 0.2.0 have any.
    pub(super) older: BTreeSet<String>,
    /// The members whose models a robust mean has left out.
    pub(super) outliers: BTreeSet<String>,
    /// How the custom graph was broken when the run ended.
    pub(super) graph_problem: Option<String>,
}

/// One site's sums over its held-out records, or the reason why it sends none.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SiteScores {
    Sums {
        scores: EvaluationScores,
        metrics: BTreeMap<String, (f64, f64, MetricTransform)>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        extras: Option<MetricExtras>,
    },
    /// The sums of a private run, with their noise.
    Noised(Vec<i64>),
    Withheld(String),
}

impl From<&EvaluationResult> for SiteScores {
    fn from(result: &EvaluationResult) -> Self {
        let metrics = result
            .metrics
            .iter()
            .map(|(name, metric)| (name.to_owned(), (metric.sum, metric.weight, metric.function)));
        Self::Sums {
            scores: result.scores,
            metrics: metrics.collect(),
            extras: result.metrics.extras(BINS_MAX),
        }
    }
}

/// The final model's metrics on the held-out records of all sites.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PooledMetrics {
    pub(super) predictions: u64,
    pub(crate) metrics: BTreeMap<String, f64>,
    pub(super) sites: BTreeSet<String>,
    /// The reason for each site that is not included.
    withheld: BTreeMap<String, String>,
    /// The coverage of each figure.
    #[serde(default)]
    evaluation: EvaluationSummary,
    /// The pooled curves and confusion matrix. Only members receive them.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "readable_curves")]
    curves: Option<ScoreCurves>,
}

/// JSON has no NaN, so curves may not read back. The result must still open.
fn readable_curves<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ScoreCurves>, D::Error> {
    Ok(serde_json::from_value(serde_json::Value::deserialize(deserializer)?).ok())
}

impl PooledMetrics {
    /// Adds up the sites' sums in the order of their names.
    pub(super) fn new(sites: &BTreeMap<String, SiteScores>) -> Self {
        let (mut pooled, mut pool) = (Self::default(), MetricPool::default());
        for (site, scores) in sites {
            match scores {
                SiteScores::Withheld(reason) => drop(pooled.withheld.insert(site.clone(), reason.clone())),
                SiteScores::Noised(_) => drop(pooled.withheld.insert(site.clone(), OTHER_FORM.to_owned())),
                SiteScores::Sums { scores, metrics, extras } => {
                    let mut named = Metrics::default();
                    let read = metrics.iter().try_for_each(|(name, &(sum, weight, function))| {
                        named.insert(name, Metric { sum, weight, function })
                    });
                    if let Err(error) = read {
                        pooled.withheld.insert(site.clone(), error.to_string());
                        continue;
                    }
                    named.extend(extras.clone().unwrap_or_default());
                    pool.add(
                        site,
                        scores.predictions,
                        named.with_totals(scores.predictions, scores.correct, scores.loss_sum),
                    );
                    pooled.predictions = pooled.predictions.saturating_add(scores.predictions);
                    pooled.sites.insert(site.clone());
                }
            }
        }
        // Members receive each other's sums, so no total is hidden from them.
        let (totals, mut evaluation) = pool.finish(sites.len(), |_| true);
        let curves = evaluation.curves.take();
        Self { metrics: totals.values(), evaluation, curves, ..pooled }
    }

    /// Like [`Self::new`], or adds up the noised sums of a private run, which `noised` decodes.
    pub(super) fn for_run(sites: &BTreeMap<String, SiteScores>, noised: Option<&NoisedTotals>) -> Self {
        let Some(noised) = noised else { return Self::new(sites) };
        let (mut pooled, mut total) = (Self::default(), vec![0_i64; noised.length()]);
        for (site, scores) in sites {
            match scores {
                SiteScores::Noised(sums) if sums.len() == total.len() => {
                    total.iter_mut().zip(sums).for_each(|(total, sum)| *total = total.wrapping_add(*sum));
                    pooled.sites.insert(site.clone());
                }
                SiteScores::Withheld(reason) => drop(pooled.withheld.insert(site.clone(), reason.clone())),
                _ => drop(pooled.withheld.insert(site.clone(), OTHER_FORM.to_owned())),
            }
        }
        if pooled.sites.is_empty() {
            return pooled;
        }
        let panel = SitePanel::new(&pooled.sites.iter().map(|site| (site.as_str(), 0)).collect::<Vec<_>>());
        let (totals, mut evaluation) = noised.decode(&total, panel);
        (evaluation.sites_asked, evaluation.noised) = (sites.len(), true);
        evaluation.sites = pooled.sites.iter().cloned().collect();
        Self { metrics: totals.values(), curves: evaluation.curves.take(), evaluation, ..pooled }
    }

    /// Like [`Self::for_run`], in the form in which every member reads it from a round's total. Exact scores lose their
    /// curves, because the final model is evaluated again.
    pub(crate) fn for_round(
        sites: &BTreeMap<String, SiteScores>,
        noised: Option<&NoisedTotals>,
        best: Option<&BestMetric>,
    ) -> Self {
        let mut pooled = Self::for_run(sites, noised);
        // A figure's own panel is not serialised.
        let figure = best.and_then(|best| best.find(|name| pooled.evaluation.figures.get(name)));
        pooled.evaluation.selection_panel = figure.map(|figure| figure.coverage.panel);
        pooled.curves.take_if(|_| noised.is_none());
        serde_json::from_value(serde_json::json!(pooled)).unwrap_or_default()
    }

    /// Returns the sites behind the metric of `evaluation.best`.
    pub(crate) fn selection_panel(&self) -> Option<SitePanel> {
        self.evaluation.selection_panel
    }

    pub(super) fn evaluation_with_curves(&self) -> EvaluationSummary {
        let mut evaluation = self.evaluation.clone();
        evaluation.curves.clone_from(&self.curves);
        evaluation
    }

    /// Returns the members whose scores are missing. Peers do not know each other's share of the rows, so it makes no
    /// difference whether a member has declined.
    pub(super) fn unscored(&self) -> UnscoredSites {
        UnscoredSites::new(self.withheld.iter().map(|(site, why)| UnscoredSite::lost(site, why)).collect(), 0)
    }

    /// Returns a sentence for each site and figure that the metrics lack.
    pub(super) fn gaps(&self) -> Vec<String> {
        let withheld =
            self.withheld.iter().map(|(name, reason)| format!("the pooled metrics lack `{name}`: {reason}"));
        withheld.chain(self.evaluation.notes.iter().cloned()).collect()
    }

    /// Returns whether a figure covers so few sites that it could reveal a site's own.
    pub(crate) fn has_small_pool(&self) -> bool {
        self.evaluation.figures.values().any(|figure| figure.coverage.sites <= 2)
    }

    fn without_small_pools(mut self) -> Self {
        let is_large =
            |name: &String| self.evaluation.figures.get(name).is_none_or(|figure| figure.coverage.sites > 2);
        self.metrics.retain(|name, _| is_large(name));
        self.evaluation.figures.retain(|name, _| self.metrics.contains_key(name));
        if self.sites.len() > 2 { self } else { Self::default() }
    }
}

/// The course of a run with exact sums, up to the model that it delivers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SumOutcome {
    /// The round of that model, which is the best one if the run selects it. `None` if no round was completed.
    pub(crate) round: Option<u64>,
    #[serde(default)]
    pub(crate) selected: Option<summary::SelectedRound>,
    /// The number of completed rounds, if too few members could train.
    pub(crate) ended_after: Option<u64>,
    pub(crate) lines: Vec<proto::event::RoundMetrics>,
    /// Whether a figure of some round covers only one or two sites.
    #[serde(default)]
    pub(crate) has_small_pool: bool,
    pub(crate) participation: summary::Participation,
    pub(crate) notes: Vec<causes::Note>,
    /// The model's evaluation in a private run.
    pub(crate) noised_scores: Option<PooledMetrics>,
}

/// The content of `result.json`. A run is finished once that file exists.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunResult {
    #[serde(flatten)]
    pub(crate) model: FinalModel,
    /// `None` until the members have sent their scores.
    pub(super) pooled: Option<PooledMetrics>,
    /// The members whose trainers were stuck at the end. Like the next fields, it is not part of the candidate.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) stuck: BTreeSet<String>,
    /// The members for which steps were scaled by examples. Only results of releases before 0.2.0 have any.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) scaled_steps_for: BTreeSet<String>,
    /// The members that have reported training in the last round.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) trained_last: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) sum: Option<SumOutcome>,
    /// The pooled scores of the members' own models during the run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) pooled_rounds: Vec<PooledRound>,
}

impl RunResult {
    pub(super) fn new(model: FinalModel, trained_last: BTreeSet<String>) -> Self {
        Self {
            model,
            pooled: None,
            stuck: BTreeSet::new(),
            scaled_steps_for: BTreeSet::new(),
            trained_last,
            pooled_rounds: Vec::new(),
            sum: None,
        }
    }

    /// Describes a run with exact sums, whose last round had these `members`.
    pub(crate) fn from_sum(
        digest: Digest,
        members: BTreeMap<String, Contribution>,
        missing: BTreeSet<String>,
        outcome: SumOutcome,
    ) -> Self {
        let (mass, (older, outliers, trained_last)) = (members.len() as f64, Default::default());
        let model = FinalModel { digest, mass, members, missing, older, outliers, graph_problem: None };
        Self { sum: Some(outcome), ..Self::new(model, trained_last) }
    }

    /// Returns the round after which the final model was taken.
    pub(super) fn round(&self, spec: &RunSpec) -> u64 {
        self.sum.as_ref().map_or(spec.rounds - 1, |sum| sum.round.unwrap_or(0))
    }

    pub(crate) const FILE: &str = "result.json";

    /// Returns whether the run has trained a model. An evaluation has not, and neither has a run in which every member's
    /// updates were rejected from the start or until its quarantine.
    pub(crate) fn has_trained(&self, spec: &RunSpec) -> bool {
        if let Some(sum) = &self.sum {
            return sum.round.is_some();
        }
        let limit =
            Some(u64::from(spec.vetting.quarantine_after)).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
        let is_rejected = |own: &Contribution| own.rejected > 0 && own.rejected >= own.rounds.min(limit);
        !spec.pipeline().is_evaluation() && !self.model.members.values().all(is_rejected)
    }

    /// Returns the result for a peer's status. The metrics of one or two sites could reveal a site's own, so only the owner
    /// gets them.
    pub(crate) fn for_status(self, is_owner: bool) -> Self {
        let pooled = self.pooled.map(|pooled| PooledMetrics { curves: None, ..pooled });
        Self {
            pooled: if is_owner { pooled } else { pooled.map(PooledMetrics::without_small_pools) },
            sum: None,
            pooled_rounds: if is_owner { self.pooled_rounds } else { Vec::new() },
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_pooled_over_records_and_not_averaged_over_sites() {
        let site = |predictions, correct, loss_sum, squares| SiteScores::Sums {
            scores: EvaluationScores { predictions, correct, loss_sum },
            metrics: [("rmse".to_owned(), (squares, predictions as f64, MetricTransform::Sqrt))].into(),
            extras: None,
        };
        let sites = [
            ("a", site(10, 10, 1.0, 10.0)),
            ("b", site(90, 40, 24.0, 390.0)),
            ("c", SiteScores::Withheld("policy".into())),
        ];
        let pooled = PooledMetrics::new(&sites.map(|(name, scores)| (name.to_owned(), scores)).into());
        assert_eq!(["accuracy", "loss", "rmse"].map(|name| pooled.metrics[name]), [0.5, 0.25, 2.0]);
        assert_eq!(
            (pooled.predictions, pooled.sites.len(), pooled.withheld["c"].as_str()),
            (100, 2, "policy")
        );
    }
}
