//! Sums the masked updates of a round with wrapping integer arithmetic, without keeping single updates. The
//! encrypted shares attached to each update are kept for the helpers that unmask the sum.

use super::numerics::{BLOCK, PARALLEL_THRESHOLD};
use algorithms::ring::RingVector;
use bytemuck::Pod;
use masks::{
    MaskingGroup, Masks, ProtocolRefusal, Salt, Sign, UploadReceipt, UploadTrailer, Word, WordWidth,
    mismatched_neighbours, outlier,
};
use platform::sync::lock;
use rayon::prelude::*;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

/// The number of integers that one thread unmasks at a time. Each slice costs a seek in every key stream.
const PART: usize = 256 * 1024;
const HINT: &str =
    "most likely `secure.secret` is not the same; compare `starling worker fingerprint --secret` on both";

/// Returns the number of 4-byte words per integer of a masked update.
pub(crate) fn words_per_integer(width: WordWidth) -> usize {
    usize::from(width.bits()) / 32
}

/// A masked update whose length matches the round's masking group.
#[derive(Debug)]
pub(crate) struct MaskedUpdate {
    pub(crate) worker: String,
    pub(crate) round: u64,
    /// The masked integers followed by the encrypted shares, as raw 4-byte words.
    pub(crate) payload: Vec<f32>,
}

/// The masked updates of the open round.
#[derive(Debug, Default)]
pub struct MaskedUploads {
    pub(crate) sum: RingVector,
    /// Salts and tags, by the member's index.
    pub(crate) receipts: BTreeMap<usize, UploadReceipt>,
    /// The encrypted shares that each member attached for the helpers, by member index.
    pub(crate) sealed: BTreeMap<usize, Vec<u8>>,
}

/// The reason why the masks of a set of updates do not cancel.
#[derive(Debug, PartialEq, Eq)]
pub struct MaskMismatch {
    /// A human-readable explanation.
    pub reason: String,
    /// The worker at fault, if it can be identified.
    pub worker: Option<String>,
}

/// Reason why an update is not added to the sum.
#[derive(Debug, thiserror::Error)]
pub enum MaskedUpdateError {
    /// The worker is not in the round's masking group.
    #[error("the worker is not in this round's masking group")]
    Stranger,
    /// The attached encrypted shares are malformed.
    #[error(transparent)]
    Sealed(#[from] ProtocolRefusal),
    /// The update's masks do not match those of these workers, which are most of its neighbours.
    #[error("it masks differently from {}: {HINT}", .0.join(", "))]
    OtherMasks(Vec<String>),
}

impl MaskedUploads {
    /// Adds an update, or returns an error if its masks do not match those of most of its neighbours.
    pub(crate) fn add(
        &mut self,
        group: &MaskingGroup,
        mut update: MaskedUpdate,
    ) -> Result<(), MaskedUpdateError> {
        let width = group.terms().width;
        let behind = update.payload.split_off(group.terms().length as usize * words_per_integer(width));
        self.add_parts(group, &update.worker, update.payload, bytemuck::cast_slice(&behind))
    }

    /// Adds an update that is given as its masked integers and its encrypted shares.
    ///
    /// # Errors
    /// Fails if the worker is not in the group, or its masks do not match those of most of its neighbours.
    ///
    /// # Panics
    /// Panics if 32-bit integers are passed in words of another size.
    pub fn add_parts<W: Pod>(
        &mut self,
        group: &MaskingGroup,
        worker: &str,
        integers: Vec<W>,
        sealed: &[u8],
    ) -> Result<(), MaskedUpdateError> {
        let index = group.index(worker).ok_or(MaskedUpdateError::Stranger)?;
        let receipt = UploadTrailer::read(group, sealed)?.receipt();
        let others = mismatched_neighbours(group, index, &receipt, &self.receipts);
        let there = group.neighbours(index).iter().filter(|other| self.receipts.contains_key(other)).count();
        if there > 1 && 2 * others.len() > there {
            return Err(MaskedUpdateError::OtherMasks(
                others.iter().map(|other| group.name(*other).to_owned()).collect(),
            ));
        }
        match (self.sum.is_empty(), group.terms().width) {
            // Reuse the first update's memory as the sum.
            (true, WordWidth::Bits32) => self.sum = RingVector::Narrow(bytemuck::cast_vec(integers)),
            (is_first, _) => {
                if is_first {
                    self.sum = zeros(group);
                }
                add(&mut self.sum, bytemuck::cast_slice(&integers));
            }
        }
        self.receipts.insert(index, receipt);
        self.sealed.insert(index, sealed.to_vec());
        Ok(())
    }

