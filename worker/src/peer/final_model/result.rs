//! The result of a decentralised run: its final model, who contributed to it, and its pooled metrics.

use crate::peer::host::listed;
use algorithms::evaluation::{
    EvaluationSummary, Metric, MetricExtras, MetricPool, MetricTransform, Metrics, ScoreCurves,
};
use causes::{Code, PublicMessage};
use proto::{digest::Digest, spec::escape_control_characters};
use serde::{Deserialize, Serialize};
use spec::{RunSpec, schema::Schema};
use std::collections::{BTreeMap, BTreeSet};
use summary::{AbsentSite, FinalScores, ResultSummary, SiteCounts};
use training::{EvaluationResult, EvaluationScores};

/// The most non-empty histogram bins that a member sends. Every notice repeats them.
const BINS_MAX: usize = 20_000;

/// How much one member has trained.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::peer) struct Contribution {
    pub(in crate::peer) rounds: u64,
    /// The rounds among those whose update `[update_validation]` rejected.
    pub(in crate::peer) rejected: u64,
}

/// The final model, or a candidate for it, without its weights.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(in crate::peer) struct FinalModel {
    pub(super) digest: Digest,
    /// The total push-sum weight of `members`.
    pub(super) mass: f64,
    /// The members whose last models were averaged.
    pub(in crate::peer) members: BTreeMap<String, Contribution>,
    /// All other peers that have been members, are in the members file or were offered the run.
    pub(in crate::peer) missing: BTreeSet<String>,
    /// The members that run an older release, which has no final step.
    pub(super) older: BTreeSet<String>,
    /// The members whose models a robust mean has left out.
    pub(super) outliers: BTreeSet<String>,
    /// How the custom graph was broken when the run ended.
    pub(super) graph_problem: Option<String>,
}

/// One site's sums over its held-out records, or the reason why it sends none.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SiteScores {
    Sums {
        scores: EvaluationScores,
        metrics: BTreeMap<String, (f64, f64, MetricTransform)>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        extras: Option<MetricExtras>,
    },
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
pub(super) struct PooledMetrics {
    predictions: u64,
    pub(super) metrics: BTreeMap<String, f64>,
    sites: BTreeSet<String>,
    /// The reason for each site that is not included.
    withheld: BTreeMap<String, String>,
    /// The coverage of each figure.
    #[serde(default)]
    evaluation: EvaluationSummary,
    /// The pooled curves and confusion matrix. They are used only for this member's own results.
    #[serde(skip)]
    curves: Option<ScoreCurves>,
}

