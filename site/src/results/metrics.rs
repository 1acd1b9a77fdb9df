//! A site's own metrics of one round.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use training::{EvaluationResult, LocalResult};

/// What a site measured in one round. The values are exact even in a private run, and never leave the site.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SiteMetrics {
    /// Round number, from 0.
    pub round: u64,
    /// Number of training examples, if the worker trained in this round.
    pub examples: Option<u64>,
    /// Mean loss over the local steps.
    pub train_loss: Option<f64>,
    /// Number of predictions on held-out data, if the worker evaluated this round's model.
    pub predictions: Option<u64>,
    /// Held-out metrics of the shared model, by name. A personalised run has none.
    #[serde(default)]
    pub shared: BTreeMap<String, f64>,
    /// Held-out metrics of the personalised model, by name.
    #[serde(default)]
    pub personal: BTreeMap<String, f64>,
}

impl SiteMetrics {
    /// Describes a local run. `result` is `None` if it failed.
    pub fn from_training(round: u64, result: Option<&LocalResult>) -> Self {
        let train_loss = result.map(|result| result.loss).filter(|loss| loss.is_finite());
        Self { round, examples: result.map(|result| result.examples), train_loss, ..Self::default() }
    }

    /// Describes an evaluation of the shared model, or of the site's personalised one.
    pub fn from_evaluation(round: u64, result: &EvaluationResult, is_personal: bool) -> Self {
        let mut line = Self { round, predictions: Some(result.scores.predictions), ..Self::default() };
        *if is_personal { &mut line.personal } else { &mut line.shared } = by_name(result);
        line
    }

    /// Returns the held-out metrics of the model that the site uses.
    pub fn delivered(&self) -> &BTreeMap<String, f64> {
        if self.personal.is_empty() { &self.shared } else { &self.personal }
    }

    /// Takes over what a later record of the same round has measured.
    pub fn update(&mut self, later: Self) {
        if later.predictions.is_some() {
            *self = Self { examples: self.examples, train_loss: self.train_loss, ..later };
        } else {
            (self.round, self.examples, self.train_loss) = (later.round, later.examples, later.train_loss);
        }
    }
}

/// Returns the finite metrics, because JSON cannot represent the others.
fn by_name(result: &EvaluationResult) -> BTreeMap<String, f64> {
    let scores = [("loss", result.loss()), ("accuracy", result.accuracy())];
    let scores = scores.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    scores.chain(result.metrics.others()).filter(|(_, value)| value.is_finite()).collect()
}
