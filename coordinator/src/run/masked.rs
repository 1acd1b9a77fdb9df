//! Masked updates of a round as they come: added to one sum of integers that wrap around, and forgotten. What is sealed
//! behind them is kept for the workers that help to take the masks off.

use super::aggregate::BLOCK;
use algorithms::ring::Integers;
use bytemuck::Pod;
use masks::{Circle, Masks, Objection, Receipt, Salt, Sealed, Sign, Width, Word, differing, outlier};
use rayon::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

/// Integers from which one thread takes masks at a time: each of them costs a seek in every key stream.
const PART: usize = 256 * 1024;
const HINT: &str =
    "most likely `secure.secret` is not the same; compare `starling worker fingerprint --secret` on both";

/// Four-byte words in an integer of a masked update.
pub(crate) fn words_of(width: Width) -> usize {
    usize::from(width.bits()) / 32
}

/// A masked update, of the lengths that follow from the round's circle.
#[derive(Debug)]
pub(crate) struct MaskedUpdate {
    pub(crate) worker: String,
    pub(crate) round: u64,
    /// Masked integers as words, and what is sealed behind them.
    pub(crate) payload: Vec<f32>,
}

/// Updates of the open round.
#[derive(Debug, Default)]
pub struct MaskedUploads {
    pub(super) sum: Integers,
    /// Salts and tags, by the member's index.
    pub(super) receipts: BTreeMap<usize, Receipt>,
    /// What each has sealed for the helpers.
    pub(super) sealed: BTreeMap<usize, Vec<u8>>,
}

/// Updates that cannot be summed up.
#[derive(Debug, PartialEq, Eq)]
pub struct Misfit {
    /// Explanation for people.
    pub reason: String,
    /// The worker that is wrong, if it can be told.
    pub worker: Option<String>,
}

/// Reason why an update is not added to the sum.
#[derive(Debug, thiserror::Error)]
pub enum UnfitUpdate {
    /// Its worker is no member of the round.
    #[error("the worker is not in this round's circle")]
    Stranger,
    /// The bytes behind its integers cannot be read.
    #[error(transparent)]
    Sealed(#[from] Objection),
    /// Its masks differ from those of these workers, who are most of its neighbours.
    #[error("it masks differently from {}: {HINT}", .0.join(", "))]
    OtherMasks(Vec<String>),
}

impl MaskedUploads {
    /// Adds an update, unless its masks differ from those of most others; then it says so.
    pub(super) fn add(&mut self, circle: &Circle, mut update: MaskedUpdate) -> Result<(), UnfitUpdate> {
        let width = circle.terms().width;
        let behind = update.payload.split_off(circle.terms().length as usize * words_of(width));
        self.add_parts(circle, &update.worker, update.payload, bytemuck::cast_slice(&behind))
    }

    /// The same for an update in two parts: the bytes of its integers, and what is sealed behind them.
    ///
    /// # Errors
    /// If the worker masks differently from most others, or is none of the round's.
    ///
    /// # Panics
    /// Panics if integers of 32 bits come in words of another size.
    pub fn add_parts<W: Pod>(
        &mut self,
        circle: &Circle,
        worker: &str,
        integers: Vec<W>,
        sealed: &[u8],
    ) -> Result<(), UnfitUpdate> {
        let index = circle.index(worker).ok_or(UnfitUpdate::Stranger)?;
        let receipt = Sealed::read(circle, sealed)?.receipt();
        let others = differing(circle, index, &receipt, &self.receipts);
        let there = circle.neighbours(index).iter().filter(|other| self.receipts.contains_key(other)).count();
        if there > 1 && 2 * others.len() > there {
            return Err(UnfitUpdate::OtherMasks(
                others.iter().map(|other| circle.name(*other).to_owned()).collect(),
            ));
        }
        match (self.sum.is_empty(), circle.terms().width) {
            // The first update is the sum, and needs no fresh pages.
            (true, Width::Bits32) => self.sum = Integers::Narrow(bytemuck::cast_vec(integers)),
            (is_first, _) => {
                if is_first {
                    self.sum = zeros(circle);
                }
                add(&mut self.sum, bytemuck::cast_slice(&integers));
            }
        }
        self.receipts.insert(index, receipt);
        self.sealed.insert(index, sealed.to_vec());
        Ok(())
    }

