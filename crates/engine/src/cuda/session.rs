//! The GPU buffers and captured CUDA graphs of one model on one stream.
//!
//! All steps of one kind use the same addresses, so a step is captured once as a graph and then replayed. A
//! counter on the GPU selects each step's examples and the slot for its metrics.
//!
//! A step's batch and activations are in the lane's arena, so a graph owns no arrays.

use super::{
    array::DeviceArray,
    batch::{BatchRecords, DeviceBatch, DeviceDataset, records_memory, records_part},
    ops::loss::{StepMetrics, cross_entropy},
    placement::Precision,
    session_pool::BatchSchedule,
    steps::StepKind,
    stream_lane::{StreamLane, args},
};
use crate::{EngineError, Model, layout::Params, shards::BatchShard, tape::Tape, tensor::Tensor};
use cudarc::driver::CudaGraph;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
};

/// Maximum number of steps enqueued between synchronisations, so that a cancelled run stops promptly.
const STEPS_AHEAD: usize = 64;
/// Number of graphs that a session keeps. The driver needs some GPU memory for each.
const GRAPHS_MAX: usize = 128;
/// Maximum number of examples in an evaluation batch.
const EVALUATION_BATCH_MAX: usize = 512;
/// Length of the `numbers` array of hyperparameters and per-step values. Must match `steps.cu`.
pub(super) const NUMBERS: usize = 19;
/// Number of blocks used for a sum of squares.
pub(super) const SQUARE_BLOCKS: usize = 512;

/// The work that a captured step performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CapturedTask {
    /// Computes the loss and the number of correct predictions.
    Evaluate,
    /// Performs a local training step.
    Step(StepKind),
}

/// Identifies a captured graph by the address of its data set, its batch size and its task.
type GraphKey = (usize, usize, CapturedTask);

struct CapturedStep {
    graph: CudaGraph,
    /// Keeps the data alive for as long as the graph may read it.
    _data: Arc<DeviceDataset>,
}

#[allow(unsafe_code, reason = "a CUDA graph is a raw pointer, used by one thread at a time")]
// SAFETY: a session is used by one thread at a time.
unsafe impl Send for CapturedStep {}

impl std::fmt::Debug for CapturedStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Captured")
    }
}

/// A stream with the buffers and graphs of one model.
#[derive(Debug)]
pub(super) struct GpuSession {
    graphs: BTreeMap<GraphKey, CapturedStep>,
    pub(super) lane: Arc<StreamLane>,
    pub(super) weights: DeviceArray,
    pub(super) gradient: DeviceArray,
    /// A bfloat16 copy of the weights for the next forward pass. Code that changes those weights must update
    /// it.
    pub(super) narrow: Option<DeviceArray>,
    pub(super) numbers: DeviceArray,
    pub(super) partial: DeviceArray,
    pub(super) tallies: StepMetrics,
    records: DeviceArray,
    /// The largest evaluation batch that fits, once it is known.
    evaluation_limit: Option<usize>,
    /// The extra vectors that plans need, by name.
    pub(super) vectors: BTreeMap<&'static str, DeviceArray>,
}

impl GpuSession {
    pub(super) fn new(lane: Arc<StreamLane>, parameters: usize) -> Result<Self, EngineError> {
        let narrow = lane.precision() == Precision::Bf16;
        Ok(Self {
            graphs: BTreeMap::new(),
            weights: lane.alloc_zeroed::<f32>(parameters)?,
            gradient: lane.alloc_zeroed::<f32>(parameters)?,
            narrow: narrow.then(|| lane.alloc_zeroed::<u16>(parameters)).transpose()?,
            numbers: lane.alloc_zeroed::<f32>(NUMBERS)?,
            partial: lane.alloc_zeroed::<f64>(SQUARE_BLOCKS)?,
            tallies: tallies(&lane, 1)?,
            records: records_memory(&lane, 1)?,
            evaluation_limit: None,
            vectors: BTreeMap::new(),
            lane,
        })
    }

    /// Uploads the weights.
    pub(super) fn place_weights(&self, w: &[f32]) -> Result<(), EngineError> {
        self.lane.upload(&self.weights, w)?;
        self.round_weights()
    }

    /// Refreshes the bfloat16 copy. Call it after every change to the weights.
    pub(super) fn round_weights(&self) -> Result<(), EngineError> {
        let w = &self.weights;
        let n = self.weights.len();
        match &self.narrow {
            Some(narrow) => self.lane.launch_elementwise("narrow_all", n, args![w, narrow, n]),
            None => Ok(()),
        }
    }