    /// Adds the integers of a simulated update, which has no masks.
    pub(super) fn add_unmasked(&mut self, integers: RingVector) {
        if self.sum.is_empty() {
            self.sum = integers;
        } else {
            add(&mut self.sum, integers.as_ref());
        }
    }

    /// Checks a complete set for masks that do not cancel.
    pub fn find_mask_mismatch(&self, group: &MaskingGroup) -> Option<MaskMismatch> {
        if let Some(index) = outlier(group, &self.receipts) {
            let worker = group.name(index).to_owned();
            let reason = format!(
                "`{worker}` masks differently from the others: {HINT}; it is excluded from the next round"
            );
            return Some(MaskMismatch { reason, worker: Some(worker) });
        }
        self.receipts.iter().find_map(|(index, receipt)| {
            let other = *mismatched_neighbours(group, *index, receipt, &self.receipts).first()?;
            let one = group.name(*index);
            let other = group.name(other);
            Some(MaskMismatch {
                reason: format!("`{one}` and `{other}` mask differently: {HINT}"),
                worker: None,
            })
        })
    }

    /// Returns the names of the workers whose updates are in the sum.
    pub(crate) fn workers(&self, group: &MaskingGroup) -> Vec<String> {
        self.receipts.keys().map(|index| group.name(*index).to_owned()).collect()
    }

    /// Returns the salts and tags, by member index.
    pub fn receipts(&self) -> &BTreeMap<usize, UploadReceipt> {
        &self.receipts
    }

    /// Returns the sum, which is still masked.
    pub fn into_sum(self) -> RingVector {
        self.sum
    }

    /// Returns the salts, by member index.
    pub fn salts(&self) -> BTreeMap<usize, Salt> {
        self.receipts.iter().map(|(index, receipt)| (*index, receipt.salt)).collect()
    }

    /// Returns the member indices of the updates in the sum.
    pub(crate) fn set(&self) -> BTreeSet<usize> {
        self.receipts.keys().copied().collect()
    }

    /// Returns each update's encrypted shares, by member index.
    pub fn parts(&self, group: &MaskingGroup) -> BTreeMap<usize, UploadTrailer<'_>> {
        let read = self.sealed.iter().map(|(index, bytes)| (*index, UploadTrailer::read(group, bytes)));
        read.filter_map(|(index, sealed)| Some((index, sealed.ok()?))).collect()
    }

    /// Returns the encrypted shares of all updates, concatenated.
    pub(crate) fn all_sealed(&self) -> Vec<u8> {
        self.sealed.values().flatten().copied().collect()
    }

    /// Restores a set from its stored sum and encrypted shares. Returns `None` if their lengths do not match
    /// the group.
    pub(crate) fn restore(
        group: &MaskingGroup,
        receipts: BTreeMap<usize, UploadReceipt>,
        sum: &[f32],
        sealed: &[f32],
    ) -> Option<Self> {
        let length = UploadTrailer::length(group);
        let bytes: &[u8] = bytemuck::cast_slice(sealed);
        let is_whole = sum.len() == group.terms().length as usize * words_per_integer(group.terms().width)
            && bytes.len() == length * receipts.len()
            && receipts.keys().all(|index| *index < group.members().len());
        let sealed = receipts.keys().copied().zip(bytes.chunks(length).map(<[u8]>::to_vec)).collect();
        let mut integers = zeros(group);
        add(&mut integers, bytemuck::cast_slice(sum));
        is_whole.then_some(Self { sum: integers, receipts, sealed })
    }
}

