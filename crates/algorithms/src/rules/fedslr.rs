//! FedSLR: a low-rank shared model plus a sparse personal component for each worker, trained in two stages
//! (Huang, Shen, Sun, Lin and Tao, "Fusion of Global and Local Knowledge for Personalized Federated
//! Learning", 2023).
//!
//! Stage 1 is FedDyn's local training (`parts/dynamic_regulariser.rs`) with λ = `prox`, which is the paper's 1/η_g. The
//! server then shrinks the singular values of each layer by τ = `rank_threshold` / `prox`
//! (`parts/low_rank.rs`) and sends low-rank layers as factors.
//!
//! Stage 2 runs on the same workers in the same round, before the upload. It trains the personal component
//! `p_i` for `sparse_epochs` epochs by `p ← soft(p − η (∇F_i(w + p) + wd·p), η·sparse_threshold)`, with the
//! received w frozen. A worker's personal model is `w + p_i`, or w until it has a `p_i`.
//!
//! Here `p` starts at 0. The official code initialises `p` for convolutions and linear layers as a copy of
//! the initial weights, so its w + p starts at twice those weights. If the layer shapes are unknown
//! ([`Algorithm::lay_out`]) or `rank_threshold = 0`, the shared model is exactly FedDyn's.
//!
//! Traffic: d up, and at most d down (the sum over layers of min(rank · (rows + columns), rows · columns)).
//! Client state: h_i (d), which must survive restarts, and `p_i` (d), which never leaves the worker. Server
//! state: w, H (2d) and the factors. Each step of either stage computes one gradient.

use crate::{
    Algorithm, Finished, LocalRun, MODEL, ParamError, RoundMetadata, Rule, Scalar, Vector, Vectors, axpy,
    fold::{Fold, Weighting},
    local::{LocalPlan, LocalUpdateRule, Probe},
    parts::{
        dynamic_regulariser::{self, MEMORY},
        low_rank,
        mean::{delta_fold, server_vector},
    },
    personal::{PERSONAL, PersonalPlan, PersonalTraining},
    rule::{Settings, in_range, non_negative},
    zeros,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The registry entry of this algorithm.
pub const RULE: Rule = Rule {
    citation: "Huang, Shen, Sun, Lin and Tao, TMLR 2023, arXiv:2302.11051",
    ..Rule::with_weighted_form::<FedSlr>()
};

/// Name of the server vector that holds the encoded factors.
const FACTORS: &str = "w.factors";

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedSlr {
    /// FedDyn regularisation coefficient λ for the shared model, above 0.
    pub prox: f64,
    /// Coefficient of the nuclear norm penalty on each layer of the shared model.
    pub rank_threshold: f64,
    /// Coefficient of the ℓ₁ penalty on a worker's personal component.
    pub sparse_threshold: f64,
    /// Passes over the data per round for the personal component, at least 1.
    pub sparse_epochs: u32,
    #[serde(skip)]
    shapes: Vec<Vec<usize>>,
}

impl Default for FedSlr {
    fn default() -> Self {
        Self { prox: 0.1, rank_threshold: 1e-4, sparse_threshold: 1e-3, sparse_epochs: 1, shapes: Vec::new() }
    }
}

impl Settings for FedSlr {
    const NAME: &'static str = "fedslr";

    fn check(&self) -> Result<(), ParamError> {
        dynamic_regulariser::check(Self::NAME, self.prox)?;
        non_negative(Self::NAME, "rank_threshold", self.rank_threshold)?;
        non_negative(Self::NAME, "sparse_threshold", self.sparse_threshold)?;
        in_range(Self::NAME, "sparse_epochs", self.sparse_epochs.into(), |n| n >= 1.0, "at least 1")
    }
}

impl<S: Scalar> Algorithm<S> for FedSlr {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[MEMORY]
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn mirrored(&self) -> &'static [&'static str] {
        &[MEMORY]
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform)]
    }

    fn lay_out(&mut self, shapes: &[Vec<usize>]) {
        self.shapes = shapes.to_vec();
    }

    fn packed(&self) -> Option<&'static str> {
        Some(FACTORS)
    }

    fn unpack(&self, packed: &[S], shapes: &[Vec<usize>]) -> Option<Vec<S>> {
        low_rank::rebuild(packed, shapes)
    }

    fn plan(&self, _down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        let shift = dynamic_regulariser::shift(state, self.prox);
        LocalPlan { shift, prox: S::of(self.prox), ..LocalPlan::default() }
    }

    fn personal(&self, down: &Vectors<S>, state: &Vectors<S>) -> Option<PersonalPlan<S>> {
        let w = &down[MODEL];
        let update = LocalUpdateRule::Sparse { threshold: S::of(self.sparse_threshold) };
        // The steps update p, and gradients are evaluated at p + w.
        let plan = LocalPlan { probe: Probe::Fixed(Arc::clone(w)), update, ..LocalPlan::default() };
        Some(PersonalPlan { start: zeros(state, PERSONAL, w.len()), plan })
    }

    fn effort(&self) -> Option<PersonalTraining> {
        Some(PersonalTraining { epochs: Some(self.sparse_epochs), ..PersonalTraining::default() })
    }

    fn personal_model(&self, model: &Vector<S>, state: &Vectors<S>) -> Option<Vector<S>> {
        let mut own = state.get(PERSONAL)?.as_ref().clone();
        axpy(&mut own, S::ONE, model);
        Some(Arc::new(own))
    }

    fn finish(&self, mut run: LocalRun<S>, _down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        let own = run.personal.take().unwrap_or_else(|| zeros(state, PERSONAL, run.end.len()));
        let mut finished = dynamic_regulariser::finish(run, state);
        finished.next.insert(PERSONAL.to_owned(), own);
        finished
    }

    fn realign(&self, next: &mut Vectors<S>, error: &Vectors<S>, _run: (u32, S)) {
        dynamic_regulariser::realign(next, error);
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        dynamic_regulariser::apply(server, mean, metadata);
        if self.shapes.is_empty() || self.rank_threshold == 0.0 {
            return;
        }
        let w = server_vector(server, MODEL);
        let packed = low_rank::threshold(w, &self.shapes, self.rank_threshold / self.prox);
        if packed.len() < w.len() {
            server.insert(FACTORS.to_owned(), Arc::new(packed));
        } else {
            server.remove(FACTORS);
        }
    }
}
