//! RelaySGD: nodes in a tree relay sums of models instead of averages. Each model reaches each node with
//! weight exactly 1/n, delayed by one round per hop.
//!
//! Traffic: d and a count to each neighbour.

use crate::{
    kernel::RelaySum,
    machine::Method,
    report::Mode,
    rule::{Local, Matrix, NoKeys, Round, Row, Rule, RuleError, params_of, parse},
};

/// The registry entry of this algorithm.
pub const ROW: Row = Row {
    name: "relaysgd",
    citation: "Vogels et al., NeurIPS 2021, arXiv:2110.04175",
    mode: Mode::Symmetric,
    local: Local::SGD,
    make: |params, local| {
        let NoKeys {} = parse(params)?;
        Ok(Box::new(Relay { local, x: Matrix::new(), under_way: None }))
    },
    defaults: || params_of(&NoKeys {}),
};

/// The update `x ← (y (n − Σ counts) + Σ messages)/n`, where `y` is the result of local training.
#[derive(Debug)]
pub struct Relay {
    local: Local,
    x: Matrix,
    under_way: Option<RelaySum<f64>>,
}

impl Rule for Relay {
    fn begin(&mut self, models: Matrix) {
        (self.x, self.under_way) = (models, None);
    }

    fn round(&mut self, round: Round<'_>) -> Result<(), RuleError> {
        let length = self.x.first().map_or(0, Vec::len);
        let relay = match &mut self.under_way {
            Some(relay) => relay,
            // The tree is fixed at round 0, because messages in flight are tied to its edges.
            none => none.insert(RelaySum::new(round.schedule.mixing(0).graph(), length)?),
        };
        let train =
            |(node, x): (usize, &Vec<f64>)| round.task.train((node, round.number), x, &self.local, None);
        let ends: Matrix = self.x.iter().enumerate().map(train).collect();
        self.x = relay.mix(&ends);
        Ok(())
    }

    fn models(&self) -> Matrix {
        self.x.clone()
    }

    fn method(&self) -> Method {
        Method::Relay
    }

    fn vectors(&self) -> Vec<(&'static str, Matrix)> {
        vec![("x", self.x.clone())]
    }
}
