//! `starling simulate`: hundreds to a hundred thousand virtual clients in this process, one run or a
//! sweep, with the machines and the engine that daemons have.

mod forget;
mod host;
mod list;
mod peers;
mod report;

use crate::{
    exit::{Code, Failure},
    output,
    privacy::warn_of_run,
    provider::AskedArgs,
    reading::Reading,
};
use engine::cuda::{Choice, Placement, Precision};
use experiments::{
    compare,
    rule::OwnRules,
    sweep::{self, DataArg, Point, Seeds, Set, Sweep, SweepOptions},
};
use report::report;
use std::{path::PathBuf, time::Duration};

/// Trains with virtual clients in this process; sweeps over settings and seeds.
///
/// FILE is a run file (deploy/samples/run.toml explains its keys) that may also have [simulation] with
/// `clients` and `seeds`, and [sweep] with a list of values for each key path to be varied, and `settings`, a list
/// of tables that are laid over the file (with a `label`). Every setting is run with its first seed before any
/// is run with another. Results are the
/// same bytes on any number of threads, and those of a real federation with workers called worker-1, worker-2,
/// …, the same seed, cohort and shares (private runs: but for their noise, which is secret). What was
/// interrupted goes on when the same command is given again; finished points of a sweep are skipped. Any number of
/// processes, also on several machines, may run the same command on one folder: each takes the next free point. One that
/// fails is named at the end, and the next command tries it once more. With
/// `mode = "decentralised"` the clients are the peers of `[topology]`, with the models of real ones that wait for
/// each other; accuracy is then the mean over the peers' own models. JSON: one object a line for each point, as in
/// its summary.json; `seconds` leaves out the `resumed` rounds. Of a point that was finished earlier `resumed` is
/// "finished", and `resumed_rounds` has that number.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The run file (TOML)
    file: PathBuf,
    /// Sets a key path, e.g. local.lr=0.1; several values, e.g. algorithm.kind=fedavg,scaffold, make a sweep
    #[arg(long = "set", value_name = "KEY=VALUE,…")]
    sets: Vec<Set>,
    /// Seeds: 0..3 (0, 1 and 2) or 0,4,7; several make a sweep
    #[arg(long, value_name = "SEEDS")]
    seeds: Option<Seeds>,
    /// Virtual clients [default: `clients` of [simulation], else as many as the data name]
    #[arg(long, alias = "workers", value_name = "N")]
    clients: Option<usize>,
    /// A folder or file with the data, or NAME=PATH for each data set of a sweep; digits need none
    #[arg(long, value_name = "PATH")]
    data: Vec<DataArg>,
    #[command(flatten)]
    reading: Reading,
    /// Program that answers for a model of one's own, e.g. "python client.py"
    #[arg(long, value_name = "COMMAND")]
    model: Option<String>,
    /// Processes of that program; clients train side by side on them
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    processes: u16,
    /// Procedural digits to train on
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(10..=10_000_000))]
    examples: u32,
    /// Clients that run side by side, and threads that evaluate beside them; 0: one for each core
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Where clients train: auto (a GPU where one can be used, else the CPU), cpu, cuda or cuda:N
    #[arg(long, value_name = "DEVICE", default_value_t = Choice::Auto)]
    device: Choice,
    /// On a GPU, what products are computed in: f32, tf32 or bf16
    #[arg(long, value_name = "PRECISION", default_value_t = Precision::F32)]
    precision: Precision,
    /// Points of a sweep that run side by side, each on an equal part of the threads; results do not depend on it
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    parallel: u16,
    /// Stops after so many seconds, between two rounds (exit code 75); the same command goes on from there
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    time_limit: Option<Duration>,
    /// Folder for what is written; a sweep has a folder in it for each point
    #[arg(long, value_name = "DIR", default_value = "starling-simulation")]
    out: PathBuf,
    /// Least seconds between two checkpoints, from which an interrupted simulation goes on; 0: every round
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    checkpoint: u64,
    /// Client state that may stay in memory, in MB; the rest is kept in files
    #[arg(long, value_name = "MB", default_value_t = 1024)]
    state_memory: u64,
    /// Derives the noise of private runs from the seed, for tests: it protects nobody
    #[arg(long)]
    reproducible_noise: bool,
    /// Runs only this point of a sweep, by its number or name in --list; may be repeated
    #[arg(long, value_name = "POINT")]
    only: Vec<String>,
    /// Lists the points with their state, and runs none. JSON: an object a line with number, point, state (waiting, running,
    /// interrupted, failed or finished), round, rounds and folder
    #[arg(long, conflicts_with = "client")]
    list: bool,
    #[command(flatten)]
    asked: AskedArgs,
    #[command(flatten)]
    forget: forget::Asked,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl Args {
    fn threads(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        if self.threads == 0 { cores() } else { self.threads }
    }

    fn options(&self, placement: Placement) -> Result<SweepOptions, Failure> {
        Ok(SweepOptions {
            data: self.data.clone(),
            table_keys: self.reading.keys()?,
            examples: self.examples,
            model: self.model.clone(),
            processes: self.processes,
            threads: self.threads(),
            placement,
            parallel: self.parallel,
            time_limit: self.time_limit,
            out: self.out.clone(),
            checkpoint: self.checkpoint,
            state_memory: self.state_memory,
            reproducible_noise: self.reproducible_noise,
            only: self.only.clone(),
            quiet: self.json,
            notify: output::note,
            progress: host::progress_bar,
        })
    }
}