    fn params(&self, model: &Model, at: &DeviceArray, gradient: Option<&DeviceArray>) -> Params {
        Params::on_device(&model.layout, at, gradient, self.narrow.as_ref())
    }

    /// Enqueues a forward pass at the session's weights and returns the logits.
    fn forward(&self, model: &Model, feed: &DeviceBatch) -> Result<Tensor, EngineError> {
        let params = self.params(model, &self.weights, None);
        network(model)?.forward(&params, &shard(feed))
    }

    /// Enqueues the gradient of the mean loss at the weights `at`. If `counted` is set, also records the loss
    /// and correct predictions.
    pub(super) fn backward(
        &self,
        model: &Model,
        at: &DeviceArray,
        feed: &DeviceBatch,
        counted: bool,
    ) -> Result<(), EngineError> {
        let params = self.params(model, at, Some(&self.gradient));
        let network = network(model)?;
        let (logits, tape) = Tape::record(|| network.forward(&params, &shard(feed)));
        let logits = logits?;
        let scale = (1.0 / feed.labels().len() as f64) as f32;
        let tallies = counted.then_some(&self.tallies);
        let slope = cross_entropy(&logits, feed.labels(), tallies, Some(scale))?;
        let Some(slope) = slope else { return Ok(()) };
        let found = tape.gradients(&logits, slope)?;
        params.each_without(&found, |gradient| self.lane.clear(gradient))
    }

    /// Enqueues a forward pass that records the loss and correct predictions.
    fn evaluate_step(&self, model: &Model, feed: &DeviceBatch) -> Result<(), EngineError> {
        let logits = self.forward(model, feed)?;
        cross_entropy(&logits, feed.labels(), Some(&self.tallies), None)?;
        Ok(())
    }

    fn enqueue_step(
        &self,
        model: &Model,
        data: &DeviceDataset,
        size: usize,
        task: CapturedTask,
    ) -> Result<(), EngineError> {
        let feed = &DeviceBatch::gather(data, size, &self.records, &self.tallies.state)?;
        match task {
            CapturedTask::Evaluate => self.evaluate_step(model, feed)?,
            CapturedTask::Step(shape) => self.step(model, feed, shape)?,
        }
        self.lane.launch_grid("advance", 1, 1, args![&self.tallies.state, feed.size()])
    }

    /// Drops the graphs if the arena must grow to hold `bytes`, because they refer to its old addresses.
    fn release_graphs_unless_fits(&mut self, bytes: usize) -> Result<(), EngineError> {
        if !self.lane.has_room(bytes) {
            self.release_graphs()?;
        }
        Ok(())
    }

    fn release_graphs(&mut self) -> Result<(), EngineError> {
        self.lane.wait()?;
        self.graphs.clear();
        Ok(())
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), EngineError> {
        self.release_graphs_unless_fits(bytes)?;
        self.lane.reserve(bytes)
    }

    /// Reserves the memory for `step`, and enqueues it without a graph.
    fn enqueue_planned<T>(
        &mut self,
        step: impl Fn(&Self) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let bytes = self.lane.measure(|| step(self))?;
        self.reserve(bytes)?;
        step(self)
    }

    /// Returns the batch size in which to evaluate `examples` examples, and reserves its memory.
    ///
    /// The size follows from the GPU's total memory, so that results do not depend on what else is running. It is
    /// reduced only if that much memory is not free.
    pub(super) fn evaluation_batch(
        &mut self,
        model: &Model,
        data: &DeviceDataset,
        examples: usize,
    ) -> Result<usize, EngineError> {
        let need = |session: &Self, size: usize| {
            session.lane.measure(|| session.enqueue_step(model, data, size, CapturedTask::Evaluate))
        };
        let mut limit = match self.evaluation_limit {
            Some(limit) => limit,
            None => largest_batch(evaluation_budget(self.lane.gpu_memory), |size| need(self, size))?,
        };
        loop {
            self.evaluation_limit = Some(limit);
            let size = limit.min(examples).max(1);
            let bytes = need(self, size)?;
            if size == 1 {
                return self.reserve(bytes).map(|()| size);
            }
            self.release_graphs_unless_fits(bytes)?;
            if self.lane.try_reserve(bytes)? {
                return Ok(size);
            }
            limit = size / 2;
            tracing::info!(batch = limit, "the GPU has little free memory; evaluating in smaller batches");
        }
    }

