//! `starling demo`: trains a model with a complete federation on this machine.
//!
//! The demo starts the same processes as a production deployment. Their configuration files stay in the
//! output folder as examples.

mod decentralised;
mod folder;
mod plan;

use super::fleet::{self, Fleet};
use crate::{
    client::{CoordinatorTarget, OperatorConnection},
    describe, events,
    inputs::read_options::ReadOptionArgs,
    plot,
    run::{self, RunNotice},
    runtime::lifecycle,
    table,
    terminal::{output, progress::ProgressDisplay},
};
use causes::CommandError;
use data::Split;
use page::single_class::single_class_warning;
pub(crate) use plan::{DemoDefaults, defaults};
use plan::{DemoPlan, PartitionArg};
use proto::event::{RoundMetrics, RunEvent};
use serde_json::json;
use simulation::experiments::by_class::constant_prediction;
use spec::{DataSpec, schema::Schema};
use std::{path::PathBuf, time::Instant};

/// Maximum number of rounds in the final table.
const SHOWN: usize = 20;

/// Trains a model with a complete federation on this machine.
///
/// Starts a coordinator and N workers, or N peers without a coordinator, as real processes and shows their
/// progress. Writes the model, metrics, a plot and logs to a folder. Ctrl-C stops all processes. Without
/// --data, the demo trains on synthetic digits and needs no files.
///
/// JSON fields: run, data, model, algorithm, workers, rounds, accuracy, loss, eval_metrics, seconds,
/// bytes_down, bytes_up, model_digest, model_file, metrics_file, plot_file, logs. A decentralised demo
/// replaces workers, eval_metrics, bytes_down, bytes_up and plot_file with mode, topology, peers,
/// bytes_sent_by_first, mass, consensus_distance and consensus_predicted.
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "the fields are command-line flags")]
pub(crate) struct DemoArgs {
    /// How models are aggregated
    #[arg(long, value_enum, default_value_t = ModeArg::Federated)]
    pub(crate) mode: ModeArg,
    /// Number of workers or peers
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) workers: u16,
    /// Number of rounds [default: depends on the data]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) rounds: Option<u64>,
    /// File or folder with MNIST, CIFAR-10, CIFAR-100, images, a table or text
    #[arg(long, value_name = "PATH")]
    pub(crate) data: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) reading: ReadOptionArgs,
    /// Number of synthetic digits to train on
    #[arg(long, value_name = "N", default_value_t = 10_000, conflicts_with = "data",
          value_parser = clap::value_parser!(u32).range(10..=1_000_000))]
    pub(crate) examples: u32,
    /// Model: linear, mlp, lenet, cnn, resnet18-gn, char-lstm or char-gpt [default: depends on the data]
    #[arg(long, value_name = "KIND")]
    pub(crate) model: Option<String>,
    /// Algorithm, e.g. fedavg, fedprox or scaffold; in decentralised mode e.g. sgp, dfedavg or dfedsam
    /// [default: fedavg or sgp]
    #[arg(long, value_name = "KIND")]
    pub(crate) algorithm: Option<String>,
    /// Topology in decentralised mode (see `starling topology list`) [default: an exponential graph, or
    /// base-graph if the algorithm needs an undirected graph]
    #[arg(long, value_name = "KIND")]
    pub(crate) topology: Option<String>,
    /// Dirichlet concentration for a non-IID partition by label; smaller values are more heterogeneous
    #[arg(long, value_name = "A", conflicts_with = "partition")]
    pub(crate) alpha: Option<f64>,
    /// Data partition: iid, natural, dirichlet:ALPHA, pathological:CLASSES or size:EXPONENT [default:
    /// iid for tables, dirichlet:0.5 for images, natural for text]
    #[arg(long, value_name = "KIND")]
    pub(crate) partition: Option<PartitionArg>,
    /// Local epochs per round
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) epochs: Option<u32>,
    /// Learning rate
    #[arg(long)]
    pub(crate) lr: Option<f32>,
    /// Batch size
    #[arg(long, value_name = "N")]
    pub(crate) batch: Option<usize>,
    /// Random seed; the same seed produces the same model
    #[arg(long, default_value_t = 0)]
    pub(crate) seed: u64,
    /// Output folder; a folder from an earlier demo is reused
    #[arg(long, value_name = "DIR", default_value = "starling-demo")]
    pub(crate) out: PathBuf,
    /// Prints JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

