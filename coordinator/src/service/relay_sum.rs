//! Receives a relay's sum. The header is validated before the payload is accepted, and the elements before
//! they are added.

use super::upload::{ReceiveOutcome, UploadReplies, receive};
use crate::{
    machine::{AcceptedUpdate, UpdateRejection, UpdateStats, UploadDecision},
    run::{
        ActorCommand, Contribution, ReceivedUpload, RunHandle,
        numerics::PayloadStats,
        payload::PayloadSink,
        relay_sum::{RelaySum, WORDS_PER_SUM_ELEMENT, allows_relay_sums},
    },
};
use algorithms::fold::{UPLOADS_MAX, UploadMetadata, WEIGHT_MAX, find_out_of_range};
use proto::{
    digest::Digest,
    messages::MessageStream,
    v1::{
        ElementType, RejectReason, SummedUpdate, UploadHeader, UploadReady, UploadReply, UploadRequest,
        upload_reply::Body as Reply,
    },
};

/// Receives a sum for a known run. Returns the decision, or `None` if the stream broke first.
pub(super) async fn receive_sum(
    run: &RunHandle,
    header: &UploadHeader,
    inbound: &mut MessageStream<UploadRequest>,
    replies: &UploadReplies,
) -> Option<UploadDecision> {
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
    let digest = match Digest::from_bytes(&header.digest) {
        Ok(digest) => digest,
        Err(error) => return Some(UploadDecision::reject(RejectReason::Digest, error.to_string())),
    };
    let words = run.shared.sums().iter().map(|(_, length)| length * WORDS_PER_SUM_ELEMENT).sum();
    let receptacle =
        || (PayloadSink::memory(vec![0.0; words], digest), PayloadStats::new(std::iter::empty()));
    let incoming = run.shared.begin_upload(&header.worker, round, digest, receptacle).await;
    let ready = UploadReady { offset: incoming.received() };
    replies.send(Ok(UploadReply { body: Some(Reply::Ready(ready)) })).await.ok()?;
    let (payload, slot) = match receive(run, header, inbound, replies, incoming).await {
        ReceiveOutcome::Broken => return None,
        ReceiveOutcome::Refused(refusal) => return Some(UploadDecision::Reject(refusal)),
        ReceiveOutcome::Decided(decision) => return Some(decision),
        ReceiveOutcome::Whole(ReceivedUpload { payload, slot, .. }) => (payload.into_values().ok()?, slot),
    };
    let count = updates.len();
    let read = tokio::task::spawn_blocking(move || {
        let mut elements = vec![0_i64; payload.len() / WORDS_PER_SUM_ELEMENT];
        bytemuck::cast_slice_mut::<i64, f32>(&mut elements).copy_from_slice(&payload);
        (find_out_of_range(&elements, count), elements)
    });
    let decision = match read.await.ok()? {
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
    if !allows_relay_sums(&run.shared.spec) {
        let detail = "this run needs individual updates, not sums";
        return Err(UpdateRejection::new(RejectReason::ElementType, detail));
    }
    if header.summed.len() > UPLOADS_MAX {
        let detail = format!("{} updates in a sum, at most {UPLOADS_MAX}", header.summed.len());
        return Err(UpdateRejection::new(RejectReason::Facts, detail));
    }
    let expected = run.shared.sums();
    let is_same = header.vectors.len() == expected.len()
        && header.vectors.iter().zip(&expected).all(|(vector, (name, length))| {
            vector.name == *name && vector.length == *length as u64 && vector.element() == ElementType::Sum
        });
    if !is_same {
        let detail = format!("not the sums of this run, which are {expected:?}");
        return Err(UpdateRejection::new(RejectReason::Shape, detail));
    }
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
