//! Deprecated aliases that keep earlier public names working.

use crate::{
    LedgerError, NotFinite, PrivacyEvent, PrivacyJournal, QuantisationGrid,
    metrics::{MetricSums, MetricsSpec, NoisyMetrics},
    rotation::Rotation,
    sampler::{GaussianSampler, GaussianSampler32, ReleaseKey, short::NoiseBatches},
    shares::{NoiseShares, ShareSampler},
};
use rand_chacha::rand_core::Rng;

/// Earlier name of [`NoisyMetrics`].
#[deprecated(note = "use `NoisyMetrics`")]
pub type Told = NoisyMetrics;

impl MetricsSpec {
    /// Earlier name of [`MetricsSpec::release`].
    #[deprecated(note = "use `MetricsSpec::release`")]
    pub fn tell(
        self,
        tally: MetricSums,
        sampler: &GaussianSampler,
        streams: [&mut impl Rng; 2],
    ) -> NoisyMetrics {
        self.release(tally, sampler, streams)
    }
}

impl QuantisationGrid {
    /// Deprecated form of [`QuantisationGrid::add_noise_to_sums`] that takes both parts of the sums as a tuple.
    ///
    /// # Panics
    /// Panics if the lengths differ, except that `noise` may be longer.
    #[deprecated(note = "use `QuantisationGrid::add_noise_to_sums`")]
    pub fn noised_sums(self, sums: (Option<&[f64]>, &[f32]), noise: &[i32], unit: f64, values: &mut [f32]) {
        self.add_noise_to_sums(sums.0, sums.1, noise, unit, values);
    }
}

impl PrivacyJournal {
    /// Deprecated form of [`PrivacyJournal::charge_once`] that takes the run and round as a tuple.
    ///
    /// # Errors
    /// Fails in the same cases as [`PrivacyJournal::charge_once`].
    #[deprecated(note = "use `PrivacyJournal::charge_once`")]
    pub fn release_once(
        &mut self,
        of: (&str, u64),
        event: PrivacyEvent,
        digest: &str,
    ) -> Result<Option<String>, LedgerError> {
        self.charge_once(of.0, of.1, event, digest)
    }
}

impl ReleaseKey {
    /// Deprecated form of [`ReleaseKey::noise_shard`] that takes the vector and shard numbers as a tuple.
    #[deprecated(note = "use `ReleaseKey::noise_shard`")]
    pub fn add_noise(&self, sampler: &GaussianSampler, place: (u32, u32), sum: &mut [i64], unit: i64) {
        self.noise_shard(sampler, place.0, place.1, sum, unit);
    }
}

impl GaussianSampler32 {
    /// Deprecated form of [`GaussianSampler32::draws_of`] that takes the vector and shard numbers as a tuple.
    ///
    /// # Panics
    /// Panics if the vector's number is 2^31 or more.
    #[deprecated(note = "use `GaussianSampler32::draws_of`")]
    pub fn draws(&self, release: &ReleaseKey, place: (u32, u32)) -> NoiseBatches<'_> {
        self.draws_of(release, place.0, place.1)
    }
}

impl NoiseShares {
    /// Deprecated form of [`NoiseShares::message`] that takes the noise and key as a tuple.
    ///
    /// # Errors
    /// Fails if an element is not finite.
    #[deprecated(note = "use `NoiseShares::message`")]
    pub fn encode(
        &self,
        contribution: &[f32],
        rotation: Rotation,
        secret: (&ShareSampler, &ReleaseKey),
    ) -> Result<Vec<f32>, NotFinite> {
        self.message(contribution, rotation, secret.0, secret.1)
    }
}

/// Earlier name of [`crate::NoisePlan`].
#[deprecated(note = "use `NoisePlan`")]
pub type Plan = crate::NoisePlan;

/// Earlier name of [`crate::accountants::calibrate::GaussianRun`].
#[deprecated(note = "use `GaussianRun`")]
pub type CalibrationPlan = crate::accountants::calibrate::GaussianRun;
