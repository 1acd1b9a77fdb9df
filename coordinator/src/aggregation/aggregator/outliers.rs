//! Finds updates that are far larger than those of the other sites.

use crate::machine::UpdateRejection;
use algorithms::update_range::{outlier_reason, typical_magnitude};
use proto::v1::RejectReason;
use std::{cell::LazyCell, collections::BTreeMap};

/// The largest scaled element of each worker's update.
#[derive(Debug, Default)]
pub(crate) struct UpdateMagnitudes(BTreeMap<String, f64>);

impl UpdateMagnitudes {
    /// Keeps the largest magnitude of each worker.
    pub(super) fn record(&mut self, worker: &str, magnitude: f64) {
        let known = self.0.entry(worker.to_owned()).or_default();
        *known = known.max(magnitude);
    }

    /// Removes and returns the outliers. `model` returns the model's largest weight, and is rarely called.
    pub(super) fn take_outliers(&mut self, model: impl FnOnce() -> f64) -> Vec<(String, UpdateRejection)> {
        let typical = typical_magnitude(self.0.values().copied()).unwrap_or_default();
        let model = LazyCell::new(model);
        let rejection = |(worker, magnitude): (&String, &f64)| {
            let detail = outlier_reason(*magnitude, typical, || *model)?;
            Some((worker.clone(), UpdateRejection::new(RejectReason::Range, detail)))
        };
        let outliers: Vec<_> = self.0.iter().filter_map(rejection).collect();
        self.0.retain(|worker, _| outliers.iter().all(|(outlier, _)| outlier != worker));
        outliers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outliers(magnitudes: &[f64], model: f64) -> Vec<String> {
        let mut all = UpdateMagnitudes::default();
        for (index, magnitude) in magnitudes.iter().enumerate() {
            all.record(&index.to_string(), *magnitude);
        }
        all.take_outliers(|| model).into_iter().map(|(worker, _)| worker).collect()
    }

    #[test]
    fn large_updates_that_resemble_the_others_or_the_model_are_accepted() {
        for (magnitudes, model) in
            [(&[118.0, 122.0, 138.0][..], 0.0), (&[5e5], 0.0), (&[0.001, 128.0], 0.0), (&[2.0, 9e4], 4e5)]
        {
            assert_eq!(outliers(magnitudes, model), [""; 0], "{magnitudes:?}");
        }
    }

    #[test]
    fn a_minority_that_is_far_from_the_others_is_named() {
        assert_eq!(outliers(&[0.5, 129.0], 1.0), ["1"]);
        assert_eq!(outliers(&[1e9, 0.1, 0.2, 1e9, 0.3], 1.0), ["0", "3"]);
    }
}
