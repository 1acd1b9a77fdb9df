//! Protects the uploads of a private run: all vectors of an upload are shortened together; where the worker
//! is not to trust the coordinator either, it adds the noise itself.

use super::{ShareMaker, TrainError, steps::StepNoise};
use algorithms::{Algorithm, Vectors};
use privacy::{
    ClipNorm, Event, Grid, NoisePlan, PrivacySpec, RunFacts,
    sampler::{Key, Kind, ReleaseKey, SHARD, Sampler, Short},
    spec::{Clipping, MechanismKind},
};
use rayon::prelude::*;
use spec::{RunSpec, SpecError};
use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    sync::{Arc, Mutex, PoisonError},
};

/// Noise that holds against the coordinator, too, and what it costs a worker: on its steps (DP-SGD), on its uploads
/// (local privacy), or in shares under masks. A function of the run file and the model, so that nobody can ask for less
/// noise.
#[derive(Debug)]
pub struct PrivacyPlan {
    spec: PrivacySpec,
    numbers: NoisePlan,
    facts: RunFacts,
    /// Samplers by variance: a table takes longer to make than many a round.
    samplers: Mutex<BTreeMap<NonZeroU64, Arc<Sampler>>>,
    shorts: Mutex<BTreeMap<NonZeroU64, Arc<Short>>>,
}

impl PrivacyPlan {
    /// Derives the plan of a run, for a model of `length` scalars; `None`: its workers pay for nothing.
    ///
    /// # Errors
    /// If no noise keeps the promise, or no theorem covers it.
    pub fn of(spec: &RunSpec, algorithm: &dyn Algorithm, length: usize) -> Result<Option<Self>, SpecError> {
        let Some(privacy) = spec.privacy.as_ref().filter(|_| spec.charges_workers()) else {
            return Ok(None);
        };
        let facts = spec.privacy_facts(algorithm, length);
        let numbers = privacy.plan(facts).map_err(|error| SpecError::new("privacy", error.to_string()))?;
        Ok(Some(Self {
            spec: privacy.clone(),
            numbers,
            facts,
            samplers: Mutex::default(),
            shorts: Mutex::default(),
        }))
    }

    /// Privacy section of the run file.
    pub fn spec(&self) -> &PrivacySpec {
        &self.spec
    }

    /// NoisePlan that keep the promise.
    pub fn numbers(&self) -> &NoisePlan {
        &self.numbers
    }

    /// Privacy cost of one round for a worker.
    ///
    /// # Panics
    /// Never: every plan of such a run has it.
    pub fn cost(&self) -> &Event {
        // Who sees no more than the sum of noise shares sees what all others do.
        let cost = self.numbers.own.as_ref().or(self.numbers.each_round.as_ref());
        cost.expect("workers that add noise pay for it")
    }

    /// Elements of what is clipped as one.
    pub(super) fn dimensions(&self) -> NonZeroU64 {
        self.facts.parameters
    }

    /// Whether a worker's noise is enough by itself, and not only with the shares of others.
    pub fn is_alone(&self) -> bool {
        self.spec.mechanism().is_local()
    }

    /// Whether the noise is on each step and not on the upload.
    pub fn noises_steps(&self) -> bool {
        self.spec.mechanism() == MechanismKind::DpSgd
    }

    pub(super) fn sampler(&self, variance: NonZeroU64) -> Result<Arc<Sampler>, TrainError> {
        let mut samplers = self.samplers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(sampler) = samplers.get(&variance) {
            return Ok(Arc::clone(sampler));
        }
        let made = Sampler::new(Kind::Rounded, variance).map_err(failed)?;
        Ok(Arc::clone(samplers.entry(variance).or_insert(Arc::new(made))))
    }

    /// Sampler of the noise on steps: by 32 bits a draw, if the variance allows it.
    pub(super) fn step_noise(&self, variance: NonZeroU64) -> Result<StepNoise, TrainError> {
        let mut shorts = self.shorts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(short) = shorts.get(&variance) {
            return Ok(StepNoise::Short(Arc::clone(short)));
        }
        let Some(made) = Short::new(variance) else { return self.sampler(variance).map(StepNoise::Long) };
        Ok(StepNoise::Short(Arc::clone(shorts.entry(variance).or_insert(Arc::new(made)))))
    }
}

/// A privacy plan and the secret key from which one local run draws its noise.
#[derive(Debug, Clone)]
pub struct LocalNoise {
    plan: Arc<PrivacyPlan>,
    key: Key,
}

impl LocalNoise {
    /// Joins a plan with a key that no other local run may ever have.
    pub fn new(plan: Arc<PrivacyPlan>, key: Key) -> Self {
        Self { plan, key }
    }

    /// The plan.
    pub fn plan(&self) -> &PrivacyPlan {
        &self.plan
    }

    pub(super) fn key(&self) -> &Key {
        &self.key
    }

