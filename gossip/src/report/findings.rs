//! Checks a topology report for problems and suggests fixes.

use super::{MixingMode, TopologyReport};
use crate::{Params, make, schedule::MixingSchedule, topology::node_label};
use serde::{Deserialize, Serialize};
use std::{fmt, sync::Arc};

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// The run cannot reach consensus with these settings.
    Error,
    /// The run can reach consensus, but it is slow, fragile or wasteful.
    Warning,
}

/// An error or warning about a topology.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyFinding {
    /// Severity.
    pub level: Severity,
    /// A stable code. Errors: E1 not strongly connected, E2 periodic, E3 not symmetric. Warnings: W1 slow
    /// mixing, W2 too many nodes for the topology, W3 unbalanced mass, W4 push mode not needed, W5 message
    /// loss without a ledger, W6 node count not a power of two.
    pub code: String,
    /// Description of the problem and how to fix it.
    pub text: String,
}

impl fmt::Display for TopologyFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = if self.level == Severity::Error { "error" } else { "warning" };
        write!(f, "{level} {}: {}", self.code, self.text)
    }
}

/// A check that returns a message if it finds a problem in the report.
type Check = fn(&TopologyReport) -> Option<String>;

pub(super) fn find(report: &TopologyReport, names: Option<&[String]>) -> Vec<TopologyFinding> {
    let checks: [(Severity, &str, Check); 8] = [
        (Severity::Error, "E2", periodic),
        (Severity::Error, "E3", not_symmetric),
        (Severity::Warning, "W1", slow),
        (Severity::Warning, "W2", too_many_nodes),
        (Severity::Warning, "W3", unbalanced),
        (Severity::Warning, "W4", mass_not_needed),
        (Severity::Warning, "W5", loss_without_ledger),
        (Severity::Warning, "W6", not_a_power_of_two),
    ];
    let found = |(level, code, check): (Severity, &str, Check)| {
        Some(TopologyFinding { level, code: code.to_owned(), text: check(report)? })
    };
    let split = disconnected(report, names).map(|text| TopologyFinding {
        level: Severity::Error,
        code: "E1".to_owned(),
        text,
    });
    split.into_iter().chain(checks.into_iter().filter_map(found)).collect()
}

fn disconnected(report: &TopologyReport, names: Option<&[String]>) -> Option<String> {
    let components = &report.analysis.components;
    if components.len() <= 1 {
        return None;
    }
    let labels = |nodes: &[usize]| nodes.iter().map(|node| node_label(names, *node)).collect::<Vec<_>>();
    let some: Vec<String> =
        components.iter().take(8).map(|nodes| format!("[{}]", labels(nodes).join(", "))).collect();
    let more = if components.len() > 8 { ", …" } else { "" };
    let count = components.len();
    let some = some.join(", ");
    Some(format!("not strongly connected: {count} components {some}{more}; add the edges of a ring"))
}

fn periodic(report: &TopologyReport) -> Option<String> {
    let period = report.analysis.cycle_period;
    let single = report.analysis.nodes <= 1 || report.analysis.components.len() > 1;
    (period != 1 && !single).then(|| {
        format!(
            "the graph is periodic (all cycle lengths are multiples of {period}), so mixing never converges; give some node a self-weight"
        )
    })
}

fn not_symmetric(report: &TopologyReport) -> Option<String> {
    let symmetric = report.plan.mode == MixingMode::Push || report.analysis.symmetric;
    (!symmetric).then(|| {
        let off = report.analysis.row_error;
        format!("symmetric mode needs symmetric matrices (a row sum is off by {off:.3}); use push mode")
    })
}

/// Suggests a number of mixing steps per round Q that brings `λ^Q` down to 0.1.
fn enough_repeats(report: &TopologyReport) -> String {
    let lambda = report.analysis.lambda;
    if let Some(rounds) = report.analysis.exact_after {
        return format!("repeats = {rounds}, which is exact");
    }
    let repeats = libm::ceil(libm::log(0.1) / libm::log(lambda));
    if lambda < 1.0 { format!("repeats = {repeats}") } else { "another topology".to_owned() }
}

fn slow(report: &TopologyReport) -> Option<String> {
    let rounds = report.rounds_to_1e2?;
    let planned = report.plan.rounds?;
    (rounds > 1 && rounds as f64 > planned as f64 / 10.0).then(|| {
        let repeats = enough_repeats(report);
        format!("disagreement takes {rounds} rounds to fall to 1 %, the run has {planned}; try {repeats}")
    })
}

fn too_many_nodes(report: &TopologyReport) -> Option<String> {
    let limit = (report.analysis.nodes as f64).sqrt();
    let kappa = report.kappa.filter(|kappa| *kappa > limit)?;
    let repeats = enough_repeats(report);
    Some(format!(
        "kappa {kappa:.2} is above √n = {limit:.2}: the topology mixes too slowly for its size, and accuracy may collapse as nodes are added; \
         try an exponential graph, base-graph or {repeats}"
    ))
}

fn unbalanced(report: &TopologyReport) -> Option<String> {
    if report.plan.mode == MixingMode::Symmetric {
        return None;
    }
    let delta = report.analysis.delta.inf_w;
    let bold = report.plan.step.zip(report.safe_step).filter(|(step, safe)| step > safe);
    let advice = "balance the weights (edges with weights = \"sinkhorn\") or keep the starvation guard on";
    match bold {
        Some((step, safe)) => Some(format!("step {step} is above the safe {safe:.3}: lower it, {advice}")),
        None => (delta < 0.2).then(|| format!("the push-sum weight of a node falls to {delta:.3}: {advice}")),
    }
}

fn mass_not_needed(report: &TopologyReport) -> Option<String> {
    let needless =
        report.plan.mode == MixingMode::Push && report.analysis.symmetric && report.plan.loss == 0.0;
    needless.then(|| {
        "the matrices are symmetric: without message loss, symmetric mode gives the same result".to_owned()
    })
}

fn loss_without_ledger(report: &TopologyReport) -> Option<String> {
    let rounds = report.loss_horizon()?;
    let loss = report.plan.loss;
    Some(format!(
        "messages are lost with probability {loss} and no ledger keeps their mass: expect divergence after about {rounds} rounds"
    ))
}

fn not_a_power_of_two(report: &TopologyReport) -> Option<String> {
    let nodes = report.analysis.nodes;
    if report.topology != "one-peer-exponential" || nodes.is_power_of_two() {
        return None;
    }
    let base = Arc::from(make("base-graph", &Params::new()).ok()?);
    let rounds = MixingSchedule::new(base, nodes, 0).ok()?.period()?;
    Some(format!(
        "{nodes} is not a power of two, so averaging is never exact; base-graph with degree 1 is exact in {rounds} rounds"
    ))
}
