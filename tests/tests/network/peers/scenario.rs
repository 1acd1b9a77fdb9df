//! Runs one scenario of peers on a simulated network, until they have been free of faults for long enough.

use super::{
    mass_audit::MassAudit,
    schedule::{FOUNDERS, Fault, Schedule, TimedFault},
};
use crate::network::{SimDialer, SimListener};
use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use peer::{Config, ConnectionKind, PeerConnections, PeerEnvironment};
use proto::{peers, v1};
use spec::RunSpec;
use starling_tests::{memory_dir, stub_trainers::QuadraticTrainer};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use turmoil::Sim;

pub(super) const PORT: u16 = 7079;
/// Duration of one simulation step.
pub(super) const TICK: Duration = Duration::from_millis(5);
/// Interval between checks of the total mass.
const COUNT_MS: u64 = 25;
/// Duration of one local training run.
pub(super) const PACE: Duration = Duration::from_millis(60);
pub(super) const LATENCY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(40));
const SLOW: Duration = Duration::from_secs(1);
/// Time after the last fault by which the remaining peers must have agreed and continued. It allows for
/// detecting hung connections (8 s, or 24 s for vectors), call timeouts (20 s), an evicted peer rejoining,
/// and the rounds themselves.
const BOUND_MS: u64 = 180_000;
/// Number of fault-free rounds after which all peers must be close to each other and to the optimum.
const CALM_ROUNDS: u64 = 120;
/// Wall-clock start of every scenario, in milliseconds since 1970.
pub(super) const WALL_MS: u64 = 1_700_000_000_000;

/// The result of a scenario.
pub(crate) struct Outcome {
    /// Model of each peer.
    pub(crate) models: BTreeMap<usize, Vec<f32>>,
    /// Digest of the model by peer and round, as `metrics.jsonl` has it.
    pub(crate) rounds: BTreeMap<(usize, u64), String>,
    /// Rounds that peers did while they were cut off from all others.
    pub(crate) alone: u64,
    /// Rounds by which the slowest other peer was ahead of an isolated or crashed peer when that fault ended.
    pub(crate) lead: u64,
    /// The round that each remaining peer has reached.
    pub(crate) reached: BTreeMap<usize, u64>,
    pub(crate) counted: u64,
    pub(crate) epochs: usize,
    /// The number of incarnations that have ended.
    pub(crate) departures: usize,
    /// The founders that never rejoined.
    pub(crate) stayed: Vec<usize>,
    /// Virtual duration in seconds.
    pub(crate) seconds: f64,
}

pub(super) fn name(peer: usize) -> String {
    format!("peer-{peer}")
}

/// Returns the weight value that minimises a peer's loss.
pub(crate) fn centre(peer: usize) -> f32 {
    peer as f32
}

pub(super) fn peer_config(sim: &Sim<'_>, root: &Path, peer: usize, identity: PathBuf) -> Config {
    let address = |peer| SocketAddr::from((sim.lookup(name(peer)), PORT));
    Config {
        name: name(peer).parse().unwrap(),
        run: root.join("run.toml"),
        listen: address(peer),
        advertise: None,
        bootstrap: [0, 1].map(|other| address(other).to_string()).into(),
        identity,
        state_dir: root.join(name(peer)),
        ledger_dir: None,
        revoked: None,
        threads: 1,
        datasets: [].into(),
        models: [].into(),
        pretrained: None,
        rules: site::config::custom_algorithms::AlgorithmPolicy::default(),
        weights: None,
        share: None,
        until_done: false,
        final_model: None,
        members: None,
        policy: site::config::policy::SitePolicy::for_demo(),
        tells_scores: true,
        model_readers: vec!["operator *".to_owned()],
        precision: engine::cuda::Precision::default(),
        budgets: [].into(),
        describes_data: None,
        device: engine::cuda::DeviceSelection::default(),
    }
}

struct PeerScenario<'a> {
    sim: Sim<'a>,
    root: PathBuf,
    authority: CertificateAuthority,
    schedule: Schedule,
    books: MassAudit,
    /// Asks a peer to leave.
    leave: mpsc::UnboundedSender<SocketAddr>,
}

