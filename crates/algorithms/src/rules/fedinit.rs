//! FedInit: each worker starts slightly away from the global model, in the direction opposite to its previous
//! local model (Sun, Shen and Tao, "Understanding How Consistency Works in Federated Learning via Stage-wise
//! Relaxed Initialization", 2023). FedInit wraps the algorithm named by `base`, which takes its keys from the
//! same table.
//!
//! A worker starts at `w_{i,0} = w + β (w − w_i)`, where `w_i` is its previous local model. The base
//! algorithm centres its proximal term on `w_{i,0}` and measures Δ_i from there. The official code
//! initialises `w_i` to the initial model. Here a worker without a previous model starts at w, which also
//! handles lost state.
//!
//! * `server = "model"` (default): the server averages the local models, by adding the mean of `w_{i,0} − w`
//!   to the base algorithm's update. This matches the paper, and the official code for FedDyn, FedSpeed and
//!   FedSMOO.
//! * `server = "delta"`: the server applies only the base algorithm's update. This matches the official code
//!   for FedAvg and the other algorithms.
//!
//! Traffic: as for the base algorithm, plus d up with `model`. Client state: that of the base algorithm, plus
//! `w_i` (d), which is safe to lose. Server state: as for the base algorithm. With `beta = 0` it is exactly
//! the base algorithm.

use crate::{
    Algorithm, Finished, LocalRun, MODEL, ParamError, Params, RoundMetadata, Rule, Scalar, Vectors, axpy,
    fold::{Fold, Scale, Weighting},
    local::LocalPlan,
    parts::mean::{DELTA, move_model},
    rule::{make_base, non_negative, parse, wrapper_defaults},
    scale,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The registry entry of this algorithm.
pub const RULE: Rule = Rule {
    name: NAME,
    citation: "Sun, Shen and Tao, NeurIPS 2023, arXiv:2306.05706",
    make: build::<f32>,
    make_f64: build::<f64>,
    defaults,
};

const NAME: &str = "fedinit";
/// Name of the uploaded vector `w_{i,0} − w`.
const OFFSET: &str = "offset";
/// Name of `w_i` in the client state. The base algorithm must not use this name.
const LAST: &str = "last";

/// FedInit's hyperparameters under `[algorithm]`. The base algorithm's keys go in the same table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Name of the wrapped algorithm.
    pub base: String,
    /// Relaxation coefficient β, at least 0. 0 disables the relaxed initialisation.
    pub beta: f64,
    /// Whether the server averages the local models (`model`) or only the local changes (`delta`).
    pub server: Server,
}

/// The quantity that the server averages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Server {
    /// The local models.
    #[default]
    Model,
    /// The local changes.
    Delta,
}

impl Default for Config {
    fn default() -> Self {
        Self { base: "fedavg".into(), beta: 0.1, server: Server::Model }
    }
}

fn defaults() -> Params {
    let config = Config::default();
    wrapper_defaults(&config.base, &config)
}

fn build<S: Scalar>(params: &Params) -> Result<Box<dyn Algorithm<S>>, ParamError> {
    let is_own = |key: &str| matches!(key, "base" | "beta" | "server");
    let (own, rest): (Params, Params) =
        params.iter().map(|(key, value)| (key.clone(), value.clone())).partition(|(key, _)| is_own(key));
    let Config { base, beta, server } = parse(NAME, &own)?;
    non_negative(NAME, "beta", beta)?;
    if base == NAME {
        let expected = "an algorithm other than `fedinit`, because no wrapper can wrap itself";
        return Err(ParamError::Range { rule: NAME, key: "base", value: base, expected });
    }
    let base: Box<dyn Algorithm<S>> = make_base(NAME, &base, &rest)?;
    Ok(Box::new(FedInit { base, beta: S::of(beta), server }))
}

#[derive(Debug)]
struct FedInit<S: Scalar> {
    base: Box<dyn Algorithm<S>>,
    beta: S,
    server: Server,
}

impl<S: Scalar> Algorithm<S> for FedInit<S> {
    fn base(&self) -> Option<&dyn Algorithm<S>> {
        Some(self.base.as_ref())
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {
        let mut shapes = self.base.upload(d);
        if self.server == Server::Model {
            shapes.push((OFFSET, d));
            shapes.sort_unstable();
        }
        shapes
    }

    fn folds(&self) -> Vec<Fold> {
        let mut folds = self.base.folds();
        if self.server == Server::Model {
            let of_base = folds.iter().find(|fold| fold.from == DELTA).map(|fold| fold.weighting);
            let weighting = of_base.unwrap_or(Weighting::Uniform);
            folds.push(Fold { into: OFFSET, from: OFFSET, weighting, scale: Scale::One });
        }
        folds
    }

    fn plan(&self, down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        let mut plan = self.base.plan(down, state);
        plan.offset = state.get(LAST).filter(|_| self.beta > S::ZERO).map(|last| {
            let mut offset = down[MODEL].as_ref().clone();
            axpy(&mut offset, -S::ONE, last);
            scale(&mut offset, self.beta);
            Arc::new(offset)
        });
        plan
    }

    fn lay_out(&mut self, shapes: &[Vec<usize>]) {
        self.base.lay_out(shapes);
    }

    fn finish(&self, run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        let last = Arc::new(run.end.clone());
        let offset = (self.server == Server::Model).then(|| {
            let mut offset = run.start.as_ref().clone();
            axpy(&mut offset, -S::ONE, &down[MODEL]);
            Arc::new(offset)
        });
        let mut finished = self.base.finish(run, down, state);
        finished.upload.extend(offset.map(|offset| (OFFSET.to_owned(), offset)));
        finished.next.insert(LAST.to_owned(), last);
        finished
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        self.base.apply(server, mean, metadata);
        if self.server == Server::Model {
            move_model(server, S::ONE, &mean[OFFSET]);
        }
    }
}
