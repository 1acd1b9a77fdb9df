//! Peers with exact sums, compared with a coordinator: their models under faults, and their round time and traffic.

use super::scenario::{PACE, PORT, WALL_MS, centre, name, peer_config};
use crate::{
    links::Link,
    network,
    scenario::{COORDINATOR, OPERATOR, Shared, plain, plain_url, submit_and_follow, worker_config},
};
use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use peer::{PeerEnvironment, run_folder, run_id};
use proto::digest::Digest;
use spec::RunSpec;
use starling_tests::{memory_dir, model_host::TestModelHost, stub_trainers::QuadraticTrainer};
use std::{
    collections::BTreeMap,
    future::pending,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};
use tokio_util::sync::CancellationToken;
use training::{
    EvaluateJob, EvaluationScores, InitialModel, LocalResult, ProgressCallback, Train, TrainError, TrainJob,
};
use turmoil::Sim;

const LATENCY: Duration = Duration::from_millis(10);

/// The model from which each round was last trained.
type Models = Arc<Mutex<BTreeMap<u64, Digest>>>;

/// A site whose size grows with its number.
struct SizedTrainer {
    inner: QuadraticTrainer,
    examples: u64,
    models: Models,
}

impl Train for SizedTrainer {
    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        self.inner.prepare(spec)
    }

    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        let initial = coordinator::ModelHost::open(&TestModelHost, spec).unwrap().initial;
        Ok(InitialModel { initial, ..self.inner.open(spec)? })
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        self.models.lock().unwrap().insert(job.round, Digest::hash_vector(&job.model));
        Ok(LocalResult { examples: self.examples, ..self.inner.train(job, report)? })
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        self.inner.evaluate(job, report)
    }
}

/// Sites on links of equal rate.
struct Federation<'a> {
    sim: Sim<'a>,
    root: tempfile::TempDir,
    megabits: f64,
    links: Vec<Link>,
    models: Models,
    /// The file in which each peer stores its result.
    results: Vec<PathBuf>,
}

fn run_file(parameters: usize, rounds: u64, keys: &str) -> String {
    format!(
        "name = 'r'\nrounds = {rounds}\nmodel = {{ kind = 'flat', parameters = {parameters} }}\ndata.name = 'digits'\n\
         local.lr = 0.1\n{keys}\n"
    )
}

