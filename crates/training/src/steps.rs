//! The gradients of DP-SGD: records drawn in secret, each one's gradient clipped by itself, exact noise on
//! the sum, and a denominator that does not tell how many were drawn (Abadi et al. 2016, algorithm 1).
//!
//! Exact sums of gradients on the grid would cost a pass for each example. So clipped gradients are summed in
//! `f32` in groups, groups in `f64`, and the sum is rounded to the grid; the noise is enlarged by what
//! rounding may put between two neighbouring sums (`Grid::loose_variance`).

use super::{LocalNoise, LocalResult, Progress, Report, TrainError, TrainJob, private::failed};
use crate::{
    cores::Cores,
    local::{finished, step_size},
};
use algorithms::local::{LocalSteps, Probe, StepTask, Threads};
use data::Dataset;
use engine::{Clip, Model};
use privacy::{
    Grid, Sampling,
    grid::grouped_float_slack,
    sampler::{ReleaseKey, SHARD, Sampler, Short, short::DRAWS},
    spec::Clipping,
};
use rand_chacha::rand_core::Rng;
use std::sync::Arc;

/// Records of which a sum is made in `f32`; such sums are added up in `f64`.
const GROUP: usize = 64;
/// The vector of a release's streams that throws the coins; noise has 0.
const COINS: u32 = 1;

/// Sampler of the noise on a step.
#[derive(Debug, Clone)]
pub(super) enum StepNoise {
    /// 32 bits a draw.
    Short(Arc<Short>),
    /// 64 bits, whatever the variance.
    Long(Arc<Sampler>),
}

/// Bound on the norm of one record's gradient.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RecordBound {
    /// Bound on the whole gradient.
    pub norm: f64,
    /// Whether each of the model's `k` layers is clipped by itself, to `norm / √k`.
    pub by_layer: bool,
}

/// A model and the records whose gradients it clips one by one.
pub trait ClippedGradients {
    /// Length of the flat vector.
    fn parameters(&self) -> usize;

    /// Number of records.
    fn records(&self) -> usize;

    /// Threads that noise and steps may take.
    fn cores(&self) -> Cores;

    /// Overwrites `sum` by the sum of the gradients of these records at `w`, each clipped to the bound. `false`: one
    /// of them has no finite gradient, and `sum` is of no use.
    ///
    /// # Errors
    /// If the model cannot tell the gradients of single records.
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

    fn cores(&self) -> Cores {
        Cores(self.model.threads())
    }

    fn clipped_sum(
        &mut self,
        w: &[f32],
        records: &[usize],
        bound: RecordBound,
        sum: &mut [f32],
    ) -> Result<bool, TrainError> {
        let clip = if bound.by_layer {
            Clip::PerLayer(bound.norm / (self.model.layers().len().max(1) as f64).sqrt())
        } else {
            Clip::Flat(bound.norm)
        };
        // A blank record is sampled and counted like any other, and its gradient is zero.
        let records: Vec<usize> =
            records.iter().copied().filter(|record| !self.examples.is_blank(*record)).collect();
        if records.is_empty() {
            sum.fill(0.0);
            return Ok(true);
        }
        let batch = self.examples.batch(&records, None);
        let clipped = self.model.clipped_gradient(w, &batch, clip, sum).map_err(failed)?;
        Ok(clipped.norms.iter().all(|norm| norm.is_finite()))
    }
}

