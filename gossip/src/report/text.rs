//! Renders the topology report as text.

use super::{ByteCost, MixingMode, TopologyReport};
use std::fmt;

pub(super) fn write(report: &TopologyReport, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let analysis = &report.analysis;
    let mode = if report.plan.mode == MixingMode::Push { "push" } else { "symmetric" };
    let period =
        if analysis.periodic { format!("period {}", analysis.rounds) } else { "no period".to_owned() };
    writeln!(f, "nodes {}   mode {mode}   topology {} ({period})", analysis.nodes, report.topology)?;
    let doubly = match analysis.row_error {
        error if error < 1e-12 => "yes (w = 1)".to_owned(),
        error => format!("no (row sums off by {error:.3})"),
    };
    let connected = yes(analysis.components.len() <= 1);
    let aperiodic = yes(analysis.cycle_period == 1);
    writeln!(f, "strongly connected: {connected}   aperiodic: {aperiodic}   doubly stochastic: {doubly}")?;
    let exact = analysis.exact_after.map_or_default(|rounds| format!(" (exact every {rounds} rounds)"));
    let sample = if analysis.periodic { "" } else { " (sampled)" };
    let lambda = report.lambda_round;
    let spectral_gap = report.gap;
    let kappa = maybe(report.kappa, 3);
    writeln!(
        f,
        "lambda {lambda:.6}{exact}{sample}   gap {spectral_gap:.6}   kappa {kappa}   transient {:.3}",
        analysis.transient
    )?;
    let delta = analysis.delta;
    writeln!(
        f,
        "delta: n·min pi {:.4}   min pi {:.4}   inf w {:.4}",
        delta.n_min_pi, delta.min_pi, delta.inf_w
    )?;
    let count = |rounds: Option<u64>| rounds.map_or_else(|| "never".to_owned(), |rounds| rounds.to_string());
    let hundredth = count(report.rounds_to_1e2);
    let thousandth = count(report.rounds_to_1e3);
    let path = analysis.diameter.map_or_else(|| "none".to_owned(), |hops| hops.to_string());
    let ByteCost { per_parameter, fixed } = report.bytes;
    writeln!(f, "rounds to 1e-2: {hundredth}   to 1e-3: {thousandth}   longest path: {path}")?;
    writeln!(
        f,
        "bytes/node/round: {per_parameter:.2}d + {fixed:.0}   messages at most {}",
        analysis.messages_max
    )?;
    let distance = maybe(report.consensus_distance, 6);
    let step = maybe(report.safe_step, 4);
    writeln!(
        f,
        "predicted consensus distance: {distance} (needs a pilot run)   safe step: {step} (needs the \
        smoothness constant L)"
    )?;
    let factor = maybe(report.topology_factor, 3);
    let doubling = maybe(report.doubling, 2);
    writeln!(f, "topology factor (1 + 6·sqrt(n)·kappa)/n: {factor}; with twice the nodes: x{doubling}")?;
    report.findings.iter().try_for_each(|finding| writeln!(f, "{finding}"))
}

fn yes(yes: bool) -> &'static str {
    if yes { "yes" } else { "no" }
}

fn maybe(value: Option<f64>, digits: usize) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| format!("{value:.digits$}"))
}
