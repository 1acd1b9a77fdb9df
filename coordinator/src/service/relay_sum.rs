//! Receives a relay's sum. The header is validated before the payload is accepted, and the elements before
//! they are added. An unmasked answer in an analysis is received in the same way.

use super::upload::{ExpectedPayload, ReceiveOutcome, UploadStream, receive, reject};
use crate::{
    aggregation::{
        aggregator::Contribution,
        numerics::PayloadStats,
        relay_sum::{RelaySum, SumElements, WORDS_PER_SUM_ELEMENT},
        upload::ReceivedUpload,
    },
    fleet::{RunHandle, command::ActorCommand},
    machine::{AcceptedUpdate, UpdateRejection, UpdateStats, UploadDecision},
};
use algorithms::fold::{UPLOADS_MAX, UploadMetadata, WEIGHT_MAX};
use proto::{
    digest::Digest,
    v1::{ElementType, RejectReason, SummedUpdate, UploadHeader},
};

/// Receives a sum for a known run. Returns the decision, or `None` if the stream broke first.
pub(super) async fn receive_sum(run: &RunHandle, stream: &mut UploadStream<'_>) -> Option<UploadDecision> {
    let header = stream.header;
    let round = header.round;
    let workers = header.summed.iter().map(|update| update.worker.clone()).collect();
    let offer = run.ask(|reply| ActorCommand::OfferSum { workers, round, reply }).await?;
    if offer != UploadDecision::Accept {
        return Some(offer);
    }
    let (updates, stats) = match validate_header(run, header) {
        Ok(read) => read,
        Err(refusal) => return Some(UploadDecision::Reject(refusal)),
    };
    receive_elements(run, stream, updates, stats).await
}

/// Receives one site's answer in an analysis, after the run has accepted its offer. It is a sum with one contributor.
pub(super) async fn receive_answer(run: &RunHandle, stream: &mut UploadStream<'_>) -> Option<UploadDecision> {
    let header = stream.header;
    if let Err(refusal) = check_shapes(run, header) {
        return reject(run, header, refusal).await;
    }
    let facts = UpdateStats { examples: 1, train_loss: None, seconds: 0.0 };
    let updates = vec![AcceptedUpdate { worker: header.worker.clone(), facts }];
    let stats = vec![UploadMetadata { examples: 1, steps: 1, lr: run.shared.spec.lr(header.round) }];
    match receive_elements(run, stream, updates, stats).await? {
        UploadDecision::Reject(refusal) => reject(run, header, refusal).await,
        decision => Some(decision),
    }
}

/// Receives the payload of a sum whose header is valid, and delivers it to the run.
async fn receive_elements(
    run: &RunHandle,
    stream: &mut UploadStream<'_>,
    updates: Vec<AcceptedUpdate>,
    stats: Vec<UploadMetadata>,
) -> Option<UploadDecision> {
    let header = stream.header;
    let round = header.round;
    let digest = match Digest::from_bytes(&header.digest) {
        Ok(digest) => digest,
        Err(error) => return Some(UploadDecision::reject(RejectReason::Digest, error.to_string())),
    };
    let words = header.vectors.iter().map(|vector| vector.length as usize * WORDS_PER_SUM_ELEMENT).sum();
    let survey = PayloadStats::new(std::iter::empty());
    let expected = ExpectedPayload { words, digest, survey, needs_memory: false };
    let (elements, slot) = match receive(run, stream, expected).await {
        ReceiveOutcome::Broken => return None,
        ReceiveOutcome::Refused(refusal) => return Some(UploadDecision::Reject(refusal)),
        ReceiveOutcome::Decided(decision) => return Some(decision),
        ReceiveOutcome::Whole(ReceivedUpload { payload, slot, .. }) => (SumElements(payload), slot),
    };
    let count = updates.len();
    // The range of an answer depends on its number of rows, which the header does not reveal.
    let is_bounded = !run.shared.plan.pipeline().is_analysis();
    let read = tokio::task::spawn_blocking(move || {
        let invalid = if is_bounded { elements.find_out_of_range(count) } else { Ok(None) };
        invalid.map(|at| (at, elements))
    });
    let decision =
        match read.await.ok()?.inspect_err(|error| run.shared.inbox.note_disk_failure(error)).ok()? {
            (Some(at), _) => {
                let detail = format!("element {at} is more than {count} updates can add up to");
                Some(UploadDecision::reject(RejectReason::Range, detail))
            }
            (None, elements) => {
                let upload =
                    Box::new(Contribution::RelaySum(RelaySum { round, updates, metadata: stats, elements }));
                run.ask(|reply| ActorCommand::Deliver { upload, reply }).await
            }
        };
    drop(slot);
    decision
}

/// Validates a sum's header, and returns the updates that it lists.
fn validate_header(
    run: &RunHandle,
    header: &UploadHeader,
) -> Result<(Vec<AcceptedUpdate>, Vec<UploadMetadata>), UpdateRejection> {
    if !run.shared.plan.pipeline().allows_relay_sums() {
        let detail = "this run needs individual updates, not sums";
        return Err(UpdateRejection::new(RejectReason::ElementType, detail));
    }
    if header.summed.len() > UPLOADS_MAX {
        let detail = format!("{} updates in a sum, at most {UPLOADS_MAX}", header.summed.len());
        return Err(UpdateRejection::new(RejectReason::Facts, detail));
    }
    check_shapes(run, header)?;
    let lr = run.shared.spec.lr(header.round);
    let read = |update: &SummedUpdate| {
        let SummedUpdate { worker, examples, steps, train_loss, seconds } = update;
        let is_possible =
            (1..=WEIGHT_MAX).contains(examples) && *steps > 0 && seconds.is_finite() && *seconds >= 0.0;
        if !is_possible {
            let detail = format!("`{worker}`: {examples} examples, {steps} steps, {seconds} seconds");
            return Err(UpdateRejection::new(RejectReason::Facts, detail));
        }
        let stats = UpdateStats {
            examples: *examples,
            train_loss: Some(*train_loss).filter(|loss| loss.is_finite()),
            seconds: *seconds,
        };
        let counted = AcceptedUpdate { worker: worker.clone(), facts: stats };
        let stats = UploadMetadata { examples: *examples, steps: *steps, lr };
        Ok((counted, run.shared.spec.aggregation_metadata(stats)))
    };
    header.summed.iter().map(read).collect()
}

fn check_shapes(run: &RunHandle, header: &UploadHeader) -> Result<(), UpdateRejection> {
    let expected = run.shared.sums();
    let is_same = header.vectors.len() == expected.len()
        && header.vectors.iter().zip(&expected).all(|(vector, (name, length))| {
            vector.name == *name && vector.length == *length as u64 && vector.element() == ElementType::Sum
        });
    if !is_same {
        let detail = format!("not the sums of this run, which are {expected:?}");
        return Err(UpdateRejection::new(RejectReason::Shape, detail));
    }
    Ok(())
}
