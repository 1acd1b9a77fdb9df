//! Runs peers of very different sizes through successive runs on a simulated network, with one fault at a seeded site.
//! Every run must end, near the answer of the sites that could train.

use super::scenario::{LATENCY, PACE, PORT, TICK, WALL_MS, name, peer_config};
use crate::network::{SimDialer, SimListener};
use algorithms::seed;
use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use peer::{Config, PeerEnvironment};
use site::consent;
use spec::RunSpec;
use starling_tests::{memory_dir, stub_trainers::QuadraticTrainer};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};
use tokio_util::sync::CancellationToken;
use training::{
    EvaluateJob, EvaluationScores, InitialModel, LocalResult, ProgressCallback, Train, TrainError, TrainJob,
};
use turmoil::Sim;

const SITES: usize = 4;
const CENTRES: [f32; SITES] = [10.0, 20.0, 30.0, 40.0];
/// The examples of the sites, starting at a seeded one. The first holds 95 %.
const SIZES: [[u64; SITES]; 2] = [[9_500, 250, 150, 100], [4_000, 50, 3_000, 500]];
/// Algorithms and graphs.
const MIXING: [(&str, &str); 4] =
    [("sgp", "directed-ring"), ("dfedavg", "ring"), ("sgp", "one-peer-exponential"), ("sgp", "full")];
/// The largest distance of a final model from the answer.
const TOLERANCE: f32 = 0.3;
const ROUNDS: u64 = 40;
/// Virtual time within which each run must end.
const BOUND: Duration = Duration::from_mins(2);
/// A model size that the faulty site cannot open.
const UNSUPPORTED: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq)]
enum SiteFault {
    None,
    /// The site's updates are a million times too large.
    Corrupt,
    /// One local run fails.
    FailsOnce,
    /// The site crashes early, and is evicted after the last round.
    Dies,
    /// The site crashes early, and returns after the last round.
    ReturnsLate,
    /// A local run never ends.
    Stuck,
    /// The site restarts at once, without its state.
    LosesState,
}

struct FaultyTrainer {
    inner: QuadraticTrainer,
    examples: u64,
    is_faulty: bool,
    fails_once: bool,
}

impl Train for FaultyTrainer {
    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        self.inner.prepare(spec)
    }

    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        if self.is_faulty && self.prepare(spec)? == UNSUPPORTED {
            return Err(TrainError::Model("no such model".into()));
        }
        Ok(InitialModel { examples: self.examples, ..self.inner.open(spec)? })
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        if job.round == 3 && std::mem::take(&mut self.fails_once) {
            return Err(TrainError::Training("the share is offline".into()));
        }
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

struct Consortium<'a> {
    sim: Sim<'a>,
    root: tempfile::TempDir,
    seed: u64,
    fault: SiteFault,
    faulty: usize,
    sizes: [u64; SITES],
    configs: Vec<Config>,
    /// Whether the faulty site's training never ends after its next start.
    hangs: Arc<AtomicBool>,
}

