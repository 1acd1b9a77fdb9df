//! Gradient tracking (adapt-then-combine): a second vector tracks the mean gradient, so that a constant step
//! size reaches the global optimum even on non-IID data.
//!
//! Traffic: 2d to each neighbour. Each round computes one gradient.

use crate::{
    kernel::mix,
    machine::MixingMethod,
    report::MixingMode,
    rule::{
        AlgorithmEntry, GossipAlgorithm, LocalStepConfig, NoKeys, NodeVectors, RoundInput, RuleError,
        add_scaled, gradients, params_of, parse, require_doubly_stochastic,
    },
};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "gradient-tracking",
    citation: "Nedić, Olshevsky and Shi, SIAM J. Optim. 2017, arXiv:1607.03218",
    mode: MixingMode::Symmetric,
    local: LocalStepConfig::SGD,
    make: |params, _| {
        let NoKeys {} = parse(params)?;
        Ok(Box::new(Tracking::default()))
    },
    defaults: || params_of(&NoKeys {}),
};

/// The update `x⁺ = W (x − η y)`, `y⁺ = W y + g(x⁺) − g(x)`. `Σ y = Σ g` always holds.
#[derive(Debug, Clone, Default)]
pub struct Tracking {
    x: NodeVectors,
    /// `y` and the gradients at `x`. `None` before the first round.
    tracked: Option<(NodeVectors, NodeVectors)>,
}

impl GossipAlgorithm for Tracking {
    fn begin(&mut self, models: NodeVectors) {
        (self.x, self.tracked) = (models, None);
    }

    fn round(&mut self, round: RoundInput<'_>) -> Result<(), RuleError> {
        require_doubly_stochastic(&round, round.number)?;
        let (y, before) = self.tracked.take().unwrap_or_else(|| {
            let first = gradients(round.task, round.number, &self.x);
            (first.clone(), first)
        });
        let mixing = round.schedule.mixing(round.number);
        self.x = mix(&mixing, &add_scaled(&self.x, -round.task.step(round.number), &y));
        let now = gradients(round.task, round.number + 1, &self.x);
        let y = add_scaled(&add_scaled(&mix(&mixing, &y), 1.0, &now), -1.0, &before);
        self.tracked = Some((y, now));
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.x.clone()
    }

    fn method(&self) -> MixingMethod {
        MixingMethod::Tracking
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        let y = self.tracked.as_ref().map_or_default(|(y, _)| y.clone());
        vec![("x", self.x.clone()), ("y", y)]
    }
}
