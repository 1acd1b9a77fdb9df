//! `starling simulate`: runs one simulation or a sweep with up to a hundred thousand virtual clients in this
//! process. It uses the same state machines and engine as the daemons.

mod analysis;
mod code;
mod defaults;
mod forget;
mod host;
mod html_report;
mod list;
mod other_model;
mod peers;
mod report;

use crate::{
    inputs::{missing_data, read_options::ReadOptionArgs},
    models::provider::ProviderSourceArgs,
    privacy::warn_if_run_delta_too_large,
    terminal::{output, summary as result},
};
use causes::{CommandError, FailureCode};
use engine::cuda::{Placement, Precision};
use report::report;
use simulation::experiments::{
    compare,
    custom_algorithm::CustomAlgorithmLoader,
    sweep::{self, DataArg, DeviceArg, Seeds, SelectedDevices, Sweep, SweepAxis, SweepOptions, Trial},
};
use spec::plan::{RunPlan, Target};
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

/// The output folder without `--out`.
pub(super) const DEFAULT_FOLDER: &str = "starling-simulation";
/// The fewest clients that train concurrently on each GPU by default. Their threads mostly sleep, so they need no cores.
const CLIENTS_PER_GPU: usize = 10;

/// Simulates federated training in one process, or sweeps over settings and seeds.
///
/// FILE is a run file (see deploy/samples/run.toml) with two optional extra sections. [simulation] sets
/// `clients` and `seeds`. [sweep] gives a list of values for each key path to vary, and `settings`, a list of
/// labelled tables that override the file. Each combination of settings and seed is one trial. Every setting
/// runs with its first seed before any runs with the next.
///
/// Without `data.partition`, each table in --data is a site, and other data are split evenly at random. A single trial
/// also writes report.html to --out.
///
/// Results are bit-identical on any number of threads. They also match a real federation with the same seed,
/// cohort and partition whose workers are named worker-1, worker-2 and so on, except for the secret noise of
/// private runs.
///
/// Repeating a command resumes interrupted trials and skips finished ones. Any number of processes, even on
/// different machines, can run the same command on one output folder, and each takes the next free trial.
/// Failed trials are listed at the end and retried once by the next command.
///
/// With `mode = "decentralised"`, the clients are the peers of `[topology]`, and their models match those of
/// real synchronous peers. Accuracy is then the mean over the peers' models.
///
/// With `[analysis]`, each table in --data is a site, unless --clients splits the rows at random. The result is
/// printed, and written to --out as report.json, report.csv, table1.csv, models.csv, report.svg and model.json.
///
/// JSON fields (one object per trial): the same as the trial's summary.json, and comparison and other_model with --compare. `seconds` excludes the `resumed`
/// rounds. For a trial that finished earlier, `resumed` is "finished" and `resumed_rounds` holds that number.
/// With --list: number, point (the trial's name), state (waiting, running, interrupted, failed or finished),
/// round, rounds, folder. With --unlearn: client, method, rows (model, held_out, others, client, membership,
/// sd), forgotten, warnings, subspace_noise (epsilon, delta, secret), seeds (seed, rows, stopped with step, reason
/// and detail, forgotten, model_file).
/// For an analysis: name, point, rounds, seconds, epsilon, report, folder, summary, comparison, other_model.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct SimulateArgs {
    /// Run file (TOML)
    file: PathBuf,
    /// Sets a key path, e.g. local.lr=0.1; several values, e.g. algorithm.kind=fedavg,scaffold, make a sweep
    #[arg(long = "set", value_name = "KEY=VALUE,…")]
    sets: Vec<SweepAxis>,
    /// Seeds: 0..3 (0, 1 and 2) or 0,4,7; several make a sweep
    #[arg(long, value_name = "SEEDS")]
    seeds: Option<Seeds>,
    /// Number of simulated sites [default: `simulation.clients`, or one for each table in --data, or 3]
    #[arg(long, visible_alias = "sites", alias = "workers", value_name = "N")]
    clients: Option<usize>,
    /// Data file or folder, or NAME=PATH for each data set of a sweep; not needed for synthetic digits
    #[arg(long, value_name = "PATH")]
    data: Vec<DataArg>,
    #[command(flatten)]
    reading: ReadOptionArgs,
    /// Applies the preset `consortium` at every site of an analysis, as it is or with a key such as counts=site; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    policy: Vec<String>,
    /// Folder with a custom model's code, as for `run submit`; each file or folder in --data is then a site
    #[arg(long, value_name = "DIR", conflicts_with_all = ["model", "processes", "client"])]
    code: Option<PathBuf>,
    /// Sets a Flower project's `node_config` at every site of --code, or at SITE; {data} stands for the site's data
    #[arg(long, value_name = "[SITE:]KEY=VALUE", requires = "code")]
    node_config: Vec<code::NodeSetting>,
    /// Safetensors file with the initial weights for --code
    #[arg(long, value_name = "FILE", requires = "code")]
    weights: Option<PathBuf>,
    #[arg(skip)]
    packed: std::sync::OnceLock<Box<code::SimulatedCode>>,
    /// Command that trains a custom model, e.g. "python client.py"
    #[arg(long, value_name = "COMMAND")]
    model: Option<String>,
    /// Number of --model processes, on which clients train concurrently [default: 1, or one for each GPU if the model keeps no state]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    processes: Option<u16>,
    /// Number of synthetic digits to train on
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(10..=10_000_000))]
    examples: u32,
    /// Number of clients to train concurrently, and of evaluation threads; 0 uses one per core, and at least 10 for each GPU of a built-in model
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Training device: auto (all GPUs if there are any, otherwise the CPU), cpu, cuda (all GPUs) or cuda:N (one GPU)
    #[arg(long, value_name = "DEVICE", default_value_t = DeviceArg::default())]
    device: DeviceArg,
    #[arg(skip)]
    selected: std::sync::OnceLock<Box<SelectedDevices>>,
    /// Precision of matrix products on a GPU: f32, tf32 or bf16
    #[arg(long, value_name = "PRECISION", default_value_t = Precision::F32)]
    precision: Precision,
    /// Number of trials to run concurrently, sharing the threads and GPUs equally; does not affect results
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    parallel: u16,
    /// Stops between two rounds after this many seconds, with exit code 75; repeat the command to resume
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    time_limit: Option<Duration>,
    /// Output folder; a sweep creates one subfolder per trial
    #[arg(long, value_name = "DIR", default_value = DEFAULT_FOLDER)]
    out: PathBuf,
    /// Minimum interval between checkpoints in seconds; 0 saves every round
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    checkpoint: u64,
    /// Memory limit for client state in MB; the rest is kept on disk [default: a quarter of the memory]
    #[arg(long, value_name = "MB")]
    state_memory: Option<u64>,
    /// Derives the noise of private runs from the seed; for tests only, because it provides no privacy
    #[arg(long)]
    reproducible_noise: bool,
    /// Runs only this trial, by its number or name in --list; can be repeated
    #[arg(long, value_name = "POINT")]
    only: Vec<String>,
    /// Lists the trials and their state without running any
    #[arg(long, conflicts_with = "client")]
    list: bool,
    /// Also trains each client alone and one model on all rows, and compares them on each client's held-out rows; with
    /// `data.held_out`, cross-validates a small table, and also scores the other model of `init run`
    #[arg(long, conflicts_with_all = ["client", "list"])]
    compare: bool,
    #[command(flatten)]
    strict: result::StrictArgs,
    #[command(flatten)]
    asked: ProviderSourceArgs,
    #[command(flatten)]
    forget: forget::UnlearningArgs,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl SimulateArgs {
    fn threads(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        if self.threads == 0 { cores() } else { self.threads }
    }

    fn state_memory_mb(&self) -> u64 {
        /// The default on a machine whose memory is unknown.
        const FALLBACK_MB: u64 = 1024;
        let quarter = || platform::system::memory_limit().map_or(FALLBACK_MB, |bytes| bytes / 4 / 1_000_000);
        self.state_memory.unwrap_or_else(quarter)
    }

    /// Selects the devices, and opens them if a trial has a built-in model.
    fn open_devices(&self, sweep: &Sweep) -> Result<Placement, CommandError> {
        let selected = SelectedDevices::new(self.device, self.precision, output::note)?;
        let is_built_in = sweep.points.iter().any(|point| point.spec.external().is_none());
        let placement = if is_built_in { selected.open(output::note)? } else { Placement::default() };
        let _ = self.selected.set(Box::new(selected));
        if let Some(device) = placement.label().filter(|_| !self.json) {
            output::note(match placement.each().len() {
                1 => format!("clients train on {device}"),
                count => format!("clients train on {count} GPUs: {device}"),
            });
        }
        Ok(placement)
    }

    fn options(&self, placement: Placement) -> Result<SweepOptions, CommandError> {
        let gpus = if placement.device.is_some() && self.threads == 0 { placement.each().len() } else { 0 };
        Ok(SweepOptions {
            data: self.data.clone(),
            table_keys: self.reading.keys()?,
            examples: self.examples,
            model: self.model.clone(),
            processes: self.processes.unwrap_or(0),
            threads: self.threads().max(gpus * CLIENTS_PER_GPU),
            placement,
            parallel: self.parallel,
            time_limit: self.time_limit,
            out: self.out.clone(),
            // The sites keep their optimisers' state for the last two rounds only.
            checkpoint: if self.code.is_some() { 0 } else { self.checkpoint },
            state_memory: self.state_memory_mb(),
            reproducible_noise: self.reproducible_noise,
            only: self.only.clone(),
            quiet: self.json,
            notify: output::note,
            progress: host::progress_bar,
        })
    }
}

