//! Feature noise as defined by NIID-Bench (Li et al., "Federated Learning on Non-IID Data Silos", 2022).
//!
//! The inputs of client i of N get Gaussian noise of variance `level · i / N`, with pixels scaled to the
//! range 0 to 1. The noise depends only on the seed, client and example, so an example gets the same noise in
//! every batch.

use crate::random::{normal, stream};

/// Gaussian noise on the inputs of one client, or on the shared test set.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FeatureNoise {
    /// Variance for the last client.
    pub level: f64,
    /// Number of clients, at least 1.
    pub clients: usize,
    /// Zero-based index of the client that owns the examples. With `None`, examples are assigned to clients
    /// round-robin.
    pub client: Option<usize>,
    /// The random seed.
    pub seed: u64,
}

impl FeatureNoise {
    /// Adds noise to the normalised inputs of one example. The inputs form one equal part per entry of
    /// `scales`, and each part's noise is divided by its scale.
    pub(crate) fn add(&self, row: usize, inputs: &mut [f32], scales: &[f32]) {
        let client = self.client.unwrap_or(row % self.clients);
        let deviation = libm::sqrt(self.level * (client + 1) as f64 / self.clients as f64);
        let mut rng = stream("feature noise", &[self.seed, client as u64, row as u64]);
        let part = inputs.len().div_ceil(scales.len().max(1)).max(1);
        for (values, scale) in inputs.chunks_mut(part).zip(scales) {
            let deviation = deviation / f64::from(*scale);
            for value in values {
                *value += (deviation * normal(&mut rng)) as f32;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BatchInputs, DataInfo, Dataset};

    #[test]
    fn noise_variance_is_per_client_and_noise_is_fixed_per_example() {
        let info = DataInfo::Images { channels: 1, height: 20, width: 20, classes: 2 };
        let clean = Dataset::random(&info, 50);
        let values = |data: &Dataset, rows: &[usize]| match data.batch(rows, None).inputs {
            BatchInputs::Dense(values) => values,
            BatchInputs::Tokens(_) => panic!("images are dense"),
        };
        let all: Vec<usize> = (0..50).collect();
        for (client, variance) in [(0, 0.02), (4, 0.1)] {
            let noise = FeatureNoise { level: 0.1, clients: 5, client: Some(client), seed: 3 };
            let noisy = clean.clone().with_noise(noise);
            let pairs = values(&noisy, &all).into_iter().zip(values(&clean, &all));
            // Inputs are divided by 0.3.
            let squares: Vec<f64> = pairs.map(|(a, b)| f64::from((a - b) * 0.3).powi(2)).collect();
            let found = squares.iter().sum::<f64>() / squares.len() as f64;
            assert!((found / variance - 1.0).abs() < 0.03, "client {client}: {found}");
            assert_eq!(
                values(&noisy, &[7, 9])[..400],
                values(&noisy.subset(&[7]), &[0]),
                "whatever the batch"
            );
        }
    }
}
