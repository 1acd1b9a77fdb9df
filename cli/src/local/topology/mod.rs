//! `starling topology`: lists, analyses and draws communication graphs before a run uses them.

mod draw;

use crate::{table, terminal::output};
use causes::{CommandError, FailureCode};
use clap::Subcommand;
use gossip::{
    MixingSchedule, Params, make,
    report::{MixingMode, MixingSetup, Severity, TopologyReport},
    topologies::TOPOLOGIES,
};
use serde_json::{Value, json};
use spec::nearest::{explain, nearest};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// Lists and analyses communication topologies for decentralised runs.
#[derive(Debug, clap::Args)]
pub(crate) struct TopologyArgs {
    #[command(subcommand)]
    what: TopologyCommand,
}

#[derive(Debug, Subcommand)]
enum TopologyCommand {
    /// Lists all topologies with their settings and defaults.
    ///
    /// JSON fields (one object per topology): kind, directed, keys, citation.
    List {
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Reports a topology's connectivity, mixing rate, imbalance and traffic, with advice.
    ///
    /// Exits with 1 if a run on this topology could not reach consensus.
    ///
    /// JSON fields: topology, plan, analysis, findings.
    Report(Box<TopologyReportArgs>),
}

#[derive(Debug, clap::Args)]
struct TopologyReportArgs {
    /// Topology from `starling topology list` [default with --edges: edges]
    #[arg(long, required_unless_present = "edges")]
    kind: Option<String>,
    /// Number of peers [default with --edges: inferred from the file]
    #[arg(long, value_name = "N", required_unless_present = "edges",
          value_parser = clap::value_parser!(u64).range(1..=1024))]
    n: Option<u64>,
    /// Sets a topology key, as under [topology] in a run file; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// File with one edge per line: sender and receiver (names or numbers) and, with --set weights=given, the weight
    #[arg(long, value_name = "FILE")]
    edges: Option<PathBuf>,
    /// Mixing mode [default: symmetric for undirected graphs, otherwise push]
    #[arg(long, value_enum)]
    mode: Option<ModeArg>,
    /// Mixing steps per round
    #[arg(long, value_name = "Q", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1000))]
    repeats: u64,
    /// Number of rounds in the run
    #[arg(long, value_name = "R")]
    rounds: Option<u64>,
    /// Effective step size: the model's change per round and unit of gradient
    #[arg(long)]
    step: Option<f64>,
    /// Smoothness constant L of the objective
    #[arg(long, value_name = "L")]
    smoothness: Option<f64>,
    /// Probability that a message is lost
    #[arg(long, value_name = "P", default_value_t = 0.0)]
    loss: f64,
    /// Assumes that lost messages are neither resent nor reclaimed, as in other systems
    #[arg(long)]
    no_ledger: bool,
    /// Seed for random topologies
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Draws the graph to this SVG file, with the rounds of a time-varying topology side by side
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Overwrites the --svg file if it exists
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ModeArg {
    /// Neighbours exchange models
    Symmetric,
    /// Peers push shares of model and mass
    Push,
}

/// Runs the selected `starling topology` subcommand.
pub(crate) fn main(args: &TopologyArgs) -> Result<(), CommandError> {
    match &args.what {
        TopologyCommand::List { json } => list(*json),
        TopologyCommand::Report(ask) => report(ask),
    }
}

fn list(json: bool) -> Result<(), CommandError> {
    let rows = TOPOLOGIES.iter().map(|row| {
        let directed = (row.make)(&Params::new()).is_ok_and(|topology| topology.directed());
        (row.name, directed, (row.defaults)(), row.citation)
    });
    if json {
        let mut rows = rows.map(|(kind, directed, keys, citation)| {
            json!({ "kind": kind, "directed": directed, "keys": keys, "citation": citation })
        });
        return rows.try_for_each(output::line);
    }
    let rows: Vec<Vec<String>> = rows
        .map(|(kind, directed, keys, citation)| {
            let keys: Vec<String> = keys.iter().map(|(key, value)| format!("{key} = {value}")).collect();
            let edges = if directed { "directed" } else { "both ways" };
            vec![kind.to_owned(), edges.to_owned(), keys.join(", "), citation.to_owned()]
        })
        .collect();
    output::line(table::table(&["kind", "edges", "keys", "source"], &rows))
}

fn report(ask: &TopologyReportArgs) -> Result<(), CommandError> {
    if let Some(file) = &ask.svg {
        output::refuse_existing(file, ask.force)?;
    }
    let schedule = schedule(ask)?;
    let undirected = !schedule.topology().directed();
    let mode = match ask.mode {
        Some(ModeArg::Symmetric) => MixingMode::Symmetric,
        None if undirected => MixingMode::Symmetric,
        Some(ModeArg::Push) | None => MixingMode::Push,
    };
    if !(0.0..1.0).contains(&ask.loss) {
        return Err(CommandError::usage(format!("--loss {}: expected at least 0 and below 1", ask.loss)));
    }
    let plan = MixingSetup {
        repeats: ask.repeats,
        rounds: ask.rounds,
        step: ask.step,
        smoothness: ask.smoothness,
        loss: ask.loss,
        ledger: !ask.no_ledger,
        ..MixingSetup::new(mode)
    };
    let report = TopologyReport::new(&schedule, plan);
    if let Some(file) = &ask.svg {
        output::write_file(file, ask.force, &[draw::svg(&schedule).as_bytes()])?;
    }
    if ask.json {
        output::line(json!(report))?;
    } else {
        output::line(report.to_string().trim_end())?;
    }
    let errors: Vec<String> =
        report.findings.iter().filter(|f| f.level == Severity::Error).map(|f| f.code.clone()).collect();
    if report.accepted() {
        return Ok(());
    }
    let text = format!("a run over this topology would be refused ({})", errors.join(", "));
    Err(CommandError::new(FailureCode::Failed, text))
}