/// Parses a number of seconds, which may be fractional.
fn seconds(text: &str) -> Result<Duration, &'static str> {
    let number = text.parse::<f64>().ok().filter(|number| *number >= 0.0);
    let number = number.ok_or("expected a number of seconds, such as 3600 or 0.5")?;
    Ok(Duration::try_from_secs_f64(number).unwrap_or(Duration::MAX))
}

/// Prints each warning and note of the trials' plans once.
fn report_plans(sweep: &Sweep) -> Result<(), CommandError> {
    let mut counts = BTreeMap::<String, usize>::new();
    for trial in &sweep.points {
        let plan =
            RunPlan::from_validated(trial.spec.clone(), Target::Simulator).map_err(CommandError::usage)?;
        let unused = plan.warnings().into_iter().map(|unused| format!("warning: {unused}"));
        let direction = plan
            .spec()
            .evaluation
            .best
            .iter()
            .filter_map(algorithms::evaluation::BestMetric::direction_warning);
        let unused = unused.chain(direction.map(|text| format!("warning: {text}")));
        let unused = unused.chain(trial.defaults.note());
        for message in unused.chain(plan.weighting_note().map(|note| format!("note: {note}"))) {
            *counts.entry(message).or_default() += 1;
        }
    }
    let trials = sweep.points.len();
    for (message, count) in counts {
        let scope = if count < trials { format!(" (in {count} of {trials} trials)") } else { String::new() };
        output::note(format!("{message}{scope}"));
    }
    Ok(())
}

