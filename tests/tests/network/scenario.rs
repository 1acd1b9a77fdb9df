//! Runs one scenario with a coordinator, workers and an operator on a simulated network.

use crate::{
    links::Link,
    network::{PORT, SimDialer, SimListener},
    schedule::{Fault, Schedule, TimedFault, WORKERS},
};
use identity::{CertificateAuthority, Dial, IdentityBundle, Role, ValidityPeriod};
use proto::event::{RoundMetrics, RunEvent};
use starling_tests::{
    memory_dir,
    model_host::{DATA, TestModelHost, digits},
    operator::TestOperator,
    stub_trainers::ShrinkTrainer,
};
use std::{
    future::pending,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tempfile::TempDir;
use turmoil::Sim;
use worker::access::CoordinatorRoute;

pub(crate) const COORDINATOR: &str = "coordinator";
pub(crate) const RELAY: &str = "north";
pub(crate) const OPERATOR: &str = "operator";
/// Duration of one simulation step.
const TICK: Duration = Duration::from_millis(2);
const SLOW: Duration = Duration::from_millis(1_500);
/// Time after the last fault by which the run must finish. It allows for the longest backoff (10 s), a stall
/// timeout (20 s) and the remaining rounds.
const BOUND_MS: u64 = 90_000;
/// Maximum virtual duration of a scenario.
const END: Duration = Duration::from_mins(10);

/// Events that the operator saw.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) events: Vec<RunEvent>,
    pub(crate) metrics: Vec<RoundMetrics>,
    /// Faults that began before the run was over.
    pub(crate) played: Vec<TimedFault>,
    /// Virtual time of the run's end, from its submission.
    pub(crate) seconds: f64,
}

/// The operator's observations while the scenario is running.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    pub(crate) run: Option<String>,
    pub(crate) events: Vec<RunEvent>,
    pub(crate) metrics: Vec<RoundMetrics>,
}

pub(crate) type Shared = Arc<Mutex<Observations>>;

/// Runs a scenario until the run ends.
///
/// # Errors
/// Explains why the run did not finish, and includes the schedule and the last events.
pub(crate) fn run_scenario(schedule: &Schedule) -> Result<Outcome, String> {
    let dir = memory_dir();
    play(schedule, |sim, seen| start_hosts(sim, &dir, schedule, seen))
}

