//! Computes DP-SGD gradients (Abadi et al. 2016, algorithm 1).
//!
//! Records are sampled in secret and each record's gradient is clipped. Exactly sampled noise is added to the
//! sum, which is divided by the expected batch size so that the actual size stays hidden.
//!
//! In a table with a `person` column, people are sampled instead, and each contributes the gradient of one of their rows,
//! chosen anew for each step. For any fixed choice this is DP-SGD with one record per person, so the same accounting
//! covers all rows of a person.
//!
//! Summing gradients exactly on the grid would need one pass per example. Instead, clipped gradients are
//! summed in `f32` within groups, the groups are summed in `f64`, and the total is rounded to the grid. The
//! noise is increased to cover the rounding difference between two neighbouring sums
//! (`QuantisationGrid::loose_variance`).

use super::{
    LocalNoise, LocalResult, ProgressCallback, StepProgress, TrainError, TrainJob,
    upload_privacy::privacy_error,
};
use crate::{
    engine_trainer::{finished, step_size},
    thread_limit::ThreadLimit,
};
use algorithms::local::{LocalSteps, Probe, StepExecutor, StepTask};
use data::{Dataset, group_by_person};
use engine::{GradientClip, Model};
use privacy::{
    QuantisationGrid, Sampling,
    grid::grouped_float_slack,
    sampler::{GaussianSampler, GaussianSampler32, ReleaseKey, SHARD, short::DRAWS},
    spec::Clipping,
};
use rand_chacha::rand_core::Rng;
use std::sync::Arc;

/// Number of records whose gradients are summed in `f32`. The group sums are added in `f64`.
const GROUP: usize = 64;
/// Index of the random stream that samples records. The noise uses stream 0.
const SAMPLING_STREAM: u32 = 1;
/// Index of the random stream that chooses a row of each sampled person.
const ROW_STREAM: u32 = 2;

/// Sampler for the noise of one step.
#[derive(Debug, Clone)]
pub(super) enum StepNoise {
    /// Uses 32 random bits per sample.
    Short(Arc<GaussianSampler32>),
    /// Uses 64 random bits per sample and supports any variance.
    Long(Arc<GaussianSampler>),
}

/// Bound on the norm of one record's gradient.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RecordBound {
    /// Bound on the whole gradient.
    pub norm: f64,
    /// Whether each of the model's `k` layers is clipped separately, to `norm / √k`.
    pub by_layer: bool,
}

/// A model and its records, from which per-record clipped gradients are computed.
pub trait ClippedGradients {
    /// Returns the number of model parameters.
    fn parameters(&self) -> usize;

    /// Returns the number of records.
    fn records(&self) -> usize;

    /// Returns the usable records of each person, or `None` if each record is a different person. A person without any
    /// is still listed, because the number of people must not depend on their cells.
    fn records_by_person(&self) -> Option<Vec<Vec<usize>>> {
        None
    }

    /// Returns the thread limit for adding noise and taking steps.
    fn cores(&self) -> ThreadLimit;

    /// Writes to `sum` the sum of these records' gradients at `w`, each clipped to the bound. Returns `false`
    /// if a gradient is not finite, in which case `sum` is invalid.
    ///
    /// # Errors
    /// Fails if the model cannot compute per-record gradients.
    fn clipped_sum(
        &mut self,
        w: &[f32],
        records: &[usize],
        bound: RecordBound,
        sum: &mut [f32],
    ) -> Result<bool, TrainError>;
}

/// A built-in model on a worker's records.
#[derive(Debug)]
pub struct EngineRecords<'a> {
    pub(crate) model: &'a Model,
    pub(crate) examples: &'a Dataset,
}

impl ClippedGradients for EngineRecords<'_> {
    fn parameters(&self) -> usize {
        self.model.parameters()
    }

    fn records(&self) -> usize {
        self.examples.len()
    }

    fn records_by_person(&self) -> Option<Vec<Vec<usize>>> {
        let mut people = group_by_person(&self.examples.people()?);
        for records in &mut people {
            records.retain(|record| !self.examples.is_blank(*record));
        }
        Some(people)
    }

    fn cores(&self) -> ThreadLimit {
        ThreadLimit(self.model.threads())
    }

    fn clipped_sum(
        &mut self,
        w: &[f32],
        records: &[usize],
        bound: RecordBound,
        sum: &mut [f32],
    ) -> Result<bool, TrainError> {
        let clip = if bound.by_layer {
            GradientClip::PerLayer(bound.norm / (self.model.layers().len().max(1) as f64).sqrt())
        } else {
            GradientClip::Flat(bound.norm)
        };
        // A blank record is sampled and counted like any other, and its gradient is zero.
        let records: Vec<usize> =
            records.iter().copied().filter(|record| !self.examples.is_blank(*record)).collect();
        if records.is_empty() {
            sum.fill(0.0);
            return Ok(true);
        }
        let batch = self.examples.batch(&records, None);
        let clipped = self.model.clipped_gradient(w, &batch, clip, sum).map_err(privacy_error)?;
        Ok(clipped.norms.iter().all(|norm| norm.is_finite()))
    }
}

