//! Receives a masked update. Its values look random, so only its lengths, digest and tags can be validated.

use super::upload::{ExpectedPayload, ReceiveOutcome, UploadStream, receive, reject};
use crate::{
    aggregation::{
        aggregator::Contribution,
        masked::{MaskedUpdate, words_per_integer},
        numerics::PayloadStats,
        upload::ReceivedUpload,
    },
    fleet::{RunHandle, command::ActorCommand},
    machine::{UpdateRejection, UploadDecision},
};
use masks::{MaskingGroup, UploadTrailer};
use proto::{
    digest::Digest,
    secure::{RING, SEALED, element},
    v1::{ElementType, RejectReason, UploadHeader},
};

/// Receives a masked update that the run expects. Returns the decision, or `None` if the stream broke first.
pub(super) async fn receive_masked(run: &RunHandle, stream: &mut UploadStream<'_>) -> Option<UploadDecision> {
    let header = stream.header;
    let worker = header.worker.clone();
    let round = header.round;
    // The masking group is formed before the round's first assignment.
    let group = run.shared.masking_group.for_round(round)?;
    let digest = match validate_header(header, &group, run.shared.spec.lr(round)) {
        Ok(digest) => digest,
        Err(refusal) => return reject(run, header, refusal).await,
    };
    let [(_, integers, _), (_, sealed, _)] = shapes(&group);
    let words = integers * words_per_integer(group.terms().width) + sealed;
    let survey = PayloadStats::new(std::iter::empty());
    let expected = ExpectedPayload { words, digest, survey, needs_memory: true };
    let (payload, slot) = match receive(run, stream, expected).await {
        ReceiveOutcome::Broken => return None,
        ReceiveOutcome::Refused(refusal) => return reject(run, header, refusal).await,
        ReceiveOutcome::Decided(decision) => return Some(decision),
        ReceiveOutcome::Whole(ReceivedUpload { payload, slot, .. }) => (payload.into_values().ok()?, slot),
    };
    let upload = Box::new(Contribution::Masked(MaskedUpdate { worker, round, payload }));
    let decision = run.ask(|reply| ActorCommand::Deliver { upload, reply }).await;
    drop(slot);
    decision
}

/// Returns the names, lengths and element types of the vectors in a masked update.
fn shapes(group: &MaskingGroup) -> [(&'static str, usize, ElementType); 2] {
    [
        (RING, group.terms().length as usize, element(group.terms().width)),
        (SEALED, UploadTrailer::length(group) / 4, ElementType::Packed),
    ]
}

/// Validates the header and checks that it reveals nothing about the update. Returns the payload's digest.
fn validate_header(header: &UploadHeader, group: &MaskingGroup, lr: f32) -> Result<Digest, UpdateRejection> {
    let expected = shapes(group);
    let is_same = header.vectors.len() == expected.len()
        && header.vectors.iter().zip(&expected).all(|(vector, (name, length, element))| {
            vector.name == *name && vector.length == *length as u64 && vector.element() == *element
        });
    if !is_same {
        let detail = format!("not a masked update of this round, which has {expected:?}");
        return Err(UpdateRejection::new(RejectReason::Shape, detail));
    }
    let reported = (header.examples, header.steps, header.train_loss, header.seconds);
    if reported != (1, 1, 0.0, 0.0) || header.lr != lr {
        let detail = "a masked update must report 1 example, 1 step, no loss, no training time and \
            the round's learning rate";
        return Err(UpdateRejection::new(RejectReason::Facts, detail));
    }
    Digest::from_bytes(&header.digest)
        .map_err(|error| UpdateRejection::new(RejectReason::Digest, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use masks::{KeyAnnouncement, MaskKey, RoundParameters, WordWidth, WorkerSigningKey};
    use proto::v1::VectorShape;

    fn circle() -> MaskingGroup {
        let member = |name: &str, seed: u8| {
            KeyAnnouncement::new("r-1", name, &MaskKey::new([seed; 32]), &WorkerSigningKey::new(&[seed; 32]))
        };
        let (run, task) = ("r-1".to_owned(), [0; 32]);
        let terms =
            RoundParameters { run, round: 0, task, width: WordWidth::Bits64, length: 10, min_updates: 3 };
        MaskingGroup::new(terms, vec![member("a", 1), member("b", 2), member("c", 3)]).unwrap()
    }

    fn header() -> UploadHeader {
        let shape = |(name, length, element): (&str, usize, ElementType)| VectorShape {
            name: name.into(),
            length: length as u64,
            element: element.into(),
        };
        UploadHeader {
            vectors: shapes(&circle()).map(shape).to_vec(),
            digest: vec![5; 32],
            examples: 1,
            steps: 1,
            lr: 0.5,
            ..UploadHeader::default()
        }
    }

    #[test]
    fn a_header_that_leaks_update_metadata_is_refused() {
        assert_eq!(validate_header(&header(), &circle(), 0.5).unwrap(), Digest([5; 32]));
        let reason = |change: fn(&mut UploadHeader)| {
            let mut header = header();
            change(&mut header);
            validate_header(&header, &circle(), 0.5).unwrap_err().reason
        };
        assert_eq!(reason(|h| h.examples = 20), RejectReason::Facts);
        assert_eq!(reason(|h| h.train_loss = 0.3), RejectReason::Facts);
        assert_eq!(reason(|h| h.train_loss = f64::NAN), RejectReason::Facts);
        assert_eq!(reason(|h| h.seconds = 3.0), RejectReason::Facts);
        assert_eq!(reason(|h| h.lr = 0.1), RejectReason::Facts);
        assert_eq!(reason(|h| h.vectors[0].length = 11), RejectReason::Shape);
        assert_eq!(reason(|h| h.vectors[0].element = ElementType::F32.into()), RejectReason::Shape);
        assert_eq!(reason(|h| h.vectors.clear()), RejectReason::Shape);
        assert_eq!(reason(|h| h.digest.clear()), RejectReason::Digest);
    }
}