impl Consortium<'_> {
    fn new(seed: u64, fault: SiteFault) -> Self {
        let sim = turmoil::Builder::new()
            .rng_seed(seed)
            .epoch(UNIX_EPOCH)
            .tick_duration(TICK)
            .simulation_duration(Duration::from_mins(20))
            .min_message_latency(LATENCY.0)
            .max_message_latency(LATENCY.1)
            .tcp_capacity(1 << 16)
            .build();
        let draw = |what, count: usize| seed::derive(seed, what, &[fault as u64]) as usize % count;
        let mut sizes = SIZES[draw("sizes", SIZES.len())];
        sizes.rotate_right(draw("largest", SITES));
        let (root, faulty) = (memory_dir(), draw("faulty", SITES));
        let mut consortium =
            Self { sim, root, seed, fault, faulty, sizes, configs: Vec::new(), hangs: Arc::default() };
        let day = ValidityPeriod::lasting(UNIX_EPOCH.elapsed().unwrap().as_secs(), 24 * 3600);
        let authority = CertificateAuthority::create("consortium", day).unwrap();
        for site in 0..SITES {
            let identity = consortium.root.path().join(format!("{}.pem", name(site)));
            IdentityBundle::issue(&authority, Role::Peer, &name(site), &[], day)
                .unwrap()
                .save(&identity)
                .unwrap();
            let config = peer_config(&consortium.sim, consortium.root.path(), site, identity);
            consortium.configs.push(Config { final_model: Some(consortium.model_file(site)), ..config });
            consortium.launch(site);
        }
        consortium
    }

    /// Three steps at this rate remove 97 % of a site's error, as a whole epoch does.
    fn spec(&self, run: &str, rounds: u64, parameters: usize) -> RunSpec {
        let (algorithm, graph) = MIXING[self.seed as usize % MIXING.len()];
        let evict_after_s = if self.fault == SiteFault::Dies { 25.0 } else { 600.0 };
        RunSpec::from_toml(&format!(
            "name='{run}'\nmode='decentralised'\nrounds={rounds}\nmodel={{kind='flat',parameters={parameters}}}\n\
             data={{name='none'}}\nalgorithm={{kind='{algorithm}'}}\nlocal={{steps=3,lr=0.7}}\nevaluation={{every=0}}\n\
             cohort={{min_updates=3,timeout_s=4,rejoin_s=5}}\n[topology]\nkind='{graph}'\nnodes={SITES}\nweighting='examples'\n\
             retry_ms=300\nevict_after_s={evict_after_s:?}\n"
        ))
        .unwrap()
    }

    fn launch(&mut self, site: usize) {
        let (config, spec, hangs) =
            (self.configs[site].clone(), self.spec("first", ROUNDS, 1), Arc::clone(&self.hangs));
        let (is_faulty, examples) = (site == self.faulty, self.sizes[site]);
        let fault = if is_faulty { self.fault } else { SiteFault::None };
        self.sim.host(name(site), move || {
            let (config, spec) = (config.clone(), spec.clone());
            // A thread that blocks would stop the host's clock.
            let pace =
                if is_faulty && hangs.load(Ordering::Relaxed) { Duration::from_hours(1) } else { PACE };
            async move {
                let wall = WALL_MS + turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64;
                let listener = SimListener::bind_at(PORT).await?;
                let place = PeerEnvironment {
                    listener,
                    address: config.listen,
                    dial: Arc::new(SimDialer),
                    wall,
                    pace,
                };
                let centre = CENTRES[site] * if fault == SiteFault::Corrupt { 1e6 } else { 1.0 };
                let inner = QuadraticTrainer { centre, pause: Duration::ZERO };
                let trainer =
                    FaultyTrainer { inner, examples, is_faulty, fails_once: fault == SiteFault::FailsOnce };
                peer::run_peer_in(config, spec, place, Box::new(trainer), CancellationToken::new()).await?;
                Ok(())
            }
        });
    }

    fn describe(&self) -> String {
        format!("seed {}, {:?} at site {} of {:?}", self.seed, self.fault, self.faulty, self.sizes)
    }

    fn model_file(&self, site: usize) -> PathBuf {
        self.root.path().join(format!("{}.safetensors", name(site)))
    }

    fn state_dir(&self, site: usize) -> &Path {
        &self.configs[site].state_dir
    }

    fn wait(&mut self, time: Duration) {
        let end = self.sim.elapsed() + time;
        while self.sim.elapsed() < end {
            if let Err(error) = self.sim.step() {
                panic!("{}: a peer has exited: {error}", self.describe());
            }
        }
    }

    fn wait_until(&mut self, what: &str, is_met: impl Fn(&Self) -> bool) {
        let end = self.sim.elapsed() + BOUND;
        while !is_met(self) {
            assert!(self.sim.elapsed() < end, "{}: waited in vain for {what}", self.describe());
            self.wait(10 * TICK);
        }
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        (0..SITES).filter(|site| self.fault != SiteFault::Dies || *site != self.faulty)
    }

    fn play_fault(&mut self) {
        let (faulty, other) = (self.faulty, (self.faulty + 1) % SITES);
        if matches!(self.fault, SiteFault::None | SiteFault::Corrupt | SiteFault::FailsOnce) {
            return;
        }
        self.wait_until("the start", |this| {
            (0..SITES).all(|site| this.state_dir(site).join("state").exists())
        });
        self.sim.crash(name(faulty));
        match self.fault {
            SiteFault::Dies => return,
            SiteFault::ReturnsLate => self.wait_until("the last round", |this| {
                let metrics =
                    fs::read_to_string(this.state_dir(other).join("metrics.jsonl")).unwrap_or_default();
                metrics.contains(&format!("{{\"round\":{},", ROUNDS - 1))
            }),
            SiteFault::LosesState => fs::remove_file(self.state_dir(faulty).join("state")).unwrap(),
            _ => self.hangs.store(true, Ordering::Relaxed),
        }
        self.sim.bounce(name(faulty));
    }

    /// Waits for the end of a run. Returns its final model, which every site must have.
    fn finish(&mut self, spec: &RunSpec) -> Vec<u8> {
        let result = |this: &Self, site| {
            peer::run_folder(this.state_dir(site), &peer::run_id(spec)).join("result.json")
        };
        self.wait_until(&format!("the end of `{}`", spec.name), |this| {
            this.running().all(|site| result(this, site).exists())
        });
        let mut models: Vec<Vec<u8>> =
            self.running().map(|site| fs::read(self.model_file(site)).unwrap()).collect();
        models.dedup();
        assert_eq!(models.len(), 1, "{}: the sites have different models", self.describe());
        models.remove(0)
    }

    fn assert_near_answer(&self, model: &[u8]) {
        let is_lost = !matches!(self.fault, SiteFault::None | SiteFault::FailsOnce | SiteFault::LosesState);
        let size = |site: usize| if is_lost && site == self.faulty { 0.0 } else { self.sizes[site] as f32 };
        let answer = (0..SITES).map(|site| size(site) * CENTRES[site]).sum::<f32>()
            / (0..SITES).map(size).sum::<f32>();
        let value = f32::from_le_bytes(*model.last_chunk().unwrap());
        assert!(
            (value - answer).abs() < TOLERANCE,
            "{}: the model is {value}, far from the answer {answer}",
            self.describe()
        );
    }

    /// Proposes a run at the first site, and approves it at the others.
    fn propose(&mut self, spec: &RunSpec) {
        let settings = self.configs.clone();
        let id = peer::propose(&settings[0], spec, None).unwrap();
        for site in settings[1..].iter().map(peer::review_config) {
            let request = || consent::list(&site).unwrap().into_iter().find(|review| review.run == id);
            self.wait_until("a proposal", |_| request().is_some());
            consent::approve(&site, &request().unwrap().id).unwrap();
        }
    }
}

