//! Runs a model on a GPU: gradients, evaluations and whole local runs.

use super::{
    batch::{BatchRecords, DeviceDataset},
    device::CudaDevice,
    placement::{Placement, Precision, SharedGpuResources},
    session::{CapturedTask, GpuSession},
    steps::task,
    stream_lane::StreamLane,
};
use crate::{BatchMetrics, EngineError, Model};
use algorithms::{
    LocalRun, Vector, axpy,
    local::{LocalPlan, StepSettings},
};
use data::{Batch, Dataset, Rng};
use platform::sync::lock;
use std::{
    ops::ControlFlow,
    sync::{Arc, Mutex, PoisonError},
};

/// A model's pool of GPU sessions, with one for each concurrent caller.
#[derive(Debug)]
pub(crate) struct SessionPool {
    idle: Mutex<Vec<GpuSession>>,
    shared: Arc<SharedGpuResources>,
    device: Arc<CudaDevice>,
    precision: Precision,
}

/// The batches of a local run.
#[derive(Debug, Default)]
pub struct BatchSchedule {
    pub(super) records: BatchRecords,
    pub(super) sizes: Vec<usize>,
}

impl BatchSchedule {
    /// Appends a batch. Consumes the same random numbers as [`Dataset::batch`].
    pub fn push(&mut self, examples: &Dataset, indices: &[usize], augment: Option<&mut Rng>) {
        self.records.push(examples, indices, augment);
        self.sizes.push(indices.len());
    }
}

/// The inputs of a local training run on a GPU.
#[derive(Debug)]
pub struct DeviceJob<'a> {
    /// Data set of the batches.
    pub examples: &'a Dataset,
    /// The model weights received from the server.
    pub model: &'a Vector,
    /// How a step differs from plain SGD.
    pub plan: &'a LocalPlan,
    /// Step size and regularisation.
    pub size: StepSettings,
    /// Batches to train on, step by step.
    pub batches: BatchSchedule,
    /// Whether to launch each kernel directly instead of replaying CUDA graphs. It is used for checks and
    /// gives the same results.
    pub eager: bool,
}

/// Result of a local run on a device: the run, and the mean loss of each step.
pub type DeviceRun = (LocalRun, Vec<f64>);

impl SessionPool {
    /// Creates an empty pool. Returns `None` if the placement is the CPU.
    pub(crate) fn new(placement: &Placement) -> Option<Self> {
        let Placement { device, precision, shared, .. } = placement.clone();
        Some(Self { idle: Mutex::default(), shared, device: device?, precision })
    }

    pub(crate) fn device(&self) -> &Arc<CudaDevice> {
        &self.device
    }

    /// Calls `f` with an idle or new session. A session is discarded if `f` fails.
    fn with<T>(
        &self,
        model: &Model,
        f: impl FnOnce(&mut GpuSession) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let idle = || lock(&self.idle);
        let waiting = idle().pop();
        let mut session = match waiting {
            Some(session) => session,
            None => GpuSession::new(self.lane()?, model.parameters())?,
        };
        let result = f(&mut session)?;
        idle().push(session);
        Ok(result)
    }

    fn lane(&self) -> Result<Arc<StreamLane>, EngineError> {
        let waiting = lock(&self.shared.lanes).pop();
        waiting.map_or_else(|| Ok(StreamLane::new(&self.device, self.precision)?), Ok)
    }

    /// Returns the GPU copy of a data set. It is uploaded once and shared by all subsets.
    fn resident(&self, session: &GpuSession, examples: &Dataset) -> Result<Arc<DeviceDataset>, EngineError> {
        let parts = examples.parts();
        let mut data = lock(&self.shared.data);
        data.retain(|(of, _)| of.strong_count() > 0);
        if let Some((_, known)) = data.iter().find(|(of, _)| of.as_ptr() == Arc::as_ptr(parts)) {
            return Ok(Arc::clone(known));
        }
        let resident = Arc::new(DeviceDataset::upload(&session.lane, parts)?);
        data.push((Arc::downgrade(parts), Arc::clone(&resident)));
        Ok(resident)
    }

    pub(crate) fn gradient(
        &self,
        model: &Model,
        w: &[f32],
        batch: &Batch,
        grad: &mut [f32],
    ) -> Result<BatchMetrics, EngineError> {
        self.with(model, |session| {
            session.place_weights(w)?;
            let data = DeviceDataset::from_batch(&session.lane, batch, &model.info)?;
            let (loss, hits) = session.batch_gradient(model, &data, &BatchRecords::from_batch(batch))?;
            session.lane.download(grad, &session.gradient)?;
            Ok(outcome(loss, hits, batch))
        })
    }

    pub(crate) fn evaluate(
        &self,
        model: &Model,
        w: &[f32],
        batch: &Batch,
    ) -> Result<BatchMetrics, EngineError> {
        self.with(model, |session| {
            session.place_weights(w)?;
            let data = DeviceDataset::from_batch(&session.lane, batch, &model.info)?;
            let (loss, hits) = session.evaluate(model, &data, &BatchRecords::from_batch(batch))?;
            Ok(outcome(loss, hits, batch))
        })
    }

    pub(crate) fn logits(&self, model: &Model, w: &[f32], batch: &Batch) -> Result<Vec<f32>, EngineError> {
        self.with(model, |session| {
            session.place_weights(w)?;
            let data = DeviceDataset::from_batch(&session.lane, batch, &model.info)?;
            session.logits(model, &data, &BatchRecords::from_batch(batch))
        })
    }

