//! Applies differential privacy to uploads.
//!
//! All vectors of an upload are clipped jointly. If the coordinator is not trusted, the worker also adds the
//! noise.

use super::{NoiseShareEncoder, TrainError, dp_sgd::StepNoise};
use algorithms::{Algorithm, Vectors};
use platform::sync::lock;
use privacy::{
    ClipNorm, NoisePlan, PrivacyEvent, PrivacySpec, QuantisationGrid, RunDimensions,
    sampler::{GaussianKind, GaussianSampler, GaussianSampler32, NoiseKey, ReleaseKey, SHARD},
    spec::{Clipping, MechanismKind},
};
use rayon::prelude::*;
use spec::{RunSpec, SpecError, plan::RunPlan};
use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    sync::{Arc, Mutex},
};

/// The noise that a worker adds to protect its data even from the coordinator, and the privacy cost of that
/// noise.
///
/// The noise goes on each step (DP-SGD), on each upload (local privacy), or into masked noise shares. The
/// plan depends only on the run file and the model, so the coordinator cannot request less noise.
#[derive(Debug)]
pub struct PrivacyPlan {
    spec: PrivacySpec,
    numbers: NoisePlan,
    dimensions: RunDimensions,
    /// Cached samplers by variance. Building a sampler's table can take longer than a round.
    samplers: Mutex<BTreeMap<NonZeroU64, Arc<GaussianSampler>>>,
    shorts: Mutex<BTreeMap<NonZeroU64, Arc<GaussianSampler32>>>,
}

impl PrivacyPlan {
    /// Derives a run's plan for a model with `length` parameters. Returns `None` if the run does not charge
    /// the workers' privacy budgets.
    ///
    /// # Errors
    /// Fails if no noise level meets the privacy guarantee, or no theorem covers the configuration.
    pub fn for_run(
        spec: &RunSpec,
        algorithm: &dyn Algorithm,
        length: usize,
    ) -> Result<Option<Self>, SpecError> {
        Self::new(spec, spec.privacy_facts(algorithm, length))
    }

    /// Like [`Self::for_run`], for any kind of run. An analysis does not use `length`.
    ///
    /// # Errors
    /// The same as for [`Self::for_run`].
    pub fn from_plan(plan: &RunPlan, length: usize) -> Result<Option<Self>, SpecError> {
        Self::new(plan.spec(), plan.privacy_dimensions(length))
    }

    fn new(spec: &RunSpec, dimensions: RunDimensions) -> Result<Option<Self>, SpecError> {
        let Some(privacy) = spec.privacy.as_ref().filter(|_| spec.charges_workers()) else {
            return Ok(None);
        };
        let numbers = spec::private_evaluation::noise_plan(spec, privacy, dimensions)?;
        Ok(Some(Self {
            spec: privacy.clone(),
            numbers,
            dimensions,
            samplers: Mutex::default(),
            shorts: Mutex::default(),
        }))
    }

    /// Returns the `[privacy]` section of the run file.
    pub fn spec(&self) -> &PrivacySpec {
        &self.spec
    }

    /// Returns the noise parameters that meet the privacy guarantee.
    pub fn numbers(&self) -> &NoisePlan {
        &self.numbers
    }

    /// Returns the privacy cost of one round for a worker.
    ///
    /// # Panics
    /// Never panics, because every plan that charges workers has a cost.
    pub fn cost(&self) -> &PrivacyEvent {
        // With noise shares the coordinator sees only the sum, so the cost is the same as for any other
        // observer.
        let cost = self.numbers.own.as_ref().or(self.numbers.each_round.as_ref());
        cost.expect("worker-side noise has a privacy cost")
    }

    /// Returns the number of elements that are clipped jointly.
    pub(super) fn dimensions(&self) -> NonZeroU64 {
        self.dimensions.parameters
    }

    /// Returns whether a worker's noise is sufficient without the noise shares of other workers.
    pub fn is_local(&self) -> bool {
        self.spec.mechanism().is_local()
    }

