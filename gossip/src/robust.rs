//! Averaging in which each model has bounded influence: the clipping of ClippedGossip, and a final model that a
//! minority of corrupt members cannot ruin.

use crate::kernel::Scalar;

/// The estimate is final once a pass moves it by less than this fraction of the radius.
const TOLERANCE: f64 = 0.01;
/// Maximum number of passes. Only a corrupt fraction close to one half needs this many.
const MAX_PASSES: u32 = 50;
/// A model is an outlier if its distance from the estimate exceeds both the radius and the median by this factor.
const OUTLIER_FACTOR: f64 = 3.0;

fn distance<A: Scalar, B: Scalar>(a: &[A], b: &[B]) -> f64 {
    let differences = a.iter().zip(b).map(|(a, b)| a.wide() - b.wide());
    differences.map(|difference| difference * difference).sum::<f64>().sqrt()
}

/// Returns `min(1, radius / ‖a − b‖)`. Swapping the vectors gives the same bits.
pub(crate) fn clip_factor<T: Scalar>(radius: f64, a: &[T], b: &[T]) -> f64 {
    (radius / distance(a, b)).min(1.0)
}

/// Computes the mean of the models that are not outliers, from one model at a time. More than half must be honest.
///
/// The first passes find the point `v` with `Σ clip(z_i − v, radius) = 0` by Weiszfeld's algorithm. They start from
/// the zero vector, so no member's model is trusted. The last pass averages the models whose distance from `v` is at
/// most three times the larger of `radius` and the median distance. The state is two `f64` vectors.
///
/// ```
/// let mut mean = gossip::robust::RobustMean::new(3.0, 1);
/// let model = loop {
///     for model in [[1e9_f32], [19.0], [20.0], [21.0]] {
///         mean.add(&model);
///     }
///     if let Some(model) = mean.finish_pass() {
///         break model;
///     }
/// };
/// assert!((model[0] - 20.0).abs() < 0.01);
/// ```
#[derive(Debug, Clone)]
pub struct RobustMean {
    radius: f64,
    estimate: Vec<f64>,
    sum: Vec<f64>,
    weight: f64,
    /// The distance of each finite model of this pass from the estimate.
    distances: Vec<f64>,
    /// The distance beyond which a model is an outlier. It is set for the last pass.
    cutoff: Option<f64>,
    passes: u32,
    is_weighted: bool,
}

impl RobustMean {
    /// Starts the first pass over models with `parameters` values.
    pub fn new(radius: f64, parameters: usize) -> Self {
        let zeros = vec![0.0; parameters];
        Self {
            radius,
            estimate: zeros.clone(),
            sum: zeros,
            weight: 0.0,
            distances: Vec::new(),
            cutoff: None,
            passes: 0,
            is_weighted: false,
        }
    }

    /// Adds a member's model `x/w` to this pass. Returns false if the model is left out, because it is an outlier or is
    /// not finite. The same models in the same order give the same bits.
    ///
    /// # Panics
    /// If the model has the wrong length.
    pub fn add<T: Scalar>(&mut self, model: &[T]) -> bool {
        self.add_weighted(model, 1.0)
    }

    /// Like [`Self::add`], with the model's `share` in the final mean. Outliers are still found by a count of members.
    pub fn add_weighted<T: Scalar>(&mut self, model: &[T], share: f64) -> bool {
        self.is_weighted |= share != 1.0;
        assert_eq!(model.len(), self.sum.len(), "robust mean: lengths differ");
        if !T::all_finite(model) {
            return false;
        }
        let distance = distance(model, &self.estimate);
        self.distances.push(distance);
        let weight = match self.cutoff {
            Some(cutoff) if distance > cutoff => return false,
            Some(_) => share,
            None => (self.radius / distance).min(1.0),
        };
        self.sum.iter_mut().zip(model).for_each(|(sum, value)| *sum += weight * value.wide());
        self.weight += weight;
        true
    }

    /// Ends a pass. Returns the final model, or `None` if every model must be added again. The model is NaN if the pass
    /// had no finite model.
    pub fn finish_pass(&mut self) -> Option<Vec<f32>> {
        let weight = std::mem::take(&mut self.weight);
        self.sum.iter_mut().for_each(|sum| *sum /= weight);
        let mut distances = std::mem::take(&mut self.distances);
        let is_plain_mean = !self.is_weighted && distances.iter().all(|distance| *distance <= self.radius);
        if self.cutoff.is_some() || is_plain_mean || distances.is_empty() {
            return Some(self.sum.iter().map(|value| *value as f32).collect());
        }
        self.passes += 1;
        if distance(&self.sum, &self.estimate) < TOLERANCE * self.radius || self.passes >= MAX_PASSES {
            // The estimate stays, so the last pass measures the same distances and keeps most models.
            distances.sort_by(f64::total_cmp);
            self.cutoff = Some(OUTLIER_FACTOR * distances[distances.len() / 2].max(self.radius));
        } else {
            std::mem::swap(&mut self.sum, &mut self.estimate);
        }
        self.sum.fill(0.0);
        None
    }
}
