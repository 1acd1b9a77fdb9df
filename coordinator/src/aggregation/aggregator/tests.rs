//! Tests of mode selection, and of each mode's aggregate against known values.

use super::*;
use crate::{
    Config,
    aggregation::masked::tests::{circle, update as masked_update},
    machine::{BufferedUpdate, UpdateStats},
    private::PrivateAggregator,
    run::context::BlockingContext,
    store::Store,
    system::health::Health,
};
use algorithms::{
    MODEL,
    fold::{UploadMetadata, accumulators_of},
    ring::RingVector,
};
use proto::v1::RejectReason;
use spec::RunSpec;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

const CENTRAL_DP: &str = "[cohort]\npopulation=4\n[privacy]\nunit='client'\nadjacency='zero_out'\n\
                          clip_norm=1.0\ndelta=1e-5\nmechanism='central_gaussian'\nnoise_multiplier=1.0\n\
                          sampling={kind='everyone'}\n";
const SECRET: [u8; 32] = [3; 32];

/// Round 0 of a run with two parameters, whose model is `[1, 1]`.
struct Round {
    aggregator: Aggregator,
    context: BlockingContext,
    record: RunRecord,
    metrics: RoundMetrics,
    accepted: Vec<AcceptedUpdate>,
    buffer: AsyncState,
    _folder: tempfile::TempDir,
}

fn metadata(examples: u64) -> (UpdateStats, UploadMetadata) {
    (
        UpdateStats { examples, train_loss: Some(2.0), seconds: 1.0 },
        UploadMetadata { examples, steps: 1, lr: 0.1 },
    )
}

impl Round {
    fn new(sections: &str) -> Self {
        let text = "name='r'\nrounds=9\n[model]\nkind='flat'\nparameters=2\n[data]\nname='d'\n";
        let spec = RunSpec::from_toml(&format!("{text}{sections}")).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(folder.path()).unwrap());
        let mechanism =
            PrivateAggregator::from_spec(&spec, spec.make_algorithm().unwrap().as_ref(), 2).unwrap();
        let model = store.blobs().put(&Arc::new(vec![1.0, 1.0])).unwrap();
        let record = RunRecord {
            length: 2,
            vectors: [(MODEL.to_owned(), model)].into(),
            privacy: mechanism.as_ref().map(|mechanism| mechanism.start().unwrap()),
            ..RunRecord::accepted(1, spec)
        };
        let config = Config { data_dir: folder.path().to_owned(), ..Config::default() };
        let shared = SharedRun::new(&record, PrivacyPolicy::new(mechanism.map(Arc::new)), &config).unwrap();
        Self {
            aggregator: Aggregator::new(&shared),
            context: BlockingContext {
                shared: Arc::new(shared),
                store,
                health: Health::new(),
                stop: CancellationToken::new(),
                spool_folder: folder.path().join("spool"),
            },
            record,
            metrics: RoundMetrics::new(0, model),
            accepted: Vec::new(),
            buffer: AsyncState::default(),
            _folder: folder,
        }
    }

    fn contribute(&mut self, contribution: Contribution, draws: usize) -> Result<AddOutcome, String> {
        self.aggregator.add(contribution, draws, self.record.privacy.as_ref(), &self.context)
    }

    /// Adds an update, and records it as the state machine would.
    fn add(&mut self, values: [f32; 2], examples: u64, draws: usize) -> AddOutcome {
        let (stats, upload_metadata) = metadata(examples);
        let worker = format!("w{}", self.accepted.len());
        let payload = values.to_vec().into();
        let update = ValidatedUpdate {
            worker: worker.clone(),
            round: 0,
            stats,
            metadata: upload_metadata,
            is_empty: false,
            magnitude: algorithms::squares_and_largest(&values).1.into(),
            payload,
        };
        let outcome = self.contribute(Contribution::Update(update), draws).unwrap();
        if let AddOutcome::Stored(digest) = outcome {
            let kept = StoredUpdate { digest, steps: 1, lr: 0.1 };
            self.buffer.buffer.push(BufferedUpdate {
                worker: worker.clone(),
                version: 0,
                staleness: 0,
                facts: stats,
                kept,
            });
        }
        self.accepted.push(AcceptedUpdate { worker, facts: stats });
        outcome
    }

    fn finish(&mut self) -> Result<Aggregate<'_>, String> {
        self.aggregator.prepare(Some(&RoundSecret::new(SECRET)), Some(&self.buffer), |version| {
            self.record.model_of(version)
        });
        self.aggregator.finish(&self.accepted, &mut self.record, &mut self.metrics, &self.context).unwrap()
    }

    fn mean(&mut self) -> Vec<f32> {
        match self.finish().unwrap() {
            Aggregate::Means(means) => means["delta"].to_vec(),
            Aggregate::Sum(sum) => sum.clone().mean().unwrap(),
            Aggregate::Void | Aggregate::Answers(_) => panic!("the round has no mean"),
        }
    }

    /// Replaces the masked sum with `integers`, the unmasked sum of three updates.
    fn set_unmasked(&mut self, integers: RingVector) {
        let state = self.record.privacy.as_ref();
        let sum = MaskedSum::from_unmasked(&self.context.shared, state, integers, 3, 0, 3);
        self.aggregator = Aggregator::Masked(sum.unwrap());
        self.accepted = ["w0", "w1", "w2"]
            .map(|worker| AcceptedUpdate { worker: worker.into(), facts: MASKED_METADATA })
            .into();
    }
}

