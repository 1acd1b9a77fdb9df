//! Tests that every algorithm gets bit-identical means with and without masking, because both paths sum the
//! integers of `algorithms::fold`.

use algorithms::{
    Algorithm, LocalRun, MODEL, Vector, Vectors,
    fold::{Accumulator, UploadMetadata, Weighting, accumulators},
    rules::RULES,
};
use masks::{
    FederationSecret, KeyAnnouncement, MaskKey, MaskingGroup, Masks, Participant, RoundParameters,
    ShareRequest, UnmaskingPhase, UploadMasking, UploadSecret, UploadTrailer, WordWidth, WorkerKeys,
    WorkerSigningKey, bundle,
    closing::{UnmaskingAction, UnmaskingEvent},
    participant::{GroupPolicy, ParticipantAction, ParticipantEvent, ParticipantRecord},
};
use std::{collections::BTreeMap, sync::Arc};

const D: usize = 5;
const NAMES: [&str; 4] = ["ann", "bob", "cat", "dan"];
const RUN: &str = "heart-1";

fn identity(worker: usize) -> WorkerKeys {
    let key = |purpose: u8| [purpose + worker as u8; 32];
    WorkerKeys {
        name: NAMES[worker].into(),
        mask_key: MaskKey::new(key(10)),
        vouching_key: WorkerSigningKey::new(&key(20)),
        federation: FederationSecret([1; 32]),
    }
}

/// Returns each worker's masks, and the masks that remain on the sum when the last worker never uploads.
fn masked(length: usize) -> (Vec<UploadMasking>, Masks) {
    let introduce = |worker: usize| {
        let identity = identity(worker);
        KeyAnnouncement::new(RUN, &identity.name, &identity.mask_key, &identity.vouching_key)
    };
    let (width, length) = (WordWidth::Bits64, length as u64);
    let terms = RoundParameters { run: RUN.into(), round: 0, task: [0; 32], width, length, min_updates: 2 };
    let group = MaskingGroup::new(terms, (0..NAMES.len()).map(introduce).collect()).unwrap();
    let owner = GroupPolicy { least: 3, keys: BTreeMap::new(), is_closed: false };
    let worker = |at: usize| Participant::new(identity(at), owner.clone(), ParticipantRecord::default());
    let mut workers: Vec<Participant> = (0..NAMES.len()).map(worker).collect();
    let mut uploads = Vec::new();
    for (at, worker) in workers.iter_mut().enumerate() {
        worker.handle(ParticipantEvent::Members(Box::new(group.clone())));
        let trained =
            ParticipantEvent::Trained { round: 0, task: [0; 32], secret: UploadSecret([30 + at as u8; 32]) };
        if at + 1 == NAMES.len() {
            continue;
        }
        let Some(ParticipantAction::Upload { masked, .. }) = worker.handle(trained).pop() else {
            panic!("no upload")
        };
        uploads.push(*masked);
    }
    let masks = open(&group, &mut workers, &uploads);
    (uploads, masks)
}

fn open(group: &MaskingGroup, workers: &mut [Participant], uploads: &[UploadMasking]) -> Masks {
    let sealed = uploads.iter().map(|masked| UploadTrailer::read(group, &masked.sealed).unwrap());
    let sealed: BTreeMap<usize, UploadTrailer<'_>> = sealed.enumerate().collect();
    let receipts: BTreeMap<_, _> = sealed.iter().map(|(at, sealed)| (*at, sealed.receipt())).collect();
    let salts: BTreeMap<_, _> = receipts.iter().map(|(at, receipt)| (*at, receipt.salt)).collect();
    let mut closing = UnmaskingPhase::new(group.clone(), receipts).unwrap();
    let mut orders: Vec<UnmaskingAction> =
        (0..workers.len()).flat_map(|helper| closing.handle(UnmaskingEvent::Joined(helper))).collect();
    while let Some(order) = orders.pop() {
        let (helper, event) = match order {
            UnmaskingAction::AskVote(helper) => {
                (helper, ParticipantEvent::Close { round: 0, salts: salts.clone() })
            }
            UnmaskingAction::AskShares { helper, votes } => {
                let set = salts.keys().copied().collect();
                let opening = ShareRequest { set, votes, sealed: bundle(group, helper, &sealed) };
                (helper, ParticipantEvent::Open { round: 0, opening })
            }
            UnmaskingAction::Unmask(masks) => return masks,
            other => panic!("{other:?}"),
        };
        orders.extend(closing.handle(match workers[helper].handle(event).pop() {
            Some(ParticipantAction::Vote { signature, .. }) => UnmaskingEvent::Voted { helper, signature },
            Some(ParticipantAction::Reveal { shares, .. }) => UnmaskingEvent::Revealed { helper, shares },
            other => panic!("{other:?}"),
        }));
    }
    panic!("nobody has anything to do, and the round is not open");
}

