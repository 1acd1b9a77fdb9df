//! Ends a job that only confirms a run.
//!
//! Such a job runs the same checks as a real one, so the two cannot disagree. It computes and charges nothing. A private
//! run reads its data in a way that no single row can make fail, so the reply does not depend on one.

use super::{BlockingTrainer, Contents, JobError, JobPermit, PendingDisclosure, find_vector};
use algorithms::MODEL;
use data::Split;
use proto::v1::QueryLimit;
use site::{
    disclosures::DisclosureKind,
    message::{Assignment, RemoteVector},
};
use std::ops::RangeInclusive;

/// Ends the job with its confirmation if the coordinator withholds this vector. Call after all checks.
pub(super) fn stop_if_withheld(vector: &RemoteVector) -> Result<(), JobError> {
    if vector.digest.0 != [0; 32] {
        return Ok(());
    }
    Err(JobError::Confirmed(None))
}

/// Ends the job with the number of updates that the query budget covers, if the coordinator asks for it. Call before the
/// client state is reconciled, which would discard the pending upload of a resumed round.
pub(super) async fn stop_if_asked_for_queries(
    trainer: &mut BlockingTrainer,
    order: &Assignment,
    permit: &JobPermit,
) -> Result<(), JobError> {
    let Some(share) = order.confirm.and_then(|request| request.query_share) else { return Ok(()) };
    let Assignment { run, round, spec, .. } = order;
    if *round == 0 && spec.charges_workers() {
        trainer.admit(order, permit.plan.clone(), find_vector(order, MODEL)?.length as usize).await?;
    }
    trainer.load_data(permit, Split::Train).await?;
    let evaluates = spec.evaluation.federated
        && !spec.pipeline().is_private()
        && trainer.check_data(permit, Split::Test).await.is_ok();
    let rounds = spec.rounds.saturating_sub(*round);
    let capacity = trainer.query_capacity(order, evaluates).await?;
    let limit = match capacity.filter(|capacity| *capacity.updates.start() < rounds) {
        None => None,
        Some(training::QueryCapacity { updates, cause, .. }) => {
            let covered = updates.start();
            tracing::warn!(%run, covered, rounds, cause, "the query budget does not cover every round");
            let is_hidden = permit.hides_failures() || spec.pipeline().hides_site_metrics();
            let (updates, explanation) =
                if is_hidden { (coarsen(&updates, share, rounds), String::new()) } else { (updates, cause) };
            let (least, most) = updates.into_inner();
            let text = format!("affordable updates: {least} to {most}; {explanation}");
            let disclosure = PendingDisclosure::text(DisclosureKind::Failure, &text);
            permit.release((), disclosure, Contents::without_figures("only this message was sent")).await?;
            Some(QueryLimit { least, most, explanation })
        }
    };
    Err(JobError::Confirmed(limit))
}

/// Widens a number of updates, so that it only shows whether the budget covers none, `share`, or all `rounds`.
fn coarsen(updates: &RangeInclusive<u64>, share: u64, rounds: u64) -> RangeInclusive<u64> {
    let least = if *updates.start() >= share { share } else { 0 };
    let above = [1, share, rounds].into_iter().filter(|level| level > updates.end()).min();
    least..=above.map_or(rounds, |level| level - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_that_hides_its_budget_only_compares_it_with_the_share() {
        let replies = [0, 1, 10, 11, 32].map(|updates| coarsen(&(updates..=updates), 11, 33));
        assert_eq!(replies, [0..=0, 0..=10, 0..=10, 11..=32, 11..=32]);
    }
}