impl Federation<'_> {
    fn new(megabits: f64, tick_ms: u64) -> Self {
        let sim = turmoil::Builder::new()
            .epoch(UNIX_EPOCH)
            .tick_duration(Duration::from_millis(tick_ms))
            .simulation_duration(Duration::from_mins(10))
            .min_message_latency(LATENCY)
            .max_message_latency(LATENCY)
            .tcp_capacity(1 << 16)
            .build();
        Self {
            sim,
            root: memory_dir(),
            megabits,
            links: Vec::new(),
            models: Models::default(),
            results: Vec::new(),
        }
    }

    fn link(&mut self) -> Link {
        self.links.push_mut(Link::new(self.megabits)).clone()
    }

    fn site(&self, site: usize) -> impl Fn() -> Box<dyn Train> + use<> {
        let models = Arc::clone(&self.models);
        move || {
            let inner = QuadraticTrainer { centre: centre(site), pause: Duration::ZERO };
            Box::new(SizedTrainer { inner, examples: 30 + 700 * site as u64, models: Arc::clone(&models) })
        }
    }

    fn with_coordinator(mut self, sites: usize, run: &str) -> Self {
        let config =
            coordinator::Config { data_dir: self.root.path().join(COORDINATOR), ..Default::default() };
        let link = self.link();
        self.sim.host(COORDINATOR, move || {
            let (config, link) = (config.clone(), link.clone());
            async move {
                let listener = link.listen(network::PORT).await?;
                Ok(coordinator::run_coordinator(config, Arc::new(TestModelHost), listener, None, pending())
                    .await?)
            }
        });
        for site in 0..sites {
            let (config, link) = (worker_config(self.root.path(), &name(site), &plain_url()), self.link());
            let trainer = self.site(site);
            self.sim.host(name(site), move || {
                let running =
                    worker::run_worker(config.clone(), trainer(), Arc::new(link.clone()), pending());
                async move { Ok(running.await?) }
            });
        }
        let run = format!("{run}cohort.min_workers = {sites}\nevaluation.every = 0\n");
        self.sim.client(OPERATOR, submit_and_follow(plain(), run, Shared::default()));
        self
    }

    fn with_peers(mut self, sites: usize, graph: &str, run: &str, pace: Duration) -> Self {
        let run =
            format!("{run}mode = 'decentralised'\ntopology = {{ kind = '{graph}', nodes = {sites} }}\n");
        let spec = RunSpec::from_toml(&run).unwrap();
        let day = ValidityPeriod::lasting(UNIX_EPOCH.elapsed().unwrap().as_secs(), 24 * 3600);
        let authority = CertificateAuthority::create("consortium", day).unwrap();
        for site in 0..sites {
            let identity = self.root.path().join(format!("{}.pem", name(site)));
            IdentityBundle::issue(&authority, Role::Peer, &name(site), &[], day)
                .unwrap()
                .save(&identity)
                .unwrap();
            let config = peer_config(&self.sim, self.root.path(), site, identity);
            self.results.push(run_folder(&config.state_dir, &run_id(&spec)).join("result.json"));
            let (spec, link, trainer) = (spec.clone(), self.link(), self.site(site));
            self.sim.host(name(site), move || {
                let (config, spec, link, trainer) = (config.clone(), spec.clone(), link.clone(), trainer());
                async move {
                    let wall = WALL_MS + turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64;
                    let (listener, address) = (link.listen(PORT).await?, config.listen);
                    let place = PeerEnvironment { listener, address, dial: Arc::new(link), wall, pace };
                    Box::pin(peer::run_peer_in(config, spec, place, trainer, CancellationToken::new()))
                        .await?;
                    Ok(())
                }
            });
        }
        self
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let deadline = self.sim.elapsed() + Duration::from_mins(2);
        while !is_done(self) {
            assert!(self.sim.elapsed() < deadline, "waited in vain for {what}");
            self.sim.step().unwrap();
        }
    }

    fn run_for(&mut self, milliseconds: u64) {
        let end = self.sim.elapsed() + Duration::from_millis(milliseconds);
        self.run_until("the clock", |it| it.sim.elapsed() >= end);
    }

    /// Continues until a site begins `round`, and returns the model from which it does.
    fn reach(&mut self, round: u64) -> Digest {
        self.run_until(&format!("round {round}"), |it| it.models.lock().unwrap().contains_key(&round));
        self.models.lock().unwrap()[&round]
    }

    /// Waits for every peer's result, checks that they have one model, and returns the first result.
    fn result(&mut self) -> serde_json::Value {
        self.run_until("the results", |it| it.results.iter().all(|file| file.exists()));
        let read = |file| serde_json::from_slice::<serde_json::Value>(&std::fs::read(file).unwrap()).unwrap();
        let results: Vec<_> = self.results.iter().map(read).collect();
        assert!(
            results.iter().all(|it| it["digest"] == results[0]["digest"]),
            "the peers have several models"
        );
        results[0].clone()
    }

    /// Returns the seconds of a round, the megabytes that all hosts send in it, and those through the busiest link.
    fn measure(mut self) -> [f64; 3] {
        const ROUNDS: u64 = 3;
        let mut at = |round| {
            self.reach(round);
            (self.sim.elapsed(), self.links.iter().map(Link::bytes).collect::<Vec<_>>())
        };
        let ((start, before), (end, after)) = (at(2), at(2 + ROUNDS));
        let moved = || {
            before
                .iter()
                .zip(&after)
                .map(|(old, new)| [0, 1].map(|lane| (new[lane] - old[lane]) as f64 / 1e6))
        };
        let busiest = moved().map(|[sent, received]| sent + received).fold(0.0, f64::max);
        [end.saturating_sub(start).as_secs_f64(), moved().map(|[sent, _]| sent).sum(), busiest]
            .map(|total| total / ROUNDS as f64)
    }
}