    /// Evaluates all examples at the weights `w`, or at the session's weights if `w` is `None`.
    fn scores(
        &self,
        session: &mut GpuSession,
        model: &Model,
        w: Option<&[f32]>,
        examples: &Dataset,
        report: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) -> Result<Option<BatchMetrics>, EngineError> {
        let data = self.resident(session, examples)?;
        let indices: Vec<usize> = (0..examples.len()).collect();
        let mut batches = BatchSchedule::default();
        let size = session.evaluation_batch(model, &data, indices.len())?;
        indices.chunks(size).for_each(|batch| batches.push(examples, batch, None));
        session.prepare(model, &data, &batches.sizes, CapturedTask::Evaluate)?;
        if let Some(w) = w {
            session.place_weights(w)?;
        }
        let mut seen = |steps: usize| report((steps * size).min(indices.len()));
        let tallies = session.run(model, &data, &batches, CapturedTask::Evaluate, false, &mut seen)?;
        let Some(tallies) = tallies else { return Ok(None) };
        let predictions = indices.len() * model.predictions();
        let loss: f64 = tallies.iter().map(|(loss, _)| loss).sum();
        let correct = tallies.iter().map(|(_, hits)| u64::from(*hits)).sum();
        Ok(Some(BatchMetrics {
            loss: loss / predictions.max(1) as f64,
            correct,
            predictions: predictions as u64,
        }))
    }

    fn local(
        &self,
        model: &Model,
        job: &DeviceJob<'_>,
        report: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) -> Result<Option<DeviceRun>, EngineError> {
        let DeviceJob { examples, plan, size, batches, .. } = job;
        let start = match &plan.offset {
            None => Arc::clone(job.model),
            Some(offset) => {
                let mut start = job.model.as_ref().clone();
                axpy(&mut start, 1.0, offset);
                Arc::new(start)
            }
        };
        self.with(model, |session| {
            let data = self.resident(session, examples)?;
            let (task, shape) = task(plan, size);
            session.make_vectors(shape)?;
            session.prepare(model, &data, &batches.sizes, task)?;
            let mut start_loss = None;
            if plan.start_loss {
                let go = &mut |_| ControlFlow::Continue(());
                let found = self.scores(session, model, Some(&start), examples, go)?;
                start_loss = found.map(|outcome| outcome.loss);
                // The evaluation may have reallocated the record buffer or the arena, so prepare again.
                session.prepare(model, &data, &batches.sizes, task)?;
            }
            session.begin(&start, plan, size)?;
            let Some(tallies) = session.run(model, &data, batches, task, job.eager, report)? else {
                return Ok(None);
            };
            let mut end = vec![0.0; start.len()];
            session.lane.download(&mut end, &session.weights)?;
            let per_example = model.predictions();
            let mean = |((loss, _), size): ((f64, u32), &usize)| loss / (size * per_example) as f64;
            let losses = tallies.into_iter().zip(&batches.sizes).map(mean).collect();
            let run = LocalRun {
                carried: session.carried(plan)?,
                start_loss,
                reach: plan.update.effective_steps(batches.sizes.len() as u32),
                ..LocalRun::new(Arc::clone(&start), end, batches.sizes.len() as u32, size.lr)
            };
            Ok(Some((run, losses)))
        })
    }
}

impl Drop for SessionPool {
    fn drop(&mut self) {
        let idle = std::mem::take(self.idle.get_mut().unwrap_or_else(PoisonError::into_inner));
        let mut lanes = lock(&self.shared.lanes);
        lanes.extend(idle.into_iter().map(GpuSession::into_lane));
    }
}

fn outcome(loss: f64, hits: u32, batch: &Batch) -> BatchMetrics {
    let predictions = batch.labels.len();
    BatchMetrics { loss: loss / predictions as f64, correct: hits.into(), predictions: predictions as u64 }
}

impl Model {
    /// Evaluates `w` on all examples on the GPU. Returns `None` if the model is not on a GPU.
    ///
    /// `report` receives the number of examples done so far. If it cancels, the inner result is `None`.
    ///
    /// # Errors
    /// If the GPU fails, or the examples do not match the model.
    pub fn scores_on_device(
        &self,
        w: &[f32],
        examples: &Dataset,
        report: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) -> Option<Result<Option<BatchMetrics>, EngineError>> {
        let gpu = self.gpu.as_ref()?;
        Some(
            self.check_length("weights", w.len()).and_then(|()| {
                gpu.with(self, |session| gpu.scores(session, self, Some(w), examples, report))
            }),
        )
    }

    /// Computes the logits of `w` for all examples on the GPU. Returns `None` if the model is not on a GPU.
    ///
    /// # Errors
    /// If the GPU fails, or the examples do not match the model.
    pub fn logits_on_device(&self, w: &[f32], examples: &Dataset) -> Option<Result<Vec<f32>, EngineError>> {
        let gpu = self.gpu.as_ref()?;
        let found = self.check_length("weights", w.len()).and_then(|()| {
            gpu.with(self, |session| {
                let data = gpu.resident(session, examples)?;
                let mut records = BatchRecords::default();
                records.push(examples, &(0..examples.len()).collect::<Vec<_>>(), None);
                session.place_weights(w)?;
                session.logits(self, &data, &records)
            })
        });
        Some(found)
    }

    /// Runs local training on the GPU. Returns `None` if the model is not on a GPU.
    ///
    /// `report` receives the number of steps done so far. If it cancels, the inner result is `None`.
    ///
    /// # Errors
    /// If the GPU fails, or the examples do not match the model.
    pub fn run_on_device(
        &self,
        job: &DeviceJob<'_>,
        report: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) -> Option<Result<Option<DeviceRun>, EngineError>> {
        let gpu = self.gpu.as_ref()?;
        Some(self.check_length("weights", job.model.len()).and_then(|()| gpu.local(self, job, report)))
    }
}
