//! The inputs of formulas that change with the round: the round number and seeded noise.
//!
//! Formulas read them as the number `round.number` and the vectors `normal.STREAM` and `uniform.STREAM`. A
//! release that does not know these names rejects the program. Binding formulas to a [`RoundContext`] replaces
//! the number by a constant, and each stream by one that is unique to the run, round, participant and method.
//!
//! The noise is not differential privacy, because the run's seed is enough to reproduce and subtract it.

use super::{AlgorithmProgram, FormulaNode, Formulas, PeerProgram};
use crate::{Scalar, seed};
use std::{borrow::Cow, f64::consts::TAU};

/// Name of the round number, which starts at 0.
pub(super) const ROUND_NUMBER: &str = "round.number";

/// Identifies one participant's part in one round of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoundContext {
    round: u64,
    key: u64,
}

impl RoundContext {
    /// Creates the context of the server step.
    pub fn server(run_seed: u64, round: u64) -> Self {
        Self { round, key: seed::derive(run_seed, "server noise", &[round]) }
    }

    /// Creates the context of the worker or peer called `name`.
    pub fn client(run_seed: u64, round: u64, name: &str) -> Self {
        Self { round, key: seed::derive(run_seed, "client noise", &[round, seed::hash_name(name)]) }
    }
}

/// A noise vector. Each element depends only on the stream and its index, so blocks can be recomputed in any
/// order.
#[derive(Debug, Clone, Copy)]
pub(super) enum Noise {
    /// Standard normal.
    Normal(u64),
    /// Uniform on `[0, 1)`.
    Uniform(u64),
}

impl Noise {
    /// Returns the noise that an operation reads, if any.
    pub(super) fn from_node(node: &FormulaNode) -> Option<Self> {
        let FormulaNode::Vector(name) = node else { return None };
        match name.split_once('.')? {
            ("normal", stream) => stream.parse().ok().map(Self::Normal),
            ("uniform", stream) => stream.parse().ok().map(Self::Uniform),
            _ => None,
        }
    }

    /// Writes the elements from the index `first`, which must be even.
    pub(super) fn fill<S: Scalar>(self, first: usize, out: &mut [S]) {
        let (Self::Normal(stream) | Self::Uniform(stream)) = self;
        let word = |index: usize| seed::mix(stream ^ seed::mix((first + index) as u64));
        match self {
            // The Box–Muller transform. `libm` gives the same bits on every machine.
            Self::Normal(_) => {
                for (at, pair) in out.chunks_mut(2).enumerate() {
                    let radius = (-2.0 * libm::log(1.0 - seed::unit_interval(word(2 * at)))).sqrt();
                    let (sin, cos) = libm::sincos(TAU * seed::unit_interval(word(2 * at + 1)));
                    pair.iter_mut().zip([cos, sin]).for_each(|(out, factor)| *out = S::of(radius * factor));
                }
            }
            // With more than 24 bits, an `f32` could round up to 1.
            Self::Uniform(_) => {
                for (at, out) in out.iter_mut().enumerate() {
                    *out = S::of(seed::unit_interval(word(at) & (u64::MAX << 40)));
                }
            }
        }
    }
}

fn is_round_number(node: &FormulaNode) -> bool {
    matches!(node, FormulaNode::Number(name) if name == ROUND_NUMBER)
}

/// Returns whether an operation reads the round number or noise.
pub(super) fn is_round_input(node: &FormulaNode) -> bool {
    is_round_number(node) || Noise::from_node(node).is_some()
}

impl Formulas {
    pub(super) fn has_noise(&self) -> bool {
        self.nodes.iter().any(|node| Noise::from_node(node).is_some())
    }

    /// Returns the formulas with independent noise for the local step `number`.
    pub(super) fn for_step(&self, number: u32) -> Cow<'_, Self> {
        let mut formulas = Cow::Borrowed(self);
        if self.has_noise() {
            formulas.to_mut().reseed(number.into(), "local step");
        }
        formulas
    }

    fn bind(&mut self, context: RoundContext, method: &str) {
        self.reseed(context.key, method);
        for node in self.nodes.iter_mut().filter(|node| is_round_number(node)) {
            *node = FormulaNode::Constant(context.round as f64);
        }
    }

    fn reseed(&mut self, key: u64, purpose: &str) {
        for node in &mut self.nodes {
            let (distribution, stream) = match Noise::from_node(node) {
                Some(Noise::Normal(stream)) => ("normal", stream),
                Some(Noise::Uniform(stream)) => ("uniform", stream),
                None => continue,
            };
            *node = FormulaNode::Vector(format!("{distribution}.{}", seed::derive(key, purpose, &[stream])));
        }
    }
}

impl AlgorithmProgram {
    /// Returns whether any formula reads the round number or seeded noise.
    pub fn depends_on_round(&self) -> bool {
        self.methods().flat_map(|formulas| &formulas.nodes).any(is_round_input)
    }

    pub(super) fn methods(&self) -> impl Iterator<Item = &Formulas> {
        [&self.plan, &self.finish, &self.apply].into_iter().chain(&self.step)
    }

    pub(super) fn for_round(&self, context: RoundContext) -> Self {
        let mut program = self.clone();
        program.plan.bind(context, "plan");
        if let Some(step) = &mut program.step {
            step.bind(context, "step");
        }
        program.finish.bind(context, "finish");
        program.apply.bind(context, "apply");
        program
    }
}

impl PeerProgram {
    /// Returns the program with the round number and the noise of `context`. Call it in every round, before
    /// [`Self::start`] and [`Self::finish`].
    #[must_use]
    pub fn for_round(&self, context: RoundContext) -> Self {
        let mut program = self.clone();
        program.first.formulas.bind(context, "round");
        program.next.formulas.bind(context, "round");
        program
    }
}
