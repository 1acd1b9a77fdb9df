//! `starling privacy pairwise`: computes the privacy loss between each pair of peers in a decentralised run.

mod finished;
mod heat_map;

use super::accounting_args::{delta, format_epsilon};
use crate::{table, terminal::output};
use causes::{CommandError, FailureCode};
use gossip::machine::{MixingMethod, RoundBarrier};
use privacy::{
    Mu, PrivacyEvent, PrivacyLedger,
    accountants::report,
    pairwise::{GossipStep, GossipView},
};
use serde_json::{Value, json};
use spec::{MixingSpec, RunSpec};
use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    path::{Path, PathBuf},
};

/// Maximum number of peers for which the matrix is printed.
const SHOWN: usize = 16;
/// Maximum number of mixing steps to analyse, summed over all peers.
const MOST_WORK: u64 = 2_000_000;

/// Computes the pairwise privacy loss between the peers of a decentralised run.
///
/// Every member receives the final model, which depends on all rounds of all members. The loss of a whole run is
/// therefore the same for every pair.
///
/// Before that release, a peer sees only the messages on its own edges, and an update that has not reached it costs
/// nothing. This bound is proved for any training in synchronous runs without deadlines. Counting the noise of
/// intermediate peers gives a tighter one, if updates do not depend on what was received.
///
/// The run's ledgers track the guarantee against an adversary who sees all messages.
///
/// With --peers, the command analyses a finished run from the peers' state folders. It uses the vectors that
/// actually arrived, including the effects of delays, losses and repeated rounds, and each peer's ledger.
///
/// JSON fields: run, nodes, rounds, noise_multiplier, delta, everybody (ε against an adversary who sees all
/// messages), epsilon (a matrix with observers as rows and observed peers as columns, null on the diagonal),
/// most, mean, training (epsilon, most and mean before the final model), linear (the same with intermediate noise, or
/// null unless the run is small and averages plainly without DP-SGD; proved is false,
/// because it omits the final model), drawing (null
/// without --svg). --peers adds peers (names in matrix order), trained (rounds per peer), each (ε per peer,
/// of which everybody is the largest), as_planned and planned (epsilon, most and mean, or null if not known
/// in advance).
#[derive(Debug, clap::Args)]
pub(crate) struct PairwiseArgs {
    /// Run file (TOML)
    #[arg(value_name = "RUN.toml")]
    file: PathBuf,
    /// State folders of the peers of a finished run, or a folder that contains them
    #[arg(long, value_name = "DIR", num_args = 1..)]
    peers: Vec<PathBuf>,
    /// δ [default: the run's δ]
    #[arg(long, value_parser = delta)]
    delta: Option<f64>,
    /// Plots the matrix as a heat map to this SVG file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Overwrites the --svg file if it exists
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// The ε of each pair of peers. Rows are observers and columns are the observed peers.
struct EpsilonMatrix(Vec<Vec<Option<f64>>>);

impl EpsilonMatrix {
    /// Converts squared sensitivities to ε. `ratio` is one round's sensitivity divided by its noise.
    fn new(squares: Vec<Vec<Option<f64>>>, ratio: f64, delta: f64) -> Result<Self, CommandError> {
        let epsilon = |square: f64| -> Result<f64, CommandError> {
            Ok(Mu::new(ratio * square.sqrt()).map_err(CommandError::usage)?.epsilon(delta))
        };
        let row =
            |row: Vec<Option<f64>>| row.into_iter().map(|square| square.map(epsilon).transpose()).collect();
        Ok(Self(squares.into_iter().map(row).collect::<Result<_, CommandError>>()?))
    }

    fn most(&self) -> f64 {
        self.0.iter().flatten().flatten().copied().fold(0.0, f64::max)
    }

    fn mean(&self) -> f64 {
        let known: Vec<f64> = self.0.iter().flatten().flatten().copied().collect();
        known.iter().sum::<f64>() / known.len().max(1) as f64
    }

