//! The settings of a node's local training.

use super::NodeVectors;
use crate::Params;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Modifications to the local SGD steps. If all are 0, the steps are plain SGD.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LocalStepConfig {
    /// Radius of sharpness-aware minimisation (SAM). Gradients are taken at `y + rho · g/‖g‖`, which takes
    /// two passes per step.
    pub rho: f64,
    /// Heavy-ball momentum, below 1 and reset each round: `y⁺ = y − η g + momentum · (y − y⁻)`.
    pub momentum: f64,
    /// Proximal coefficient. Adds `prox · (y − y₀)` to the gradient, where `y₀` is the round's starting
    /// point.
    pub prox: f64,
    /// Relaxed initialisation. Training starts at `y₀ = z + relax · (z − y_K)`, where `y_K` is the node's
    /// previous training result.
    pub relax: f64,
}

impl LocalStepConfig {
    /// Plain SGD.
    pub const SGD: Self = Self { rho: 0.0, momentum: 0.0, prox: 0.0, relax: 0.0 };

    /// The keys that a run file can set for any decentralised algorithm.
    pub const KEYS: [&str; 4] = ["rho", "momentum", "prox", "relax"];

    /// Overrides these settings from `params`. Returns the result and the remaining keys.
    pub(super) fn with(self, params: &Params) -> Result<(Self, Params), String> {
        let mut all = crate::topology::params_of(&self);
        let (mine, own): (Params, Params) =
            params.clone().into_iter().partition(|(key, _)| Self::KEYS.contains(&key.as_str()));
        all.extend(mine);
        let local: Self = serde_json::from_value(all.into()).map_err(|error| error.to_string())?;
        let whole = |key, value: f64| {
            let text = format!("`{key}` is {value}, must be a number of at least 0");
            if value >= 0.0 && value.is_finite() { Ok(()) } else { Err(text) }
        };
        whole("rho", local.rho)?;
        whole("prox", local.prox)?;
        whole("relax", local.relax)?;
        whole("momentum", local.momentum)?;
        if local.momentum >= 1.0 {
            return Err(format!("`momentum` is {}, must be below 1", local.momentum));
        }
        Ok((local, own))
    }
}

/// Each node's training result from the previous round, for relaxed initialisation.
#[derive(Debug, Clone, Default)]
pub(crate) struct PreviousResults(Option<NodeVectors>);

impl PreviousResults {
    /// Trains every node from `models` and returns the results.
    pub(crate) fn train(
        &mut self,
        round: &mut super::RoundInput<'_>,
        local: &LocalStepConfig,
        models: &[Vec<f64>],
    ) -> NodeVectors {
        let number = round.number;
        let mut ends = NodeVectors::new();
        for (node, model) in models.iter().enumerate() {
            let last = self.0.as_ref().filter(|_| local.relax != 0.0).map(|ends| &ends[node]);
            let start = last.map_or_else(|| model.clone(), |last| local.relaxed(model, last));
            ends.push(round.task.train((node, number), &start, local, None));
        }
        if local.relax != 0.0 {
            self.0 = Some(ends.clone());
        }
        ends
    }
}

impl LocalStepConfig {
    /// Returns the relaxed starting point `z + relax · (z − last)`.
    pub fn relaxed(&self, model: &[f64], last: &[f64]) -> Vec<f64> {
        model.iter().zip(last).map(|(z, last)| z + self.relax * (z - last)).collect()
    }
}