/// Runs a scenario until its rounds are done, or until enough fault-free rounds have passed.
///
/// # Errors
/// Describes the failure and includes the schedule.
pub(crate) fn run_scenario(schedule: &Schedule) -> Result<Outcome, String> {
    let dir = memory_dir();
    let mut scene = PeerScenario::new(dir.path(), schedule)?;
    let describe_failure = |why: String, at: u64| {
        let steps: Vec<String> = schedule.steps.iter().map(|step| format!("  {step}")).collect();
        let head = format!("seed {} (way {}), at {at} ms: {why}", schedule.seed, schedule.way);
        format!("{head}\n{}", steps.join("\n"))
    };
    let mut at = 0;
    scene.run(&mut at).map_err(|why| describe_failure(why, at))
}

impl PeerScenario<'_> {
    fn new(root: &Path, schedule: &Schedule) -> Result<Self, String> {
        let sim = turmoil::Builder::new()
            .rng_seed(schedule.seed)
            .epoch(UNIX_EPOCH)
            .tick_duration(TICK)
            .simulation_duration(Duration::from_mins(20))
            .min_message_latency(LATENCY.0)
            .max_message_latency(LATENCY.1)
            .tcp_capacity(1 << 16)
            .build();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let day = ValidityPeriod::lasting(now.as_secs(), 24 * 3600);
        let authority = CertificateAuthority::create("ring", day).map_err(|error| error.to_string())?;
        let spec = RunSpec::from_toml(&schedule.spec()).map_err(|error| error.to_string())?;
        let config = spec.mixing().map_err(|error| error.to_string())?.config;
        let files = (0..=FOUNDERS).map(|peer| root.join(name(peer)).join("state")).collect();
        let (leave, asked) = mpsc::unbounded_channel();
        let mut scene = Self {
            sim,
            root: root.to_owned(),
            authority,
            schedule: schedule.clone(),
            books: MassAudit::new(config, files),
            leave,
        };
        for peer in 0..FOUNDERS {
            scene.launch(peer)?;
        }
        let operator = scene.issue(Role::Operator, "operator")?;
        scene.sim.host("operator", {
            let asked = Arc::new(tokio::sync::Mutex::new(asked));
            move || operate(operator.clone(), Arc::clone(&asked))
        });
        Ok(scene)
    }

    fn issue(&self, role: Role, name: &str) -> Result<PathBuf, String> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let day = ValidityPeriod::lasting(now.as_secs(), 24 * 3600);
        let file = self.root.join(format!("{name}.pem"));
        let bundle = IdentityBundle::issue(&self.authority, role, name, &[], day);
        bundle.map_err(|error| error.to_string())?.save(&file).map_err(|error| error.to_string())?;
        Ok(file)
    }

    fn address(&self, peer: usize) -> SocketAddr {
        (self.sim.lookup(name(peer)), PORT).into()
    }

    /// Starts a peer as a simulated host.
    fn launch(&mut self, peer: usize) -> Result<(), String> {
        let config = peer_config(&self.sim, &self.root, peer, self.issue(Role::Peer, &name(peer))?);
        let spec = RunSpec::from_toml(&self.schedule.spec()).map_err(|error| error.to_string())?;
        let pace = if self.schedule.slow_peer == Some(peer) { 10 * PACE } else { PACE };
        self.sim.host(name(peer), move || {
            let (config, spec) = (config.clone(), spec.clone());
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
                let bowl = QuadraticTrainer { centre: centre(peer), pause: Duration::ZERO };
                let running =
                    peer::run_peer_in(config, spec, place, Box::new(bowl), CancellationToken::new());
                Box::pin(running).await?;
                Ok(())
            }
        });
        Ok(())
    }

    fn now(&self) -> u64 {
        self.sim.elapsed().as_millis() as u64
    }

    /// Advances the simulation by one step, and periodically checks the total mass.
    fn step(&mut self, at: &mut u64) -> Result<(), String> {
        self.sim.step().map_err(|error| error.to_string())?;
        *at = self.now();
        if *at % COUNT_MS < TICK.as_millis() as u64 { self.books.check() } else { Ok(()) }
    }

    fn run(&mut self, at: &mut u64) -> Result<Outcome, String> {
        while self.books.nodes.len() < FOUNDERS {
            self.step(at)?;
            if *at > 60_000 {
                return Err("the run did not begin".into());
            }
        }
        let started = *at;
        let founders: Vec<_> = self.books.nodes.iter().map(|(peer, node)| (*peer, node.me())).collect();
        let (mut waiting, mut running) = (self.schedule.steps.clone(), Vec::<TimedFault>::new());
        let (mut gone, mut leaving) = (BTreeSet::new(), BTreeSet::new());
        let (mut cut_at, mut alone, mut lead) = (BTreeMap::new(), 0, 0);
        while !(waiting.is_empty() && running.is_empty()) {
            self.step(at)?;
            let now = *at - started;
            for step in running.extract_if(.., |step| step.until <= now) {
                if step.fault == Fault::Alone
                    && let Some(round) = cut_at.remove(&step.a)
                {
                    alone += self.books.nodes[&step.a].round().saturating_sub(round);
                }
                if matches!(step.fault, Fault::Alone | Fault::Crash) {
                    lead = self.lead_over(step.a);
                }
                // Do not restart a crashed peer that has since been removed permanently.
                if step.fault != Fault::Crash || !gone.contains(&step.a) {
                    end_fault(&mut self.sim, step);
                }
            }
            while waiting.first().is_some_and(|step| step.from <= now) {
                let step = waiting.remove(0);
                match step.fault {
                    Fault::Crash if gone.contains(&step.a) || leaving.contains(&step.a) => continue,
                    Fault::Gone => drop(gone.insert(step.a)),
                    Fault::Leave => drop(leaving.insert(step.a)),
                    Fault::Alone => drop(cut_at.insert(step.a, self.books.nodes[&step.a].round())),
                    _ => {}
                }
                self.inject_fault(step)?;
                running.push(step);
            }
        }
        self.repair();
        let healed = *at;
        let mut goals: Option<BTreeMap<usize, u64>> = None;
        loop {
            self.step(at)?;
            let rounds = self.rounds();
            match &goals {
                None if self.agreed() => {
                    let goal = |round: u64| (round + CALM_ROUNDS).min(self.schedule.rounds);
                    goals = Some(rounds.iter().map(|(peer, round)| (*peer, goal(*round))).collect());
                }
                // A peer that was left behind reaches its goal by rejoining, which the others have yet to learn.
                Some(goals)
                    if goals.iter().all(|(peer, goal)| rounds.get(peer) >= Some(goal)) && self.agreed() =>
                {
                    break;
                }
                _ => {}
            }
            if *at > healed + BOUND_MS {
                return Err(format!("not at rest: rounds {rounds:?}, goals {goals:?}, {}", self.views()));
            }
        }
        let outcome = self.outcome(*at)?;
        let is_first =
            |(peer, me): &(usize, _)| self.books.nodes.get(peer).is_some_and(|node| node.me() == *me);
        let stayed = founders.into_iter().filter(is_first).map(|(peer, _)| peer).collect();
        Ok(Outcome { alone, lead, stayed, ..outcome })
    }

    fn rounds(&self) -> BTreeMap<usize, u64> {
        let up = self.schedule.survivors();
        let nodes = self.books.nodes.iter().filter(|(peer, _)| up.contains(peer));
        nodes.map(|(peer, node)| (*peer, node.round())).collect()
    }

    /// Returns the number of rounds by which all other peers are ahead of `peer`.
    fn lead_over(&self, peer: usize) -> u64 {
        let mut rounds = self.rounds();
        let own = rounds.remove(&peer).unwrap_or_default();
        rounds.into_values().min().unwrap_or_default().saturating_sub(own)
    }

    /// Returns whether the remaining peers all agree on the membership.
    fn agreed(&self) -> bool {
        let up = self.schedule.survivors();
        let nodes: Vec<_> = up.iter().filter_map(|peer| self.books.nodes.get(peer)).collect();
        let mut members: Vec<_> = nodes.iter().map(|node| node.me()).collect();
        members.sort_unstable();
        nodes.len() == up.len() && nodes.iter().all(|node| node.membership().live() == members)
    }

    fn views(&self) -> String {
        let id = |id: u64| (0..=FOUNDERS).find(|peer| peers::peer_id(&name(*peer)) == id);
        let view = |(peer, node): (&usize, &gossip::machine::PeerMachine<f32>)| {
            let all = node.membership().all();
            let all: Vec<_> = all
                .map(|(member, gone)| (id(member.id), member.incarnation, if gone { "gone" } else { "live" }))
                .collect();
            format!("\n  {peer}: {:?} {:?} sees {all:?}", node.me().incarnation, node.phase())
        };
        self.books.nodes.iter().map(view).collect()
    }

    fn inject_fault(&mut self, step: TimedFault) -> Result<(), String> {
        let (a, b) = (name(step.a), name(step.b));
        match step.fault {
            Fault::Cut => self.sim.partition(a, b),
            Fault::Mute => self.sim.partition_oneway(a, b),
            Fault::Hold => self.sim.hold(a, b),
            Fault::Slow => self.sim.set_link_max_message_latency(a, b, SLOW),
            Fault::Alone | Fault::Sides => across(step, |a, b| self.sim.partition(a, b)),
            Fault::Crash | Fault::Gone => self.sim.crash(a),
            Fault::Join => self.launch(FOUNDERS)?,
            Fault::Leave => drop(self.leave.send(self.address(step.a))),
        }
        Ok(())
    }

    /// Repairs every link, regardless of overlapping faults.
    fn repair(&mut self) {
        let here = FOUNDERS + usize::from(self.schedule.survivors().contains(&FOUNDERS));
        for (a, b) in (0..here).flat_map(|a| (0..a).map(move |b| (name(a), name(b)))) {
            self.sim.release(a.clone(), b.clone());
            self.sim.repair(a, b);
        }
    }

    fn outcome(&self, at: u64) -> Result<Outcome, String> {
        let mut rounds = BTreeMap::new();
        for peer in 0..=FOUNDERS {
            let file = self.root.join(name(peer)).join("metrics.jsonl");
            let Ok(text) = std::fs::read_to_string(file) else { continue };
            for line in text.lines() {
                let line: serde_json::Value =
                    serde_json::from_str(line).map_err(|error| error.to_string())?;
                let round = line["round"].as_u64().ok_or("a line without a round")?;
                rounds.insert((peer, round), line["model_digest"].to_string());
            }
        }
        let up = self.schedule.survivors();
        let nodes = self.books.nodes.iter().filter(|(peer, _)| up.contains(peer));
        let departures = |node: &gossip::machine::PeerMachine<f32>| {
            node.membership().all().filter(|(_, gone)| *gone).count()
        };
        Ok(Outcome {
            models: nodes.filter_map(|(peer, node)| Some((*peer, node.model()?.to_vec()))).collect(),
            rounds,
            alone: 0,
            lead: 0,
            reached: self.rounds(),
            stayed: Vec::new(),
            counted: self.books.counted,
            epochs: self.books.epochs(),
            departures: self.books.nodes.values().map(departures).max().unwrap_or(0),
            seconds: at as f64 / 1e3,
        })
    }
}

