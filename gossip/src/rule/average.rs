//! Local training followed by averaging with the neighbours, as in most algorithms for undirected graphs.

use super::{
    GossipAlgorithm, LocalStepConfig, NoKeys, NodeVectors, Params, RoundInput, RuleError, RuleParamError,
    add_scaled, local::PreviousResults, parse, require_doubly_stochastic,
};
use crate::kernel::mix_repeatedly;

/// Gossip averaging. With `y(x)` the result of local training, adapt-then-combine is `x ← W^Q y(x)` and
/// combine-while-adapting is `x ← W x + y(x) − x`.
#[derive(Debug, Clone)]
pub struct GossipAveraging {
    local: LocalStepConfig,
    repeats: u64,
    /// Whether to mix the models from before training, so that communication can overlap with training.
    while_training: bool,
    x: NodeVectors,
    ends: PreviousResults,
}

impl GossipAveraging {
    /// Creates the algorithm with `repeats` mixing steps per round.
    pub fn new(local: LocalStepConfig, repeats: u64) -> Self {
        Self {
            local,
            repeats,
            while_training: false,
            x: NodeVectors::new(),
            ends: PreviousResults::default(),
        }
    }

    /// Switches to the combine-while-adapting form.
    #[must_use]
    pub fn while_training(self) -> Self {
        Self { while_training: true, ..self }
    }

    /// Builds the algorithm with one gossip step per round. It has no parameters, so `params` must be empty.
    pub(crate) fn build(
        params: &Params,
        local: LocalStepConfig,
    ) -> Result<Box<dyn GossipAlgorithm>, RuleParamError> {
        let NoKeys {} = parse(params)?;
        Ok(Box::new(Self::new(local, 1)))
    }
}

impl GossipAlgorithm for GossipAveraging {
    fn begin(&mut self, models: NodeVectors) {
        self.x = models;
    }

    fn round(&mut self, mut round: RoundInput<'_>) -> Result<(), RuleError> {
        for step in 0..self.repeats {
            require_doubly_stochastic(&round, round.number * self.repeats + step)?;
        }
        let ends = self.ends.train(&mut round, &self.local, &self.x);
        // Add the changes as push mode does, so that both give identical bits on the same matrices.
        let changes = add_scaled(&ends, -1.0, &self.x);
        let mixed = |models: &NodeVectors| mix_repeatedly(round.schedule, round.number, self.repeats, models);
        self.x = if self.while_training {
            add_scaled(&mixed(&self.x), 1.0, &changes)
        } else {
            mixed(&add_scaled(&self.x, 1.0, &changes))
        };
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.x.clone()
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        vec![("x", self.x.clone())]
    }

    fn repeats(&self) -> u64 {
        self.repeats
    }
}