/// Returns an all-zero sum.
fn zeros(group: &MaskingGroup) -> RingVector {
    let length = group.terms().length as usize;
    match group.terms().width {
        WordWidth::Bits32 => RingVector::Narrow(vec![0; length]),
        WordWidth::Bits64 => RingVector::Wide(vec![0; length]),
    }
}

/// Adds integers in wire format to a sum of the same length.
fn add(sum: &mut RingVector, integers: &[u8]) {
    match sum {
        RingVector::Narrow(sum) => add_words(sum, integers),
        RingVector::Wide(sum) => add_words(sum, integers),
    }
}

fn add_words<W: Word + Send>(sum: &mut [W], integers: &[u8]) {
    let parts = sum.par_chunks_mut(BLOCK).zip(integers.par_chunks(BLOCK * size_of::<W>()));
    parts
        .with_min_len(PARALLEL_THRESHOLD / BLOCK)
        .for_each(|(sum, integers)| W::combine(sum, integers, Sign::Plus));
}

/// Removes masks from a sum.
pub fn unmask(sum: &mut RingVector, masks: &Masks) {
    match sum {
        RingVector::Narrow(sum) => unmask_words(sum, masks),
        RingVector::Wide(sum) => unmask_words(sum, masks),
    }
}

fn unmask_words<W: Word + Send>(sum: &mut [W], masks: &Masks) {
    let parts = sum.par_chunks_mut(PART).enumerate();
    parts.for_each(|(at, part)| masks.apply((at * PART) as u64, part));
}

/// The masking group of the newest round, shared with the upload service.
#[derive(Debug, Default)]
pub(crate) struct CurrentMaskingGroup(Mutex<Option<Arc<MaskingGroup>>>);

impl CurrentMaskingGroup {
    /// Returns the masking group of this round, if it has been formed.
    pub(crate) fn for_round(&self, round: u64) -> Option<Arc<MaskingGroup>> {
        let group = lock(&self.0);
        group.clone().filter(|group| group.terms().round == round)
    }