impl PooledMetrics {
    /// Adds up the sites' sums in the order of their names.
    pub(super) fn new(sites: &BTreeMap<String, SiteScores>) -> Self {
        let (mut pooled, mut pool) = (Self::default(), MetricPool::default());
        for (site, scores) in sites {
            match scores {
                SiteScores::Withheld(reason) => drop(pooled.withheld.insert(site.clone(), reason.clone())),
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

    pub(super) fn evaluation_with_curves(&self) -> EvaluationSummary {
        let mut evaluation = self.evaluation.clone();
        evaluation.curves.clone_from(&self.curves);
        evaluation
    }

    fn without_small_pools(mut self) -> Self {
        let is_large =
            |name: &String| self.evaluation.figures.get(name).is_none_or(|figure| figure.coverage.sites > 2);
        self.metrics.retain(|name, _| is_large(name));
        self.evaluation.figures.retain(|name, _| self.metrics.contains_key(name));
        if self.sites.len() > 2 { self } else { Self::default() }
    }
}

/// The content of `result.json`. A run is finished once that file exists.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(in crate::peer) struct RunResult {
    #[serde(flatten)]
    pub(in crate::peer) model: FinalModel,
    /// `None` until the members have sent their scores.
    pub(super) pooled: Option<PooledMetrics>,
    /// The members whose trainers were stuck at the end. Like the next field, it is not part of the candidate, which members
    /// of older releases must repeat exactly.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) stuck: BTreeSet<String>,
    /// The members of an older release for which steps were scaled by examples.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) scaled_steps_for: BTreeSet<String>,
}

/// Describes the weighting that peers fall back on, if some members have an `older` release.
pub(in crate::peer) fn step_scaling_warning(older: &BTreeSet<String>) -> Option<String> {
    (!older.is_empty()).then(|| format!("the peers cannot agree on weighted mixing, because of the older release at {}; they scale their steps instead, which can \
 diverge unless the graph is `full` and no member fails; upgrade every peer", listed(older)))
}

impl RunResult {
    pub(super) fn new(model: FinalModel) -> Self {
        Self { model, pooled: None, stuck: BTreeSet::new(), scaled_steps_for: BTreeSet::new() }
    }

    pub(in crate::peer) const FILE: &str = "result.json";

    /// Returns whether the run has trained a model. An evaluation has not, and neither has a run in which every member's
    /// updates were rejected from the start or until its quarantine.
    pub(in crate::peer) fn has_trained(&self, spec: &RunSpec) -> bool {
        let limit =
            Some(u64::from(spec.vetting.quarantine_after)).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
        let is_rejected = |own: &Contribution| own.rejected > 0 && own.rejected >= own.rounds.min(limit);
        !spec.pipeline().is_evaluation() && !self.model.members.values().all(is_rejected)
    }

    /// Returns the result for a reader who is not a member. The metrics of one or two sites could reveal a site's own.
    pub(in crate::peer) fn without_small_pools(self) -> Self {
        Self { pooled: self.pooled.map(PooledMetrics::without_small_pools), ..self }
    }

    /// Returns every way in which the result differs from that of all members in all rounds.
    fn differences(&self, rounds: u64) -> Vec<(Code, String)> {
        let FinalModel { members, missing, older, outliers, graph_problem, .. } = &self.model;
        let mut found = Vec::new();
        if !missing.is_empty() {
            found.push((Code::SitesMissing, format!(
                "INCOMPLETE RESULT: the final model lacks {}, which left the run, never joined it or could not be reached; it has only {}",
                listed(missing), listed(members.keys())
            )));
        }
        found.extend(graph_problem.iter().map(|problem| {
            (Code::PeersDisagree, format!("the final model may be biased, because {problem}"))
        }));
        for (name, Contribution { rounds: trained, rejected }) in members {
            if *trained < rounds && self.stuck.contains(name) {
                found.push((Code::RoundsMissed, format!("the training of `{name}` got stuck after {trained} of the {rounds} rounds, so the final model may lack its data")));
            } else if *trained < rounds {
                found.push((Code::RoundsMissed, format!(
                    "`{name}` trained in only {trained} of the {rounds} rounds, so the final model may underweight its data, most of all if it missed the last ones; the site was \
                     absent, failing, out of privacy budget, or not waited for (`topology.timeout_s`, `topology.barrier`)"
                )));
            }
            if *rejected > 0 {
                found.push((Code::UpdateRejected, format!("`[update_validation]` rejected {rejected} of the {trained} updates of `{name}`, so the final model lacks them; check that site's data")));
            }
        }
        if !outliers.is_empty() {
            found.push((
                Code::UpdateRejected,
                format!(
                    "the final model leaves out {}, whose models are far from the others; check their data",
                    listed(outliers)
                ),
            ));
        }
        found.extend(step_scaling_warning(&self.scaled_steps_for).map(|text| (Code::PeersDisagree, text)));
        if !older.is_empty() {
            found.push((
                Code::PeersDisagree,
                format!(
                    "members with an older release keep their own models instead of the final one: {}",
                    listed(older)
                ),
            ));
        }
        if let Some(pooled) = self.pooled.as_ref().filter(|pooled| !pooled.sites.is_empty()) {
            let withheld = pooled
                .withheld
                .iter()
                .map(|(name, reason)| format!("the pooled metrics lack `{name}`: {reason}"));
            found.extend(
                withheld
                    .chain(pooled.evaluation.notes.iter().cloned())
                    .map(|text| (Code::ScoresIncomplete, text)),
            );
        }
        found
    }

    /// Returns the summary of the result.
    pub(in crate::peer) fn summary(&self, spec: &RunSpec) -> ResultSummary {
        let FinalModel { members, missing, outliers, .. } = &self.model;
        let left_out =
            members.iter().filter(|(name, own)| outliers.contains(*name) || own.rejected >= own.rounds);
        let absent = |site: &String, code, text| AbsentSite {
            site: site.clone(),
            why: PublicMessage::new(code, text),
        };
        let mut absent: Vec<AbsentSite> =
            (missing.iter().map(|site| absent(site, Code::NotConnected, "not connected")))
                .chain(left_out.map(|(site, own)| {
                    absent(
                        site,
                        if own.rounds == 0 { Code::Late } else { Code::UpdateRejected },
                        "no update in the model",
                    )
                }))
                .collect();
        absent.sort_by(|a, b| a.site.cmp(&b.site));
        let (expected, missing) = (members.len() + missing.len(), absent.len());
        let sites = SiteCounts {
            expected,
            contributed: expected - missing,
            missing,
            absent,
            ..SiteCounts::default()
        };
        let mut summary = ResultSummary { sites, ..ResultSummary::default() };
        let (notes, warnings): (Vec<_>, Vec<_>) =
            self.differences(spec.rounds).into_iter().partition(|(code, _)| *code == Code::ScoresIncomplete);
        summary.warn_about_all(warnings.iter().map(|(code, text)| (*code, text.as_str())));
        for (code, text) in notes {
            summary.note(code, text);
        }
        if let Some(pooled) = &self.pooled {
            let classes = spec.data.schema.as_ref().map(Schema::classes).unwrap_or_default();
            summary.assess(
                spec,
                &FinalScores {
                    classes,
                    confusion: pooled.curves.as_ref().and_then(|curves| curves.confusion.clone()),
                    ..FinalScores::from_evaluation(&pooled.evaluation)
                },
            );
        }
        summary
    }

    /// Returns the differences, and the summary's warnings about the model's quality.
    pub(in crate::peer) fn warnings(&self, spec: &RunSpec) -> Vec<String> {
        self.warnings_with(spec, self.summary(spec))
    }

    /// Like [`Self::warnings`], for a summary with further warnings.
    pub(super) fn warnings_with(&self, spec: &RunSpec, summary: ResultSummary) -> Vec<String> {
        let (differences, mut others) = (self.differences(spec.rounds), summary.warnings);
        others.retain(|warning| differences.iter().all(|(code, _)| !warning.cause.is(*code)));
        let all = differences
            .into_iter()
            .map(|(_, text)| text)
            .chain(others.into_iter().map(|warning| warning.text));
        all.map(|warning| escape_control_characters(&warning)).collect()
    }

    /// Returns the result as the peer `name` sees it. A peer that is no member is missing, even if the others never knew it.
    pub(in crate::peer) fn seen_by(&self, name: &str) -> Self {
        let mut result = self.clone();
        if !result.model.members.contains_key(name) {
            result.model.missing.insert(name.to_owned());
        }
        result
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
