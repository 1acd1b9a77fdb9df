//! Compressed gossip. Neighbours hold identical public copies of each other's models and send only compressed
//! updates to those copies.

use super::{
    GossipAlgorithm, LocalStepConfig, NodeVectors, RoundInput, RuleError, RuleParamError, add_scaled,
    local::PreviousResults, range_error, require_doubly_stochastic,
};
use crate::{kernel::mix, machine::MixingMethod};
use serde_json::Value;

/// CHOCO-style gossip: `q = C(y(x) − x̂)`, `x̂ ← x̂ + q`, `x ← y(x) + γ (W x̂ − x̂)` (Koloskova, Stich and
/// Jaggi 2019). The public copies `x̂` start at 0.
#[derive(Debug, Clone)]
pub struct CompressedGossip {
    local: LocalStepConfig,
    gamma: f64,
    compressor: Value,
    x: NodeVectors,
    copies: NodeVectors,
    ends: PreviousResults,
}

impl CompressedGossip {
    /// Creates the algorithm with consensus step γ. `compressor` is stored without being validated.
    pub fn new(local: LocalStepConfig, gamma: f64, compressor: Value) -> Self {
        Self {
            local,
            gamma,
            compressor,
            x: NodeVectors::new(),
            copies: NodeVectors::new(),
            ends: PreviousResults::default(),
        }
    }

    /// Validates the consensus step γ and builds the algorithm.
    pub(crate) fn build(
        local: LocalStepConfig,
        gamma: f64,
        compressor: Value,
    ) -> Result<Box<dyn GossipAlgorithm>, RuleParamError> {
        if !(gamma > 0.0 && gamma <= 1.0) {
            return Err(range_error("gamma", gamma, "above 0 and at most 1"));
        }
        Ok(Box::new(Self::new(local, gamma, compressor)))
    }
}

impl GossipAlgorithm for CompressedGossip {
    fn begin(&mut self, models: NodeVectors) {
        self.copies = models.iter().map(|model| vec![0.0; model.len()]).collect();
        self.x = models;
    }

    fn round(&mut self, mut round: RoundInput<'_>) -> Result<(), RuleError> {
        require_doubly_stochastic(&round, round.number)?;
        let ends = self.ends.train(&mut round, &self.local, &self.x);
        for (node, (copy, end)) in self.copies.iter_mut().zip(&ends).enumerate() {
            let off: Vec<f64> = end.iter().zip(&*copy).map(|(end, copy)| end - copy).collect();
            let decoded = round.task.compress((node, round.number), &off);
            copy.iter_mut().zip(decoded).for_each(|(copy, q)| *copy += q);
        }
        let mixed = mix(&round.schedule.mixing(round.number), &self.copies);
        self.x = add_scaled(&ends, self.gamma, &add_scaled(&mixed, -1.0, &self.copies));
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.x.clone()
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        vec![("x", self.x.clone()), ("xhat", self.copies.clone())]
    }

    fn method(&self) -> MixingMethod {
        MixingMethod::Compressed { gamma: self.gamma }
    }

    fn compressor(&self) -> Option<&Value> {
        Some(&self.compressor)
    }
}