/// How a demo aggregates models.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ModeArg {
    /// A coordinator aggregates the workers' updates
    Federated,
    /// Peers average with their neighbours, without a coordinator
    Decentralised,
}

/// Results of a finished demo.
struct DemoResult {
    run: String,
    metrics: Vec<RoundMetrics>,
    exported: serde_json::Value,
    seconds: f64,
}

/// Runs the demo.
pub(crate) fn main(args: &DemoArgs) -> Result<(), CommandError> {
    if args.mode == ModeArg::Federated && args.topology.is_some() {
        return Err(CommandError::usage("--topology requires --mode decentralised"));
    }
    let planned = plan::plan(args)?;
    let folder = folder::DemoFolder::open(&args.out)?;
    if args.mode == ModeArg::Decentralised {
        decentralised::main(args, &planned, &folder)?;
    } else {
        lifecycle::runtime()?.block_on(demo(args, &planned, &folder))?;
    }
    if let Some(class) = only_predicted_class(&planned, &folder) {
        output::note(single_class_warning(&class));
    }
    Ok(())
}

/// Returns the class that the exported model predicts for all held-out examples, if there is one.
fn only_predicted_class(planned: &DemoPlan, folder: &folder::DemoFolder) -> Option<String> {
    let path = folder.path("model.safetensors");
    let model = std::fs::read(&path).ok()?;
    let schema = prediction::network::schema_of(&path, &model).ok()?;
    let names = schema.as_ref().map_or_default(Schema::classes);
    let held_out = planned
        .data
        .1
        .for_run(&planned.spec, None)
        .ok()?
        .load_as(&DataSpec { schema, ..planned.spec.data.clone() }, Split::Test)
        .ok()?;
    constant_prediction(&planned.spec.model, &model, &held_out, &names)
}

async fn demo(args: &DemoArgs, planned: &DemoPlan, folder: &folder::DemoFolder) -> Result<(), CommandError> {
    let spec = planned.to_toml()?;
    output::write_file(&folder.path("run.toml"), true, &[spec.as_bytes()])?;
    let plan = fleet::FleetPlan {
        folder: folder.root().to_owned(),
        workers: usize::from(args.workers),
        data: planned.data.clone(),
        tls: true,
    };
    if !args.json {
        output::line(planned.describe(args.workers, "workers"))?;
    }
    let mut fleet = lifecycle::interruptible(Fleet::start(&plan)).await?;
    let trained = Box::pin(lifecycle::interruptible(train(args, &mut fleet, spec, folder))).await;
    let stopped = fleet.stop().await;
    let trained = trained?;
    stopped?;
    report(args, planned, &trained, folder)
}

