//! Tests that a private round gives bit-identical means with and without masking, since the same noise is
//! added to the same integers. `masked_sums.rs` shows that the masks themselves cancel.

use algorithms::{
    Algorithm, LocalRun, Vectors,
    fold::{UploadMetadata, accumulators_of},
    initial_server_state,
    ring::{IntegerEncoding, RingVector},
};
use coordinator::private::{PrivateAggregator, QuantisedSum, RoundSecret};
use masks::FederationSecret;
use privacy::{PrivacyJournal, sampler::NoiseKey};
use proto::event::RunEvent;
use site::{ledger::PrivacyLedgers, secure::SecureConfig};
use spec::RunSpec;
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    stub_trainers::QuadraticTrainer,
};
use std::{sync::Arc, time::Duration};
use training::{
    ClientRound, LocalNoise, LocalResult, NoiseShareEncoder, PrivacyPlan, RoundScale, TrainError, TrainJob,
    UploadPrivacy, integers,
};

const D: usize = 70;
const ROUND: u64 = 2;
const WORKERS: u64 = 4;

/// Cohort settings for mechanisms that noise the sum and divide it by a declared population.
const SUM: &str = "population=4,min_updates=4";
const ALONE: &str = "min_updates=4";
const EVERYONE: &str = "sampling={kind='everyone'}";
const SHARES: &str = "least_shares=3\nsampling={kind='everyone'}";
const CAP: &str = "participation={most=5}\nstrategy={kind='toeplitz',factor={kind='square_root'}}";

/// Mechanisms that noise the uploads or their sum, each with its name, cohort settings and extra keys.
const MECHANISMS: [[&str; 3]; 6] = [
    ["skellam", SUM, SHARES],
    ["distributed_discrete_gaussian", SUM, SHARES],
    ["central_gaussian", SUM, EVERYONE],
    ["central_discrete_gaussian", SUM, EVERYONE],
    ["dp_ftrl", SUM, CAP],
    ["local_gaussian", ALONE, EVERYONE],
];

fn run_file(mechanism: [&str; 3], secure: &str) -> String {
    let [mechanism, cohort, rest] = mechanism;
    format!(
        "name='n'\nrounds=5\nmodel={{kind='flat',parameters={D}}}\ndata={{name='digits'}}\nlocal={{steps=3,lr=0.1}}\n\
         evaluation={{every=0}}\ncohort={{min_workers=4,{cohort}}}\n{secure}[privacy]\nunit='client'\n\
         adjacency='replace_one'\nmechanism='{mechanism}'\nclip_norm=0.7\ndelta=1e-5\nnoise_multiplier=1.5\n{rest}\n"
    )
}

/// Returns a worker's update, with noise seeded by the worker alone, and its metadata.
fn update(
    spec: &Arc<RunSpec>,
    algorithm: &dyn Algorithm,
    aggregator: &PrivateAggregator,
    worker: u64,
) -> (Vectors, UploadMetadata, f64) {
    let maker = NoiseShareEncoder::for_run(spec, algorithm, D).unwrap();
    let plan = PrivacyPlan::for_run(spec, algorithm, D).unwrap().filter(PrivacyPlan::is_local);
    let noise = plan.map(|plan| LocalNoise::new(Arc::new(plan), NoiseKey::new([worker as u8; 32])));
    let key = NoiseKey::new([worker as u8 + 100; 32]).release(0);
    let clip_norm = spec.has_central_noise().then(|| aggregator.start().unwrap().norm);
    let privacy = UploadPrivacy {
        maker: maker.as_ref(),
        private: noise.as_ref(),
        clip_norm,
        layers: &[],
        key: &key,
        round: ROUND,
    };
    let client = ClientRound { spec, algorithm, packing: None, own: None, client: "w", lr: 0.1, privacy };
    let mut train = |job: &TrainJob| -> Result<LocalResult, TrainError> {
        let end = job.model.iter().enumerate().map(|(k, w)| w + ((k as u64 * worker) as f32).sin()).collect();
        Ok(LocalResult {
            run: LocalRun::new(Arc::clone(&job.model), end, 3, 0.1),
            examples: 5 + worker,
            loss: 0.5,
        })
    };
    let down = initial_server_state(algorithm, Arc::new(vec![0.5; D]));
    let done = client.run(down, &Vectors::new(), &mut train, &mut |_| ()).unwrap();
    let metadata = UploadMetadata { examples: done.told.examples, steps: done.told.steps, lr: 0.1 };
    (done.vectors.payload, metadata, done.told.train_loss)
}

fn release(spec: &RunSpec, aggregator: &PrivateAggregator, sum: QuantisedSum) -> Vectors {
    if aggregator.has_shares() {
        return aggregator.release_shares(&sum, 0.1, spec.rotation(ROUND)).unwrap();
    }
    let mut state = aggregator.start().unwrap();
    state.stream = state.stream.map(|_| RoundSecret::new([4; 32]));
    aggregator.release(&mut state, sum, ROUND, 0.1, &RoundSecret::new([3; 32])).unwrap()
}