const FEDADAM: &str = "algorithm.kind = 'fedadam'";

#[test]
#[ignore = "slow: runs fault schedules"]
fn peers_whose_root_is_killed_twice_get_the_bits_of_a_coordinator() {
    let expected = Federation::new(100.0, 5).with_coordinator(5, &run_file(100, 21, FEDADAM)).reach(20);
    for (graph, moment) in [("full", 0), ("directed-ring", 35)] {
        let mut peers = Federation::new(100.0, 5).with_peers(5, graph, &run_file(100, 20, FEDADAM), PACE);
        for round in [4, 11] {
            peers.reach(round);
            peers.run_for(moment + round);
            // The first name among the most advanced members is the root, and totals reach it first.
            peers.sim.crash(name(0));
            peers.run_for(1_000);
            peers.sim.bounce(name(0));
        }
        assert_eq!(peers.result()["digest"], serde_json::json!(expected), "{graph}");
    }
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn a_majority_continues_without_the_root_and_the_rest_copy_its_state() {
    let keys = format!("{FEDADAM}\ncohort.rejoin_s = 1\nevaluation = {{ share_scores = true, every = 5 }}");
    let mut peers = Federation::new(100.0, 5).with_peers(5, "full", &run_file(100, 150, &keys), 3 * PACE);
    let across = || (0..2).flat_map(|small| (2..5).map(move |large| (name(small), name(large))));
    peers.reach(3);
    across().for_each(|(small, large)| peers.sim.partition(small, large));
    peers.reach(12);
    across().for_each(|(small, large)| peers.sim.repair(small, large));
    let rounds = peers.result()["members"].clone();
    let rounds = [0, 1, 2, 3, 4].map(|site| rounds[name(site)]["rounds"].as_u64().unwrap_or(0));
    assert!(
        rounds[2..] == [150; 3] && rounds[..2].iter().all(|rounds| (5..143).contains(rounds)),
        "{rounds:?}"
    );
}

/// Training takes no time, so a round is only its transfers. `STARLING_SITES=4,16,32` prints the documented table.
#[test]
#[ignore = "slow: moves large models"]
fn a_round_of_exact_sums_takes_at_most_half_as_long_again_as_a_coordinators() {
    let chosen = std::env::var("STARLING_SITES").ok();
    // Latency dominates the first model's round, and bandwidth the others. The last one has a deeper tree.
    let models = [(1_000, 100.0), (25_000, 10.0), (300_000, 100.0)];
    for sites in chosen.as_deref().unwrap_or("4").split(',').map(|count| count.parse::<usize>().unwrap()) {
        for &(parameters, megabits) in &models[..if chosen.is_some() { 3 } else { 2 }] {
            let (run, new) = (|keys| run_file(parameters, 100, keys), || Federation::new(megabits, 2));
            let central = new().with_coordinator(sites, &run("")).measure();
            let exact = new().with_peers(sites, "full", &run(""), Duration::ZERO).measure();
            let gossip = (chosen.is_some() && parameters < 100_000).then(|| {
                new().with_peers(sites, "full", &run("algorithm.kind = 'sgp'"), Duration::ZERO).measure()
            });
            println!(
                "{sites} sites, {parameters} parameters, {megabits} Mbit/s; [s, MB in all, MB at the busiest link]: \
                 coordinator {central:.3?}, exact sum {exact:.3?}, gossip {gossip:.3?}"
            );
            assert!(exact[0] <= 1.5 * central[0], "{sites} sites, {parameters} parameters");
        }
    }
}
