//! Quasi-global momentum: the momentum follows a model's change over the whole round, including mixing,
//! instead of the node's own gradients. This keeps non-IID data from driving the nodes apart.
//!
//! Traffic: d to each neighbour. State: the momentum (d).

use crate::{
    kernel::mix,
    machine::MixingMethod,
    report::MixingMode,
    rule::{
        AlgorithmEntry, GossipAlgorithm, LocalStepConfig, NodeVectors, RoundInput, RuleError, params_of,
        parse, range_error, require_doubly_stochastic,
    },
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "qg-dsgdm",
    citation: "Lin et al., ICML 2021, arXiv:2102.04761",
    mode: MixingMode::Symmetric,
    local: LocalStepConfig::SGD,
    make: |params, local| {
        let config: Config = parse(params)?;
        if !(0.0..1.0).contains(&config.theta) {
            return Err(range_error("theta", config.theta, "at least 0 and below 1"));
        }
        Ok(Box::new(QuasiGlobal { local, theta: config.theta, x: NodeVectors::new(), m: NodeVectors::new() }))
    },
    defaults: || params_of(&Config::default()),
};

/// The algorithm's hyperparameters, set under `[algorithm]` together with the local training settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Quasi-global momentum coefficient θ, at least 0 and below 1.
    pub theta: f64,
}

impl Default for Config {
    fn default() -> Self {
        Self { theta: 0.9 }
    }
}

/// The update `y = x − η (g + θ m)` in each local step, then `x⁺ = W y` and `m⁺ = θ m + (1 − θ) (x − x⁺)/η`.
#[derive(Debug, Clone)]
pub struct QuasiGlobal {
    local: LocalStepConfig,
    theta: f64,
    x: NodeVectors,
    m: NodeVectors,
}

impl GossipAlgorithm for QuasiGlobal {
    fn begin(&mut self, models: NodeVectors) {
        self.m = models.iter().map(|model| vec![0.0; model.len()]).collect();
        self.x = models;
    }

    fn round(&mut self, round: RoundInput<'_>) -> Result<(), RuleError> {
        require_doubly_stochastic(&round, round.number)?;
        let mut ends = NodeVectors::new();
        for (node, (x, m)) in self.x.iter().zip(&self.m).enumerate() {
            let shift: Vec<f64> = m.iter().map(|m| self.theta * m).collect();
            ends.push(round.task.train((node, round.number), x, &self.local, Some(&shift)));
        }
        let next = mix(&round.schedule.mixing(round.number), &ends);
        let step = round.task.step(round.number);
        for ((m, x), next) in self.m.iter_mut().zip(&self.x).zip(&next) {
            for ((m, x), next) in m.iter_mut().zip(x).zip(next) {
                *m = self.theta * *m + (1.0 - self.theta) * (x - next) / step;
            }
        }
        self.x = next;
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.x.clone()
    }

    fn method(&self) -> MixingMethod {
        MixingMethod::Momentum { theta: self.theta }
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        vec![("x", self.x.clone()), ("m", self.m.clone())]
    }
}
