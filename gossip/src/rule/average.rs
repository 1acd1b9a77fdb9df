//! Local training followed by averaging with the neighbours, as in most algorithms for undirected graphs.

use super::{
    Local, Matrix, NoKeys, Params, Round, Rule, RuleError, RuleParamError, doubly_stochastic, local::Ends,
    parse, plus,
};
use crate::kernel::mix_repeatedly;

/// Gossip averaging. With `y(x)` the result of local training, adapt-then-combine is `x ← W^Q y(x)` and
/// combine-while-adapting is `x ← W x + y(x) − x`.
#[derive(Debug, Clone)]
pub struct Average {
    local: Local,
    repeats: u64,
    /// Whether to mix the models from before training, so that communication can overlap with training.
    while_training: bool,
    x: Matrix,
    ends: Ends,
}

impl Average {
    /// Creates the algorithm with `repeats` mixing steps per round.
    pub fn new(local: Local, repeats: u64) -> Self {
        Self { local, repeats, while_training: false, x: Matrix::new(), ends: Ends::default() }
    }

    /// Switches to the combine-while-adapting form.
    #[must_use]
    pub fn while_training(self) -> Self {
        Self { while_training: true, ..self }
    }

    /// Builds the algorithm with one gossip step per round. It has no parameters, so `params` must be empty.
    pub(crate) fn build(params: &Params, local: Local) -> Result<Box<dyn Rule>, RuleParamError> {
        let NoKeys {} = parse(params)?;
        Ok(Box::new(Self::new(local, 1)))
    }
}

impl Rule for Average {
    fn begin(&mut self, models: Matrix) {
        self.x = models;
    }

    fn round(&mut self, mut round: Round<'_>) -> Result<(), RuleError> {
        for step in 0..self.repeats {
            doubly_stochastic(&round, round.number * self.repeats + step)?;
        }
        let ends = self.ends.train(&mut round, &self.local, &self.x);
        // Add the changes as push mode does, so that both give identical bits on the same matrices.
        let changes = plus(&ends, -1.0, &self.x);
        let mixed = |models: &Matrix| mix_repeatedly(round.schedule, round.number, self.repeats, models);
        self.x = if self.while_training {
            plus(&mixed(&self.x), 1.0, &changes)
        } else {
            mixed(&plus(&self.x, 1.0, &changes))
        };
        Ok(())
    }

    fn models(&self) -> Matrix {
        self.x.clone()
    }

    fn vectors(&self) -> Vec<(&'static str, Matrix)> {
        vec![("x", self.x.clone())]
    }

    fn repeats(&self) -> u64 {
        self.repeats
    }
}