    /// Grows the buffers for batches of these `sizes` and captures any missing graphs.
    ///
    /// Each step is run once before it is captured, to warm up the libraries. That changes
    /// the session's vectors, so set them afterwards.
    pub(super) fn prepare(
        &mut self,
        model: &Model,
        data: &Arc<DeviceDataset>,
        sizes: &[usize],
        task: CapturedTask,
    ) -> Result<(), EngineError> {
        let examples: usize = sizes.iter().sum();
        let steps = self.tallies.hits.len();
        let room = self.records.bytes() / 20;
        if sizes.len() > steps || examples > room {
            // The existing graphs refer to the old buffers.
            self.release_graphs()?;
            self.tallies = tallies(&self.lane, sizes.len().max(steps).next_power_of_two())?;
            self.records = records_memory(&self.lane, examples.max(room).next_power_of_two())?;
        }
        let sizes: BTreeSet<usize> = sizes.iter().copied().collect();
        let key = |size: usize| (Arc::as_ptr(data) as usize, size, task);
        let (mut missing, mut bytes) = (0, 0);
        for &size in sizes.iter().filter(|size| !self.graphs.contains_key(&key(**size))) {
            missing += 1;
            bytes = bytes.max(self.lane.measure(|| self.enqueue_step(model, data, size, task))?);
        }
        // The arena already holds the steps that have a graph, so it holds them after growing too.
        self.reserve(bytes)?;
        if missing > 0 && self.graphs.len() + missing > GRAPHS_MAX {
            self.release_graphs()?;
        }
        for size in sizes {
            if self.graphs.contains_key(&key(size)) {
                continue;
            }
            self.lane.clear(&self.tallies.state)?;
            self.lane.clear(&self.records)?;
            self.enqueue_step(model, data, size, task)?;
            self.lane.wait()?;
            let graph = self.lane.capture(|| self.enqueue_step(model, data, size, task))?;
            self.graphs.insert(key(size), CapturedStep { graph, _data: Arc::clone(data) });
        }
        Ok(())
    }

    /// Runs one prepared step per batch, without graphs if `eager` is set. Returns each step's summed loss
    /// and correct predictions, or `None` if `report` cancels.
    pub(super) fn run(
        &self,
        model: &Model,
        data: &Arc<DeviceDataset>,
        batches: &BatchSchedule,
        task: CapturedTask,
        eager: bool,
        report: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) -> Result<Option<Vec<(f64, u32)>>, EngineError> {
        let BatchSchedule { records, sizes } = batches;
        self.lane.clear(&self.tallies.state)?;
        self.lane.upload(&self.records, records.values())?;
        for (done, &size) in sizes.iter().enumerate() {
            let key = (Arc::as_ptr(data) as usize, size, task);
            match self.graphs.get(&key) {
                Some(_) if eager => self.enqueue_step(model, data, size, task)?,
                Some(captured) => captured.graph.launch().map_err(super::device::DeviceError::from)?,
                None => return Err(EngineError::Device("a step was not prepared".into())),
            }
            if (done + 1).is_multiple_of(STEPS_AHEAD) {
                self.lane.wait()?;
            }
            if report(done + 1).is_break() {
                self.lane.wait()?;
                return Ok(None);
            }
        }
        let mut losses = vec![0.0; sizes.len()];
        let mut hits = vec![0; sizes.len()];
        self.lane.download::<f64>(&mut losses, &self.tallies.losses)?;
        self.lane.download::<u32>(&mut hits, &self.tallies.hits)?;
        Ok(Some(losses.into_iter().zip(hits).collect()))
    }

    /// Enqueues `pass` for each evaluation batch of `records`, and calls `read` with its result.
    fn for_each_batch<T>(
        &mut self,
        model: &Model,
        data: &DeviceDataset,
        records: &BatchRecords,
        pass: impl Fn(&Self, &DeviceBatch) -> Result<T, EngineError>,
        mut read: impl FnMut(&Self, T) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let count = records.len();
        let all = self.upload_records(records)?;
        let batch = self.evaluation_batch(model, data, count)?;
        for first in (0..count).step_by(batch) {
            let size = batch.min(count - first);
            let rows = records_part(&all, first, size);
            let result = self.enqueue_planned(|session| {
                pass(session, &DeviceBatch::gather(data, size, &rows, &session.tallies.state)?)
            })?;
            read(self, result)?;
        }
        self.lane.wait()
    }

    /// Uploads records for steps without a graph, and resets the counters.
    fn upload_records(&self, records: &BatchRecords) -> Result<DeviceArray, EngineError> {
        let rows = records_memory(&self.lane, records.len())?;
        self.lane.upload(&rows, records.values())?;
        self.lane.clear(&self.tallies.state)?;
        Ok(rows)
    }

