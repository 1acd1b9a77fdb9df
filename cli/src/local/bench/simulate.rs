//! `starling bench simulate`: arguments and output of the simulator benchmark.

use crate::{table, terminal::output};
use benchmarks::simulate::{self, DIGITS, SimulationOptions};
use causes::CommandError;
use serde_json::Value;
use simulation::experiments::sweep::{DataArg, DatasetCache};

/// Measures the simulator's throughput and its overhead over bare training steps.
///
/// Trains an MLP (200, 200) with FedAvg on an IID partition. Bare local training of every cohort and a
/// simulation of the same rounds, without evaluation, alternate three times on the same threads. Peak memory
/// is then measured with one process per simulation.
///
/// JSON fields: clients, cohort, rounds, epochs, threads, bare_seconds and simulation_seconds (best of
/// three), bare_cpu_seconds, simulation_cpu_seconds, overhead and cpu_overhead (fractions),
/// clients_per_second, rounds_per_second, memory (a list of objects with clients and peak_bytes).
#[derive(Debug, clap::Args)]
pub(crate) struct BenchSimulateArgs {
    /// Number of virtual clients
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    clients: u32,
    /// Fraction of the clients sampled per round
    #[arg(long, default_value_t = 0.1)]
    fraction: f64,
    /// Rounds per simulation
    #[arg(long, value_name = "R", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Local epochs per round
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    epochs: u32,
    /// Batch size
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    batch: u32,
    /// Algorithm (see `starling algorithm list`)
    #[arg(long, value_name = "KIND", default_value = "fedavg")]
    algorithm: String,
    /// Folder with MNIST or another image data set [default: synthetic digits]
    #[arg(long, value_name = "PATH")]
    data: Option<DataArg>,
    /// Client counts at which to measure peak memory
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [100_u32, 1_000, 10_000])]
    memory: Vec<u32>,
    /// Clients to train concurrently; 0 uses one per core
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchSimulateArgs {
    fn options(&self) -> SimulationOptions {
        SimulationOptions {
            clients: self.clients,
            fraction: self.fraction,
            rounds: self.rounds,
            epochs: self.epochs,
            batch: self.batch,
            algorithm: self.algorithm.clone(),
            data: self.data.as_ref().map(|data| data.path().to_owned()),
            memory: self.memory.clone(),
            threads: self.threads,
        }
    }
}

/// Runs the benchmark and prints the results.
pub(super) fn measure(args: &BenchSimulateArgs) -> Result<(), CommandError> {
    let options = args.options();
    let places: Vec<DataArg> = args.data.iter().cloned().collect();
    let train = DatasetCache::new(&places, DIGITS, data::TableOptions::default(), output::note)
        .load(&options.spec()?)?
        .train;
    let result = simulate::measure(&options, &train)?;
    if args.json { output::line(result) } else { output::line(text(&result)) }
}

fn text(result: &Value) -> String {
    let number = |key: &str| result[key].as_f64().unwrap_or(f64::NAN);
    let percent = |key: &str| table::percent(number(key));
    let cost = |what: &str| {
        let wall = format!("{what}_seconds");
        let cpu = format!("{what}_cpu_seconds");
        format!("{:.2} s, {:.2} processor seconds", number(&wall), number(&cpu))
    };
    let pairs = [
        (
            "clients",
            format!("{} in each of {} rounds, of {}", result["cohort"], result["rounds"], result["clients"]),
        ),
        ("bare steps", cost("bare")),
        ("simulation", cost("simulation")),
        ("overhead", format!("{} (processor time: {})", percent("overhead"), percent("cpu_overhead"))),
        (
            "speed",
            format!(
                "{:.0} clients/s, {:.2} rounds/s",
                number("clients_per_second"),
                number("rounds_per_second")
            ),
        ),
    ];
    let memory = result["memory"].as_array().into_iter().flatten();
    let rows: Vec<Vec<String>> = memory
        .map(|row| vec![row["clients"].to_string(), table::bytes(row["peak_bytes"].as_u64().unwrap_or(0))])
        .collect();
    format!("{}\n\n{}", table::pairs(&pairs), table::table(&["clients", "peak memory"], &rows))
}
