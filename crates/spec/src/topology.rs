//! The `[topology]` section, and the interpretation of `[algorithm]` in a decentralised run.

use super::{
    RunMode, RunSpec, SpecError,
    peer_algorithm::{self, message_size},
};
use crate::{aliases::RUN_FILE, nearest};
use algorithms::{
    compress::Compressor,
    custom::{self, PeerProgram},
};
use gossip::{
    MixingSchedule, Topology,
    machine::{PeerMachineConfig, RoundBarrier},
    report,
    rule::{ConfiguredAlgorithm, LocalStepConfig, choose},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The algorithm that only exchanges and averages models (D-PSGD).
const PLAIN_GOSSIP_ALGORITHM: &str = "dpsgd";

/// The graph over which peers exchange models, and how they synchronise.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TopologySpec {
    /// Name of the communication graph, such as `ring`.
    pub kind: String,
    /// Number of peers needed to start the run, from 1 to 1,024. More peers can join later.
    pub nodes: usize,
    /// When a peer may start its next round. Some algorithms override this. Default: `synchronous`.
    #[serde(default)]
    pub barrier: BarrierSpec,
    /// Number of rounds that a peer may run ahead with the `bounded` barrier. Default: 1.
    #[serde(default = "one")]
    pub lag: u64,
    /// Minimum push-sum weight that a peer keeps when it sends, which prevents starvation. A peer that has
    /// less keeps all of its weight. At least 0 and below 1, where 0 disables the limit. Default: 0.3.
    #[serde(default = "default_w_min")]
    pub w_min: f64,
    /// Seconds after which a round continues without missing peers, at most 86,400. By default, the round
    /// waits until they are evicted, or until their training has made no progress for `cohort.timeout_s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_s: Option<f64>,
    /// Milliseconds before an unacknowledged message is resent, from 10 to 600,000. Default: 2000.
    #[serde(default = "default_retry_ms")]
    pub retry_ms: u64,
    /// Seconds after which an unreachable peer is evicted, at most 86,400. Other peers wait for it until then, but
    /// for at most `cohort.rejoin_s`. The default extends to `cohort.rejoin_s` if that is longer. Default: 10.
    #[serde(default = "default_evict_after_s")]
    pub evict_after_s: f64,
    /// Whether the training objective weights peers or examples equally. Default: `examples`, except with a custom
    /// algorithm or a privacy guarantee for whole sites. Gradient tracking needs `peers`, which `[data.partition]` implies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weighting: Option<PeerWeighting>,
    /// Parameters of the chosen topology.
    #[serde(flatten)]
    #[schemars(skip)]
    pub params: gossip::Params,
}

/// When a peer may start its next round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BarrierSpec {
    /// The peer waits until all messages of its current round have been received and accepted.
    #[default]
    Synchronous,
    /// The peer waits for all messages that are at least `lag` rounds old.
    Bounded,
    /// The peer never waits.
    Asynchronous,
}

/// Whether the training objective weights peers or examples equally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PeerWeighting {
    /// Minimises the mean of the peers' losses.
    Peers,
    /// Minimises the mean loss over all examples. Mixing and the final model weight each peer by its fraction of all
    /// examples. Peers therefore reveal their example counts to each other.
    Examples,
}

fn one() -> u64 {
    1
}
fn default_w_min() -> f64 {
    0.3
}
fn default_retry_ms() -> u64 {
    2_000
}
fn default_evict_after_s() -> f64 {
    10.0
}

/// The validated gossip configuration of a decentralised run.
#[derive(Debug, Clone)]
pub struct MixingSpec {
    /// Configuration of the gossip state machine.
    pub config: PeerMachineConfig,
    /// Hyperparameters of a peer's local training.
    pub local: LocalStepConfig,
    /// Formulas of a custom algorithm, which replace the built-in local training.
    pub own: Option<Arc<PeerProgram>>,
    /// The compressor of model differences, for algorithms that send them. Otherwise that of `[compression]`.
    pub compressor: Option<Compressor>,
    /// Number of gossip steps per training round.
    pub repeats: u64,
    /// Number of peers at the start of the run.
    pub nodes: usize,
    /// Seconds after which an unreachable peer is evicted.
    pub evict_after_s: f64,
}