fn some_vector(salt: usize) -> Vector {
    Arc::new((0..D).map(|k| ((k * 7 + salt * 3) % 11) as f32 * 0.1 + 0.05).collect())
}

fn facts(worker: usize) -> UploadMetadata {
    UploadMetadata { examples: 17 * worker as u64 + 3, steps: 4, lr: 0.1 }
}

/// Update of a worker after a few local steps.
fn update(algorithm: &dyn Algorithm, worker: usize) -> Vectors {
    let names = [MODEL].into_iter().chain(algorithm.down().iter().copied());
    let down: Vectors = names.enumerate().map(|(at, name)| (name.into(), some_vector(at))).collect();
    let end = down[MODEL].iter().enumerate().map(|(k, w)| w - 0.013 * (k + worker + 1) as f32).collect();
    algorithm.finish(LocalRun::new(down[MODEL].clone(), end, 4, 0.1), &down, &Vectors::new()).upload
}

/// Returns the integers that an algorithm's accumulators add for one update, followed by its weight in each
/// accumulator.
fn integers(algorithm: &dyn Algorithm, worker: usize) -> Vec<i64> {
    let upload = update(algorithm, worker);
    let mut words = Vec::new();
    let mut weights = Vec::new();
    for mut fold in accumulators(algorithm, D) {
        fold.accumulate(&upload[fold.fold().from], &facts(worker));
        weights.push(fold.fold().weight(&facts(worker)) as i64);
        words.extend_from_slice(fold.drain().unwrap().0);
    }
    words.extend(weights);
    words
}

/// Converts a sum of those integers to means.
fn means(algorithm: &dyn Algorithm, sum: &[i64], workers: usize) -> Vec<Vec<f32>> {
    let folds = accumulators(algorithm, D);
    let (mut words, weights) = sum.split_at(sum.len() - folds.len());
    let mean = |(mut fold, weight): (Accumulator, &i64)| {
        // A uniformly weighted accumulator counts updates. The others use the total number of examples.
        let (examples, times) = match fold.fold().weighting {
            Weighting::Uniform => (0, workers),
            Weighting::Examples => (*weight as u64, 1),
        };
        let (own, rest) = words.split_at(fold.length());
        words = rest;
        for _ in 0..times {
            fold.begin_parallel_add(&UploadMetadata { examples, steps: 1, lr: 1.0 }).0.copy_from_slice(own);
        }
        fold.mean().unwrap()
    };
    folds.into_iter().zip(weights).map(mean).collect()
}

#[test]
fn every_algorithm_gets_the_means_of_a_round_without_masks() {
    for rule in RULES {
        let algorithm = (rule.make)(&(rule.defaults)()).unwrap();
        let algorithm = algorithm.as_ref();
        let mut plain = accumulators(algorithm, D);
        let mut sum = vec![0_i64; integers(algorithm, 0).len()];
        let (uploads, rest) = masked(sum.len());
        for (worker, masked) in uploads.iter().enumerate() {
            let upload = update(algorithm, worker);
            for fold in &mut plain {
                fold.accumulate(&upload[fold.fold().from], &facts(worker));
            }
            let mut words = integers(algorithm, worker);
            masked.masks.apply(0, &mut words);
            sum.iter_mut().zip(words).for_each(|(sum, word)| *sum = sum.wrapping_add(word));
        }
        rest.apply(0, &mut sum);
        let expected: Vec<Vec<f32>> = plain.into_iter().map(|fold| fold.mean().unwrap()).collect();
        assert_eq!(means(algorithm, &sum, uploads.len()), expected, "{}", rule.name);
    }
}
