//! Earlier names of public items, for programs that use them.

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
    /// [`Grid::add_noise_to_sums`] with both parts of the sums in a pair.
    ///
    /// # Panics
    /// If the lengths differ; there may be more noise.
    #[deprecated(note = "use `Grid::add_noise_to_sums`")]
    pub fn noised_sums(self, sums: (Option<&[f64]>, &[f32]), noise: &[i32], unit: f64, values: &mut [f32]) {
        self.add_noise_to_sums(sums.0, sums.1, noise, unit, values);
    }
}

impl Journal {
    /// [`Journal::pay_once`] with run and round in a pair.
    ///
    /// # Errors
    /// Fails as [`Journal::pay_once`] does.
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
    /// [`ReleaseKey::noise_shard`] with the numbers of vector and shard in a pair.
    #[deprecated(note = "use `ReleaseKey::noise_shard`")]
    pub fn add_noise(&self, sampler: &Sampler, place: (u32, u32), sum: &mut [i64], unit: i64) {
        self.noise_shard(sampler, place.0, place.1, sum, unit);
    }
}

impl Short {
    /// [`Short::draws_of`] with the numbers of vector and shard in a pair.
    ///
    /// # Panics
    /// If the vector's number is 2^31 or more.
    #[deprecated(note = "use `Short::draws_of`")]
    pub fn draws(&self, release: &ReleaseKey, place: (u32, u32)) -> Draws<'_> {
        self.draws_of(release, place.0, place.1)
    }
}

impl Shares {
    /// [`Shares::message`] with noise and key in a pair.
    ///
    /// # Errors
    /// If an element is not finite.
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
