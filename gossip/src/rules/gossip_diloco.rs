//! Gossip DiLoCo: each node trains with AdamW, applies outer Nesterov momentum to its own change, and averages with
//! its neighbours. The outer step is linear, so on the complete graph this is federated DiLoCo.
//!
//! Traffic: d to each neighbour. State: the outer velocity and both moments of AdamW (3d).

use crate::{
    kernel::{Scalar, mix},
    report::MixingMode,
    rule::{
        AlgorithmEntry, GossipAlgorithm, LocalStepConfig, NodeVectors, PreviousResults, RoundInput,
        RuleError, add_scaled, params_of, parse, range_error, require_doubly_stochastic,
    },
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "gossip-diloco",
    citation: "Douillard et al., 2023, arXiv:2311.08105 (after it)",
    mode: MixingMode::Symmetric,
    local: LocalStepConfig::SGD,
    make: |params, local| {
        let outer: OuterOptimizer = parse(params)?;
        if outer.outer_lr <= 0.0 {
            return Err(range_error("outer_lr", outer.outer_lr, "above 0"));
        }
        if !(0.0..1.0).contains(&outer.outer_momentum) {
            return Err(range_error("outer_momentum", outer.outer_momentum, "at least 0 and below 1"));
        }
        for (key, value) in [("momentum", local.momentum), ("relax", local.relax)] {
            if value != 0.0 {
                return Err(range_error(key, value, "0; set `outer_momentum` instead"));
            }
        }
        Ok(Box::new(GossipDiLoCo { local, outer, x: NodeVectors::new(), v: NodeVectors::new() }))
    },
    defaults: || params_of(&OuterOptimizer::default()),
};

/// The algorithm's hyperparameters, set under `[algorithm]` together with the local training settings.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct OuterOptimizer {
    /// Outer learning rate η, above 0.
    outer_lr: f64,
    /// Outer Nesterov momentum β, at least 0 and below 1.
    outer_momentum: f64,
}

impl Default for OuterOptimizer {
    fn default() -> Self {
        Self { outer_lr: 0.7, outer_momentum: 0.9 }
    }
}

impl OuterOptimizer {
    /// Computes `v ← β v + Δ`, and replaces the local change `Δ` with `η (Δ + β v)`.
    pub fn step<T: Scalar>(self, velocity: &mut [T], change: &mut [T]) {
        let (lr, beta) = (T::of(self.outer_lr), T::of(self.outer_momentum));
        for (v, change) in velocity.iter_mut().zip(change) {
            *v = beta * *v + *change;
            *change = lr * (*change + beta * *v);
        }
    }
}

#[derive(Debug)]
struct GossipDiLoCo {
    local: LocalStepConfig,
    outer: OuterOptimizer,
    x: NodeVectors,
    v: NodeVectors,
}

impl GossipAlgorithm for GossipDiLoCo {
    fn begin(&mut self, models: NodeVectors) {
        self.v = models.iter().map(|model| vec![0.0; model.len()]).collect();
        self.x = models;
    }

    fn round(&mut self, mut round: RoundInput<'_>) -> Result<(), RuleError> {
        require_doubly_stochastic(&round, round.number)?;
        let ends = PreviousResults::default().train(&mut round, &self.local, &self.x);
        let mut changes = add_scaled(&ends, -1.0, &self.x);
        self.v.iter_mut().zip(&mut changes).for_each(|(v, change)| self.outer.step(v, change));
        self.x = mix(&round.schedule.mixing(round.number), &add_scaled(&self.x, 1.0, &changes));
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.x.clone()
    }

    fn outer_optimizer(&self) -> Option<OuterOptimizer> {
        Some(self.outer)
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        vec![("x", self.x.clone()), ("v", self.v.clone())]
    }
}