/// Gives the warning that a worker with the same reading options would log.
fn warn_about_hidden_variables(args: &SimulateArgs) -> Result<(), CommandError> {
    let keys = args.reading.keys()?;
    // Only `use` hides variables, and detecting a large folder takes time.
    if keys.only.is_empty() {
        return Ok(());
    }
    for given in &args.data {
        // Loading reports data that cannot be detected.
        if let Ok((name, source)) = data::detect(given.path())
            && let Some(warning) =
                missing_data::hidden_variables(given.name().unwrap_or(&name), &source.with_keys(&keys))
        {
            output::note(format!("warning: {warning}"));
        }
    }
    Ok(())
}

/// Runs `starling simulate`.
pub(crate) fn main(args: &SimulateArgs) -> Result<(), CommandError> {
    simulate(args).map_err(|mut error| {
        // A skipped site can be the reason for too few clients, rows or columns.
        if matches!(
            error.code,
            FailureCode::Data | FailureCode::NotFound | FailureCode::Failed | FailureCode::Usage
        ) && args.code.is_none()
        {
            let sources = args.data.iter().filter_map(|given| data::detect(given.path()).ok());
            for note in sources.flat_map(|(_, source)| data::table::skipped_files(&source)) {
                error.message.extend(["\nnote: ", &spec::escape_control_characters(note.text())]);
            }
        }
        error
    })
}