    fn text(&self) -> String {
        let heading: Vec<String> =
            std::iter::once("learns".to_owned()).chain((0..self.0.len()).map(|u| u.to_string())).collect();
        let heading: Vec<&str> = heading.iter().map(String::as_str).collect();
        let cell = |x: &Option<f64>| x.map_or_else(|| "·".to_owned(), |x| format!("{x:.3}"));
        let row = |(v, row): (usize, &Vec<Option<f64>>)| {
            std::iter::once(v.to_string()).chain(row.iter().map(cell)).collect()
        };
        let rows: Vec<Vec<String>> = self.0.iter().enumerate().map(row).collect();
        table::table(&heading, &rows)
    }
}

/// Runs `starling privacy pairwise`.
pub(crate) fn main(args: &PairwiseArgs) -> Result<(), CommandError> {
    if let Some(file) = &args.svg {
        output::refuse_existing(file, args.force)?;
    }
    let wrong = |error: &dyn std::fmt::Display| {
        CommandError::new(FailureCode::Data, format!("{}: {error}", args.file.display()))
    };
    let text = output::read_text(&args.file)?;
    let spec = RunSpec::from_toml(&text)
        .map_err(|error| wrong(&simulation::experiments::run_file::explain(&text, &text, &error)))?;
    let mixing = spec.mixing().map_err(|error| {
        let line = simulation::experiments::run_file::line_of_dotted_key(&text, &error.key);
        line.map_or_else(|| wrong(&error), |line| wrong(&format!("line {line}: {error}")))
    })?;
    if mixing.config.weighted {
        return Err(wrong(
            &"weighting by examples changes the mixing weights, which this analysis does not cover; run with `topology.weighting = \"peers\"`",
        ));
    }
    let is_known = matches!(mixing.config.method, MixingMethod::Average | MixingMethod::Momentum { .. });
    if mixing.own.is_some() || !is_known {
        let why = "its peers do not average models, and only model averaging can be analysed";
        return Err(wrong(&format!("`{}`: {why}", spec.algorithm.label())));
    }
    // These change the noise that peers pass on.
    let is_nonlinear = spec.needs_robust_mean()
        || spec.peer_outer_optimizer().is_some()
        || mixing.has_bf16_transfers()
        || spec.vetting.max_norm.is_some();
    let privacy = spec.privacy.as_ref().ok_or_else(|| wrong(&"it has no [privacy] section"))?;
    if !spec::survey::ranges(&spec).is_empty() {
        return Err(wrong(
            &"the survey of scales reaches every peer, which these bounds do not cover; give the scales in [data.schema] instead of [data.variables]",
        ));
    }
    let plan = privacy.plan(spec.peer_facts(1)).map_err(|error| wrong(&error))?;
    let moves = if privacy.adjacency() == privacy::Adjacency::ReplaceOne { 2.0 } else { 1.0 };
    let z = plan.noise_multiplier.get();
    let ratio = moves / z;
    let delta = args.delta.unwrap_or_else(|| privacy.delta());
    let nodes = mixing.nodes;
    let work = spec.rounds.saturating_mul(mixing.repeats).saturating_mul(nodes as u64);
    if work > MOST_WORK {
        return Err(wrong(&format!(
            "the run has {work} mixing steps over all peers, but at most {MOST_WORK} can be analysed"
        )));
    }
    if !args.peers.is_empty() {
        return finished::main(args, &spec, &mixing, delta);
    }
    let view = GossipView::new(nodes, steps(&mixing, spec.rounds)).map_err(|error| wrong(&error))?;
    let in_step = mixing.config.barrier == RoundBarrier::Synchronous && mixing.config.deadline_ms.is_none();

    let is_dp_sgd = spec.pipeline().noise() == Some(spec::plan::Noise::Records);
    let mut costs = BTreeMap::new();
    let mut cost = |rounds: u64| -> Result<f64, CommandError> {
        let Some((each, count)) = plan.own.as_ref().filter(|_| is_dp_sgd).zip(NonZeroU64::new(rounds)) else {
            return Ok(Mu::new(ratio * (rounds as f64).sqrt())
                .map_err(|error| wrong(&error))?
                .epsilon(delta));
        };
        let mut ledger = PrivacyLedger::new(privacy.unit(), privacy.adjacency());
        ledger
            .record(PrivacyEvent { count: each.count.saturating_mul(count), ..each.clone() })
            .map_err(|error| wrong(&error))?;
        Ok(*costs.entry(rounds).or_insert_with(|| report::epsilon(&ledger, delta, 1).epsilon))
    };
    let everybody = cost(spec.rounds)?;
    let mut cell =
        |count: Option<u64>| count.map(|count| cost(if in_step { count } else { spec.rounds })).transpose();
    let rows = (0..nodes).map(|v| view.rounds(v).into_iter().map(&mut cell).collect());
    let training = EpsilonMatrix(rows.collect::<Result<_, _>>()?);
    let proved = EpsilonMatrix(every_pair(nodes, everybody));
    let linear = (0..nodes).map(|v| view.linear(v)).collect::<Result<Vec<_>, _>>().ok();
    let linear = linear
        .filter(|_| in_step && !is_dp_sgd && !is_nonlinear)
        .map(|squares| EpsilonMatrix::new(squares, ratio, delta))
        .transpose()?;
    let names = mixing.config.topology.names().map(<[String]>::to_vec);
    let learned = PlannedRunReport { spec, names, z, delta, in_step, everybody, proved, training, linear };
    if let Some(file) = &args.svg {
        output::write_file(file, args.force, &[learned.svg().as_bytes()])?;
    }
    if args.json { output::line(learned.json(args.svg.as_deref())) } else { learned.print() }
}

/// The pairwise privacy report of a planned run.
struct PlannedRunReport {
    spec: RunSpec,
    /// The peer of each row, if the graph has names.
    names: Option<Vec<String>>,
    z: f64,
    delta: f64,
    /// Whether the schedule determines when each message arrives.
    in_step: bool,
    everybody: f64,
    proved: EpsilonMatrix,
    /// The loss before the final model is released.
    training: EpsilonMatrix,
    linear: Option<EpsilonMatrix>,
}

impl PlannedRunReport {
    fn json(&self, drawing: Option<&Path>) -> Value {
        let rounds = self.spec.rounds;
        let proved = &self.proved;
        let linear = self.linear.as_ref().map(|linear| {
            json!({"epsilon": linear.0, "most": linear.most(), "mean": linear.mean(), "proved": false})
        });
        let mut report = json!({
            "run": self.spec.name, "nodes": proved.0.len(), "rounds": rounds, "noise_multiplier": self.z,
            "delta": self.delta, "everybody": self.everybody, "epsilon": proved.0, "most": proved.most(),
            "mean": proved.mean(), "linear": linear.unwrap_or(Value::Null), "drawing": drawing,
            "training": { "epsilon": self.training.0, "most": self.training.most(), "mean": self.training.mean() },
        });
        if let Some(names) = &self.names {
            report["peers"] = json!(names);
        }
        report
    }