impl MixingSpec {
    /// Returns the mixing schedule for the initial peers.
    ///
    /// # Panics
    /// Does not panic, because the same schedule was built when the run file was validated.
    pub fn schedule(&self) -> MixingSchedule {
        let topology = Arc::clone(&self.config.topology);
        MixingSchedule::new(topology, self.nodes, self.config.seed).expect("checked with the run file")
    }

    /// Returns how many vectors a custom algorithm mixes in addition to the model, or `None` for a built-in
    /// algorithm.
    pub fn extra_vectors(&self) -> Option<usize> {
        self.own.as_ref().map(|program| program.extra_vector_count())
    }

    /// Returns the number of values sent to each neighbour before compression, for a model of `d` parameters.
    pub fn scalars(&self, d: usize) -> usize {
        self.extra_vectors().map_or_else(|| self.config.method.scalars(d), |extra| (1 + extra) * d)
    }

    /// Returns the topology report of the run.
    pub fn report(&self, rounds: u64) -> report::TopologyReport {
        let mut message = message_size(self.config.method, self.compressor);
        message.per_parameter *= (1 + self.extra_vectors().unwrap_or_default()) as f64;
        let plan = report::MixingSetup {
            repeats: self.repeats,
            rounds: Some(rounds),
            message,
            ..report::MixingSetup::new(self.config.mode)
        };
        report::TopologyReport::new(&self.schedule(), plan)
    }
}

/// Returns the seconds after which an unreachable peer is evicted. The default does not cut `cohort.rejoin_s` short.
fn eviction_time(spec: &RunSpec, section: &TopologySpec) -> f64 {
    let is_default = section.evict_after_s.to_bits() == default_evict_after_s().to_bits();
    section.evict_after_s.max(if is_default { spec.cohort.rejoin_s as f64 } else { 0.0 })
}

/// Returns the `[topology]` section of a decentralised run.
pub(super) fn section(spec: &RunSpec) -> Result<&TopologySpec, SpecError> {
    let wrong = |key: &str, detail: String| Err(SpecError::new(key, detail));
    if spec.mode != RunMode::Decentralised {
        return wrong("mode", "this run has a coordinator; peers need `decentralised` and [topology]".into());
    }
    let Some(section) = &spec.topology else {
        return wrong(
            "topology",
            "peers need a [topology] section; add one with `kind = \"full\"` and `nodes`".into(),
        );
    };
    if !(1..=1_024).contains(&section.nodes) {
        return wrong("topology.nodes", format!("{} is out of range, expected 1 to 1,024", section.nodes));
    }
    Ok(section)
}

/// Builds and validates the gossip configuration of a decentralised run.
pub(super) fn mixing(spec: &RunSpec) -> Result<MixingSpec, SpecError> {
    let wrong = |key: &str, detail: String| Err(SpecError::new(key, detail));
    let section = section(spec)?;
    if spec.pipeline().is_peer_sum() {
        let name = spec.algorithm.label();
        return wrong(
            "algorithm.kind",
            format!("`{name}` sums exactly and mixes nothing; expected a gossip algorithm such as `sgp`"),
        );
    }
    if !(0.0..1.0).contains(&section.w_min) {
        return wrong("topology.w_min", format!("{}, expected at least 0 and below 1", section.w_min));
    }
    if !(10..=600_000).contains(&section.retry_ms) {
        return wrong("topology.retry_ms", "expected 10 to 600,000".into());
    }
    for (key, value) in [("evict_after_s", Some(section.evict_after_s)), ("deadline_s", section.deadline_s)] {
        if value.is_some_and(|value| !(0.0..=86_400.0).contains(&value)) {
            return wrong(&format!("topology.{key}"), "expected seconds, up to a day".into());
        }
    }
    let (chosen, own) = decentralised_algorithm(spec)?;
    let topology = section.topology()?;
    let barrier = chosen.rule.barrier().unwrap_or(match section.barrier {
        BarrierSpec::Synchronous => RoundBarrier::Synchronous,
        BarrierSpec::Bounded => RoundBarrier::Bounded { rounds: section.lag },
        BarrierSpec::Asynchronous => RoundBarrier::Asynchronous,
    });
    let config = PeerMachineConfig {
        topology: Arc::clone(&topology),
        mode: chosen.row.mode,
        method: chosen.rule.method(),
        weighted: section.weighting == Some(PeerWeighting::Examples),
        barrier,
        seed: spec.seed,
        w_min: section.w_min,
        deadline_ms: section.deadline_s.map(|seconds| (seconds * 1e3) as u64),
        retry_ms: section.retry_ms,
    };
    let schedule = MixingSchedule::new(topology, section.nodes, spec.seed)
        .map_err(|error| SpecError::new("topology", error.to_string()))?;
    if config.mode == report::MixingMode::Symmetric && !schedule.symmetric() {
        let kind = &section.kind;
        let algorithm = spec.algorithm.label();
        let hint = if kind == "edges" { " (`directed = false`)" } else { "" };
        return wrong(
            "topology.kind",
            format!(
                "`{kind}` has mixing matrices that are not symmetric, but `{algorithm}` needs symmetric \
                 ones; use an undirected graph{hint}, or `sgp`"
            ),
        );
    }
    let compressor = peer_algorithm::check(spec, &chosen, &schedule, barrier)?;
    if let Some(program) = &own {
        peer_algorithm::check_custom_algorithm(spec, program)?;
    }
    Ok(MixingSpec {
        config,
        own,
        local: chosen.local,
        compressor,
        repeats: chosen.rule.repeats(),
        nodes: section.nodes,
        evict_after_s: eviction_time(spec, section),
    })
}