/// Calls `each` for every pair of initial peers on opposite sides of the partition.
fn across(step: TimedFault, mut each: impl FnMut(String, String)) {
    let inside = |peer: usize| if step.fault == Fault::Alone { peer == step.a } else { peer < step.b };
    for (a, b) in (0..FOUNDERS).flat_map(|a| (0..FOUNDERS).map(move |b| (a, b))) {
        if inside(a) && !inside(b) {
            each(name(a), name(b));
        }
    }
}

fn end_fault(sim: &mut Sim<'_>, step: TimedFault) {
    let (a, b) = (name(step.a), name(step.b));
    match step.fault {
        Fault::Cut => sim.repair(a, b),
        Fault::Mute => sim.repair_oneway(a, b),
        Fault::Hold => sim.release(a, b),
        Fault::Slow => sim.set_link_max_message_latency(a, b, LATENCY.1),
        Fault::Alone | Fault::Sides => across(step, |a, b| sim.repair(a, b)),
        Fault::Crash => sim.bounce(a),
        Fault::Gone | Fault::Join | Fault::Leave => {}
    }
}

/// Sends a leave request to each address from `asked`, retrying until it is acknowledged.
async fn operate(
    identity: PathBuf,
    asked: Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<SocketAddr>>>,
) -> turmoil::Result {
    let bundle = IdentityBundle::load(&identity)?.ok_or("an operator has a certificate")?;
    let net = PeerConnections::new(&bundle, Arc::new(SimDialer))?;
    while let Some(address) = asked.lock().await.recv().await {
        let mut client = net.connect(None, &address.to_string(), ConnectionKind::Small)?;
        while client.leave_run(v1::LeaveRunRequest {}).await.is_err() {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }
    Ok(())
}