    /// Masks that do not cancel, in a set that is complete.
    pub fn misfit(&self, circle: &Circle) -> Option<Misfit> {
        if let Some(index) = outlier(circle, &self.receipts) {
            let worker = circle.name(index).to_owned();
            let reason =
                format!("`{worker}` masks differently from the others: {HINT}; the next round is without it");
            return Some(Misfit { reason, worker: Some(worker) });
        }
        self.receipts.iter().find_map(|(index, receipt)| {
            let other = *differing(circle, *index, receipt, &self.receipts).first()?;
            let one = circle.name(*index);
            let other = circle.name(other);
            Some(Misfit { reason: format!("`{one}` and `{other}` mask differently: {HINT}"), worker: None })
        })
    }

    /// Names of the workers whose updates are in.
    pub(super) fn workers(&self, circle: &Circle) -> Vec<String> {
        self.receipts.keys().map(|index| circle.name(*index).to_owned()).collect()
    }

    /// Salts and tags, by the member's index.
    pub fn receipts(&self) -> &BTreeMap<usize, Receipt> {
        &self.receipts
    }

    /// Sum of the masked integers, from which masks are to be taken off.
    pub fn into_sum(self) -> Integers {
        self.sum
    }

    /// Salts by the member's index.
    pub fn salts(&self) -> BTreeMap<usize, Salt> {
        self.receipts.iter().map(|(index, receipt)| (*index, receipt.salt)).collect()
    }

    /// The updates' indices.
    pub(super) fn set(&self) -> BTreeSet<usize> {
        self.receipts.keys().copied().collect()
    }

    /// What is sealed behind each update.
    pub fn parts(&self, circle: &Circle) -> BTreeMap<usize, Sealed<'_>> {
        let read = self.sealed.iter().map(|(index, bytes)| (*index, Sealed::read(circle, bytes)));
        read.filter_map(|(index, sealed)| Some((index, sealed.ok()?))).collect()
    }

    /// Bytes that are sealed behind all updates, end to end.
    pub(super) fn all_sealed(&self) -> Vec<u8> {
        self.sealed.values().flatten().copied().collect()
    }

    /// The same updates from the vectors of a store: their sum, and what is sealed behind them. `None`: lengths do not
    /// fit.
    pub(super) fn restore(
        circle: &Circle,
        receipts: BTreeMap<usize, Receipt>,
        sum: &[f32],
        sealed: &[f32],
    ) -> Option<Self> {
        let length = Sealed::length(circle);
        let bytes: &[u8] = bytemuck::cast_slice(sealed);
        let is_whole = sum.len() == circle.terms().length as usize * words_of(circle.terms().width)
            && bytes.len() == length * receipts.len()
            && receipts.keys().all(|index| *index < circle.members().len());
        let sealed = receipts.keys().copied().zip(bytes.chunks(length).map(<[u8]>::to_vec)).collect();
        let mut integers = zeros(circle);
        add(&mut integers, bytemuck::cast_slice(sum));
        is_whole.then_some(Self { sum: integers, receipts, sealed })
    }
}

/// The sum of no updates.
fn zeros(circle: &Circle) -> Integers {
    let length = circle.terms().length as usize;
    match circle.terms().width {
        Width::Bits32 => Integers::Narrow(vec![0; length]),
        Width::Bits64 => Integers::Wide(vec![0; length]),
    }
}

/// Adds as many integers, as they travel.
fn add(sum: &mut Integers, integers: &[u8]) {
    match sum {
        Integers::Narrow(sum) => add_words(sum, integers),
        Integers::Wide(sum) => add_words(sum, integers),
    }
}

fn add_words<W: Word + Send>(sum: &mut [W], integers: &[u8]) {
    let parts = sum.par_chunks_mut(BLOCK).zip(integers.par_chunks(BLOCK * size_of::<W>()));
    parts.for_each(|(sum, integers)| W::combine(sum, integers, Sign::Plus));
}

/// Takes masks off a sum.
pub fn unmask(sum: &mut Integers, masks: &Masks) {
    match sum {
        Integers::Narrow(sum) => unmask_words(sum, masks),
        Integers::Wide(sum) => unmask_words(sum, masks),
    }
}