/// Submits the run, waits for it to finish and exports its results.
async fn train(
    args: &DemoArgs,
    fleet: &mut Fleet,
    spec: String,
    folder: &folder::DemoFolder,
) -> Result<DemoResult, CommandError> {
    let started = Instant::now();
    let mut operator = OperatorConnection::connect(fleet.target()).await?;
    let run = operator.submit(spec).await?;
    let mut board = ProgressDisplay::new(run.rounds, 0, !args.json);
    if !args.json {
        let CoordinatorTarget { coordinator, identity, .. } = fleet.target();
        let identity = identity.as_ref().map(|file| format!(" --identity {}", file.display()));
        let asks = format!(
            "starling run show {} --coordinator {coordinator}{}",
            run.id,
            identity.unwrap_or_default()
        );
        board.note(&format!("to inspect from another terminal: {asks}"));
    }
    let mut metrics = Vec::new();
    let each = |seen: RunNotice<'_>| {
        let RunNotice::Event(logged) = seen else { return Ok(()) };
        if let Some(RunEvent::RoundMetrics { metrics: line }) = &logged.event {
            metrics.push((**line).clone());
        }
        let Some(event) = &logged.event else { return Ok(()) };
        board.event(event);
        let is_in_table = matches!(event, RunEvent::RoundMetrics { .. }) && !board.prints_rounds();
        if args.json || events::is_routine(event) || is_in_table {
            Ok(())
        } else {
            board.line(&logged.line())
        }
    };
    let ended = fleet.follow(&run.id, each).await;
    board.finish();
    run::run_outcome(&run.id, &ended?)?;
    let seconds = started.elapsed().as_secs_f64();
    let model = folder.path("model.safetensors");
    let wanted =
        run::ExportSelection { run: &run.id, average: None, best: false, last: false, report: false };
    let exported = run::export(&mut operator, wanted, &model, true, &[]).await?.json(&model);
    let lines: Vec<String> = metrics.iter().map(|line| json!(line).to_string() + "\n").collect();
    output::write_file(&folder.path("metrics.jsonl"), true, &[lines.concat().as_bytes()])?;
    output::write_file(&folder.path("plot.svg"), true, &[plot::svg(&run.id, &metrics)?.as_bytes()])?;
    Ok(DemoResult { run: run.id, metrics, exported, seconds })
}

fn report(
    args: &DemoArgs,
    planned: &DemoPlan,
    trained: &DemoResult,
    folder: &folder::DemoFolder,
) -> Result<(), CommandError> {
    let last = trained.metrics.last();
    let accuracy = last.and_then(|line| line.eval_accuracy);
    let loss = last.and_then(|line| line.eval_loss);
    let sum = |part: fn(&RoundMetrics) -> u64| trained.metrics.iter().map(part).sum::<u64>();
    let down = sum(|line| line.bytes_down);
    let up = sum(|line| line.bytes_up);
    let rounds = trained.metrics.len();
    if args.json {
        return output::line(json!({
            "run": trained.run, "data": planned.data.0, "model": planned.model_kind(),
            "algorithm": planned.spec.algorithm.kind, "workers": args.workers, "rounds": rounds,
            "accuracy": accuracy, "loss": loss, "eval_metrics": last.map(|line| &line.eval_metrics),
            "seconds": trained.seconds, "bytes_down": down,
            "bytes_up": up, "model_digest": trained.exported["digest"],
            "model_file": folder.path("model.safetensors"), "metrics_file": folder.path("metrics.jsonl"),
            "plot_file": folder.path("plot.svg"), "logs": folder.path("logs"),
        }));
    }
    let path = |name: &str| folder.path(name).display().to_string();
    let shown = &trained.metrics[rounds.saturating_sub(SHOWN)..];
    output::line(format!("\n{}\n", describe::metrics_table(shown)))?;
    let named = last.into_iter().flat_map(|line| &line.eval_metrics);
    let named = named.map(|(name, value)| (name.as_str(), format!("{value:.4}")));
    let scores = [
        ("accuracy", table::or_dash(accuracy, table::percent)),
        ("loss", table::or_dash(loss, |loss| format!("{loss:.4}"))),
    ];
    let others = [
        ("time", format!("{:.1} s", trained.seconds)),
        ("traffic", format!("{} down, {} up", table::bytes(down), table::bytes(up))),
        ("model", path("model.safetensors")),
        ("metrics", path("metrics.jsonl")),
        ("plot", path("plot.svg")),
        ("logs", path("logs")),
    ];
    output::line(table::pairs(&scores.into_iter().chain(named).chain(others).collect::<Vec<_>>()))
}
