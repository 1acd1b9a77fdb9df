//! The course of a run with exact sums: its rounds, who contributed to them, the best one, and when it ends.
//!
//! Every member derives this from the same totals, so all of them reach the same decisions.

use crate::final_model::{Contribution, PooledMetrics};
use algorithms::evaluation::{ACCURACY, LOSS, ModelSelection, SitePanel, TRAIN_LOSS, is_due};
use causes::{Code, PublicMessage};
use gossip::sum::Names;
use proto::{digest::Digest, event::RoundMetrics};
use serde::{Deserialize, Serialize};
use spec::{RunSpec, peer_sum::shares_scores};
use std::collections::{BTreeMap, BTreeSet};
use summary::Participation;

/// The most rounds whose metrics the state holds. It is stored in every step, so it must not grow with the run.
const LINES_MAX: usize = 128;
/// The number of first and of last rounds that are always among them. The summary compares those.
const LINES_AT_ENDS: usize = 8;

/// Why a member has no update in a round. It has no figure from the member's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Absence {
    Failed,
    /// It has failed several times in a row.
    Failing,
    Stuck,
    Rejected,
    Quarantined,
    OutOfBudget,
}

impl Absence {
    pub(super) fn message(self) -> PublicMessage {
        let (code, text) = match self {
            Self::Failed | Self::Failing => {
                (Code::TrainingFailed, "its training failed; its log has the cause")
            }
            Self::Stuck => (Code::Late, "its training made no progress for `cohort.timeout_s`"),
            Self::Rejected => (
                Code::UpdateRejected,
                "`[update_validation]` rejected its update; check that site's units, or lower `local.lr`",
            ),
            Self::Quarantined => (
                Code::Quarantined,
                "quarantined, because `[update_validation]` rejected its updates; check that site's units, or lower `local.lr`",
            ),
            Self::OutOfBudget => (Code::TrainingFailed, "its privacy budget is used up"),
        };
        PublicMessage::new(code, text)
    }
}

/// What a total tells every member, apart from the means.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct RoundReport {
    pub(super) absent: BTreeMap<String, Absence>,
    pub(super) train_loss: Option<f64>,
    pub(super) scores: Option<PooledMetrics>,
}

/// The rounds that the members evaluate and train in the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Task {
    pub(super) evaluate: Option<u64>,
    pub(super) train: Option<u64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The number of completed rounds.
    pub(super) round: u64,
    /// Whether the current model is due for evaluation.
    pub(super) is_unevaluated: bool,
    selection: ModelSelection,
    pub(super) lines: Vec<RoundMetrics>,
    /// The rounds among `lines` with a figure from one or two sites, which only a site's owner may see.
    pub(super) small_pools: BTreeSet<u64>,
    /// The noised evaluation of the model to deliver. Evaluating it again would cost privacy budget.
    pub(super) noised_scores: Option<PooledMetrics>,
    pub(super) participation: Participation,
    /// Every peer that has been a member.
    pub(super) contributions: BTreeMap<String, Contribution>,
    /// Their number in the last completed round.
    pub(super) population: usize,
    /// The members of the last attempt at a round, and those of them that had no update.
    pub(super) members: Names,
    pub(super) absent: BTreeMap<String, Absence>,
    /// Whether that attempt had too few updates.
    pub(super) is_repeating: bool,
    /// Whether no further attempt can have enough.
    pub(super) has_given_up: bool,
}

impl Progress {
    /// A round is trained during the evaluation of the previous one, unless that evaluation could end the run.
    pub(super) fn task(&self, spec: &RunSpec) -> Task {
        let may_end = spec.criteria().is_some_and(|criteria| {
            self.selection.should_stop(&criteria)
                || self.selection.may_stop(&criteria, self.round, spec.rounds)
        });
        Task {
            evaluate: self.round.checked_sub(1).filter(|_| self.is_unevaluated),
            train: Some(self.round).filter(|round| *round < spec.rounds && !may_end && !self.has_given_up),
        }
    }

    /// Returns the best round if the run selects one, and otherwise the last.
    pub(super) fn delivered_round(&self) -> Option<u64> {
        self.selection.best().map(|best| best.round).or(self.round.checked_sub(1))
    }

    pub(super) fn selected(&self, spec: &RunSpec) -> Option<summary::SelectedRound> {
        summary::SelectedRound::new(spec, &self.selection)
    }

    pub(super) fn has_best_round(&self) -> bool {
        self.selection.best().is_some()
    }

