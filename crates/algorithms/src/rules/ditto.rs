//! Ditto: each worker also trains a personal model that is regularised towards the shared model (Li, Hu,
//! Beirami and Smith, "Ditto: Fair and Robust Federated Learning Through Personalization", 2021, Algorithm
//! 1). Ditto wraps the algorithm named by `base`, which trains the shared model and takes its keys from the
//! same table.
//!
//! Each personal step is `v_i ← v_i − η (∇F_i(v_i) + λ (v_i − w))`, where w is the received model. It uses
//! the same mini-batches as the shared training. `v_i` starts at the first model that the worker receives,
//! whereas the paper starts it at the initial model. With `lambda = 0` the personal model is exactly local
//! training. For any λ, the shared model is exactly that of the base algorithm.
//!
//! The paper tunes `lambda` for each task. The default of 0.1 is the value that FedSLR's authors use in their
//! comparison.
//!
//! Traffic and server state: as for the base algorithm. Client state: that of the base algorithm, plus `v_i`
//! (d), which never leaves the worker and restarts if lost. Each personal step computes one additional
//! gradient.

use crate::{
    Algorithm, Finished, LocalRun, MODEL, ParamError, Params, RoundMetadata, Rule, Scalar, Vector, Vectors,
    axpy,
    fold::Fold,
    local::LocalPlan,
    personal::{PERSONAL, PersonalPlan, PersonalTraining},
    rule::{in_range, make_base, non_negative, parse, positive, wrapper_defaults},
    scale,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The registry entry of this algorithm.
pub const RULE: Rule = Rule {
    name: NAME,
    citation: "Li, Hu, Beirami and Smith, ICML 2021, arXiv:2012.04221",
    make: build::<f32>,
    make_f64: build::<f64>,
    defaults,
};

const NAME: &str = "ditto";
const OWN_KEYS: [&str; 5] = ["base", "lambda", "personal_epochs", "personal_steps", "personal_lr"];

/// Ditto's hyperparameters under `[algorithm]`. The base algorithm's keys go in the same table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Name of the algorithm that trains the shared model.
    pub base: String,
    /// Strength λ of the regularisation of the personal model towards the shared model. 0 disables it.
    pub lambda: f64,
    /// Passes over the data per round for the personal model. Default: as for the shared model.
    pub personal_epochs: Option<u32>,
    /// Steps per round for the personal model. Default: determined by `personal_epochs`, or as for the shared
    /// model.
    pub personal_steps: Option<u32>,
    /// Learning rate for the personal model. Default: the round's learning rate.
    pub personal_lr: Option<f64>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            base: "fedavg".into(),
            lambda: 0.1,
            personal_epochs: None,
            personal_steps: None,
            personal_lr: None,
        }
    }
}

fn defaults() -> Params {
    let config = Config::default();
    wrapper_defaults(&config.base, &config)
}

fn build<S: Scalar>(params: &Params) -> Result<Box<dyn Algorithm<S>>, ParamError> {
    let (own, rest): (Params, Params) = params
        .iter()
        .map(|(key, value)| (key.clone(), value.clone()))
        .partition(|(key, _)| OWN_KEYS.contains(&key.as_str()));
    let Config { base, lambda, personal_epochs, personal_steps, personal_lr } = parse(NAME, &own)?;
    non_negative(NAME, "lambda", lambda)?;
    for (key, count) in [("personal_epochs", personal_epochs), ("personal_steps", personal_steps)] {
        let counted = f64::from(count.unwrap_or(1));
        in_range(
            NAME,
            key,
            counted,
            |count| count >= 1.0,
            "at least 1; omit the key to use the shared model's setting",
        )?;
    }
    positive(NAME, "personal_lr", personal_lr.unwrap_or(1.0))?;
    let base: Box<dyn Algorithm<S>> = make_base(NAME, &base, &rest)?;
    if base.effort().is_some() {
        let expected = "an algorithm without personal models of its own";
        return Err(ParamError::Range {
            rule: NAME,
            key: "base",
            value: params["base"].to_string(),
            expected,
        });
    }
    let effort = PersonalTraining {
        epochs: personal_epochs,
        steps: personal_steps,
        lr: personal_lr.map(|lr| lr as f32),
    };
    Ok(Box::new(Ditto { base, lambda: S::of(lambda), effort }))
}

#[derive(Debug)]
struct Ditto<S: Scalar> {
    base: Box<dyn Algorithm<S>>,
    lambda: S,
    effort: PersonalTraining,
}

impl<S: Scalar> Algorithm<S> for Ditto<S> {
    fn base(&self) -> Option<&dyn Algorithm<S>> {
        Some(self.base.as_ref())
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn folds(&self) -> Vec<Fold> {
        self.base.folds()
    }

    fn personal(&self, down: &Vectors<S>, state: &Vectors<S>) -> Option<PersonalPlan<S>> {
        let start = Arc::clone(state.get(PERSONAL).unwrap_or(&down[MODEL]));
        // λ (v − w) = λ (v − v₀) + λ (v₀ − w).
        let shift = (self.lambda > S::ZERO && state.contains_key(PERSONAL)).then(|| {
            let mut shift = start.as_ref().clone();
            axpy(&mut shift, -S::ONE, &down[MODEL]);
            scale(&mut shift, self.lambda);
            Arc::new(shift)
        });
        Some(PersonalPlan { start, plan: LocalPlan { shift, prox: self.lambda, ..LocalPlan::default() } })
    }

    fn effort(&self) -> Option<PersonalTraining> {
        Some(self.effort)
    }

    fn personal_model(&self, _model: &Vector<S>, state: &Vectors<S>) -> Option<Vector<S>> {
        state.get(PERSONAL).cloned()
    }

    fn lay_out(&mut self, shapes: &[Vec<usize>]) {
        self.base.lay_out(shapes);
    }

    fn finish(&self, mut run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        let own = run.personal.take().or_else(|| state.get(PERSONAL).cloned());
        let own = own.unwrap_or_else(|| Arc::clone(&down[MODEL]));
        let mut finished = self.base.finish(run, down, state);
        finished.next.insert(PERSONAL.to_owned(), own);
        finished
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        self.base.apply(server, mean, metadata);
    }
}