/// Performs a local run with DP-SGD.
///
/// The steps only post-process noisy gradients that are charged to the privacy budget. The loss is not
/// charged, so it is never reported.
///
/// # Errors
/// Fails if the algorithm needs values that the budget does not cover, the model fails, or `report` cancels.
pub(crate) fn run_dp_sgd(
    job: &TrainJob,
    private: &LocalNoise,
    gradients: impl ClippedGradients,
    report: ProgressCallback<'_>,
) -> Result<LocalResult, TrainError> {
    let TrainJob { spec, plan, .. } = job;
    let Some(total_steps) = spec.local.steps else {
        return Err(TrainError::Training("`dp_sgd` requires `local.steps`".into()));
    };
    if plan.start_loss || !matches!(plan.probe, Probe::Here | Probe::Fixed(_)) {
        let kind = &spec.algorithm.kind;
        return Err(TrainError::Training(format!("`{kind}` needs values that `dp_sgd` does not protect")));
    }
    let cores = gradients.cores();
    let mut steps = NoisySteps::over(private, gradients)?;
    let mut local_steps = LocalSteps::new(&job.model, plan, step_size(job));
    for done in 1..=total_steps {
        local_steps.step_on(&cores, |w, grad| steps.gradient(w, grad))?;
        if report(StepProgress { done: done.into(), due: total_steps.into() }).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    finished(job, local_steps.finish(), steps.population, 0.0)
}

/// Produces the noisy gradient for each step of one DP-SGD local run.
#[derive(Debug)]
pub struct NoisySteps<'a, G = EngineRecords<'a>> {
    private: &'a LocalNoise,
    gradients: G,
    /// The records of each person, if people are sampled instead of records.
    people: Option<Vec<Vec<usize>>>,
    /// Number of records or people to sample from.
    population: usize,
    grid: QuantisationGrid,
    bound: RecordBound,
    noise: StepNoise,
    /// A record is sampled if its random 64-bit value is below this threshold.
    below: u128,
    /// Maximum batch size that the noise accounts for. A larger sample has probability below 2^-140.
    most: usize,
    /// The grid's quantum divided by the expected batch size `q·n`.
    unit: f64,
    step: u64,
    /// Gradient sum of all groups except the last.
    sum: Vec<f64>,
    /// Whether `sum` is unused because there is at most one group.
    empty: bool,
}

impl<'a> NoisySteps<'a> {
    /// Creates the DP-SGD steps for a built-in model and all of a worker's records.
    ///
    /// # Errors
    /// Fails if the noise is outside the sampler's range.
    pub fn new(private: &'a LocalNoise, model: &'a Model, examples: &'a Dataset) -> Result<Self, TrainError> {
        Self::over(private, EngineRecords { model, examples })
    }
}

impl<'a, G: ClippedGradients> NoisySteps<'a, G> {
    /// Creates the DP-SGD steps for any source of clipped gradients.
    ///
    /// # Errors
    /// Fails if the noise is outside the sampler's range.
    pub fn over(private: &'a LocalNoise, gradients: G) -> Result<Self, TrainError> {
        let plan = private.plan();
        let people = gradients.records_by_person();
        let population = people.as_ref().map_or_else(|| gradients.records(), Vec::len);
        let rate = match plan.spec().sampling() {
            Sampling::Everyone => 1.0,
            Sampling::Poisson { rate } => rate.get(),
            _ => return Err(privacy_error("`dp_sgd` supports only `poisson` and `everyone` sampling")),
        };
        let grid =
            QuantisationGrid::new(plan.spec().clip_norm(), plan.dimensions()).map_err(privacy_error)?;
        let expected = rate * population as f64;
        // Round up to a power of two, so that clients with similar record counts share a sampler.
        let most = ((expected + 14.0 * expected.sqrt() + 100.0) as usize).next_power_of_two();
        let slack = grouped_float_slack(most as u64, GROUP as u64);
        let variance = grid.loose_variance(plan.numbers().update_noise, plan.dimensions(), slack);
        let length = gradients.parameters();
        let bound = RecordBound {
            // Stay below the norm by more than the rounding error of the clipping factor and its
            // multiplication.
            norm: grid.norm() * (1.0 - 1.0 / 1_048_576.0),
            by_layer: plan.spec().clipping() == Clipping::PerLayer,
        };
        Ok(Self {
            private,
            gradients,
            people,
            population,
            grid,
            bound,
            noise: plan.step_noise(variance.map_err(privacy_error)?)?,
            below: (rate * 2.0_f64.powi(64)) as u128,
            most,
            unit: grid.quantum() / expected,
            step: 0,
            sum: vec![0.0; length],
            empty: true,
        })
    }

    /// Samples this step's records and writes the noisy mean of their clipped gradients at `w` to `grad`.
    ///
    /// # Errors
    /// Fails if the model does not match the records.
    pub fn gradient(&mut self, w: &[f32], grad: &mut [f32]) -> Result<(), TrainError> {
        let release = self.private.key().release(self.step);
        self.step += 1;
        let mut coins = release.stream(SAMPLING_STREAM, 0);
        let mut drawn: Vec<usize> =
            (0..self.population).filter(|_| u128::from(coins.next_u64()) < self.below).collect();
        drawn.truncate(self.most);
        if let Some(people) = &self.people {
            let mut choices = release.stream(ROW_STREAM, 0);
            let choose = |records: &Vec<usize>| {
                Some(records[choices.next_u64().checked_rem(records.len() as u64)? as usize])
            };
            drawn = drawn.iter().map(|person| &people[*person]).filter_map(choose).collect();
        }
        self.sum_up(w, &drawn, grad)?;
        let noise = Perturbation {
            release: &release,
            grid: &self.grid,
            noise: &self.noise,
            unit: self.unit,
            before: (!self.empty).then_some(&self.sum),
        };
        let noise = &noise;
        let shards = grad.chunks_mut(SHARD).enumerate();
        let tasks = shards.map(|(at, values)| -> StepTask<'_> { Box::new(move || noise.add(at, values)) });
        self.gradients.cores().run(tasks.collect());
        Ok(())
    }

    /// Sums the clipped gradients of the sampled records. The total is `part` plus, unless `empty` is set,
    /// `sum`.
    fn sum_up(&mut self, w: &[f32], drawn: &[usize], part: &mut [f32]) -> Result<(), TrainError> {
        let mut groups = drawn.chunks(GROUP);
        let last = groups.next_back();
        self.empty = true;
        for group in groups {
            self.sum_group(w, group, part)?;
            self.add(part);
        }
        if let Some(group) = last {
            return self.sum_group(w, group, part);
        }
        part.fill(0.0);
        Ok(())
    }

    /// Writes a group's clipped gradient sum to `part`. A record with a non-finite gradient counts as zero,
    /// and must not affect the other records' contributions.
    fn sum_group(&mut self, w: &[f32], group: &[usize], part: &mut [f32]) -> Result<(), TrainError> {
        // A gradient with a finite norm is finite, and so is the sum of 64 clipped gradients.
        if self.gradients.clipped_sum(w, group, self.bound, part)? {
            return Ok(());
        }
        for one in group.chunks(1).filter(|_| group.len() > 1) {
            self.sum_group(w, one, part)?;
            self.add(part);
        }
        part.fill(0.0);
        Ok(())
    }

    fn add(&mut self, part: &[f32]) {
        let sum = &mut self.sum;
        if std::mem::take(&mut self.empty) {
            sum.iter_mut().zip(part).for_each(|(sum, x)| *sum = f64::from(*x));
        } else {
            sum.iter_mut().zip(part).for_each(|(sum, x)| *sum += f64::from(*x));
        }
    }
}

/// Adds the noise of one step.
struct Perturbation<'a> {
    release: &'a ReleaseKey,
    grid: &'a QuantisationGrid,
    noise: &'a StepNoise,
    unit: f64,
    /// Gradient sum of the earlier groups, if there is more than one group.
    before: Option<&'a Vec<f64>>,
}

impl Perturbation<'_> {
    /// Turns one shard of the last group's sum into the noisy mean over all groups.
    fn add(&self, at: usize, values: &mut [f32]) {
        let before = self.before.map(|sum| &sum[at * SHARD..][..values.len()]);
        match self.noise {
            StepNoise::Short(short) => {
                let mut draws = short.draws_of(self.release, 0, at as u32);
                let mut last = [0.0; DRAWS];
                for (i, values) in values.chunks_mut(DRAWS).enumerate() {
                    let last = &mut last[..values.len()];
                    last.copy_from_slice(values);
                    let before = before.map(|before| &before[i * DRAWS..][..values.len()]);
                    self.grid.add_noise_to_sums(before, last, draws.next_batch(), self.unit, values);
                }
            }
            StepNoise::Long(sampler) => {
                let mut quanta = vec![0; values.len()];
                self.grid.round_sums(before, values, &mut quanta);
                self.release.noise_shard(sampler, 0, at as u32, &mut quanta, 1);
                QuantisationGrid::values(&quanta, self.unit, values);
            }
        }
    }
}
