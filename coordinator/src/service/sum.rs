//! Receives a relay's sum. The header is validated before the payload is accepted, and the elements before
//! they are added.

use super::upload::{Received, Replies, receive};
use crate::{
    machine::{Counted, Decision, Facts, Refusal},
    run::{
        Arrived, Command, Contribution, RunHandle,
        aggregate::Survey,
        payload::Receptacle,
        sums::{Sum, WORDS, adds_up},
    },
};
use algorithms::fold::{UPLOADS_MAX, UploadFacts, WEIGHT_MAX, impossible};
use proto::{
    digest::Digest,
    messages::Messages,
    v1::{
        ElementType, RejectReason, SummedUpdate, UploadHeader, UploadReady, UploadReply, UploadRequest,
        upload_reply::Body as Reply,
    },
};

/// Receives a sum for a known run. Returns the decision, or `None` if the stream broke first.
pub(super) async fn take(
    run: &RunHandle,
    header: &UploadHeader,
    inbound: &mut Messages<UploadRequest>,
    replies: &Replies,
) -> Option<Decision> {
    let round = header.round;
    let workers = header.summed.iter().map(|update| update.worker.clone()).collect();
    let offer = run.ask(|reply| Command::OfferSum { workers, round, reply }).await?;
    if offer != Decision::Accept {
        return Some(offer);
    }
    let (updates, facts) = match vet(run, header) {
        Ok(read) => read,
        Err(refusal) => return Some(Decision::Reject(refusal)),
    };
    let digest = match Digest::from_bytes(&header.digest) {
        Ok(digest) => digest,
        Err(error) => return Some(Decision::reject(RejectReason::Digest, error.to_string())),
    };
    let words = run.shared.sums().iter().map(|(_, length)| length * WORDS).sum();
    let receptacle = || (Receptacle::memory(vec![0.0; words], digest), Survey::new(std::iter::empty()));
    let incoming = run.shared.place(&header.worker, round, digest, receptacle).await;
    let ready = UploadReady { offset: incoming.received() };
    replies.send(Ok(UploadReply { body: Some(Reply::Ready(ready)) })).await.ok()?;
    let (payload, slot) = match receive(run, header, inbound, replies, incoming).await {
        Received::Broken => return None,
        Received::Refused(refusal) => return Some(Decision::Reject(refusal)),
        Received::Decided(decision) => return Some(decision),
        Received::Whole(Arrived { payload, slot, .. }) => (payload.into_values().ok()?, slot),
    };
    let count = updates.len();
    let read = tokio::task::spawn_blocking(move || {
        let mut elements = vec![0_i64; payload.len() / WORDS];
        bytemuck::cast_slice_mut::<i64, f32>(&mut elements).copy_from_slice(&payload);
        (impossible(&elements, count), elements)
    });
    let decision = match read.await.ok()? {
        (Some(at), _) => {
            let detail = format!("element {at} is more than {count} updates can add up to");
            Some(Decision::reject(RejectReason::Range, detail))
        }
        (None, elements) => {
            let upload = Box::new(Contribution::RelaySum(Sum { round, updates, facts, elements }));
            run.ask(|reply| Command::Deliver { upload, reply }).await
        }
    };
    drop(slot);
    decision
}

/// Validates a sum's header, and returns the updates that it lists.
fn vet(run: &RunHandle, header: &UploadHeader) -> Result<(Vec<Counted>, Vec<UploadFacts>), Refusal> {
    if !adds_up(&run.shared.spec) {
        let detail = "this run needs its updates one by one";
        return Err(Refusal::new(RejectReason::ElementType, detail));
    }
    if header.summed.len() > UPLOADS_MAX {
        let detail = format!("{} updates in a sum, at most {UPLOADS_MAX}", header.summed.len());
        return Err(Refusal::new(RejectReason::Facts, detail));
    }
    let expected = run.shared.sums();
    let is_same = header.vectors.len() == expected.len()
        && header.vectors.iter().zip(&expected).all(|(vector, (name, length))| {
            vector.name == *name && vector.length == *length as u64 && vector.element() == ElementType::Sum
        });
    if !is_same {
        let detail = format!("not the sums of this run, which are {expected:?}");
        return Err(Refusal::new(RejectReason::Shape, detail));
    }
    let lr = run.shared.spec.lr(header.round);
    let read = |update: &SummedUpdate| {
        let SummedUpdate { worker, examples, steps, train_loss, seconds } = update;
        let is_possible =
            (1..=WEIGHT_MAX).contains(examples) && *steps > 0 && seconds.is_finite() && *seconds >= 0.0;
        if !is_possible {
            let detail = format!("`{worker}`: {examples} examples, {steps} steps, {seconds} seconds");
            return Err(Refusal::new(RejectReason::Facts, detail));
        }
        let facts = Facts {
            examples: *examples,
            train_loss: Some(*train_loss).filter(|loss| loss.is_finite()),
            seconds: *seconds,
        };
        let counted = Counted { worker: worker.clone(), facts };
        let facts = UploadFacts { examples: *examples, steps: *steps, lr };
        Ok((counted, run.shared.spec.fold_facts(facts)))
    };
    header.summed.iter().map(read).collect()
}
