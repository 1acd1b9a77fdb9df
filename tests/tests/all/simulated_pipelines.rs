//! Tests that masked and noised runs give the same models and traffic in a simulation and in a real federation, and that
//! the traffic can be predicted.

use algorithms::rules::RULES;
use coordinator::traffic::RoundTraffic;
use data::Split;
use identity::ProxyDialer;
use masks::FederationSecret;
use proto::event::RoundMetrics;
use simulation::training::{SimulationSetup, client_name, reproducible_noise_key};
use site::{Trainers, secure::SecureConfig};
use spec::{
    RunSpec,
    plan::{RunPlan, Target},
};
use starling_tests::{federation::TestFederation, model_host::digits, relay::TestRelay};
use std::{collections::BTreeSet, net::SocketAddr, path::Path, sync::Arc};
use tokio::task::JoinSet;
use training::{
    LocalNoise, LocalResult, PrivacyPlan, ProgressCallback, Train, TrainError, TrainJob, forward_train,
};

use crate::simulate::{CLIENTS, setup};

const DP_SGD: &str = "privacy={mechanism='dp_sgd',unit='record',adjacency='zero_out',clip_norm=1.0,\
                      noise_multiplier=1.0,delta=1e-5,sampling={kind='poisson',rate=0.2}}\n";
const LOCAL_DP: &str = "privacy={mechanism='local_gaussian',unit='client',adjacency='replace_one',clip_norm=0.1,\
                        noise_multiplier=0.2,delta=1e-5,sampling={kind='everyone'}}\n";
const MASKED_RANDOM_K: &str = "secure={}\ncompression={kind='random-k',ratio=0.1}";
const POST_PROCESSING: [&str; 11] = [
    "",
    "combiner.kind='median'",
    "compression.kind='int8'",
    "compression.kind='int8'\ncombiner.kind='median'",
    "compression.kind='int4'\ncombiner={kind='trimmed-mean',trim=0.25}",
    "compression.kind='f16'\ncombiner={kind='krum',byzantine=0}",
    "compression={kind='bf16',feedback=false}\ncombiner={kind='norm-bounded',bound=0.01}",
    "compression.kind='sign'\ncombiner={kind='centred-clipping',radius=0.02}",
    "compression={kind='top-k',ratio=0.1}\ncombiner.kind='geometric-median'",
    "compression={kind='low-rank',rank=1}",
    MASKED_RANDOM_K,
];

fn run_file(seed: usize, keys: &str) -> String {
    format!(
        "name='p'\nrounds=3\nseed={seed}\nmodel.kind='linear'\ndata={{name='digits',partition={{kind='dirichlet',alpha=1.0}}}}\n\
         local={{steps=2,lr=0.05}}\ncohort.min_workers={CLIENTS}\ncohort.min_updates=3\n{keys}"
    )
}

/// A worker's real trainer, with the DP-SGD noise of the simulated client that has the same index.
struct SeededNoiseTrainer(Trainers, usize);

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the real trainer")]
impl Train for SeededNoiseTrainer {
    forward_train!(self => self.0;
        offers, begin_job, release_run, device, count_records, held_out_per_class, frozen_hashes, prepare, query_capacity, tensors,
        records_used, set_evaluated_round, columns_used, record_counts, interrupt_flag, code_digest, set_base_commit,
        open, layers, reuse, evaluate, measure, measure_bounded, measure_in_detail, details, take_data_failure,
        row_tally, measure_groups, data_notes, training_examples,
    );

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        let private = job.private.as_ref().map(|_| {
            let plan = RunPlan::compile(Arc::clone(&job.spec), Target::Coordinator).unwrap();
            let privacy = PrivacyPlan::from_plan(&plan, job.model.len()).unwrap().unwrap();
            LocalNoise::new(Arc::new(privacy), reproducible_noise_key(job.spec.seed, self.1, job.round))
        });
        self.0.train(&TrainJob { private, ..job.clone() }, report)
    }
}

/// Starts the workers, which run until the result is dropped.
fn start_workers(address: SocketAddr, folder: &Path, prefix: &str) -> JoinSet<()> {
    let start = |index| {
        let mut config = site::Config::new(format!("{prefix}{}", client_name(index)).parse().unwrap());
        config.policy = site::config::policy::SitePolicy::for_demo();
        config.coordinator = format!("http://{address}");
        config.state_dir = folder.join(client_name(index));
        config.datasets.insert("digits".to_owned(), digits());
        config.share = Some(site::DataShard { index, of: CLIENTS });
        config.threads = 1;
        config.secure =
            Some(SecureConfig { required: false, ..SecureConfig::new(FederationSecret([7; 32])) });
        let trainer = SeededNoiseTrainer(Trainers::start(&config, None).unwrap(), index);
        async move {
            let dial = Arc::new(ProxyDialer::from_environment());
            worker::run_worker(config, Box::new(trainer), dial, std::future::pending()).await.unwrap();
        }
    };
    (0..CLIENTS).map(start).collect()
}