/// Resolves the decentralised algorithm. A custom algorithm uses D-PSGD's mixing and replaces its local step.
fn decentralised_algorithm(
    spec: &RunSpec,
) -> Result<(ConfiguredAlgorithm, Option<Arc<PeerProgram>>), SpecError> {
    let kind = &spec.algorithm.kind;
    if spec.algorithm.is_custom() {
        let wrong = |error: String| SpecError::new("algorithm", nearest::explain(&error));
        let program =
            custom::peer_program(&spec.algorithm.params).map_err(|error| wrong(error.to_string()))?;
        let mixes = choose(PLAIN_GOSSIP_ALGORITHM, &gossip::Params::new())
            .map_err(|error| wrong(error.to_string()))?;
        return Ok((mixes, Some(Arc::new(program))));
    }
    // A run that only evaluates mixes nothing, whichever algorithm its file names.
    let chosen = if crate::peer_sum::has_federated_algorithm(spec) {
        choose("sgp", &gossip::Params::new())
    } else {
        choose(kind, &spec.algorithm.params)
    };
    let chosen = chosen.map_err(|error| {
        let known = gossip::rules::RULES.iter().map(|row| row.name).chain([custom::NAME]);
        let known = known.chain(algorithms::rules::RULES.iter().map(|rule| rule.name));
        let near = RUN_FILE.nearest(kind, &known.collect::<Vec<_>>()).filter(|near| near != kind);
        let near = near.map_or_else(String::new, |near| format!(" (did you mean `{near}`?)"));
        SpecError::new("algorithm", format!("{}{near}", nearest::explain(&error.to_string())))
    })?;
    if spec.algorithm.params.get("form").is_some_and(|form| form == "awc") {
        let text = format!(
            "peers cannot run `{kind}` in the form `awc`: that form mixes during training, but peers mix after training"
        );
        return Err(SpecError::new("algorithm.form", text));
    }
    Ok((chosen, None))
}

impl TopologySpec {
    /// Creates a topology of `nodes` peers, with default values for all other keys.
    pub fn new(kind: &str, nodes: usize) -> Self {
        Self {
            kind: kind.to_owned(),
            nodes,
            barrier: BarrierSpec::default(),
            lag: one(),
            w_min: default_w_min(),
            deadline_s: None,
            retry_ms: default_retry_ms(),
            evict_after_s: default_evict_after_s(),
            weighting: None,
            params: gossip::Params::new(),
        }
    }

    pub(super) fn topology(&self) -> Result<Arc<dyn Topology>, SpecError> {
        let made = gossip::make(&self.kind, &self.params).map_err(|error| {
            let known = gossip::topologies::TOPOLOGIES.iter().map(|row| row.name);
            let near = nearest::nearest(&self.kind, known).filter(|near| *near != self.kind);
            let text = error.to_string();
            let near = near.or_else(|| nearest_key(&text));
            let near = near.map_or_else(String::new, |near| format!(" (did you mean `{near}`?)"));
            SpecError::new("topology", format!("{text}{near}"))
        });
        made.map(Arc::from)
    }
}

/// Keys of the section that every topology has.
const KEYS: [&str; 9] =
    ["kind", "nodes", "barrier", "lag", "w_min", "deadline_s", "retry_ms", "evict_after_s", "weighting"];

