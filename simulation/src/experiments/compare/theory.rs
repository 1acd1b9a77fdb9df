//! Compares the theoretical ranking of federated and decentralised runs with their measured accuracy at equal
//! rounds and equal bytes.
//!
//! The generalisation bound of decentralised training grows with `(1 + 6 √n κ)/n`, where κ is the constant of
//! the consensus lemma. With a coordinator and full participation, the corresponding term is `n^a/n` with `0
//! < a < 1`. That term is at most 1 and is smaller than the term of any graph (after Sun, Shen and Tao,
//! arXiv:2310.03461; the constants have not been checked against the paper). The bound ranks settings but
//! does not predict their accuracy.

use super::{group::ComparisonRow, read::RoundRecord};
use gossip::report::{MixingMode, TopologyReport};
use serde_json::{Value, json};
use spec::RunSpec;

/// Theoretical quantities of a decentralised run.
#[derive(Debug, Clone)]
pub(super) struct TheoreticalBound {
    topology: String,
    nodes: usize,
    gap: f64,
    factor: Option<f64>,
    doubling: Option<f64>,
    /// `γ/(δ (1 − λ))`, for push-sum (Liang et al., arXiv:2602.20567).
    stability: Option<f64>,
}

impl TheoreticalBound {
    /// Computes the quantities, or returns `None` for a run with a coordinator.
    pub(super) fn from_spec(spec: &RunSpec) -> Option<Self> {
        let mixing = spec.mixing().ok()?;
        let TopologyReport { topology, gap: spectral_gap, topology_factor, doubling, analysis, plan, .. } =
            mixing.report(spec.rounds);
        let imbalance = analysis.delta.inf_w * spectral_gap;
        let stability =
            (plan.mode == MixingMode::Push && imbalance > 0.0).then(|| f64::from(spec.local.lr) / imbalance);
        Some(Self {
            topology,
            nodes: mixing.nodes,
            gap: spectral_gap,
            factor: topology_factor,
            doubling,
            stability,
        })
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "topology": self.topology, "nodes": self.nodes, "gap": self.gap, "topology_factor": self.factor,
            "doubling": self.doubling, "stability_term": self.stability,
        })
    }

    fn text(&self, label: &str) -> String {
        let number = |value: Option<f64>| value.map_or_else(|| "infinite".to_owned(), |v| format!("{v:.3}"));
        let push = self.stability.map_or_else(String::new, |term| format!(", γ/(δ (1 − λ)) {term:.3}"));
        format!(
            "{label}: {} over {}: gap {:.4}, (1 + 6·sqrt(n)·κ)/n {}, with twice the nodes ×{}{push}",
            self.topology,
            self.nodes,
            self.gap,
            number(self.factor),
            number(self.doubling)
        )
    }
}

/// The largest numbers of rounds and bytes that every run reached.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommonBudget {
    pub(super) rounds: u64,
    pub(super) bytes: u64,
}

impl CommonBudget {
    pub(super) fn from_rows(rows: &[ComparisonRow]) -> Self {
        let runs = || rows.iter().flat_map(|row| &row.runs);
        let rounds = runs().map(|run| run.lines.last().map_or(0, |line| line.round + 1)).min();
        let bytes = runs().map(|run| run.lines.iter().map(|line| line.bytes).sum()).min();
        Self { rounds: rounds.unwrap_or(0), bytes: bytes.unwrap_or(0) }
    }

    /// Returns the last accuracy measured within the round budget.
    pub(super) fn by_rounds(self, lines: &[RoundRecord]) -> Option<f64> {
        lines.iter().take_while(|line| line.round < self.rounds).filter_map(|line| line.eval_accuracy).last()
    }

    /// Returns the last accuracy measured within the byte budget.
    pub(super) fn by_bytes(self, lines: &[RoundRecord]) -> Option<f64> {
        let mut sent = 0;
        let within = lines.iter().take_while(|line| {
            sent += line.bytes;
            sent <= self.bytes
        });
        within.filter_map(|line| line.eval_accuracy).last()
    }
}

/// Ranks the rows by their theoretical bound: federated runs first, then by topology factor.
fn predicted(rows: &[ComparisonRow]) -> Vec<&str> {
    let factor =
        |row: &ComparisonRow| row.theory().map_or(0.0, |theory| theory.factor.unwrap_or(f64::INFINITY));
    let mut order: Vec<&ComparisonRow> = rows.iter().collect();
    order.sort_by(|a, b| factor(a).total_cmp(&factor(b)));
    order.into_iter().map(|row| row.label.as_str()).collect()
}

/// Formats the predicted ranking and the ranking measured at equal rounds.
pub(super) fn format_rankings(rows: &[ComparisonRow], budget: CommonBudget) -> String {
    let mut lines: Vec<String> = rows.iter().filter_map(|row| Some(row.theory()?.text(&row.label))).collect();
    if lines.is_empty() {
        return String::new();
    }
    let accuracy = |row: &&ComparisonRow| {
        row.statistics(|lines| budget.by_rounds(lines)).map_or(f64::NAN, |over| over.mean)
    };
    let mut measured: Vec<&ComparisonRow> = rows.iter().collect();
    measured.sort_by(|a, b| accuracy(b).total_cmp(&accuracy(a)));
    let measured: Vec<&str> = measured.into_iter().map(|row| row.label.as_str()).collect();
    lines.push(format!(
        "predicted at equal rounds, the smallest bound first: {}",
        predicted(rows).join(" > ")
    ));
    lines.push(format!("measured after {} rounds: {}", budget.rounds, measured.join(" > ")));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(round: u64, accuracy: f64, bytes: u64) -> RoundRecord {
        RoundRecord { round, eval_accuracy: Some(accuracy), bytes, ..RoundRecord::default() }
    }

    #[test]
    fn a_common_budget_truncates_runs_by_rounds_and_bytes() {
        let lines = [line(0, 0.2, 10), line(1, 0.5, 10), line(2, 0.6, 10)];
        let by = |rounds, bytes| {
            let budget = CommonBudget { rounds, bytes };
            (budget.by_rounds(&lines), budget.by_bytes(&lines))
        };
        assert_eq!(by(2, 30), (Some(0.5), Some(0.6)));
        assert_eq!(by(9, 9), (Some(0.6), None));
    }

    #[test]
    fn theoretical_values_use_the_graph_of_the_run() {
        let spec = |mode: &str, graph: &str| {
            let text =
                format!("name='a'\nrounds=5\n{mode}\n[model]\nkind='linear'\n[data]\nname='d'\n{graph}");
            RunSpec::from_toml(&text).unwrap()
        };
        assert!(TheoreticalBound::from_spec(&spec("", "")).is_none());
        let of = |graph: &str, algorithm: &str| {
            let graph = format!("[algorithm]\nkind='{algorithm}'\n[topology]\nkind='{graph}'\nnodes=16\n");
            TheoreticalBound::from_spec(&spec("mode='decentralised'", &graph)).unwrap()
        };
        // Expected values are from the design document.
        assert!((of("ring", "dpsgd").factor.unwrap() - 62.0).abs() < 0.5);
        assert!((of("static-exponential", "sgp").factor.unwrap() - 5.38).abs() < 0.01);
        assert!(of("static-exponential", "sgp").stability.is_some());
        assert!(of("ring", "dpsgd").text("ring").contains("ring over 16"));
    }
}
