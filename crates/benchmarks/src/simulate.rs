//! Measures the overhead of the simulator.
//!
//! The same local training is timed with and without the simulator, alternately and on the same threads.
//! Memory use is measured in a separate process for each number of clients.

use crate::process;
use causes::{CommandError, FailureCode};
use data::Dataset;
use engine::Model;
use serde_json::{Value, json};
use simulation::{
    parallel::parallel_map,
    training::{self, ClientShards, LocalWork, SimulationEvent, SimulationSetup, StopSignal, train_locally},
};
use spec::RunSpec;
use std::{
    path::PathBuf,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

/// Run that the simulator benchmark measures.
#[derive(Debug, Clone)]
pub struct SimulationOptions {
    /// Number of simulated clients.
    pub clients: u32,
    /// Fraction of the clients sampled in each round.
    pub fraction: f64,
    /// Number of rounds per simulation.
    pub rounds: u64,
    /// Local epochs per round.
    pub epochs: u32,
    /// Batch size.
    pub batch: u32,
    /// Name of the algorithm, such as `fedavg`.
    pub algorithm: String,
    /// Folder with MNIST or another image data set. Defaults to generated digits.
    pub data: Option<PathBuf>,
    /// Client counts at which to measure peak memory.
    pub memory: Vec<u32>,
    /// Number of clients that train concurrently. Zero means one per core.
    pub threads: usize,
}

/// Number of digits to generate if no data is given. Matches the size of MNIST.
pub const DIGITS: u32 = 60_000;

/// Elapsed seconds and CPU seconds.
type WallAndCpuSeconds = (f64, f64);

impl SimulationOptions {
    /// Returns the run that is measured.
    pub fn spec(&self) -> Result<RunSpec, CommandError> {
        let name = if self.data.is_some() { "data" } else { "digits" };
        let Self { rounds, fraction, epochs, batch, algorithm, .. } = self;
        RunSpec::from_toml(&format!(
            "name='bench'\nrounds={rounds}\nseed=1\n[model]\nkind='mlp'\n[data]\nname='{name}'\n\
             partition={{kind='iid'}}\n[algorithm]\nkind='{algorithm}'\n[local]\nbatch={batch}\nlr=0.05\n\
             epochs={epochs}\n[cohort]\nfraction={fraction:?}\n[evaluation]\nevery=0\n"
        ))
        .map_err(CommandError::usage)
    }
}

/// Measures the simulator on the examples in `train`, and returns the result as a JSON object.
pub fn measure(options: &SimulationOptions, train: &Dataset) -> Result<Value, CommandError> {
    let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = if options.threads == 0 { cores() } else { options.threads };
    let spec = options.spec()?;
    let mut bare = Vec::new();
    let mut whole = Vec::new();
    let mut cohort = 0;
    for _ in 0..3 {
        let (cost, members) = simulated(options, &spec, train, threads)?;
        whole.push(cost);
        cohort = members.first().map_or(0, Vec::len);
        bare.push(time_baseline(options, &spec, train, &members, threads)?);
    }
    let memory =
        options.memory.iter().map(|clients| peak(options, *clients)).collect::<Result<Vec<_>, _>>()?;
    let least = |costs: &[WallAndCpuSeconds], part: fn(&WallAndCpuSeconds) -> f64| {
        costs.iter().map(part).fold(f64::INFINITY, f64::min)
    };
    let bare_s = least(&bare, |c| c.0);
    let whole_s = least(&whole, |c| c.0);
    let bare_cpu = least(&bare, |c| c.1);
    let whole_cpu = least(&whole, |c| c.1);
    let result = json!({
        "clients": options.clients, "cohort": cohort, "rounds": options.rounds, "epochs": options.epochs,
        "threads": threads, "bare_seconds": bare_s, "simulation_seconds": whole_s,
        "bare_cpu_seconds": bare_cpu, "simulation_cpu_seconds": whole_cpu,
        "overhead": whole_s / bare_s - 1.0, "cpu_overhead": whole_cpu / bare_cpu - 1.0,
        "clients_per_second": cohort as f64 * options.rounds as f64 / whole_s,
        "rounds_per_second": options.rounds as f64 / whole_s, "memory": memory,
    });
    Ok(result)
}

/// Runs the simulation, and returns its cost and the cohort of each round.
fn simulated(
    options: &SimulationOptions,
    spec: &RunSpec,
    train: &Dataset,
    threads: usize,
) -> Result<(WallAndCpuSeconds, Vec<Vec<String>>), CommandError> {
    let folder = tempfile::tempdir().map_err(CommandError::internal)?;
    let setup = SimulationSetup {
        spec: spec.clone(),
        clients: options.clients as usize,
        train: train.clone(),
        test: None,
        threads,
        folder: folder.path().to_owned(),
        placement: engine::cuda::Placement::default(),
        checkpoint: Duration::from_secs(5),
        memory: 1 << 30,
        reproducible_noise: false,
        stop: StopSignal::default(),
        own: None,
        answers: None,
    };
    let mut started = None;
    let mut ended = None;
    let mut cohorts = Vec::new();
    training::run(&setup, &mut |notice| match notice {
        // Start timing at the first round, to exclude setup.
        SimulationEvent::Event(proto::event::RunEvent::RoundOpened { cohort, .. }) => {
            started.get_or_insert_with(now);
            cohorts.push(cohort.clone());
        }
        SimulationEvent::Event(proto::event::RunEvent::RoundCommitted { .. }) => ended = Some(now()),
        _ => {}
    })
    .map_err(CommandError::internal)?;
    let cost =
        started.zip(ended).map(|(from, to)| (to.0.saturating_sub(from.0).as_secs_f64(), to.1 - from.1));
    Ok((cost.ok_or_else(|| CommandError::internal("no round was committed"))?, cohorts))
}

/// Returns the time elapsed since the first call, and the CPU seconds used by this process.
fn now() -> (Duration, f64) {
    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    let start = *START.get_or_init(Instant::now);
    (start.elapsed(), process::cpu_seconds(std::process::id()).unwrap_or(0.0))
}

/// Times only the local training of the given cohorts, as a baseline.
///
/// Each round starts from the weights of the previous round's first client. Reusing the initial weights would
/// bias the result: they produce more zeros after ReLU than trained weights, which makes steps cheaper.
fn time_baseline(
    options: &SimulationOptions,
    spec: &RunSpec,
    train: &Dataset,
    cohorts: &[Vec<String>],
    threads: usize,
) -> Result<WallAndCpuSeconds, CommandError> {
    let division = spec.data.partition.clone().unwrap_or(spec::PartitionSpec::Iid {});
    let shares = ClientShards::divide(train, &division, options.clients as usize, spec.seed)
        .map_err(CommandError::internal)?;
    let model = Model::new(&spec.model, train.info()).map_err(CommandError::internal)?;
    let spec = Arc::new(spec.clone());
    let mut w = Arc::new(model.initial_weights(spec.seed));
    let number = |name: &String| name.strip_prefix(training::CLIENT)?.parse::<usize>().ok()?.checked_sub(1);
    let started = now();
    for (round, cohort) in cohorts.iter().enumerate() {
        let clients: Vec<usize> = cohort.iter().filter_map(number).collect();
        let runs = parallel_map(threads, clients.len(), |at| {
            let examples = shares.shard(clients[at]);
            let work = LocalWork { spec: &spec, model: &model, examples: &examples, w: &w };
            train_locally(&work, clients[at], round as u64).map(|result| (at == 0).then_some(result.run.end))
        });
        let ends: Vec<_> = runs.into_iter().collect::<Result<_, _>>().map_err(CommandError::internal)?;
        w = ends.into_iter().flatten().next().map_or(w, Arc::new);
    }
    let ended = now();
    Ok((ended.0.saturating_sub(started.0).as_secs_f64(), ended.1 - started.1))
}

/// Measures the peak memory of a simulation with `clients` clients in a subprocess. The cohort size stays
/// fixed.
fn peak(options: &SimulationOptions, clients: u32) -> Result<Value, CommandError> {
    let folder = tempfile::tempdir().map_err(CommandError::internal)?;
    let file = folder.path().join("run.toml");
    let mut spec = options.spec()?;
    spec.cohort.fraction = None;
    spec.cohort.size = Some((f64::from(options.clients) * options.fraction).round().max(1.0) as usize);
    let text = toml::to_string(&spec).map_err(CommandError::internal)?;
    std::fs::write(&file, text).map_err(|error| {
        CommandError::new(FailureCode::Create, format!("cannot write {}: {error}", file.display()))
    })?;
    let program = std::env::current_exe().map_err(CommandError::internal)?;
    let mut command = Command::new(program);
    command.arg("simulate").arg(&file).args(["--json", "--clients", &clients.to_string()]);
    command.args(["--examples", &DIGITS.to_string(), "--threads", &options.threads.to_string()]);
    command.arg("--out").arg(folder.path().join("out"));
    if let Some(data) = &options.data {
        command.arg("--data").arg(data);
    }
    let done = command.output().map_err(CommandError::internal)?;
    if !done.status.success() {
        let text = String::from_utf8_lossy(&done.stderr).into_owned();
        return Err(CommandError::new(FailureCode::Failed, format!("{clients} clients: {text}")));
    }
    let summary: Value = serde_json::from_slice(&done.stdout).map_err(CommandError::internal)?;
    Ok(json!({"clients": clients, "peak_bytes": summary["peak_bytes"]}))
}
