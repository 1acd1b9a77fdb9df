//! ClippedGossip: each node clips the difference from each neighbour's model before averaging, which bounds the
//! influence of a corrupt neighbour.
//!
//! All nodes use one fixed radius. The two steps along an edge then cancel, so mixing preserves the mean.
//!
//! Traffic: d to each neighbour.

use crate::{
    report::MixingMode,
    robust::clip_factor,
    rule::{
        AlgorithmEntry, GossipAlgorithm, LocalStepConfig, NodeVectors, PreviousResults, RoundInput,
        RuleError, params_of, parse, range_error, require_doubly_stochastic,
    },
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "clipped-gossip",
    citation: "He, Karimireddy and Jaggi, 2022, arXiv:2202.01545",
    mode: MixingMode::Symmetric,
    local: LocalStepConfig::SGD,
    make: |params, local| {
        let Config { radius } = parse(params)?;
        if radius <= 0.0 {
            return Err(range_error("radius", radius, "above 0"));
        }
        Ok(Box::new(ClippedGossip { local, radius, x: NodeVectors::new(), ends: PreviousResults::default() }))
    },
    defaults: || params_of(&Config::default()),
};

/// The algorithm's hyperparameters, set under `[algorithm]` together with the local training settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Config {
    /// Clipping radius τ, above 0: the L2 norm to which the difference from a neighbour's model is clipped.
    /// Choose about the norm of an honest peer's update in one round.
    pub radius: f64,
}

impl Default for Config {
    fn default() -> Self {
        Self { radius: 1.0 }
    }
}

/// With `y` the result of local training, `x_i⁺ = y_i + Σ_j W_ij clip(y_j − y_i, τ)`.
#[derive(Debug)]
struct ClippedGossip {
    local: LocalStepConfig,
    radius: f64,
    x: NodeVectors,
    ends: PreviousResults,
}

impl GossipAlgorithm for ClippedGossip {
    fn begin(&mut self, models: NodeVectors) {
        self.x = models;
    }

    fn round(&mut self, mut round: RoundInput<'_>) -> Result<(), RuleError> {
        require_doubly_stochastic(&round, round.number)?;
        let ends = self.ends.train(&mut round, &self.local, &self.x);
        let matrix = round.schedule.mixing(round.number);
        self.x.clone_from(&ends);
        for (sender, theirs) in ends.iter().enumerate() {
            for share in matrix.column(sender) {
                let mine = &ends[share.to];
                let weight = share.weight * clip_factor(self.radius, mine, theirs);
                for ((x, mine), theirs) in self.x[share.to].iter_mut().zip(mine).zip(theirs) {
                    *x += weight * (theirs - mine);
                }
            }
        }
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.x.clone()
    }

    fn clip_radius(&self) -> Option<f64> {
        Some(self.radius)
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        vec![("x", self.x.clone())]
    }
}