/// The local run of a private job on these records. Whatever the steps make of the gradients is a function of what
/// they were paid for. The loss is not, so that nobody learns it.
///
/// # Errors
/// If the rule asks for what is not paid for, the model fails, or `report` cancels.
pub(crate) fn run_privately(
    job: &TrainJob,
    private: &LocalNoise,
    gradients: impl ClippedGradients,
    report: Report<'_>,
) -> Result<LocalResult, TrainError> {
    let TrainJob { spec, plan, .. } = job;
    let Some(due) = spec.local.steps else {
        return Err(TrainError::Training("`dp_sgd` without `local.steps`".into()));
    };
    if plan.start_loss || !matches!(plan.probe, Probe::Here | Probe::Fixed(_)) {
        let kind = &spec.algorithm.kind;
        return Err(TrainError::Training(format!("`dp_sgd` does not pay for what `{kind}` asks for")));
    }
    let examples = gradients.records();
    let cores = gradients.cores();
    let mut steps = NoisySteps::over(private, gradients)?;
    let mut local_steps = LocalSteps::new(&job.model, plan, step_size(job));
    for done in 1..=due {
        local_steps.step_on(&cores, |w, grad| steps.gradient(w, grad))?;
        if report(Progress { done: done.into(), due: due.into() }).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    finished(job, local_steps.finish(), examples, 0.0)
}

/// The steps of one local run.
#[derive(Debug)]
pub struct NoisySteps<'a, G = EngineRecords<'a>> {
    private: &'a LocalNoise,
    gradients: G,
    grid: Grid,
    bound: RecordBound,
    noise: StepNoise,
    /// A coin below this says that a record is drawn.
    below: u128,
    /// Records that a sum is paid for; more are drawn with a probability below 2^-140.
    most: usize,
    /// The quantum over `q·n`.
    unit: f64,
    step: u64,
    /// Sum of all groups but the last.
    sum: Vec<f64>,
    /// Whether there is no group but the last, and `sum` is of no use.
    empty: bool,
}

impl<'a> NoisySteps<'a> {
    /// Steps of a built-in model over all records of a worker.
    ///
    /// # Errors
    /// If the noise is out of the sampler's bounds.
    pub fn new(private: &'a LocalNoise, model: &'a Model, examples: &'a Dataset) -> Result<Self, TrainError> {
        Self::over(private, EngineRecords { model, examples })
    }
}

impl<'a, G: ClippedGradients> NoisySteps<'a, G> {
    /// Steps over all records of a worker.
    ///
    /// # Errors
    /// If the noise is out of the sampler's bounds.
    pub fn over(private: &'a LocalNoise, gradients: G) -> Result<Self, TrainError> {
        let plan = private.plan();
        let n = gradients.records();
        let rate = match plan.spec().sampling() {
            Sampling::Everyone => 1.0,
            Sampling::Poisson { rate } => rate.get(),
            _ => return Err(failed("records are drawn by `poisson` or not at all")),
        };
        let grid = Grid::new(plan.spec().clip_norm(), plan.dimensions()).map_err(failed)?;
        let expected = rate * n as f64;
        // A power of two, so that clients with like numbers of records share a sampler.
        let most = ((expected + 14.0 * expected.sqrt() + 100.0) as usize).next_power_of_two();
        let slack = grouped_float_slack(most as u64, GROUP as u64);
        let variance = grid.loose_variance(plan.numbers().update_noise, plan.dimensions(), slack);
        let length = gradients.parameters();
        let bound = RecordBound {
            // Below the norm by more than the rounding of a factor and of its product.
            norm: grid.norm() * (1.0 - 1.0 / 1_048_576.0),
            by_layer: plan.spec().clipping() == Clipping::PerLayer,
        };
        Ok(Self {
            private,
            gradients,
            grid,
            bound,
            noise: plan.step_noise(variance.map_err(failed)?)?,
            below: (rate * 2.0_f64.powi(64)) as u128,
            most,
            unit: grid.quantum() / expected,
            step: 0,
            sum: vec![0.0; length],
            empty: true,
        })
    }

    /// Overwrites `grad` by the noisy mean of the clipped gradients at `w`, of records drawn for this step.
    ///
    /// # Errors
    /// If the model does not suit the records.
    pub fn gradient(&mut self, w: &[f32], grad: &mut [f32]) -> Result<(), TrainError> {
        let release = self.private.key().release(self.step);
        self.step += 1;
        let mut coins = release.stream(COINS, 0);
        let mut drawn: Vec<usize> =
            (0..self.gradients.records()).filter(|_| u128::from(coins.next_u64()) < self.below).collect();
        drawn.truncate(self.most);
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

    /// Leaves the sum of the clipped gradients of these records in `sum`, unless `empty`, and `part`.
    fn sum_up(&mut self, w: &[f32], drawn: &[usize], part: &mut [f32]) -> Result<(), TrainError> {
        let mut groups = drawn.chunks(GROUP);
        let last = groups.next_back();
        self.empty = true;
        for group in groups {
            self.measure(w, group, part)?;
            self.add(part);
        }
        if let Some(group) = last {
            return self.measure(w, group, part);
        }
        part.fill(0.0);
        Ok(())
    }

    /// Overwrites `part` by the clipped gradients of these records. A record without a finite gradient counts
    /// as zero: it must not touch what others add.
    fn measure(&mut self, w: &[f32], group: &[usize], part: &mut [f32]) -> Result<(), TrainError> {
        // A gradient whose squares have a finite sum is finite, and so is the sum of 64 that were clipped.
        if self.gradients.clipped_sum(w, group, self.bound, part)? {
            return Ok(());
        }
        for one in group.chunks(1).filter(|_| group.len() > 1) {
            self.measure(w, one, part)?;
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

/// Noise of one step.
struct Perturbation<'a> {
    release: &'a ReleaseKey,
    grid: &'a Grid,
    noise: &'a StepNoise,
    unit: f64,
    /// Sum of all groups but the last, if there are more.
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
                Grid::values(&quanta, self.unit, values);
            }
        }
    }
}