#[test]
fn each_run_selects_its_mode() {
    let local_dp = CENTRAL_DP
        .replace("central_gaussian", "local_gaussian")
        .replace("zero_out", "replace_one")
        .replace("population=4\n", "");
    let secure_dp = format!("[secure]\n{CENTRAL_DP}");
    for (sections, expected) in [
        ("", "Mean"),
        ("[algorithm]\nkind='scaffold'\n", "Mean"),
        ("[combiner]\nkind='mean'\n", "Mean"),
        (&local_dp, "Mean"),
        (&format!("{local_dp}[combiner]\nkind='median'\n"), "Robust"),
        ("[combiner]\nkind='median'\n", "Robust"),
        ("[async]\nkind='fedbuff'\n", "Buffered"),
        ("[async]\nkind='fedasync'\n", "Buffered"),
        (CENTRAL_DP, "Private"),
        ("[secure]\n", "Masked"),
        (&secure_dp, "Masked"),
    ] {
        let mode = format!("{:?}", Round::new(sections).aggregator);
        assert!(mode.starts_with(expected), "{sections}: {mode}");
    }
}

#[test]
fn the_mean_weighs_updates_by_examples_and_draws() {
    let mut round = Round::new("");
    assert_eq!(round.add([1.0, -4.0], 2, 1), AddOutcome::Added);
    round.add([3.0, 0.0], 3, 2);
    assert_eq!(round.mean(), [2.5, -1.0]);
}

#[test]
fn only_an_elementwise_algorithm_with_a_large_model_gets_the_sum() {
    for (kind, length, is_sum) in
        [("fedadam", 1 << 20, true), ("fedadam", 2, false), ("fedslr", 1 << 20, false)]
    {
        let mut round = Round::new(&format!("[algorithm]\nkind='{kind}'\n"));
        round.add([1.0, 2.0], 1, 1);
        round.record.length = length;
        assert_eq!(matches!(round.finish().unwrap(), Aggregate::Sum(_)), is_sum, "{kind}");
    }
}

#[test]
fn a_recycled_aggregator_starts_from_zero() {
    let mut round = Round::new("[algorithm]\nkind='fedadam'\n");
    round.add([8.0, 8.0], 5, 1);
    assert_eq!(round.mean(), [8.0, 8.0]);
    let finished = round.aggregator.take(&round.context.shared);
    round.aggregator.recycle(finished);
    round.add([1.0, 2.0], 1, 1);
    assert_eq!(round.mean(), [1.0, 2.0]);
}

#[test]
fn a_relay_sum_counts_like_its_updates_and_only_in_a_mean() {
    let mut round = Round::new("");
    let run = &round.context.shared;
    let stats = metadata(3).1;
    let mut partial = accumulators_of(run.folds.clone(), &run.upload).remove(0);
    partial.accumulate(&[3.0, 0.0], &stats);
    let sum = || {
        let elements = crate::aggregation::relay_sum::SumElements(
            bytemuck::cast_slice::<_, f32>(partial.sum()).to_vec().into(),
        );
        Contribution::RelaySum(RelaySum { round: 0, updates: Vec::new(), metadata: vec![stats], elements })
    };
    round.add([1.0, -4.0], 1, 1);
    assert_eq!(round.contribute(sum(), 1), Ok(AddOutcome::Added));
    assert_eq!(round.mean(), [2.5, -1.0]);
    assert!(Round::new("[combiner]\nkind='median'\n").contribute(sum(), 1).is_err());
}

#[test]
fn the_median_ignores_an_outlier() {
    let mut round = Round::new("[combiner]\nkind='median'\n");
    for values in [[1.0, 5.0], [100.0, -100.0], [2.0, 4.0]] {
        assert_eq!(round.add(values, 1, 1), AddOutcome::Added);
    }
    assert_eq!(round.mean(), [2.0, 4.0]);
}

