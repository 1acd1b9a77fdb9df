//! Local training followed by push-sum mixing, as in the algorithms for directed graphs.

use super::{
    GossipAlgorithm, LocalStepConfig, NoKeys, NodeVectors, Params, RoundInput, RuleError, RuleParamError,
    add_scaled, local::PreviousResults, parse,
};
use crate::{kernel::PushSum, machine::RoundBarrier};
use std::collections::VecDeque;

/// Stochastic gradient push: `x ← P (x + y(z) − z)`, `w ← P w`, `z = x/w`. The model's change is added to the
/// numerator unscaled. Adding `w · change` would converge to a different optimum.
#[derive(Debug, Clone)]
pub struct GradientPush {
    local: LocalStepConfig,
    state: PushSum<f64>,
    ends: PreviousResults,
    /// Number of rounds for which shares are in flight.
    delay: usize,
    under_way: VecDeque<PushSum<f64>>,
}

impl GradientPush {
    /// Creates the algorithm with shares that arrive in the round in which they are sent.
    pub fn new(local: LocalStepConfig) -> Self {
        Self::overlapping(local, 0)
    }

    /// Creates the algorithm with shares that arrive `delay` rounds late, without nodes waiting for them.
    pub fn overlapping(local: LocalStepConfig, delay: usize) -> Self {
        let state = PushSum::new(NodeVectors::new());
        Self { local, state, ends: PreviousResults::default(), delay, under_way: VecDeque::new() }
    }

    /// Returns the total mass on nodes and in flight, which always equals the number of nodes.
    pub fn total(&self) -> f64 {
        self.under_way.iter().flat_map(|shares| &shares.w).chain(&self.state.w).sum()
    }

    /// Builds push-sum without overlap. It has no parameters, so `params` must be empty.
    pub(crate) fn build(
        params: &Params,
        local: LocalStepConfig,
    ) -> Result<Box<dyn GossipAlgorithm>, RuleParamError> {
        let NoKeys {} = parse(params)?;
        Ok(Box::new(Self::new(local)))
    }
}

impl GossipAlgorithm for GradientPush {
    fn begin(&mut self, models: NodeVectors) {
        self.state = PushSum::new(models);
        self.under_way.clear();
    }

    fn round(&mut self, mut round: RoundInput<'_>) -> Result<(), RuleError> {
        let models = self.state.models();
        let ends = self.ends.train(&mut round, &self.local, &models);
        self.state.x = add_scaled(&self.state.x, 1.0, &add_scaled(&ends, -1.0, &models));
        let mixing = round.schedule.mixing(round.number);
        if self.delay == 0 {
            self.state.mix(&mixing);
            return Ok(());
        }
        let own = |node: usize| {
            mixing.column(node).iter().find(|share| share.to == node).map_or(0.0, |share| share.weight)
        };
        let kept = |(node, x): (usize, &Vec<f64>)| x.iter().map(|x| own(node) * x).collect();
        let kept = PushSum {
            x: self.state.x.iter().enumerate().map(kept).collect(),
            w: self.state.w.iter().enumerate().map(|(node, w)| own(node) * w).collect(),
        };
        self.state.mix(&mixing);
        self.under_way.push_back(PushSum {
            x: add_scaled(&self.state.x, -1.0, &kept.x),
            w: self.state.w.iter().zip(&kept.w).map(|(all, kept)| all - kept).collect(),
        });
        self.state = kept;
        if self.under_way.len() > self.delay
            && let Some(arrived) = self.under_way.pop_front()
        {
            self.state.x = add_scaled(&self.state.x, 1.0, &arrived.x);
            self.state.w.iter_mut().zip(&arrived.w).for_each(|(w, more)| *w += more);
        }
        Ok(())
    }

    fn models(&self) -> NodeVectors {
        self.state.models()
    }

    fn vectors(&self) -> Vec<(&'static str, NodeVectors)> {
        let masses = self.state.w.iter().map(|w| vec![*w]).collect();
        vec![("x", self.state.x.clone()), ("w", masses), ("z", self.state.models())]
    }

    fn barrier(&self) -> Option<RoundBarrier> {
        (self.delay > 0).then_some(RoundBarrier::Bounded { rounds: self.delay as u64 })
    }
}