fn schedule(ask: &TopologyReportArgs) -> Result<MixingSchedule, CommandError> {
    let mut params = Params::new();
    for text in &ask.set {
        let (key, value) = text
            .split_once('=')
            .ok_or_else(|| CommandError::usage(format!("--set {text}: expected KEY=VALUE, e.g. peers=2")))?;
        // Treat a value that is not JSON as a string, so that `weights=sinkhorn` needs no quotes.
        let value = serde_json::from_str(value).unwrap_or_else(|_| Value::from(value));
        params.insert(key.to_owned(), value);
    }
    if let Some(file) = &ask.edges {
        params.insert("edges".to_owned(), edges(file)?.into());
    }
    let kind = ask.kind.as_deref().unwrap_or("edges");
    let topology = make(kind, &params).map_err(|error| {
        let near = nearest(kind, TOPOLOGIES.iter().map(|row| row.name)).filter(|near| *near != kind);
        let near = near.map_or_else(String::new, |near| format!(" (did you mean `{near}`?)"));
        CommandError::usage(format!("{}{near}", explain(&error.to_string())))
    })?;
    let nodes = ask.n.and_then(|n| usize::try_from(n).ok()).or(topology.fixed_nodes()).unwrap_or(1);
    MixingSchedule::new(Arc::from(topology), nodes, ask.seed)
        .map_err(|error| CommandError::usage(error.to_string()))
}

/// Reads the sender, receiver and optional weight on each line. `#` starts a comment. The first sender
/// decides whether the file has names or numbers.
fn edges(file: &Path) -> Result<Vec<Value>, CommandError> {
    let text = output::read_settings(file)?;
    let lines = text.lines().enumerate().map(|(at, line)| (at + 1, line.split('#').next().unwrap_or("")));
    let mut edges = Vec::new();
    let mut has_names = None;
    for (at, line) in lines.filter(|(_, line)| !line.trim().is_empty()) {
        let wrong = || {
            let text = format!("`{}`, expected SENDER RECEIVER or SENDER RECEIVER WEIGHT", line.trim());
            CommandError::usage(format!("{}: line {at}: {text}", file.display()))
        };
        let parts: Vec<&str> = line.split([' ', '\t', ',']).filter(|part| !part.is_empty()).collect();
        let mut id = |part: &str| {
            let number = part.parse::<u64>();
            if *has_names.get_or_insert(number.is_err()) {
                Ok(Value::from(part))
            } else {
                number.map(Value::from).map_err(|_| wrong())
            }
        };
        edges.push(match parts[..] {
            [from, to] => json!([id(from)?, id(to)?]),
            [from, to, weight] => json!([id(from)?, id(to)?, weight.parse::<f64>().map_err(|_| wrong())?]),
            _ => return Err(wrong()),
        });
    }
    if edges.is_empty() {
        return Err(CommandError::usage(format!("{}: no edges", file.display())));
    }
    Ok(edges)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        ask: TopologyReportArgs,
    }

    fn schedule_of(line: &str) -> Result<MixingSchedule, CommandError> {
        schedule(&Line::parse_from(std::iter::once("report").chain(line.split_whitespace())).ask)
    }

    #[test]
    fn parameters_are_passed_to_the_topology() {
        let graph = schedule_of("--kind k-peer-exponential --n 9 --set peers=2").unwrap();
        assert_eq!((graph.nodes(), graph.period()), (9, Some(2)));
        for (line, want) in [
            ("--kind k-peer-exponential --n 9 --set pers=2", "peers"),
            ("--kind one-per-exponential --n 9", "did you mean `one-peer-exponential`"),
            ("--kind hypercube --n 9", "a power of two"),
            ("--kind ring --n 9 --set x", "KEY=VALUE"),
        ] {
            let failure = schedule_of(line).unwrap_err();
            assert_eq!(failure.code, FailureCode::Usage);
            assert!(failure.message.contains(want), "{line}: {failure}");
        }
    }

    #[test]
    fn edges_come_from_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("edges");
        let ask = |more: &str| schedule_of(&format!("--edges {} {more}", file.display()));
        std::fs::write(&file, "# a cycle\n0 1\n1, 2\n2\t0 # back\n\n").unwrap();
        assert_eq!(ask("").unwrap().nodes(), 3);
        assert_eq!(ask("--set weights=sinkhorn").unwrap().mixing(0).column(0).len(), 2);
        std::fs::write(&file, "0 1 0.25\n1 0 0.5\n").unwrap();
        assert_eq!(ask("--set weights=given").unwrap().mixing(0).column(0)[1].weight, 0.25);
        for (text, want) in [("0 1\n0 x\n", "line 2"), ("0 1 2 3", "line 1"), ("# none\n", "no edges")] {
            std::fs::write(&file, text).unwrap();
            assert!(ask("").unwrap_err().message.contains(want));
        }
    }
}