/// Reads a number of seconds, which need not be whole.
fn seconds(text: &str) -> Result<Duration, &'static str> {
    let number = text.parse::<f64>().ok().filter(|number| *number >= 0.0);
    let number = number.ok_or("expected a number of seconds, such as 3600 or 0.5")?;
    Ok(Duration::try_from_secs_f64(number).unwrap_or(Duration::MAX))
}

/// Runs every point.
pub(crate) fn main(args: &Args) -> Result<(), Failure> {
    let text = output::read_settings(&args.file)?;
    let mut rules = OwnRules::beside(&args.file);
    let mut sweep = Sweep::read(&text, &args.sets, args.seeds.as_ref(), args.clients, &mut rules)
        .map_err(|problem| Failure::usage(format!("{}: {problem}", args.file.display())))?;
    sweep.look_beside(&args.file);
    if args.list {
        return list::main(args, &sweep);
    }
    let placement = Placement::open(args.device, args.precision)
        .map_err(|reason| Failure::new(Code::NotFound, format!("--device {}: {reason}", args.device)))?;
    if let Some(device) = placement.label().filter(|_| !args.json) {
        output::note(format!("clients train on {device}"));
    }
    if sweep.points.iter().any(|point| point.has_narrow_sums) {
        output::note(
            "warning: sums have 64 bits here: `secure.bits` and `secure.range` hold in a real federation alone",
        );
    }
    if let Some(Point { spec, clients, .. }) = sweep.points.first() {
        warn_of_run(spec, clients.map(|clients| clients as u64));
        if let Some(warning) = spec.measured_schema_warning() {
            output::note(format!("warning: {warning}"));
        }
    }
    let options = args.options(placement)?;
    if let Some(client) = &args.forget.client {
        return forget::main(client, args, &sweep, &options);
    }
    let many = sweep.points.len() > 1;
    let outcome = sweep::run(&sweep, &options, args, &mut |summary| Ok(report(summary, args.json, many)?))?;
    let done = outcome.folders.len();
    if many && done > 0 {
        let compared = compare::Comparison::read(&outcome.folders, output::note)?;
        let plot = args.out.join("comparison.svg");
        // Runs that are not evaluated have nothing to draw.
        let drawn = compare::svg(&compared, compare::AccuracyCurve::HeldOut, None)
            .map_err(Failure::from)
            .and_then(|picture| output::write_file(&plot, true, &[picture.as_bytes()]))
            .map(|()| format!("\n\n{}", plot.display()));
        if !args.json {
            let question = compare::Question::default();
            let table = compared.report(&question)?.sheet().plain();
            output::line(format!("\n{table}{}", drawn.unwrap_or_default()))?;
        }
    }
    if outcome.elsewhere > 0 {
        let text = match outcome.elsewhere {
            1 => "1 point runs in another process: `--list` shows it".to_owned(),
            more => format!("{more} points run in other processes: `--list` shows them"),
        };
        output::note(text);
    }
    Ok(sweep::whole(&outcome)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_limit_is_any_number_of_seconds() {
        for (text, want) in [
            ("0", Some(Duration::ZERO)),
            ("0.5", Some(Duration::from_millis(500))),
            ("3600", Some(Duration::from_hours(1))),
            ("1e30", Some(Duration::MAX)),
            ("-1", None),
            ("nan", None),
            ("2h", None),
        ] {
            assert_eq!(seconds(text).ok(), want, "{text}");
        }
    }
}