    /// Returns whether noise is added to each step (DP-SGD) instead of the upload.
    pub fn noises_steps(&self) -> bool {
        self.spec.mechanism() == MechanismKind::DpSgd
    }

    pub(super) fn sampler(&self, variance: NonZeroU64) -> Result<Arc<GaussianSampler>, TrainError> {
        let mut samplers = lock(&self.samplers);
        if let Some(sampler) = samplers.get(&variance) {
            return Ok(Arc::clone(sampler));
        }
        let made = GaussianSampler::new(GaussianKind::Rounded, variance).map_err(privacy_error)?;
        Ok(Arc::clone(samplers.entry(variance).or_insert(Arc::new(made))))
    }

    /// Returns the sampler for step noise. It uses 32 random bits per sample if the variance allows.
    pub(super) fn step_noise(&self, variance: NonZeroU64) -> Result<StepNoise, TrainError> {
        let mut shorts = lock(&self.shorts);
        if let Some(short) = shorts.get(&variance) {
            return Ok(StepNoise::Short(Arc::clone(short)));
        }
        let Some(made) = GaussianSampler32::new(variance) else {
            return self.sampler(variance).map(StepNoise::Long);
        };
        Ok(StepNoise::Short(Arc::clone(shorts.entry(variance).or_insert(Arc::new(made)))))
    }
}

/// A privacy plan and the secret key that generates the noise of one local run.
#[derive(Debug, Clone)]
pub struct LocalNoise {
    plan: Arc<PrivacyPlan>,
    key: NoiseKey,
}

impl LocalNoise {
    /// Combines a plan with a key. The key must never be used for another local run.
    pub fn new(plan: Arc<PrivacyPlan>, key: NoiseKey) -> Self {
        Self { plan, key }
    }

    /// Returns the privacy plan.
    pub fn plan(&self) -> &PrivacyPlan {
        &self.plan
    }

    pub(super) fn key(&self) -> &NoiseKey {
        &self.key
    }

    /// Returns the protection to apply to an upload of a model with these layer lengths.
    pub fn protection<'a>(&'a self, layers: &'a [usize]) -> UploadProtection<'a> {
        if self.plan.noises_steps() { UploadProtection::Open } else { UploadProtection::Noised(self, layers) }
    }

    /// Clips an upload and adds noise to every element. An upload with non-finite values is treated as zero.
    fn clip_and_add_noise(&self, upload: &mut Vectors, layers: &[usize]) -> Result<(), TrainError> {
        let PrivacyPlan { spec, numbers, dimensions, .. } = self.plan();
        let grid = QuantisationGrid::new(spec.clip_norm(), dimensions.parameters).map_err(privacy_error)?;
        let finite = upload.values().all(|vector| algorithms::is_finite(vector));
        if !finite {
            for vector in upload.values_mut() {
                Arc::make_mut(vector).fill(0.0);
            }
        }
        clip_upload(upload, spec.clip_norm(), layers)?;
        let sampler = self.plan.sampler(grid.variance(numbers.update_noise).map_err(privacy_error)?)?;
        let release = self.key.release(0);
        for (at, vector) in (0_u32..).zip(upload.values_mut()) {
            let shard = |(shard, values): (usize, &mut [f32])| {
                let inverse = 1.0 / grid.quantum();
                let mut quanta: Vec<i64> = values.iter().map(|x| (f64::from(*x) * inverse) as i64).collect();
                release.noise_shard(&sampler, at, shard as u32, &mut quanta, 1);
                values.iter_mut().zip(quanta).for_each(|(x, q)| *x = (q as f64 * grid.quantum()) as f32);
            };
            Arc::make_mut(vector).par_chunks_mut(SHARD).enumerate().for_each(shard);
        }
        Ok(())
    }
}