    fn svg(&self) -> String {
        let name = &self.spec.name;
        let proved = (format!("{name}: epsilon at delta {:e}", self.delta), &self.proved.0[..]);
        let training = ("before the final model".to_owned(), &self.training.0[..]);
        let condition = if self.spec.rounds == 1 { "" } else { ", non-adaptive updates" };
        let linear = self.linear.as_ref();
        let linear = linear.map(|linear| (format!("with intermediate noise{condition}"), &linear.0[..]));
        heat_map::svg(&[proved, training].into_iter().chain(linear).collect::<Vec<_>>(), self.everybody)
    }

    fn print(&self) -> Result<(), CommandError> {
        let summarise = |matrix: &EpsilonMatrix| {
            format!("at most {}, {} on average", format_epsilon(matrix.most()), format_epsilon(matrix.mean()))
        };
        if let Some(names) = &self.names {
            let rows: Vec<_> =
                names.iter().enumerate().map(|(at, name)| vec![at.to_string(), name.clone()]).collect();
            output::line(format!("{}\n", table::table(&["", "peer"], &rows)))?;
        }
        if self.proved.0.len() <= SHOWN {
            output::line(self.proved.text())?;
        }
        output::line(format!(
            "epsilon at delta {:e}: {} against an adversary who sees all messages\n  between two peers, with the final model: {}\n  before the final model: {}",
            self.delta,
            format_epsilon(self.everybody),
            summarise(&self.proved),
            summarise(&self.training)
        ))?;
        match &self.linear {
            Some(linear) if self.spec.rounds == 1 => {
                output::line(format!("    counting the noise of intermediate peers: {}", summarise(linear)))
            }
            Some(linear) => output::line(format!(
                "    counting the noise of intermediate peers, if updates did not depend on received models: \
                 {}",
                summarise(linear)
            )),
            None if self.in_step => {
                output::note(
                    "the noise of intermediate peers is counted only for plain averaging without DP-SGD, and for few rounds and peers",
                );
                Ok(())
            }
            None => {
                output::note(
                    "the run is asynchronous or has deadlines, so arrival times are not known in \
                    advance",
                );
                Ok(())
            }
        }
    }
}

/// Returns a matrix with `value` everywhere but on its diagonal.
fn every_pair<T: Copy>(nodes: usize, value: T) -> Vec<Vec<Option<T>>> {
    (0..nodes).map(|v| (0..nodes).map(|u| (u != v).then_some(value)).collect()).collect()
}

fn steps(mixing: &MixingSpec, rounds: u64) -> Vec<GossipStep> {
    let schedule = mixing.schedule();
    let step = |number: u64| {
        let matrix = schedule.mixing(number);
        let column = |from| matrix.column(from).iter().map(|share| (share.to, share.weight)).collect();
        let columns = (0..matrix.nodes()).map(column).collect();
        GossipStep { columns, trains: number.is_multiple_of(mixing.repeats) }
    };
    (0..rounds * mixing.repeats).map(step).collect()
}