/// Plays a schedule until the clients that `start` has added are done. Faults begin once `seen` has a run.
pub(crate) fn play(
    schedule: &Schedule,
    start: impl FnOnce(&mut Sim<'_>, &Shared) -> Result<(), String>,
) -> Result<Outcome, String> {
    let seen = Shared::default();
    let mut sim = turmoil::Builder::new()
        .rng_seed(schedule.seed)
        .epoch(UNIX_EPOCH)
        .tick_duration(TICK)
        .simulation_duration(END)
        .min_message_latency(Duration::from_millis(schedule.latency.0))
        .max_message_latency(Duration::from_millis(schedule.latency.1))
        .tcp_capacity(1 << 16)
        .build();
    start(&mut sim, &seen)?;
    let explain = |why: &str, at: u64| {
        let seen = seen.lock().expect("nobody panicked with it");
        let head = format!("seed {} ({:?}), {at} ms after submission: {why}", schedule.seed, schedule.pace);
        let first = seen.events.len().saturating_sub(30);
        let steps = schedule.steps.iter().map(|step| format!("  {step}"));
        let events = seen.events[first..].iter().map(|event| format!("  {event:?}"));
        [head].into_iter().chain(steps).chain(events).collect::<Vec<_>>().join("\n")
    };
    let (mut submitted, mut waiting, mut running) = (None, schedule.steps.clone(), Vec::<TimedFault>::new());
    let mut played = Vec::new();
    let last = |at: u64| at > schedule.healed() + BOUND_MS;
    loop {
        let now = sim.elapsed().as_millis() as u64;
        if submitted.is_none() && seen.lock().expect("nobody panicked with it").run.is_some() {
            submitted = Some(now);
        }
        let at = submitted.map_or(0, |submitted| now - submitted);
        if submitted.is_some() {
            running.retain(|step| step.until > at || end_fault(&mut sim, schedule, *step));
            while waiting.first().is_some_and(|step| step.from <= at) {
                let step = waiting.remove(0);
                inject_fault(&mut sim, schedule, step);
                running.push(step);
                played.push(step);
            }
        }
        match sim.step() {
            Ok(false) if last(at) => return Err(explain("the run did not finish after the last fault", at)),
            Ok(false) => {}
            Ok(true) => {
                let seen = std::mem::take(&mut *seen.lock().expect("nobody panicked with it"));
                let Observations { events, metrics, .. } = seen;
                return Ok(Outcome { events, metrics, played, seconds: at as f64 / 1e3 });
            }
            Err(error) => return Err(explain(&error.to_string(), at)),
        }
    }
}

fn inject_fault(sim: &mut Sim<'_>, schedule: &Schedule, TimedFault { worker, fault, .. }: TimedFault) {
    let (worker, server) = (schedule.worker(worker), schedule.upstream(worker));
    match fault {
        Fault::Partition => sim.partition(worker, server),
        Fault::Mute => sim.partition_oneway(worker, server),
        Fault::Deaf => sim.partition_oneway(server, worker),
        Fault::Hold => sim.hold(worker, server),
        Fault::Slow => sim.set_link_max_message_latency(worker, server, SLOW),
        Fault::Crash => sim.crash(worker),
        Fault::CoordinatorCrash => sim.crash(COORDINATOR),
        Fault::RelayCrash => sim.crash(RELAY),
        Fault::Reconnect => {
            sim.partition(worker.clone(), server);
            sim.crash(worker.clone());
            sim.repair(worker.clone(), server);
            sim.bounce(worker);
        }
    }
}

/// Ends a fault. Always returns false, so that the caller removes it from the active faults.
fn end_fault(sim: &mut Sim<'_>, schedule: &Schedule, TimedFault { worker, fault, .. }: TimedFault) -> bool {
    let (worker, server) = (schedule.worker(worker), schedule.upstream(worker));
    match fault {
        Fault::Partition => sim.repair(worker, server),
        Fault::Mute => sim.repair_oneway(worker, server),
        Fault::Deaf => sim.repair_oneway(server, worker),
        Fault::Hold => sim.release(worker, server),
        Fault::Slow => {
            sim.set_link_max_message_latency(worker, server, Duration::from_millis(schedule.latency.1));
        }
        Fault::Crash => sim.bounce(worker),
        Fault::CoordinatorCrash => sim.bounce(COORDINATOR),
        Fault::RelayCrash => sim.bounce(RELAY),
        Fault::Reconnect => {}
    }
    false
}

/// Starts all hosts, and issues their certificates if TLS is enabled.
fn start_hosts(sim: &mut Sim<'_>, dir: &TempDir, schedule: &Schedule, seen: &Shared) -> Result<(), String> {
    let root = dir.path().to_owned();
    let mut config =
        coordinator::Config { data_dir: root.join(COORDINATOR), ..coordinator::Config::default() };
    let mut route = plain();
    let url = format!("{}://{COORDINATOR}:{PORT}", if schedule.tls { "https" } else { "http" });
    let authority = if schedule.tls { Some(authority(&root, &mut config)?) } else { None };
    let issue = |role, name: &str| -> Result<Option<IdentityBundle>, String> {
        let Some(authority) = &authority else { return Ok(None) };
        IdentityBundle::issue(authority, role, name, &[], a_day())
            .map(Some)
            .map_err(|error| error.to_string())
    };
    start_coordinator(sim, config);
    for worker in 0..WORKERS {
        let name = schedule.worker(worker);
        let config = worker_config(&root, &name, &url);
        if let Some(bundle) = issue(Role::Worker, &name)? {
            std::fs::create_dir_all(&config.state_dir).map_err(|error| error.to_string())?;
            bundle.save(&config.identity_file()).map_err(|error| error.to_string())?;
        }
        start_worker_on(sim, config, Arc::new(Link::new(schedule.megabits(worker))));
    }
    if let Some(bundle) = issue(Role::Operator, OPERATOR)? {
        route = CoordinatorRoute::with_certificate(&url, Arc::new(SimDialer), &bundle)
            .map_err(|error| error.to_string())?
            .0;
    }
    sim.client(OPERATOR, submit_and_follow(route, schedule.spec(), Arc::clone(seen)));
    Ok(())
}

/// Starts a coordinator as a simulated host.
pub(crate) fn start_coordinator(sim: &mut Sim<'_>, config: coordinator::Config) {
    sim.host(COORDINATOR, move || {
        let config = config.clone();
        async move {
            coordinator::run_coordinator(
                config,
                Arc::new(TestModelHost),
                SimListener::bind().await?,
                None,
                pending(),
            )
            .await?;
            Ok(())
        }
    });
}

/// Returns the configuration of a worker with a stub trainer.
pub(crate) fn worker_config(root: &Path, name: &str, url: &str) -> site::Config {
    let mut config = site::Config::new(name.parse().expect("a worker's name"));
    config.policy = site::config::policy::SitePolicy::for_demo();
    url.clone_into(&mut config.coordinator);
    config.insecure = !config.is_encrypted();
    config.state_dir = root.join(name);
    config.datasets.insert(DATA.to_owned(), digits());
    config
}

/// Starts a worker as a simulated host.
pub(crate) fn start_worker(sim: &mut Sim<'_>, config: site::Config) {
    start_worker_on(sim, config, Arc::new(SimDialer));
}

/// Starts a worker whose connections use `link`.
pub(crate) fn start_worker_on(sim: &mut Sim<'_>, config: site::Config, link: Arc<dyn Dial>) {
    sim.host(config.name.to_string(), move || {
        let (config, link) = (config.clone(), Arc::clone(&link));
        async move {
            worker::run_worker(config, Box::new(ShrinkTrainer::default()), link, pending()).await?;
            Ok(())
        }
    });
}

/// Returns the coordinator's plaintext URL.
pub(crate) fn plain_url() -> String {
    format!("http://{COORDINATOR}:{PORT}")
}

/// Returns a plaintext route to the coordinator.
pub(crate) fn plain() -> CoordinatorRoute {
    CoordinatorRoute::plain(&plain_url(), Arc::new(SimDialer))
}

fn a_day() -> ValidityPeriod {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    ValidityPeriod::lasting(now.as_secs(), 24 * 3600)
}

fn authority(root: &Path, config: &mut coordinator::Config) -> Result<CertificateAuthority, String> {
    let authority = CertificateAuthority::create("ring", a_day()).map_err(|error| error.to_string())?;
    let file = root.join("authority.pem");
    authority.save(&file).map_err(|error| error.to_string())?;
    let mut tls = coordinator::TlsConfig::new(file);
    tls.hosts = vec![COORDINATOR.to_owned()];
    config.tls = Some(tls);
    Ok(authority)
}

/// Submits a run and follows it to its end, across coordinator restarts.
pub(crate) async fn submit_and_follow(
    route: CoordinatorRoute,
    spec: String,
    seen: Shared,
) -> turmoil::Result {
    let mut operator = connect(&route).await?;
    let run = operator.submit(&spec).await;
    follow(operator, run, seen).await;
    Ok(())
}

/// Returns an operator's client once the coordinator answers.
pub(crate) async fn connect(route: &CoordinatorRoute) -> turmoil::Result<TestOperator> {
    let channel = route.endpoint()?.connect_with_connector_lazy(route.connector());
    let mut operator = TestOperator::from_channel(channel);
    while !operator.is_up().await {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(operator)
}

/// Follows a run to its end, across coordinator restarts.
pub(crate) async fn follow(mut operator: TestOperator, run: String, seen: Shared) {
    seen.lock().expect("nobody panicked with it").run = Some(run.clone());
    let mut events = Vec::new();
    loop {
        let followed = operator.follow(&run, &mut events, &RunEvent::is_last).await;
        seen.lock().expect("nobody panicked with it").events.clone_from(&events);
        match followed {
            Ok(true) => break,
            Ok(false) | Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    loop {
        if let Ok(metrics) = operator.try_metrics(&run).await {
            seen.lock().expect("nobody panicked with it").metrics = metrics;
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
