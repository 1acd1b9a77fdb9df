//! Test workers and masking groups. A worker's keys are derived from its name, as in the golden vectors.

use masks::{
    Digest, FederationSecret, KeyAnnouncement, MaskKey, MaskingGroup, Participant, ProtocolRefusal,
    RoundParameters, Salt, ShareRequest, Signature, UploadMasking, UploadReceipt, UploadSecret,
    UploadTrailer, WordWidth, WorkerKeys, WorkerSigningKey, bundle,
    participant::{GroupPolicy, ParticipantAction, ParticipantEvent, ParticipantRecord},
};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const RUN: &str = "heart-1";
pub(crate) const TASK: Digest = [7; 32];
/// Number of integers in an update.
pub(crate) const LENGTH: usize = 3;

pub(crate) fn digest(text: &str) -> Digest {
    blake3::hash(text.as_bytes()).into()
}

pub(crate) fn identity(name: &str) -> WorkerKeys {
    WorkerKeys {
        name: name.into(),
        mask_key: MaskKey::new(digest(&format!("{name} mask key"))),
        vouching_key: WorkerSigningKey::new(&digest(&format!("{name} vouching key"))),
        federation: FederationSecret(digest("the hospitals' secret")),
    }
}

pub(crate) fn introduce(identity: &WorkerKeys) -> KeyAnnouncement {
    KeyAnnouncement::new(RUN, &identity.name, &identity.mask_key, &identity.vouching_key)
}

pub(crate) fn members(names: &[&str]) -> Vec<KeyAnnouncement> {
    names.iter().map(|name| introduce(&identity(name))).collect()
}

pub(crate) fn terms(round: u64) -> RoundParameters {
    let length = LENGTH as u64;
    RoundParameters { run: RUN.into(), round, task: TASK, width: WordWidth::Bits64, length, min_updates: 2 }
}

pub(crate) fn masking_group(round: u64, names: &[&str]) -> MaskingGroup {
    MaskingGroup::new(terms(round), members(names)).unwrap()
}

/// Returns a policy that accepts any worker and requires sums of at least three updates.
pub(crate) fn owner() -> GroupPolicy {
    GroupPolicy { least: 3, keys: BTreeMap::new(), is_closed: false }
}

pub(crate) fn worker(name: &str) -> Participant {
    Participant::new(identity(name), owner(), ParticipantRecord::default())
}

/// Returns the refusal in the last action, if there is one.
pub(crate) fn objection(actions: &[ParticipantAction]) -> Option<&ProtocolRefusal> {
    match actions.last()? {
        ParticipantAction::Decline { objection, .. } | ParticipantAction::Object { objection, .. } => {
            Some(objection)
        }
        _ => None,
    }
}

pub(crate) fn trained(group: &MaskingGroup, secret: &str) -> ParticipantEvent {
    let terms = group.terms();
    ParticipantEvent::Trained { round: terms.round, task: terms.task, secret: UploadSecret(digest(secret)) }
}

/// Makes `worker` upload for the group, with an upload secret derived from `secret`.
pub(crate) fn upload(
    worker: &mut Participant,
    group: &MaskingGroup,
    secret: &str,
) -> Result<UploadMasking, ProtocolRefusal> {
    for event in [ParticipantEvent::Members(Box::new(group.clone())), trained(group, secret)] {
        let actions = worker.handle(event);
        if let Some(objection) = objection(&actions) {
            return Err(objection.clone());
        }
        if let Some(ParticipantAction::Upload { masked, .. }) = actions.into_iter().next_back() {
            return Ok(*masked);
        }
    }
    unreachable!("a worker uploads or declines")
}

pub(crate) fn receipt(group: &MaskingGroup, masked: &UploadMasking) -> UploadReceipt {
    UploadTrailer::read(group, &masked.sealed).unwrap().receipt()
}

pub(crate) fn vote(
    worker: &mut Participant,
    round: u64,
    salts: &BTreeMap<usize, Salt>,
) -> Result<Signature, ProtocolRefusal> {
    match worker.handle(ParticipantEvent::Close { round, salts: salts.clone() }).pop() {
        Some(ParticipantAction::Vote { signature, .. }) => Ok(signature),
        Some(ParticipantAction::Object { objection, .. }) => Err(objection),
        other => unreachable!("{other:?}"),
    }
}

pub(crate) fn reveal(
    worker: &mut Participant,
    round: u64,
    opening: ShareRequest,
) -> Result<Vec<u8>, ProtocolRefusal> {
    match worker.handle(ParticipantEvent::Open { round, opening }).pop() {
        Some(ParticipantAction::Reveal { shares, .. }) => Ok(shares),
        Some(ParticipantAction::Object { objection, .. }) => Err(objection),
        other => unreachable!("{other:?}"),
    }
}

/// A round in which all workers have uploaded.
pub(crate) struct Round {
    pub(crate) group: MaskingGroup,
    pub(crate) workers: Vec<Participant>,
    pub(crate) uploads: BTreeMap<usize, UploadMasking>,
}

impl Round {
    pub(crate) fn new(number: u64, names: &[&str]) -> Self {
        let circle = masking_group(number, names);
        let mut workers: Vec<Participant> = names.iter().map(|name| worker(name)).collect();
        let sent = workers.iter_mut().zip(names).map(|(worker, name)| upload(worker, &circle, name).unwrap());
        let uploads = sent.enumerate().collect();
        Self { group: circle, workers, uploads }
    }

    pub(crate) fn receipts(&self, set: &[usize]) -> BTreeMap<usize, UploadReceipt> {
        set.iter().map(|index| (*index, receipt(&self.group, &self.uploads[index]))).collect()
    }

    pub(crate) fn salts(&self, set: &[usize]) -> BTreeMap<usize, Salt> {
        self.receipts(set).into_iter().map(|(index, receipt)| (index, receipt.salt)).collect()
    }

    /// Collects the votes of `helpers` for `set`.
    pub(crate) fn votes(&mut self, helpers: &[usize], set: &[usize]) -> BTreeMap<usize, Signature> {
        let (round, salts) = (self.group.terms().round, self.salts(set));
        helpers
            .iter()
            .map(|helper| (*helper, vote(&mut self.workers[*helper], round, &salts).unwrap()))
            .collect()
    }

    /// Builds the share request that `helper` receives for `set`.
    pub(crate) fn opening(
        &self,
        helper: usize,
        set: &[usize],
        votes: BTreeMap<usize, Signature>,
    ) -> ShareRequest {
        let sealed =
            |index: &usize| (*index, UploadTrailer::read(&self.group, &self.uploads[index].sealed).unwrap());
        let parts = set.iter().map(sealed).collect();
        let set = set.iter().copied().collect::<BTreeSet<usize>>();
        ShareRequest { set, votes, sealed: bundle(&self.group, helper, &parts) }
    }
}