    /// Returns the logits of the examples of `records` at the session's weights.
    pub(super) fn logits(
        &mut self,
        model: &Model,
        data: &DeviceDataset,
        records: &BatchRecords,
    ) -> Result<Vec<f32>, EngineError> {
        let mut all = Vec::new();
        let append = |session: &Self, logits: Tensor| {
            let before = all.len();
            all.resize(before + logits.len(), 0.0);
            session.lane.download(&mut all[before..], logits.array()?)
        };
        self.for_each_batch(model, data, records, |session, feed| session.forward(model, feed), append)?;
        Ok(all)
    }

    /// Returns the plan vector called `name`, allocating it on first use.
    pub(super) fn vector(&mut self, name: &'static str) -> Result<DeviceArray, EngineError> {
        if let Some(known) = self.vectors.get(name) {
            return Ok(known.clone());
        }
        let array = self.lane.alloc_zeroed::<f32>(self.weights.len())?;
        self.vectors.insert(name, array.clone());
        Ok(array)
    }

    /// Downloads the summed loss and correct predictions of the first step since the counters were reset.
    fn first_tally(&self) -> Result<(f64, u32), EngineError> {
        let mut loss = [0.0f64];
        let mut hits = [0u32];
        self.lane.download(&mut loss, &self.tallies.losses)?;
        self.lane.download(&mut hits, &self.tallies.hits)?;
        Ok((loss[0], hits[0]))
    }

    /// Returns the summed loss and correct predictions of the examples of `records`.
    pub(super) fn evaluate(
        &mut self,
        model: &Model,
        data: &DeviceDataset,
        records: &BatchRecords,
    ) -> Result<(f64, u32), EngineError> {
        let mut total = (0.0, 0);
        let add = |session: &Self, ()| {
            let (loss, hits) = session.first_tally()?;
            total = (total.0 + loss, total.1 + hits);
            Ok(())
        };
        self.for_each_batch(model, data, records, |session, feed| session.evaluate_step(model, feed), add)?;
        Ok(total)
    }

    /// Computes the gradient for the examples of `records` as one batch. Returns their summed loss and correct
    /// predictions.
    pub(super) fn batch_gradient(
        &mut self,
        model: &Model,
        data: &DeviceDataset,
        records: &BatchRecords,
    ) -> Result<(f64, u32), EngineError> {
        let rows = self.upload_records(records)?;
        self.enqueue_planned(|session| {
            let feed = DeviceBatch::gather(data, records.len(), &rows, &session.tallies.state)?;
            session.backward(model, &session.weights, &feed, true)
        })?;
        self.first_tally()
    }
}

impl GpuSession {
    /// Releases the stream for use by another model.
    pub(super) fn into_lane(self) -> Arc<StreamLane> {
        Arc::clone(&self.lane)
    }
}

impl Drop for GpuSession {
    fn drop(&mut self) {
        // Pending work must finish before its memory is freed. Any error is reported by another call.
        let _ = self.lane.wait();
    }
}

/// Returns the bytes that one stream may use for evaluation. Each thread has a stream, so this is a small share.
fn evaluation_budget(gpu_memory: u64) -> usize {
    (gpu_memory / 32).min(1 << 30) as usize
}

/// Returns the largest power of two up to [`EVALUATION_BATCH_MAX`] whose `need` is within `budget`, or else 1.
///
/// The search goes upwards, because a much larger batch could exceed the limit on the length of an array.
fn largest_batch(
    budget: usize,
    need: impl Fn(usize) -> Result<usize, EngineError>,
) -> Result<usize, EngineError> {
    let mut size = 1;
    while size < EVALUATION_BATCH_MAX && need(2 * size)? <= budget {
        size *= 2;
    }
    Ok(size)
}

fn tallies(lane: &Arc<StreamLane>, steps: usize) -> Result<StepMetrics, EngineError> {
    let losses = lane.alloc_zeroed::<f64>(steps)?;
    let hits = lane.alloc_zeroed::<u32>(steps)?;
    Ok(StepMetrics { losses, hits, state: lane.alloc_zeroed::<u32>(2)? })
}

fn network(model: &Model) -> Result<&dyn crate::models::Network, EngineError> {
    match &model.network {
        Some((network, _)) => Ok(&**network),
        None => Err(EngineError::Device("a `flat` model has nothing to train".into())),
    }
}

fn shard(feed: &DeviceBatch) -> BatchShard<'_> {
    BatchShard { size: feed.size(), dense: &[], tokens: &[], labels: &[], device: Some(feed) }
}
