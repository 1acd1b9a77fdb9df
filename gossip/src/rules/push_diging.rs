//! Push-DIGing: gradient tracking on directed graphs, using push-sum.
//!
//! Traffic: 2d and the mass to each receiver. Each round computes one gradient.

use crate::{
    kernel::{PushSum, mix},
    machine::MixingMethod,
    report::MixingMode,
    rule::{
        AlgorithmEntry, GossipAlgorithm, LocalStepConfig, NoKeys, NodeVectors, RoundInput, RuleError,
        add_scaled, gradients, params_of, parse,
    },
};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "push-diging",
    citation: "Nedić, Olshevsky and Shi, SIAM J. Optim. 2017, arXiv:1607.03218",
    mode: MixingMode::Push,
    local: LocalStepConfig::SGD,
    make: |params, _| {
        let NoKeys {} = parse(params)?;
        Ok(Box::new(PushDiging::default()))
    },
    defaults: || params_of(&NoKeys {}),
};

/// The update `u⁺ = P (u − η y)`, `v⁺ = P v`, `x = u/v`, `y⁺ = P y + g(x⁺) − g(x)`. `Σ v = n` and `Σ y = Σ g`
/// always hold.
#[derive(Debug, Clone, Default)]
pub struct PushDiging {
    u: Option<PushSum<f64>>,
    /// `y` and the gradients at `x`. `None` before the first round.
    tracked: Option<(NodeVectors, NodeVectors)>,
}

impl GossipAlgorithm for PushDiging {
    fn begin(&mut self, models: NodeVectors) {
        (self.u, self.tracked) = (Some(PushSum::new(models)), None);
    }

    fn round(&mut self, round: RoundInput<'_>) -> Result<(), RuleError> {
        let Some(u) = &mut self.u else { return Ok(()) };
        let (y, before) = self.tracked.take().unwrap_or_else(|| {
            let first = gradients(round.task, round.number, &u.models());
            (first.clone(), first)
        });
        let mixing = round.schedule.mixing(round.number);
        u.x = add_scaled(&u.x, -round.task.step(round.number), &y);
        u.mix(&mixing);
        let now = gradients(round.task, round.number + 1, &u.models());
        let y = add_scaled(&add_scaled(&mix(&mixing, &y), 1.0, &now), -1.0, &before);
        self.tracked = Some((y, now));
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.u.as_ref().map_or_default(PushSum::models)
    }

    fn method(&self) -> MixingMethod {
        MixingMethod::Tracking
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        let y = self.tracked.as_ref().map_or_default(|(y, _)| y.clone());
        let Some(u) = &self.u else { return Vec::new() };
        let masses = u.w.iter().map(|w| vec![*w]).collect();
        vec![("u", u.x.clone()), ("v", masses), ("x", u.models()), ("y", y)]
    }
}