/// Returns the round's means when the coordinator sees each update, and when it sees only their integer sum.
fn means(mechanism: [&str; 3]) -> [Vectors; 2] {
    let [open, secure] =
        ["", "[secure]\n"].map(|secure| Arc::new(RunSpec::from_toml(&run_file(mechanism, secure)).unwrap()));
    let algorithm = open.make_algorithm().unwrap();
    let algorithm = algorithm.as_ref();
    let aggregator = PrivateAggregator::from_spec(&open, algorithm, D).unwrap().unwrap();
    let state = aggregator.start().unwrap();
    let mut hidden = vec![0_i64; secure.ring_length(algorithm, D)];
    for worker in 0..WORKERS {
        let (upload, metadata, loss) = update(&secure, algorithm, &aggregator, worker);
        let clip_norm = secure.has_central_noise().then_some(state.norm);
        let scale = RoundScale { length: D, members: WORKERS as usize, clip_norm };
        let integers = integers(&secure, algorithm, scale, &upload, metadata, loss).unwrap();
        hidden.iter_mut().zip(integers.widened()).for_each(|(sum, word)| *sum += word);
    }
    let updates = (0..WORKERS).map(|worker| update(&open, algorithm, &aggregator, worker));
    if open.has_private_sum() {
        let mut seen = aggregator.sum(&state).unwrap();
        for (upload, ..) in updates {
            seen.add(&upload.into_values().flat_map(Arc::unwrap_or_clone).collect::<Vec<f32>>()).unwrap();
        }
        let hidden = aggregator.masked_sum(&state, hidden, WORKERS as usize).unwrap();
        return [seen, hidden].map(|sum| release(&open, &aggregator, sum));
    }
    let shapes = open.upload(algorithm, D);
    let mut seen = accumulators_of(open.folds(algorithm), &shapes);
    for (upload, metadata, _) in updates {
        for fold in &mut seen {
            fold.accumulate(&upload[fold.fold().from], &metadata);
        }
    }
    let (hidden, totals) = IntegerEncoding::Wide
        .decode(&secure.folds(algorithm), &shapes, RingVector::Wide(hidden), WORKERS as usize)
        .unwrap();
    assert_eq!((totals.examples, totals.train_loss), (WORKERS, None), "nobody has paid for more");
    let seen = seen.into_iter().map(|fold| (fold.fold().into.to_owned(), Arc::new(fold.mean().unwrap())));
    [seen.collect(), hidden]
}

#[test]
fn every_mechanism_gives_the_same_means_with_and_without_masks() {
    for mechanism in MECHANISMS {
        let [seen, hidden] = means(mechanism);
        assert!(seen["delta"].iter().any(|x| *x != 0.0), "{mechanism:?}");
        assert_eq!(seen, hidden, "{mechanism:?}");
    }
}

/// Configures a worker to support secure aggregation without requiring it.
fn mask(config: &mut site::Config) {
    config.secure = Some(SecureConfig { required: false, ..SecureConfig::new(FederationSecret([7; 32])) });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn masking_keeps_the_privacy_cost_and_workers_charge_for_noise_shares() {
    let mut federation = TestFederation::start().await;
    for index in 0..WORKERS {
        let bowl = QuadraticTrainer { centre: index as f32, pause: Duration::ZERO };
        federation.add_with(&format!("w{index}"), TrainerKind::Bowl(bowl), mask);
    }
    for mechanism in MECHANISMS {
        let mut costs = Vec::new();
        for secure in ["", "[secure]\n", "[secure]\nbits=32\n"] {
            if secure.contains("bits") && mechanism[2] != SHARES {
                continue;
            }
            let run = federation.operator.submit(&run_file(mechanism, secure)).await;
            let events = federation.operator.wait_until_finished(&run).await;
            assert!(!events.iter().any(|event| matches!(event, RunEvent::RoundVoid { .. })), "{events:#?}");
            let lines = federation.operator.metrics(&run).await;
            assert!(lines.iter().all(|line| (line.participants, line.train_loss) == (4, None)), "{lines:?}");
            let journal =
                PrivacyJournal::parse(&federation.operator.ledger("digits").await.unwrap()).unwrap();
            costs.push((journal.ledger().events().to_vec(), lines[4].epsilon));
            federation.operator.reset("digits", "the next run").await.unwrap();
            let own = PrivacyLedgers::open(&federation.workers_dir().join("w0")).unwrap();
            let paid: u64 = own.journals().map(|journal| journal.rounds(&run)).sum();
            let is_against_all =
                mechanism[0] == "local_gaussian" || (mechanism[2] == SHARES && !secure.is_empty());
            assert_eq!(paid, if is_against_all { 5 } else { 0 }, "{mechanism:?} {secure}");
        }
        assert!(costs.iter().all(|cost| *cost == costs[0]), "{mechanism:?}: {costs:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_with_dp_sgd_mask_their_updates() {
    let mut federation = TestFederation::start().await;
    for index in 0..3 {
        let trainer = TrainerKind::Engine { share: (index, 3), threads: 1 };
        federation.add_with(&format!("w{index}"), trainer, mask);
    }
    let spec = "name='steps'\nrounds=3\nmodel={kind='linear'}\ndata={name='digits'}\nlocal={steps=3,lr=0.1}\n\
                cohort={min_workers=3}\n[secure]\n[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\n\
                clip_norm=1.0\ndelta=1e-5\nnoise_multiplier=1.0\nsampling={kind='poisson',rate=0.2}\n";
    let run = federation.operator.submit(spec).await;
    federation.operator.wait_until_finished(&run).await;
    let lines = federation.operator.metrics(&run).await;
    assert!(lines.iter().all(|line| (line.participants, line.train_loss) == (3, None)), "{lines:?}");
    let own = PrivacyLedgers::open(&federation.workers_dir().join("w0")).unwrap();
    assert_eq!(own.journals().map(|journal| journal.rounds(&run)).collect::<Vec<_>>(), [3]);
}
