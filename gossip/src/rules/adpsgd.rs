//! AD-PSGD: a node computes a gradient, averages its model with one partner, and applies the gradient to the
//! average. Pairs never wait for each other.
//!
//! Traffic: d in each direction per exchange.

use crate::{
    machine::RoundBarrier,
    report::MixingMode,
    rule::{
        AlgorithmEntry, GossipAlgorithm, LocalStepConfig, LocalTask, NoKeys, NodeVectors, RoundInput,
        RuleError, params_of, parse,
    },
    seed::RandomStream,
};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "adpsgd",
    citation: "Lian et al., ICML 2018, arXiv:1710.06952",
    mode: MixingMode::Symmetric,
    local: LocalStepConfig::SGD,
    make: |params, local| {
        let NoKeys {} = parse(params)?;
        Ok(Box::new(AdPsgd::new(local)))
    },
    defaults: || params_of(&NoKeys {}),
};

/// The state of all nodes. In each round, every pair in the graph exchanges once, and a random one of the two
/// is active.
#[derive(Debug, Clone)]
pub struct AdPsgd {
    local: LocalStepConfig,
    x: NodeVectors,
}

impl AdPsgd {
    /// Creates the algorithm before the first exchange.
    pub fn new(local: LocalStepConfig) -> Self {
        Self { local, x: NodeVectors::new() }
    }

    /// Runs one exchange. `active` trains from its current model, both models are replaced by their mean, and
    /// `active` adds its change.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn mix_pair(&mut self, round: u64, active: usize, passive: usize, task: &mut dyn LocalTask) {
        let end = task.train((active, round), &self.x[active], &self.local, None);
        let change: Vec<f64> = end.iter().zip(&self.x[active]).map(|(end, x)| end - x).collect();
        let mean: Vec<f64> =
            self.x[active].iter().zip(&self.x[passive]).map(|(a, b)| 0.5 * a + 0.5 * b).collect();
        self.x[active] = mean.iter().zip(change).map(|(mean, change)| mean + change).collect();
        self.x[passive] = mean;
    }
}

impl GossipAlgorithm for AdPsgd {
    fn begin(&mut self, models: NodeVectors) {
        self.x = models;
    }

    fn round(&mut self, round: RoundInput<'_>) -> Result<(), RuleError> {
        let graph = round.schedule.mixing(round.number).graph();
        for (low, to) in graph.iter().enumerate() {
            for high in to.iter().filter(|high| **high > low) {
                let parts = [round.number, low as u64, *high as u64];
                let lower_first = RandomStream::new(0, "adpsgd", &parts).unit() < 0.5;
                let (active, passive) = if lower_first { (low, *high) } else { (*high, low) };
                self.mix_pair(round.number, active, passive, round.task);
            }
        }
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.x.clone()
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        vec![("x", self.x.clone())]
    }

    fn barrier(&self) -> Option<RoundBarrier> {
        Some(RoundBarrier::Asynchronous)
    }
}