fn unmask_words<W: Word + Send>(sum: &mut [W], masks: &Masks) {
    let parts = sum.par_chunks_mut(PART).enumerate();
    parts.for_each(|(at, part)| masks.apply((at * PART) as u64, part));
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use masks::{
        FederationSecret, Identity, Introduction, MaskKey, Participant, Terms, UploadSecret, VouchingKey,
        participant::{Action, Event, Owner, Record},
    };

    const LENGTH: u64 = 5;

    fn identity(number: u8, federation: u8) -> Identity {
        Identity {
            name: format!("w{number}"),
            mask_key: MaskKey::new([number + 1; 32]),
            vouching_key: VouchingKey::new(&[number + 101; 32]),
            federation: FederationSecret([federation; 32]),
        }
    }

    /// The worker `w{number}`, whose owner has that federation secret.
    pub(crate) fn participant(number: u8, federation: u8) -> Participant {
        let owner = Owner { least: 2, keys: BTreeMap::new(), is_closed: false };
        Participant::new(identity(number, federation), owner, Record::default())
    }

    /// Secret of a worker's upload.
    pub(crate) fn secret(number: u8) -> UploadSecret {
        UploadSecret([number + 51; 32])
    }

    /// The circle of the workers `w0`, `w1` and so on.
    pub(crate) fn circle(round: u64, members: u8) -> Circle {
        let introduce = |number| {
            let Identity { name, mask_key, vouching_key, .. } = identity(number, 0);
            Introduction::new("r-1", &name, &mask_key, &vouching_key)
        };
        let terms = Terms {
            run: "r-1".into(),
            round,
            task: [7; 32],
            width: Width::Bits64,
            length: LENGTH,
            min_updates: 3,
        };
        Circle::new(terms, (0..members).map(introduce).collect()).unwrap()
    }

    /// Bytes as a store gives them back.
    fn stored(bytes: &[u8]) -> Vec<f32> {
        bytemuck::pod_collect_to_vec(bytes)
    }

    pub(crate) fn update(circle: &Circle, number: u8, federation: u8, integers: &[i64]) -> MaskedUpdate {
        let mut worker = participant(number, federation);
        worker.handle(Event::Members(Box::new(circle.clone())));
        let mut actions = worker.handle(Event::Trained { round: 0, task: [7; 32], secret: secret(number) });
        let Some(Action::Upload { masked, .. }) = actions.pop() else { panic!("{actions:?}") };
        let mut integers = integers.to_vec();
        masked.masks.apply(0, &mut integers);
        let mut payload: Vec<f32> = bytemuck::cast_slice(&integers).to_vec();
        payload.extend(stored(&masked.sealed));
        MaskedUpdate { worker: format!("w{number}"), round: 0, payload }
    }

    #[test]
    fn what_is_stored_of_a_set_gives_the_set_back() {
        let circle = circle(0, 4);
        let mut uploads = MaskedUploads::default();
        for number in [0, 1, 3] {
            uploads.add(&circle, update(&circle, number, 9, &[1, -2, 3, i64::MIN, 5])).unwrap();
        }
        assert_eq!(uploads.misfit(&circle), None);
        assert_eq!(uploads.workers(&circle), ["w0", "w1", "w3"]);
        let (sum, sealed) = (stored(uploads.sum.as_ref()), stored(&uploads.all_sealed()));
        let restored = MaskedUploads::restore(&circle, uploads.receipts.clone(), &sum, &sealed).unwrap();
        assert_eq!((&restored.sum, &restored.sealed), (&uploads.sum, &uploads.sealed));
        assert!(MaskedUploads::restore(&circle, uploads.receipts, &sum[1..], &sealed).is_none());
    }

    #[test]
    fn a_sum_of_32_bits_is_the_same_when_it_was_stored() {
        let wide = circle(0, 3);
        let terms = Terms { width: Width::Bits32, ..wide.terms().clone() };
        let circle = Circle::new(terms, wide.members().to_vec()).unwrap();
        let mut sum = zeros(&circle);
        for integer in [-3_i32, 5, i32::MAX, -i32::MAX, -9] {
            add(&mut sum, bytemuck::cast_slice(&[integer; LENGTH as usize]));
        }
        let restored = MaskedUploads::restore(&circle, BTreeMap::new(), &stored(sum.as_ref()), &[]).unwrap();
        assert_eq!(restored.sum, Integers::Narrow(vec![-7; LENGTH as usize]));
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
        assert_eq!(early.misfit(&circle).unwrap().worker.as_deref(), Some("w3"));
    }
}