    /// Records the evaluation of the current model. Returns whether that makes it the best.
    pub(super) fn record_scores(&mut self, spec: &RunSpec, scores: PooledMetrics) -> bool {
        self.is_unevaluated = false;
        self.small_pools.extend(self.round.checked_sub(1).filter(|_| scores.has_small_pool()));
        let Some(line) = self.lines.last_mut() else { return false };
        line.eval_metrics = scores.metrics.clone();
        (line.federated_loss, line.federated_accuracy) =
            (line.eval_metrics.remove(LOSS), line.eval_metrics.remove(ACCURACY));
        let round = line.round;
        let best = spec.evaluation.best.as_ref().filter(|best| best.metric != TRAIN_LOSS);
        let is_best = best.is_some() && self.rank(spec, scores.selection_panel());
        if spec.pipeline().is_private() && self.delivered_round() == Some(round) {
            self.noised_scores = Some(scores);
        }
        is_best
    }

    /// Lets the last round compete. `panel` has the sites behind its metric. Returns whether it is the best.
    fn rank(&mut self, spec: &RunSpec, panel: Option<SitePanel>) -> bool {
        let Some((criteria, line)) = spec.criteria().zip(self.lines.last()) else { return false };
        let mut value = line.selection_metric(&spec.evaluation);
        if let (Some(found), Some(panel)) = (value, panel) {
            let score = algorithms::evaluation::RoundScore { round: line.round, value: found };
            (value, _) = self.selection.admit(score, panel, criteria.best.goal());
        }
        self.selection.record(line.round, value, &criteria);
        self.selection.best().is_some_and(|best| best.round == line.round)
    }

    /// Records who had an update in an attempt at the current round, and whether there were enough.
    pub(super) fn record_attempt(
        &mut self,
        spec: &RunSpec,
        members: &Names,
        absent: &BTreeMap<String, Absence>,
        is_enough: bool,
    ) {
        for name in members {
            self.contributions.entry(name.clone()).or_default();
            self.participation.expect(name);
        }
        for name in self.contributions.keys().filter(|name| !members.contains(*name)) {
            self.participation.expect_disconnected(name);
        }
        for (name, absence) in absent {
            self.participation.explain(name, absence.message());
        }
        let count = |kinds: &[Absence]| absent.values().filter(|absence| kinds.contains(absence)).count();
        let excluded = count(&[Absence::Quarantined, Absence::OutOfBudget]);
        self.has_given_up = !is_enough
            && (self.contributions.len().saturating_sub(excluded) < spec.required_updates()
                || excluded + count(&[Absence::Failing]) == members.len());
        (self.members, self.absent, self.is_repeating) = (members.clone(), absent.clone(), !is_enough);
        if is_enough {
            self.population = self.contributions.len();
        }
    }

    /// Completes the current round, whose model has this digest. Returns whether that model is the best.
    pub(super) fn commit(
        &mut self,
        spec: &RunSpec,
        members: &Names,
        report: &RoundReport,
        model: Digest,
    ) -> bool {
        let (round, accepted) =
            (self.round, || members.iter().filter(|name| !report.absent.contains_key(*name)));
        self.participation.record_round(round, accepted());
        for name in accepted() {
            self.contributions.entry(name.clone()).or_default().rounds += 1;
        }
        self.thin_lines(spec);
        self.small_pools.extend((accepted().count() <= 2).then_some(round));
        self.lines.push(RoundMetrics {
            participants: accepted().count(),
            rejected: report.absent.values().filter(|absence| **absence == Absence::Rejected).count(),
            train_loss: report.train_loss,
            ..RoundMetrics::new(round, model)
        });
        self.round += 1;
        self.noised_scores.take_if(|_| self.selection.best().is_none());
        self.is_unevaluated = shares_scores(spec) && is_due(spec.evaluation.every, round, spec.rounds);
        let ranks_now = |metric: &str| metric == TRAIN_LOSS || !self.is_unevaluated;
        spec.evaluation.best.as_ref().is_some_and(|best| ranks_now(&best.metric))
            && self.rank(spec, Some(SitePanel::from_count(accepted().count())))
    }

    /// Makes room for a line. It drops a round without scores, or else the one closest to its neighbours.
    fn thin_lines(&mut self, spec: &RunSpec) {
        if self.lines.len() < LINES_MAX {
            return;
        }
        let (lines, kept) = (&self.lines, self.delivered_round());
        let worth = |at: &usize| {
            (
                is_due(spec.evaluation.every, lines[*at].round, spec.rounds),
                lines[at + 1].round - lines[at - 1].round,
            )
        };
        let middle = (LINES_AT_ENDS..lines.len() - LINES_AT_ENDS).filter(|at| Some(lines[*at].round) != kept);
        if let Some(at) = middle.min_by_key(worth) {
            let line = self.lines.remove(at);
            self.small_pools.remove(&line.round);
        }
    }
}
