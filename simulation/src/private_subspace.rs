//! Subspace unlearning in which each remaining client adds Gaussian noise to the Gram matrices of its layer inputs.
//!
//! For a given model, a client's matrices are together (ε, δ)-differentially private when one of its records is replaced.
//! The guarantee does not cover the model, which was trained without noise, or the measurements of the stopping rule.

use crate::{
    training::SimulationError,
    unlearning::{AscentStop, Projection, UnlearningTask, protected_layers},
};
use algorithms::{
    bounded_gram,
    subspace::{DenseLayer, GradientAscent, GramMatrix},
};
use privacy::{
    PrivacyBudget,
    accountants::gaussian,
    sampler::{GaussianKind, GaussianSampler, NoiseKey},
};
use spec::RunSpec;
use std::num::NonZeroU64;

/// The noise that each remaining client adds to its matrices.
#[derive(Debug)]
pub struct SubspaceNoise {
    layers: Vec<DenseLayer>,
    diagonal: GaussianSampler,
    /// An entry off the diagonal counts twice in the Frobenius norm, so it needs half the variance.
    off_diagonal: GaussianSampler,
}

impl SubspaceNoise {
    /// The δ of the guarantee.
    pub const DELTA: f64 = 1e-5;

    /// Calibrates the noise for a model.
    ///
    /// # Errors
    /// Fails if the subspace method does not support the model, or if `epsilon` is out of range.
    pub fn new(model: &engine::Model, epsilon: f64) -> Result<Self, SimulationError> {
        let layers = protected_layers(model)?;
        let multiplier = PrivacyBudget::new(epsilon, Self::DELTA).and_then(gaussian::noise).ok();
        let sampler = |share: f64| {
            let deviation = multiplier?.get() * bounded_gram::sensitivity(layers.len());
            let variance = NonZeroU64::new((share * deviation.powi(2) * (1.0 + 1e-14)).ceil() as u64)?;
            GaussianSampler::new(GaussianKind::Rounded, variance).ok()
        };
        let Some((diagonal, off_diagonal)) = sampler(1.0).zip(sampler(0.5)) else {
            return Err(SimulationError::Setup(format!(
                "--epsilon {epsilon} needs more noise than can be sampled; raise it"
            )));
        };
        Ok(Self { layers, diagonal, off_diagonal })
    }

    /// Like [`UnlearningTask::bounded_ascent`], with a subspace from noised matrices. `key` must be secret, and must not
    /// be used for anything else.
    ///
    /// # Errors
    /// Fails if the model does not match the data.
    pub fn bounded_ascent(
        &self,
        task: &UnlearningTask<'_>,
        climb: GradientAscent,
        spec: &RunSpec,
        energy: f64,
        max_drop: f64,
        key: &NoiseKey,
    ) -> Result<(Vec<f32>, AscentStop), SimulationError> {
        // The noise does not grow with the number of records, so all of them are used.
        let mut sums = task.gram_matrices(&self.layers, usize::MAX, bounded_gram::accumulate);
        // Integer sums are exact, so this equals the sum of the clients' noised matrices.
        for client in (0..task.shares.clients()).filter(|client| *client != task.client) {
            self.add_to(&mut sums, key, client);
        }
        let projection = Projection::new(self.layers.clone(), &sums, energy);
        task.ascend(climb, spec.local.batch, spec.seed, Some(&projection), max_drop)
    }

    fn add_to(&self, sums: &mut [GramMatrix], key: &NoiseKey, client: usize) {
        let mut stream = key.release(client as u64).stream(0, 0);
        for sum in sums {
            bounded_gram::add_noise(sum, |is_diagonal| {
                (if is_diagonal { &self.diagonal } else { &self.off_diagonal }).sample(&mut stream)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use data::{DataSource, Split};
    use privacy::Mu;
    use spec::ModelSpec;

    fn model() -> engine::Model {
        let data = DataSource::Digits { train: 10, test: 10, seed: 0 }.load(Split::Train, 0).unwrap();
        engine::Model::new(&ModelSpec::Mlp { hidden: vec![4] }, data.info()).unwrap()
    }

    #[test]
    fn the_noise_meets_the_budget_for_all_layers_together() {
        for epsilon in [0.5, 8.0] {
            let noise = SubspaceNoise::new(&model(), epsilon).unwrap();
            for variance in [noise.diagonal.variance(), 2 * noise.off_diagonal.variance()] {
                let mu = Mu::new(bounded_gram::sensitivity(2) / (variance as f64).sqrt()).unwrap();
                let spent = mu.epsilon(SubspaceNoise::DELTA);
                assert!((spent / epsilon - 1.0).abs() < 1e-6, "{spent} for {epsilon}");
            }
        }
        assert!(SubspaceNoise::new(&model(), 1e-6).unwrap_err().to_string().contains("raise it"));
    }

    #[test]
    fn clients_and_layers_get_different_noise() {
        let noise = SubspaceNoise::new(&model(), 1.0).unwrap();
        let noised = |client| {
            let mut sums = [GramMatrix::new(3), GramMatrix::new(3)];
            noise.add_to(&mut sums, &NoiseKey::new([7; 32]), client);
            sums
        };
        assert_eq!(noised(1), noised(1));
        assert_ne!(noised(1)[0], noised(1)[1]);
        assert_ne!(noised(1)[0], noised(2)[0]);
    }
}