/// Runs the first run of each seed. Two seeds cover push-sum and symmetric mixing.
fn first_runs(fault: SiteFault) -> impl Iterator<Item = Consortium<'static>> {
    let seeds = super::seeds();
    (2 * seeds.start..2 * seeds.end).map(move |seed| {
        let mut consortium = Consortium::new(seed, fault);
        consortium.play_fault();
        let model = consortium.finish(&consortium.spec("first", ROUNDS, 1));
        consortium.assert_near_answer(&model);
        consortium
    })
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn successive_runs_continue_and_a_failed_one_changes_no_model() {
    for mut consortium in first_runs(SiteFault::None) {
        // One round from the seed would end far from the answer.
        let settings = consortium.configs[0].clone();
        let mut second = consortium.spec("second", 1, 1);
        second.local.lr = 0.001;
        let (second, _) = peer::continuing(&settings, second, "first").unwrap();
        consortium.propose(&second);
        let model = consortium.finish(&second);
        consortium.assert_near_answer(&model);
        let written = |this: &Consortium<'_>| {
            (0..SITES)
                .map(|site| fs::metadata(this.model_file(site)).unwrap().modified().unwrap())
                .collect::<Vec<_>>()
        };
        let before = written(&consortium);
        consortium.propose(&consortium.spec("third", 1, UNSUPPORTED));
        consortium.wait(Duration::from_secs(12));
        assert_eq!(
            written(&consortium),
            before,
            "{}: a final model was written again",
            consortium.describe()
        );
    }
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn a_corrupt_site_is_left_out_and_a_failed_job_skips_one_round() {
    for fault in [SiteFault::Corrupt, SiteFault::FailsOnce] {
        first_runs(fault).for_each(drop);
    }
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn eviction_and_late_return_bring_no_old_weights() {
    for fault in [SiteFault::Dies, SiteFault::ReturnsLate] {
        first_runs(fault).for_each(drop);
    }
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn a_stuck_trainer_or_a_lost_state_does_not_block_the_run() {
    for fault in [SiteFault::Stuck, SiteFault::LosesState] {
        first_runs(fault).for_each(drop);
    }
}
