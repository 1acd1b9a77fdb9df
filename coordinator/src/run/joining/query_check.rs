//! Holds a black-box run until the workers' query budgets are known to cover it, so that a run that cannot finish sends
//! no query. The check is repeated when the run is resumed or extended, and after a restart.

use super::confirmation::{SiteConfirmations, StartDecision};
use crate::machine::{
    Millis,
    query_coverage::{QueryCoverage, RemainingRounds},
};
use causes::{Code, PublicMessage};
use proto::{alert::AlertKind, v1::RunAlert};

/// How long a run with insufficient budgets waits for further workers before it fails.
const GRACE_MS: Millis = 10_000;
/// The most workers whose budgets a message describes.
const NAMED: usize = 5;
const REMEDY: &str = "lower `rounds`, `local.steps` or `cohort.size`, evaluate less often, add workers, or ask their \
    owners to raise `queries`";

/// The progress of the check.
#[derive(Debug, Default)]
pub(crate) struct QueryCheck {
    pub(super) has_passed: bool,
    /// The time at which the run fails, once the budgets have been found insufficient.
    pub(super) fails_at: Option<Millis>,
    /// The number of workers for which the equal share was computed, and that share.
    share: Option<(usize, u64)>,
    /// The last alert, so that it is not repeated.
    alert: Option<RunAlert>,
}

impl QueryCheck {
    /// Returns the number of updates with which a site that hides its budget compares it.
    pub(crate) fn share(&mut self, rounds: &RemainingRounds<'_>) -> u64 {
        let workers = rounds.workers.len();
        self.share.take_if(|(known, _)| *known != workers);
        self.share.get_or_insert_with(|| (workers, rounds.equal_share())).1
    }

    /// Applies the budgets to the `decision` that follows from the confirmations alone. Also returns any new alert.
    /// Without `may_fail`, a run that cannot finish keeps waiting.
    pub(crate) fn decide(
        &mut self,
        decision: StartDecision,
        replies: &SiteConfirmations,
        rounds: &RemainingRounds<'_>,
        may_fail: bool,
        now: Millis,
    ) -> (StartDecision, Option<RunAlert>) {
        let alert = |detail: String| RunAlert::new(AlertKind::QueryBudget, "", detail, REMEDY);
        let total = rounds.count();
        let without = match decision {
            StartDecision::Wait(_) => return (decision, None),
            StartDecision::Fail(reason) => return (self.fail_after_grace(reason, may_fail, now), None),
            StartDecision::Start { without } => without,
        };
        let workers: Vec<String> =
            rounds.workers.iter().filter(|worker| !without.contains(worker)).cloned().collect();
        let updates: Vec<_> = workers.iter().map(|worker| replies.updates(worker, total).0).collect();
        let budgets = describe(replies, &workers, total);
        let (decision, alert) = match (RemainingRounds { workers: &workers, ..*rounds }).coverage(&updates) {
            QueryCoverage::Sufficient => (StartDecision::Start { without }, None),
            QueryCoverage::Uncertain => {
                let detail = format!(
                    "the workers' query budgets may not cover the {total} remaining rounds ({budgets})"
                );
                (StartDecision::Start { without }, Some(alert(detail)))
            }
            QueryCoverage::Insufficient { rounds } => {
                let alert = alert(format!(
                    "the workers' query budgets cover at most {rounds} of the {total} remaining rounds, so none of them is \
                     started ({budgets})"
                ));
                (
                    self.fail_after_grace(
                        PublicMessage::new(Code::QueryBudgetTooSmall, alert.message()),
                        may_fail,
                        now,
                    ),
                    Some(alert),
                )
            }
        };
        self.has_passed = matches!(decision, StartDecision::Start { .. });
        let is_new = alert != self.alert;
        self.alert.clone_from(&alert);
        (decision, alert.filter(|_| is_new))
    }

    fn fail_after_grace(&mut self, reason: PublicMessage, may_fail: bool, now: Millis) -> StartDecision {
        if may_fail && now >= *self.fails_at.get_or_insert(now + GRACE_MS) {
            StartDecision::Fail(reason)
        } else {
            StartDecision::Wait(reason.text)
        }
    }
}

/// Describes the workers that cannot afford all `rounds`.
fn describe(replies: &SiteConfirmations, workers: &[String], rounds: u64) -> String {
    let describe = |worker: &String| {
        let (updates, cause) = replies.updates(worker, rounds);
        let (least, most) = updates.into_inner();
        let count = if least == most { most.to_string() } else { format!("{least} to {most}") };
        let noun = if count == "1" { "update" } else { "updates" };
        let cause = if cause.is_empty() { "its log has the numbers" } else { cause };
        (least < rounds).then(|| format!("`{worker}` can afford {count} {noun}: {cause}"))
    };
    let mut short = workers.iter().filter_map(describe);
    let mut parts: Vec<String> = short.by_ref().take(NAMED).collect();
    parts.extend(Some(short.count()).filter(|more| *more > 0).map(|more| format!("and {more} more")));
    parts.join(". ")
}
