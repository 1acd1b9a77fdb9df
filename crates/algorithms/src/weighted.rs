//! The form of an algorithm that minimises the mean loss over all examples, where its paper weights all workers equally.
//!
//! Every mean is weighted by the workers' examples `n_i`. That is enough unless a server vector [mirrors](Algorithm::mirrored)
//! the workers' states `s_i`, as SCAFFOLD's control variate and FedDyn's dual variable do. Such a vector must equal
//! `Σ n_i s_i / W` over all workers, so the participation rate `|S| / N` becomes `Σ_S n_i / W`.
//!
//! At a fixed point that vector is zero, and each `s_i` is a fixed multiple of the worker's gradient. Hence `Σ n_i ∇F_i = 0`,
//! which is the pooled optimum, for any `W`. The server can therefore estimate `W`, the examples of all workers, from the
//! totals of the rounds, which is all that a masked sum shows. It rescales the vector whenever the estimate changes.

use crate::{
    Algorithm, ParamError, Params, RoundMetadata, Scalar, Vectors,
    fold::{Fold, Weighting},
    parts::mean::server_vector,
    rule::parse,
    scale,
};
use std::sync::Arc;

/// The key under `[algorithm]`.
pub const KEY: &str = "weighting";
/// Name of the server vector with `W`, the mean examples of an update, and the number of updates behind that mean. Among a
/// round's means, it is the name of the round's total of examples.
pub const EXAMPLES: &str = "examples";

/// The key `weighting` of an algorithm whose paper weights all workers equally.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct WeightingKey {
    /// How updates are weighted: by number of examples (`examples`), or equally as in the paper (`uniform`).
    pub weighting: Weighting,
}

/// Builds the algorithm of `make`, in the form that `params` ask for. Without the key it is the paper's, because that is
/// what a stored run means. A run file gets the key when it is read.
pub(crate) fn build<S: Scalar>(
    name: &'static str,
    params: &Params,
    make: impl FnOnce(&Params) -> Result<Box<dyn Algorithm<S>>, ParamError>,
) -> Result<Box<dyn Algorithm<S>>, ParamError> {
    let mut others = params.clone();
    let is_weighted =
        others.remove(KEY).is_some() && parse::<WeightingKey>(name, params)?.weighting == Weighting::Examples;
    let base = make(&others)?;
    Ok(if is_weighted { Box::new(Weighted { base }) } else { base })
}

/// Adds a round's total of examples to its weighted means, if the algorithm needs it.
pub fn add_total<S: Scalar>(algorithm: &dyn Algorithm<S>, means: &mut Vectors<S>, examples: u64) {
    // Allowed text match: the name of a vector.
    if algorithm.server_vectors().contains(&EXAMPLES) {
        means.entry(EXAMPLES.to_owned()).or_insert_with(|| Arc::new(vec![S::of(examples as f64)]));
    }
}

#[derive(Debug)]
struct Weighted<S: Scalar> {
    base: Box<dyn Algorithm<S>>,
}

impl<S: Scalar> Algorithm<S> for Weighted<S> {
    fn base(&self) -> Option<&dyn Algorithm<S>> {
        Some(self.base.as_ref())
    }

    fn server_vectors(&self) -> &'static [&'static str] {
        match self.base.server_vectors() {
            vectors if self.base.mirrored().is_empty() => vectors,
            ["c"] => &["c", EXAMPLES],
            ["h"] => &["h", EXAMPLES],
            ["h", "s"] => &["h", "s", EXAMPLES],
            other => unreachable!("no weighted form lists the server vectors {other:?}"),
        }
    }

    fn length_of(&self, server_vector: &str, d: usize) -> usize {
        if server_vector == EXAMPLES { 3 } else { self.base.length_of(server_vector, d) }
    }

    fn folds(&self) -> Vec<Fold> {
        self.base.folds().into_iter().map(|fold| Fold { weighting: Weighting::Examples, ..fold }).collect()
    }

    fn lay_out(&mut self, shapes: &[Vec<usize>]) {
        self.base.lay_out(shapes);
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        if self.base.mirrored().is_empty() {
            return self.base.apply(server, mean, metadata);
        }
        let (updates, workers) = (metadata.included.max(1) as f64, metadata.population as f64);
        // Without a total, the means are uniform.
        let included = mean.get(EXAMPLES).map_or(updates, |total| total[0].wide());
        let [before, size, count] = [0, 1, 2].map(|at| server[EXAMPLES][at].wide());
        let count = count + updates;
        let size = size + (included - size * updates) / count;
        let estimate = if updates >= workers { included } else { (size * workers).round().max(included) };
        let total = S::of(estimate);
        *server_vector(server, EXAMPLES) = vec![total, S::of(size), S::of(count)];
        // The workers have trained with the vector as it was, so a smaller estimate applies only after the step.
        let divisor = total.wide().max(before);
        let [included, population, population_before] =
            [included, divisor, before].map(|examples| examples as usize);
        self.base.apply(server, mean, &RoundMetadata { included, population, population_before });
        for name in self.base.mirrored() {
            scale(server_vector(server, name), S::of(divisor) / total);
        }
    }

    fn is_elementwise(&self) -> bool {
        self.base.mirrored().is_empty() && self.base.is_elementwise()
    }
}