    pub(crate) fn set(&self, group: Arc<MaskingGroup>) {
        *lock(&self.0) = Some(group);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use masks::{
        FederationSecret, KeyAnnouncement, MaskKey, Participant, RoundParameters, UploadSecret, WorkerKeys,
        WorkerSigningKey,
        participant::{GroupPolicy, ParticipantAction, ParticipantEvent, ParticipantRecord},
    };

    const LENGTH: u64 = 5;

    fn identity(number: u8, federation: u8) -> WorkerKeys {
        WorkerKeys {
            name: format!("w{number}"),
            mask_key: MaskKey::new([number + 1; 32]),
            vouching_key: WorkerSigningKey::new(&[number + 101; 32]),
            federation: FederationSecret([federation; 32]),
        }
    }

    /// Returns the worker `w{number}` with this federation secret.
    pub(crate) fn participant(number: u8, federation: u8) -> Participant {
        let owner = GroupPolicy { least: 2, keys: BTreeMap::new(), is_closed: false };
        Participant::new(identity(number, federation), owner, ParticipantRecord::default())
    }

    /// Returns the secret of a worker's upload.
    pub(crate) fn secret(number: u8) -> UploadSecret {
        UploadSecret([number + 51; 32])
    }

    /// Returns a masking group of the workers `w0`, `w1` and so on.
    pub(crate) fn circle(round: u64, members: u8) -> MaskingGroup {
        let introduce = |number| {
            let WorkerKeys { name, mask_key, vouching_key, .. } = identity(number, 0);
            KeyAnnouncement::new("r-1", &name, &mask_key, &vouching_key)
        };
        let terms = RoundParameters {
            run: "r-1".into(),
            round,
            task: [7; 32],
            width: WordWidth::Bits64,
            length: LENGTH,
            min_updates: 3,
        };
        MaskingGroup::new(terms, (0..members).map(introduce).collect()).unwrap()
    }

    /// Converts bytes to the form in which the store returns them.
    fn stored(bytes: &[u8]) -> Vec<f32> {
        bytemuck::pod_collect_to_vec(bytes)
    }

    pub(crate) fn update(group: &MaskingGroup, number: u8, federation: u8, integers: &[i64]) -> MaskedUpdate {
        let mut worker = participant(number, federation);
        worker.handle(ParticipantEvent::Members(Box::new(group.clone())));
        let mut actions =
            worker.handle(ParticipantEvent::Trained { round: 0, task: [7; 32], secret: secret(number) });
        let Some(ParticipantAction::Upload { masked, .. }) = actions.pop() else { panic!("{actions:?}") };
        let mut integers = integers.to_vec();
        masked.masks.apply(0, &mut integers);
        let mut payload: Vec<f32> = bytemuck::cast_slice(&integers).to_vec();
        payload.extend(stored(&masked.sealed));
        MaskedUpdate { worker: format!("w{number}"), round: 0, payload }
    }

    #[test]
    fn an_update_set_round_trips_through_storage() {
        let circle = circle(0, 4);
        let mut uploads = MaskedUploads::default();
        for number in [0, 1, 3] {
            uploads.add(&circle, update(&circle, number, 9, &[1, -2, 3, i64::MIN, 5])).unwrap();
        }
        assert_eq!(uploads.find_mask_mismatch(&circle), None);
        assert_eq!(uploads.workers(&circle), ["w0", "w1", "w3"]);
        let (sum, sealed) = (stored(uploads.sum.as_ref()), stored(&uploads.all_sealed()));
        let restored = MaskedUploads::restore(&circle, uploads.receipts.clone(), &sum, &sealed).unwrap();
        assert_eq!((&restored.sum, &restored.sealed), (&uploads.sum, &uploads.sealed));
        assert!(MaskedUploads::restore(&circle, uploads.receipts, &sum[1..], &sealed).is_none());
    }

    #[test]
    fn a_32_bit_sum_round_trips_through_storage() {
        let wide = circle(0, 3);
        let terms = RoundParameters { width: WordWidth::Bits32, ..wide.terms().clone() };
        let circle = MaskingGroup::new(terms, wide.members().to_vec()).unwrap();
        let mut sum = zeros(&circle);
        for integer in [-3_i32, 5, i32::MAX, -i32::MAX, -9] {
            add(&mut sum, bytemuck::cast_slice(&[integer; LENGTH as usize]));
        }
        let restored = MaskedUploads::restore(&circle, BTreeMap::new(), &stored(sum.as_ref()), &[]).unwrap();
        assert_eq!(restored.sum, RingVector::Narrow(vec![-7; LENGTH as usize]));
    }

    #[test]
    fn a_worker_with_another_secret_is_named() {
        let circle = circle(0, 4);
        let mut late = MaskedUploads::default();
        for number in 0..3 {
            late.add(&circle, update(&circle, number, 9, &[0; 5])).unwrap();
        }
        let refusal = late.add(&circle, update(&circle, 3, 8, &[0; 5])).unwrap_err().to_string();
        assert!(refusal.starts_with("it masks differently from w0, w1, w2: most likely"), "{refusal}");
        let mut early = MaskedUploads::default();
        early.add(&circle, update(&circle, 3, 8, &[0; 5])).unwrap();
        for number in 0..3 {
            early.add(&circle, update(&circle, number, 9, &[0; 5])).unwrap();
        }
        assert_eq!(early.find_mask_mismatch(&circle).unwrap().worker.as_deref(), Some("w3"));
    }
}