fn simulate(args: &SimulateArgs) -> Result<(), CommandError> {
    let mut names = std::collections::BTreeSet::new();
    if let Some(second) = args.data.iter().find(|data| !names.insert(data.name())) {
        return Err(CommandError::usage(format!(
            "--data {}: a data set has one path; put one table per site in a folder, and give that folder",
            second.path().display()
        )));
    }
    let text = crate::inputs::run_file::inline_analysis_model(
        &args.file,
        crate::inputs::run_file::read_without_members(&args.file)?,
    )?;
    let mut rules = CustomAlgorithmLoader::for_run_file(&args.file);
    let (sets, clients) = defaults::split(args, &text)?;
    let sites = code::find_sites(args, &text)?;
    let clients = sites.as_ref().map(Vec::len).or(clients);
    defaults::warn_about_inherited_rate(args, &text);
    let mut sweep = Sweep::read(&text, &sets, args.seeds.as_ref(), clients, &mut rules)
        .map_err(|problem| CommandError::usage(format!("{}: {problem}", args.file.display())))?;
    report_plans(&sweep)?;
    warn_about_hidden_variables(args)?;
    if let Some((folder, sites)) = args.code.as_ref().zip(sites).filter(|_| !args.list) {
        let _ = args.packed.set(Box::new(code::SimulatedCode::new(folder, sites, args, &sweep)?));
    }
    if sweep.points.iter().any(|point| point.spec.pipeline().is_analysis()) {
        return analysis::main(args, &sweep);
    }
    if !args.policy.is_empty() {
        return Err(CommandError::usage("--policy applies only to an analysis; leave it out"));
    }
    sweep.resolve_partition_files(&args.file);
    if args.list {
        return list::main(args, &sweep);
    }
    crate::runtime::log::print_update_warnings()?;
    let placement = args.open_devices(&sweep)?;
    if let Some(Trial { spec, clients, .. }) = sweep.points.first() {
        warn_if_run_delta_too_large(spec, clients.map(|clients| clients as u64));
        if let Some(warning) = spec.measured_schema_warning() {
            output::note(format!("warning: {warning}"));
        }
    }
    let options = args.options(placement)?;
    if let Some(client) = &args.forget.client {
        return forget::main(client, args, &sweep, &options);
    }
    let many = sweep.points.len() > 1;
    let mut strictness = Ok(());
    let outcome = sweep::run(&sweep, &options, args, &mut |summary| {
        strictness = strictness.clone().and(args.strict.check(result::from_object(summary).as_ref()));
        let page =
            if many { None } else { html_report::for_training(&sweep.points[0].spec, summary, &args.out) };
        report(summary, args.json, many)?;
        if let Some(page) = page.filter(|_| !args.json) {
            output::line(format!("report: {}", page.display()))?;
        }
        Ok(())
    });
    // With overrides, the file's line may not be the one that gave the value.
    let is_as_written = args.sets.is_empty() && !many;
    let outcome = outcome.map_err(|error| {
        if is_as_written { crate::inputs::run_file::locate(&args.file, error) } else { error }
    })?;
    let done = outcome.folders.len();
    if many && done > 0 {
        let compared = compare::Comparison::read(&outcome.folders, output::note)?;
        let plot = args.out.join("comparison.svg");
        // Runs without evaluation have nothing to plot.
        let drawn = compare::svg(&compared, compare::AccuracyCurve::HeldOut, None)
            .and_then(|picture| output::write_file(&plot, true, &[picture.as_bytes()]))
            .map(|()| format!("\n\n{}", plot.display()));
        if !args.json {
            let question = compare::ComparisonOptions::default();
            let table = compared.report(&question)?.table().plain();
            output::line(format!("\n{table}{}", drawn.unwrap_or_default()))?;
        }
    }
    if outcome.elsewhere > 0 {
        let text = match outcome.elsewhere {
            1 => "1 trial runs in another process: `--list` shows it".to_owned(),
            more => format!("{more} trials run in other processes: `--list` shows them"),
        };
        output::note(text);
    }
    sweep::check_complete(&outcome)?;
    strictness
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
