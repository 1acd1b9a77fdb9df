//! Deprecated aliases that keep earlier public names working.

use crate::{
    Event, Grid, Journal, LedgerError, NotFinite,
    metrics::{MetricsSpec, NoisyMetrics, Tally},
    rotation::Rotation,
    sampler::{ReleaseKey, Sampler, Short, short::Draws},
    shares::{Noise, Shares},
};
use rand_chacha::rand_core::Rng;

/// Earlier name of [`NoisyMetrics`].
#[deprecated(note = "use `NoisyMetrics`")]
pub type Told = NoisyMetrics;

impl MetricsSpec {
    /// Earlier name of [`MetricsSpec::release`].
    #[deprecated(note = "use `MetricsSpec::release`")]
    pub fn tell(self, tally: Tally, sampler: &Sampler, streams: [&mut impl Rng; 2]) -> NoisyMetrics {
        self.release(tally, sampler, streams)
    }
}

impl Grid {
    /// Deprecated form of [`Grid::add_noise_to_sums`] that takes both parts of the sums as a tuple.
    ///
    /// # Panics
    /// Panics if the lengths differ, except that `noise` may be longer.
    #[deprecated(note = "use `Grid::add_noise_to_sums`")]
    pub fn noised_sums(self, sums: (Option<&[f64]>, &[f32]), noise: &[i32], unit: f64, values: &mut [f32]) {
        self.add_noise_to_sums(sums.0, sums.1, noise, unit, values);
    }
}

impl Journal {
    /// Deprecated form of [`Journal::pay_once`] that takes the run and round as a tuple.
    ///
    /// # Errors
    /// Fails in the same cases as [`Journal::pay_once`].
    #[deprecated(note = "use `Journal::pay_once`")]
    pub fn release_once(
        &mut self,
        of: (&str, u64),
        event: Event,
        digest: &str,
    ) -> Result<Option<String>, LedgerError> {
        self.pay_once(of.0, of.1, event, digest)
    }
}

impl ReleaseKey {
    /// Deprecated form of [`ReleaseKey::noise_shard`] that takes the vector and shard numbers as a tuple.
    #[deprecated(note = "use `ReleaseKey::noise_shard`")]
    pub fn add_noise(&self, sampler: &Sampler, place: (u32, u32), sum: &mut [i64], unit: i64) {
        self.noise_shard(sampler, place.0, place.1, sum, unit);
    }
}

impl Short {
    /// Deprecated form of [`Short::draws_of`] that takes the vector and shard numbers as a tuple.
    ///
    /// # Panics
    /// Panics if the vector's number is 2^31 or more.
    #[deprecated(note = "use `Short::draws_of`")]
    pub fn draws(&self, release: &ReleaseKey, place: (u32, u32)) -> Draws<'_> {
        self.draws_of(release, place.0, place.1)
    }
}

impl Shares {
    /// Deprecated form of [`Shares::message`] that takes the noise and key as a tuple.
    ///
    /// # Errors
    /// Fails if an element is not finite.
    #[deprecated(note = "use `Shares::message`")]
    pub fn encode(
        &self,
        contribution: &[f32],
        rotation: Rotation,
        secret: (&Noise, &ReleaseKey),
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