#[test]
fn fedbuff_stores_updates_and_discounts_stale_ones() {
    let mut round = Round::new("[async]\nkind='fedbuff'\nstaleness={kind='polynomial',exponent=1.0}\n");
    assert_eq!(round.add([2.0, 0.0], 1, 1), AddOutcome::Stored(Digest::hash_vector(&[2.0, 0.0])));
    round.add([8.0, 4.0], 1, 1);
    round.buffer.buffer[1].staleness = 3;
    assert_eq!(round.mean(), [2.0, 0.5]);
}

#[test]
fn fedasync_mixes_one_update_into_the_model() {
    let mut round = Round::new("[async]\nkind='fedasync'\nalpha=0.5\n");
    round.add([2.0, -4.0], 1, 1);
    assert_eq!(round.mean(), [1.0, -2.0]);
    round.buffer.buffer[0].version = 7;
    assert_eq!(round.finish().unwrap_err(), "the model of version 7 is missing");
}

/// Returns the mechanism's own release of a sum with these updates, and that sum's integers.
fn released(round: &Round, updates: &[[f32; 2]]) -> (Vec<f32>, Vec<i64>) {
    let mechanism = round.context.shared.privacy.mechanism().unwrap();
    let mut state = round.record.privacy.clone().unwrap();
    let mut sum = mechanism.sum(&state).unwrap();
    for update in updates {
        sum.add(update).unwrap();
    }
    let integers = sum.quanta().to_vec();
    let means = mechanism.release(&mut state, sum, 0, round.record.spec.lr(0), &RoundSecret::new(SECRET));
    (means.unwrap()["delta"].to_vec(), integers)
}

#[test]
fn a_private_sum_rejects_an_unclipped_update_and_adds_noise() {
    let mut round = Round::new(CENTRAL_DP);
    let (expected, _) = released(&round, &[[0.5, -0.25]]);
    assert_eq!(round.add([0.5, -0.25], 1, 1), AddOutcome::Added);
    let outcome = round.add([1.0, 1.0], 1, 1);
    assert!(matches!(outcome, AddOutcome::Rejected(UpdateRejection { reason: RejectReason::Norm, .. })));
    assert_eq!(round.mean(), expected);
    assert_ne!(expected, [0.125, -0.0625], "the mean has noise");
}

#[test]
fn a_private_round_without_updates_releases_noise() {
    let mut round = Round::new(CENTRAL_DP);
    assert_eq!(round.mean(), released(&round, &[]).0);
}

#[test]
fn masked_updates_need_their_group_and_stay_masked() {
    let mut round = Round::new("[secure]\n");
    let group = circle(0, 3);
    let update = |number| Contribution::Masked(masked_update(&group, number, 9, &[0; 5]));
    assert_eq!(round.contribute(update(0), 1), Ok(AddOutcome::Dropped));
    round.context.shared.masking_group.set(Arc::new(group.clone()));
    assert_eq!(round.contribute(update(0), 1), Ok(AddOutcome::Added));
    assert!(matches!(round.finish(), Ok(Aggregate::Void)));
    round.accepted.push(AcceptedUpdate { worker: "w0".into(), facts: MASKED_METADATA });
    assert_eq!(round.finish().unwrap_err(), "the round's sum is still masked");
}

#[test]
fn an_unmasked_sum_gives_the_mean_and_the_loss() {
    let mut round = Round::new("[secure]\n");
    let run = &round.context.shared;
    let mut sum = accumulators_of(run.folds.clone(), &run.upload).remove(0);
    for (values, examples) in [([1.0, -4.0], 2), ([3.0, 0.0], 3), ([3.0, 0.0], 3)] {
        sum.accumulate(&values, &metadata(examples).1);
    }
    // The weighted sum is followed by the examples, the examples that report a loss, and the summed loss.
    round.set_unmasked(RingVector::Wide([sum.sum(), &[8, 8, 0]].concat()));
    assert_eq!((round.mean(), round.metrics.train_loss), (vec![2.5, -1.0], Some(0.0)));
}

#[test]
fn an_unmasked_private_sum_gets_the_same_noise_as_a_plain_one() {
    let mut round = Round::new(&format!("[secure]\n{CENTRAL_DP}"));
    let (expected, integers) = released(&round, &[[0.5, 0.0], [0.25, 0.25], [0.0, -0.5]]);
    round.set_unmasked(RingVector::Wide(integers));
    assert_eq!(round.mean(), expected);
}