    /// Protection that an upload needs before it leaves, for a model with these layers.
    pub fn protection<'a>(&'a self, layers: &'a [usize]) -> UploadProtection<'a> {
        if self.plan.noises_steps() { UploadProtection::Open } else { UploadProtection::Noised(self, layers) }
    }

    /// Shortens an upload and adds noise to all of it. One that has no norm counts as zero.
    fn noise(&self, upload: &mut Vectors, layers: &[usize]) -> Result<(), TrainError> {
        let PrivacyPlan { spec, numbers, facts, .. } = self.plan();
        let grid = Grid::new(spec.clip_norm(), facts.parameters).map_err(failed)?;
        let finite = upload.values().all(|vector| algorithms::is_finite(vector));
        if !finite {
            for vector in upload.values_mut() {
                Arc::make_mut(vector).fill(0.0);
            }
        }
        clip_upload(upload, spec.clip_norm(), layers)?;
        let sampler = self.plan.sampler(grid.variance(numbers.update_noise).map_err(failed)?)?;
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

/// Protection of an upload before it leaves.
#[derive(Debug, Clone, Copy)]
pub enum UploadProtection<'a> {
    /// No protection: nothing is promised, or the upload was made of steps that are noised.
    Open,
    /// Shortened to this norm, each of the layers by itself if there are any; the coordinator adds the noise.
    Clipped(ClipNorm, &'a [usize]),
    /// Shortened and noised.
    Noised(&'a LocalNoise, &'a [usize]),
    /// Turned into integers with a share of the noise.
    Shared {
        /// Maker of the integers.
        maker: &'a ShareMaker,
        /// A secret of this upload alone.
        key: &'a ReleaseKey,
        /// The round, for its rotation.
        round: u64,
    },
}

impl UploadProtection<'_> {
    /// Whether nobody may learn that a local run failed: it is a fact about the data.
    pub(super) fn hides_failure(self) -> bool {
        matches!(self, Self::Noised(..) | Self::Shared { .. })
    }

    /// Protects the upload.
    ///
    /// # Errors
    /// If the upload cannot be shortened, or the noise is out of the sampler's bounds.
    pub fn close(self, upload: &mut Vectors) -> Result<(), TrainError> {
        match self {
            Self::Open => Ok(()),
            Self::Clipped(norm, layers) => clip_upload(upload, norm, layers),
            Self::Noised(private, layers) => private.noise(upload, layers),
            Self::Shared { maker, key, round } => maker.make(upload, round, key),
        }
    }
}

/// A key from the operating system.
///
/// # Errors
/// If it gives no randomness.
pub fn draw_key() -> Result<Key, TrainError> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| {
        TrainError::Training(format!("the operating system gives no randomness for the noise: {error}"))
    })?;
    Ok(Key::new(bytes))
}

pub(super) fn failed(error: impl std::fmt::Display) -> TrainError {
    TrainError::Training(format!("privacy: {error}"))
}

/// Shortens an upload, all of its vectors as one, to at most `norm`, on the integer grid that the
/// coordinator checks it against. With `layers`, the lengths of what each vector consists of, each layer of
/// each vector is shortened by itself, to `norm / √(their number)`.
///
/// # Errors
/// If an element is not finite, or a vector has another length than its layers.
pub fn clip_upload(upload: &mut Vectors, norm: ClipNorm, layers: &[usize]) -> Result<(), TrainError> {
    let failed = |error: &dyn std::fmt::Display| TrainError::Training(format!("clipping: {error}"));
    let length = upload.values().map(|vector| vector.len() as u64).sum();
    let dimensions = NonZeroU64::new(length).unwrap_or(NonZeroU64::MIN);
    let grid = Grid::new(norm, dimensions).map_err(|error| failed(&error))?;
    let mut parts: Vec<&mut [f32]> =
        upload.values_mut().map(|vector| Arc::make_mut(vector).as_mut_slice()).collect();
    if layers.is_empty() {
        return grid.clip(&mut parts).map(drop).map_err(|error| failed(&error));
    }
    let groups = NonZeroU64::new((parts.len() * layers.len()) as u64).unwrap_or(NonZeroU64::MIN);
    let share = grid.share(groups);
    for mut rest in parts {
        if rest.len() != layers.iter().sum::<usize>() {
            return Err(failed(
                &"a vector has another length than the model, whose layers are clipped apart",
            ));
        }
        for length in layers {
            let (layer, others) = rest.split_at_mut(*length);
            grid.clip_to(share, &mut [layer]).map_err(|error| failed(&error))?;
            rest = others;
        }
    }
    Ok(())
}

/// Whether a run clips the layers of a model apart.
pub fn clips_layers(spec: &RunSpec) -> bool {
    spec.privacy.as_ref().is_some_and(|privacy| privacy.clipping() == Clipping::PerLayer)
}

#[cfg(test)]
mod tests;