/// Clipping and noise to apply to an upload before it is sent.
#[derive(Debug, Clone, Copy)]
pub enum UploadProtection<'a> {
    /// No processing. Either the run is not private, or the steps already had noise.
    Open,
    /// Clip to this norm, per layer if layer lengths are given. The coordinator adds the noise.
    Clipped(ClipNorm, &'a [usize]),
    /// Clip and add noise locally.
    Noised(&'a LocalNoise, &'a [usize]),
    /// Encode as integers and add this client's share of the noise.
    Shared {
        /// Encoder that adds the noise share.
        maker: &'a NoiseShareEncoder,
        /// Secret key that is used only for this upload.
        key: &'a ReleaseKey,
        /// Round number, which selects the random rotation.
        round: u64,
    },
}

impl UploadProtection<'_> {
    /// Returns whether a failed local run must be hidden, because a failure reveals information about the
    /// data.
    pub(super) fn hides_failure(self) -> bool {
        matches!(self, Self::Noised(..) | Self::Shared { .. })
    }

    /// Applies the protection to `upload` in place.
    ///
    /// # Errors
    /// Fails if the upload cannot be clipped or the noise is outside the sampler's range.
    pub fn apply(self, upload: &mut Vectors) -> Result<(), TrainError> {
        match self {
            Self::Open => Ok(()),
            Self::Clipped(norm, layers) => clip_upload(upload, norm, layers),
            Self::Noised(private, layers) => private.clip_and_add_noise(upload, layers),
            Self::Shared { maker, key, round } => maker.encode(upload, round, key),
        }
    }
}

/// Generates a secret key from the operating system's random source.
///
/// # Errors
/// Fails if the random source is unavailable.
pub fn generate_key() -> Result<NoiseKey, TrainError> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| {
        TrainError::Training(format!("the operating system cannot provide randomness for the noise: {error}"))
    })?;
    Ok(NoiseKey::new(bytes))
}

pub(super) fn privacy_error(error: impl std::fmt::Display) -> TrainError {
    TrainError::Training(format!("privacy: {error}"))
}

/// Clips all vectors of an upload jointly to at most `norm`, on the integer grid that the coordinator
/// validates against.
///
/// If `layers` lists the layer lengths, each layer of each vector is instead clipped separately to `norm /
/// √k`, where `k` is the total number of these parts.
///
/// # Errors
/// Fails if an element is not finite or a vector's length differs from the sum of the layer lengths.
pub fn clip_upload(upload: &mut Vectors, norm: ClipNorm, layers: &[usize]) -> Result<(), TrainError> {
    let failed = |error: &dyn std::fmt::Display| TrainError::Training(format!("clipping: {error}"));
    let length = upload.values().map(|vector| vector.len() as u64).sum();
    let dimensions = NonZeroU64::new(length).unwrap_or(NonZeroU64::MIN);
    let grid = QuantisationGrid::new(norm, dimensions).map_err(|error| failed(&error))?;
    let mut parts: Vec<&mut [f32]> =
        upload.values_mut().map(|vector| Arc::make_mut(vector).as_mut_slice()).collect();
    if layers.is_empty() {
        return grid.clip(&mut parts).map(drop).map_err(|error| failed(&error));
    }
    let groups = NonZeroU64::new((parts.len() * layers.len()) as u64).unwrap_or(NonZeroU64::MIN);
    let share = grid.share(groups);
    for mut rest in parts {
        if rest.len() != layers.iter().sum::<usize>() {
            return Err(failed(&"per-layer clipping needs every vector to have the model's length"));
        }
        for length in layers {
            let (layer, others) = rest.split_at_mut(*length);
            grid.clip_to(share, &mut [layer]).map_err(|error| failed(&error))?;
            rest = others;
        }
    }
    Ok(())
}

/// Returns whether a run uses per-layer clipping.
pub fn clips_layers(spec: &RunSpec) -> bool {
    spec.privacy.as_ref().is_some_and(|privacy| privacy.clipping() == Clipping::PerLayer)
}

#[cfg(test)]
mod tests;
