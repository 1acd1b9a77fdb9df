//! RelaySGD: nodes in a tree relay sums of models instead of averages. Each model reaches each node with
//! weight exactly 1/n, delayed by one round per hop.
//!
//! Traffic: d and a count to each neighbour.

use crate::{
    kernel::RelaySum,
    machine::MixingMethod,
    report::MixingMode,
    rule::{
        AlgorithmEntry, GossipAlgorithm, LocalStepConfig, NoKeys, NodeVectors, RoundInput, RuleError,
        params_of, parse,
    },
};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "relaysgd",
    citation: "Vogels et al., NeurIPS 2021, arXiv:2110.04175",
    mode: MixingMode::Symmetric,
    local: LocalStepConfig::SGD,
    make: |params, local| {
        let NoKeys {} = parse(params)?;
        Ok(Box::new(Relay { local, x: NodeVectors::new(), under_way: None }))
    },
    defaults: || params_of(&NoKeys {}),
};

/// The update `x ← (y (n − Σ counts) + Σ messages)/n`, where `y` is the result of local training.
#[derive(Debug)]
pub struct Relay {
    local: LocalStepConfig,
    x: NodeVectors,
    under_way: Option<RelaySum<f64>>,
}

impl GossipAlgorithm for Relay {
    fn begin(&mut self, models: NodeVectors) {
        (self.x, self.under_way) = (models, None);
    }

    fn round(&mut self, round: RoundInput<'_>) -> Result<(), RuleError> {
        let length = self.x.first().map_or(0, Vec::len);
        let relay = match &mut self.under_way {
            Some(relay) => relay,
            // The tree is fixed at round 0, because messages in flight are tied to its edges.
            none => none.insert(RelaySum::new(round.schedule.mixing(0).graph(), length)?),
        };
        let train =
            |(node, x): (usize, &Vec<f64>)| round.task.train((node, round.number), x, &self.local, None);
        let ends: NodeVectors = self.x.iter().enumerate().map(train).collect();
        self.x = relay.mix(&ends);
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.x.clone()
    }

    fn method(&self) -> MixingMethod {
        MixingMethod::Relay
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        vec![("x", self.x.clone())]
    }
}
