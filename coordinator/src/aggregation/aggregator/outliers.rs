//! Finds updates that are far larger than those of the other sites.
//!
//! No size is wrong in itself: a model may predict prices. An update is rejected only if it exceeds the fixed-point range
//! and neither most other updates nor the model come close to it.

use crate::machine::UpdateRejection;
use algorithms::fold::ELEMENT_MAX;
use proto::v1::RejectReason;
use std::collections::BTreeMap;

/// How many times larger than the typical update and the model an outlier is.
const RATIO: f64 = 100.0;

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
        let largest = self.0.values().copied().fold(0.0, f64::max);
        if largest <= ELEMENT_MAX {
            return Vec::new();
        }
        let mut sorted: Vec<f64> = self.0.values().copied().collect();
        sorted.sort_by(f64::total_cmp);
        // For an update in the upper half, this is the upper median of the others.
        let typical = sorted[(sorted.len() - 1) / 2];
        if largest <= RATIO * typical {
            return Vec::new();
        }
        let limit = ELEMENT_MAX.max(RATIO * typical.max(model()));
        let rejection = |(worker, magnitude): (String, f64)| {
            let detail = format!(
                "it has an element of magnitude {magnitude:.4e}, over {RATIO} times those of the model and of most other \
                 updates; check the site's units, or set `vetting.max_norm` to accept updates up to that norm"
            );
            (worker, UpdateRejection::new(RejectReason::Range, detail))
        };
        self.0.extract_if(.., |_, magnitude| *magnitude > limit).map(rejection).collect()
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