/// Runs a file in the federation and in the simulator, and returns the metrics in that order.
async fn run_in_both(federation: &mut TestFederation, text: &str) -> [Vec<RoundMetrics>; 2] {
    let run = federation.operator.submit(text).await;
    federation.operator.wait_until_finished(&run).await;
    let folder = tempfile::tempdir().unwrap();
    let setup = SimulationSetup { reproducible_noise: true, ..setup(text, folder.path()) };
    let simulated = simulation::training::run(&setup, &mut |_| ()).unwrap().lines;
    [federation.operator.metrics(&run).await, simulated.into_iter().map(|line| line.metrics).collect()]
}

fn assert_predicted_traffic(text: &str, rounds: &[RoundMetrics]) {
    let plan = RunPlan::compile(RunSpec::from_toml(text).unwrap(), Target::Coordinator).unwrap();
    let model = training::model_for(plan.spec(), &digits().load(Split::Test, 80).unwrap()).unwrap();
    let members = rounds[0].participants as u64;
    let traffic = RoundTraffic::new(&plan, &model.named_shapes(), members as usize).unwrap();
    for round in rounds {
        let download = members * if round.round == 0 { traffic.first_download() } else { traffic.download() };
        let expected = if traffic.is_upper_bound() { download.min(round.bytes_down) } else { download };
        assert_eq!(
            (round.bytes_up, round.bytes_down),
            (members * traffic.upload(), expected),
            "round {} of {text}",
            round.round
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_secure_simulation_has_the_models_losses_and_bytes_of_a_real_federation() {
    let mut federation = TestFederation::start().await;
    let _workers = start_workers(federation.coordinator.address, &federation.workers_dir(), "");
    let narrow = "secure={bits=32,range=8.0,weight=50}\n";
    let cases = [
        "secure={}",
        narrow,
        MASKED_RANDOM_K,
        &format!("{narrow}algorithm.kind='scaffold'\ncompression={{kind='random-k',ratio=0.1}}"),
        &format!("{narrow}cohort.fraction=0.25"),
        "secure={}\npersonal.tensors=['*.bias']\ndownload.kind='int4'",
    ];
    // With a seed for each run, no worker has the initial model in its cache.
    for (seed, keys) in cases.into_iter().enumerate() {
        let text = run_file(seed, keys);
        let [real, simulated] = run_in_both(&mut federation, &text).await.map(|rounds| {
            assert_predicted_traffic(&text, &rounds);
            rounds
                .iter()
                .map(|round| (round.model_digest, round.train_loss, round.participants))
                .collect::<Vec<_>>()
        });
        assert_eq!(real, simulated, "{keys}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn the_traffic_of_every_algorithm_and_of_noise_shares_is_predicted() {
    let shares = "cohort.population=4\nprivacy={mechanism='skellam',unit='client',adjacency='zero_out',clip_norm=0.1,\
                  noise_multiplier=1.0,delta=1e-5,least_shares=2,sampling={kind='everyone'}}\n";
    let algorithms = RULES.iter().map(|rule| format!("algorithm.kind='{}'", rule.name));
    let noised = ["", "secure={}", "secure.bits=32"].map(|secure| format!("{shares}{secure}"));
    for keys in algorithms.chain(noised).chain(["personal.tensors=['*.bias']".to_owned()]) {
        // New workers have no vector of another run in their cache.
        let mut federation = TestFederation::start().await;
        let _workers = start_workers(federation.coordinator.address, &federation.workers_dir(), "");
        let text = run_file(0, &keys);
        for rounds in run_in_both(&mut federation, &text).await {
            assert_predicted_traffic(&text, &rounds);
        }
    }
}

/// Runs every kind of post-processing after the noise of `privacy`.
async fn compare_post_processing(privacy: &str, is_relayed: bool) {
    let mut federation = TestFederation::start().await;
    let (direct, folder) = (federation.coordinator.address, federation.workers_dir());
    let relay = TestRelay::start(&folder, "relay", ([127, 0, 0, 1], 0).into(), direct).await;
    let (address, prefix) = if is_relayed { (relay.address, "relay.") } else { (direct, "") };
    let _workers = start_workers(address, &folder, prefix);
    let mut models = BTreeSet::new();
    for keys in POST_PROCESSING {
        let [real, simulated] = run_in_both(&mut federation, &run_file(1, &format!("{privacy}{keys}"))).await;
        assert!(models.insert(simulated[2].model_digest), "{keys} has no effect");
        let [real, simulated] = [real, simulated].map(|rounds| {
            // The noise of local DP is added outside the trainer, where a test cannot seed it.
            // Compression is seeded with a worker's name, which has a prefix behind a relay.
            let is_repeatable = privacy == DP_SGD && !(is_relayed && keys.starts_with("compression"));
            let digest = |round: &RoundMetrics| is_repeatable.then_some(round.model_digest);
            assert!(
                rounds.iter().all(|round| round.participants == CLIENTS && round.train_loss.is_none()),
                "{keys}"
            );
            rounds.iter().map(|round| (digest(round), round.bytes_up)).collect::<Vec<_>>()
        });
        assert_eq!(real, simulated, "{keys}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn noised_updates_are_compressed_and_combined_as_in_the_simulation() {
    compare_post_processing(DP_SGD, false).await;
    compare_post_processing(LOCAL_DP, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn noised_updates_are_compressed_and_combined_behind_a_relay() {
    compare_post_processing(DP_SGD, true).await;
    compare_post_processing(LOCAL_DP, true).await;
}