/// Suggests a replacement for an unknown key, from the topology's keys listed in `message` and the common
/// keys.
fn nearest_key(message: &str) -> Option<&str> {
    // Allowed text match: serde's error.
    let mut quoted = message.split_once("unknown field ")?.1.split('`').skip(1).step_by(2);
    let given = quoted.next()?;
    RUN_FILE.nearest(given, &quoted.chain(KEYS).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        name = "digits-sgp"
        mode = "decentralised"
        rounds = 5
        [model]
        kind = "lenet"
        [data]
        name = "digits"
        [algorithm]
        kind = "sgp"
        rho = 0.05
        [topology]
        kind = "k-peer-exponential"
        nodes = 9
        peers = 2
        barrier = "bounded"
    "#;

    #[test]
    fn a_run_of_peers_survives_the_wire() {
        let spec = RunSpec::from_toml(GOOD).unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        let mixing = spec.mixing().unwrap();
        assert_eq!((mixing.config.barrier, mixing.local.rho), (RoundBarrier::Bounded { rounds: 1 }, 0.05));
        assert!(mixing.report(spec.rounds).accepted() && mixing.config.weighted);
        // A stored run keeps its bytes, and its equal weights.
        let equal = format!("{GOOD}\nweighting = \"peers\"");
        assert!(!RunSpec::from_stored_toml(&equal).unwrap().to_json().contains("weighting"));
        assert!(!RunSpec::from_toml(&equal).unwrap().mixing().unwrap().config.weighted);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (from, to, want) in [
            ("peers = 2", "pers = 2", "pers"),
            ("k-peer-exponential", "k-per-exponential", "did you mean `k-peer-exponential`"),
            ("nodes = 9", "nodes = 0", "topology.nodes"),
            ("kind = \"sgp\"", "kind = \"spg\"", "did you mean `sgp`"),
            ("kind = \"sgp\"", "kind = \"nonsense\"", "unknown decentralised algorithm"),
            ("kind = \"sgp\"", "kind = \"dfedavg\"", "not symmetric"),
            ("rho = 0.05", "roh = 0.05", "roh"),
            ("mode = \"decentralised\"", "", "topology"),
            ("barrier = \"bounded\"", "barrier = \"bound\"", "bound"),
            ("nodes = 9", "nodes = 9\nw_min = 2.0", "topology.w_min"),
        ] {
            let text = GOOD.replacen(from, to, 1);
            let error = RunSpec::from_toml(&text).unwrap_err().to_string();
            assert!(error.contains(want), "{to}: {error}");
        }
        for (algorithm, graph, rest, want) in [
            ("choco-sgd", "one-peer-hypercube", "", "changes from round to round"),
            ("choco-sgd", "ring", "barrier='asynchronous'", "needs synchronous rounds"),
            ("choco-sgd", "directed-ring", "", "not symmetric"),
            ("choco-sgd'\ncompressor={kind='top-q',ratio=0.1}#", "ring", "", "did you mean `top-k`"),
            ("choco-sgd'\ncompressor={kind='top-k',ratio=2.0}#", "ring", "", "algorithm.compressor"),
            ("relaysgd", "ring", "", "expected an undirected tree"),
            ("relaysgd'\nrelax=0.1#", "path", "", "algorithm.relax"),
            ("gradient-tracking'\nmomentum=0.9#", "ring", "", "plain steps"),
            ("gradient-tracking", "ring", "weighting='examples'", "expected \"peers\""),
            ("dpsgd", "ring", "weighting='exampels'", "examples"),
            ("dpsgd", "ring", "weigthing='examples'", "weighting"),
            ("dpsgd'\nform='awc'#", "ring", "", "mixes during training"),
        ] {
            let text = format!(
                "name='a'\nmode='decentralised'\nrounds=5\n[model]\nkind='linear'\n[data]\nname='d'\n\
                 [algorithm]\nkind='{algorithm}'\n[topology]\nkind='{graph}'\nnodes=8\n{rest}\n"
            );
            let error = RunSpec::from_toml(&text).unwrap_err().to_string();
            assert!(error.contains(want), "{text}: {error}");
        }
        let without = GOOD.split("[topology]").next().unwrap();
        assert!(RunSpec::from_toml(without).unwrap_err().to_string().contains("[topology]"));
    }
}
