//! Runs custom models in a separate process, with requests over a socket and vectors in shared memory.
//!
//! If the model crashes or runs out of memory, only a round is lost. The worker, its client state and its
//! privacy ledger survive. The model can also be written in any language. `python/starling/wire.py`
//! implements the other end.

mod child;
mod command;
mod connection;
mod custom_loop;
mod findings;
pub(super) mod metrics;
mod requests;
mod responses;
mod server_step;
mod shared_memory;
mod supervision;

pub use command::ProcessCommand;
pub use server_step::ServerProcess;
pub use shared_memory::SharedVector;
pub use supervision::Supervision;

use super::{
    ClientData, CustomLoopRound, FitRequest, FitResult, MiniBatch, ModelCapabilities, ModelTensors,
    Objective, ObjectiveError, PlannedSteps, PlannedStepsResult, RunContext, RunMemory, SavedModelState,
    TensorInfo,
    planned_steps::PlanMessage,
    tensor_order::{TensorOrder, copy_in, copy_out},
};
use crate::{ProgressCallback, RecordBound, StepProgress, memory::check_custom_model};
use algorithms::{Vectors, custom::intern_names, evaluation::Metrics};
use child::ChildProcess;
use connection::ProcessConnection;
use custom_loop::StepCorrection;
use data::Split;
use engine::cuda::{DeviceSelection, Precision};
use platform::channel::Socket;
use responses::{abilities, field, parse_tensors};
use serde_json::{Map, Value, json};
use shared_memory::{SharedMemory, new_memory};
use spec::ExternalModel;
use std::fs::File;

/// The version of the model socket's protocol.
const PROTOCOL: u64 = 2;
/// Maximum number of consecutive process exits without a completed step.
const MAX_CONSECUTIVE_EXITS: u32 = 3;

/// A process that serves a custom model. It is either a child process, which is restarted if it exits, or the
/// parent process that started Starling.
#[derive(Debug)]
pub struct ModelProcess {
    name: String,
    command: Option<ProcessCommand>,
    threads: usize,
    /// The device and precision that the model should use, unless its code chooses others.
    requested: (DeviceSelection, Precision),
    /// The kind of device that the open model has last reported.
    device: Option<&'static str>,
    context: RunContext,
    live: Option<ConnectedProcess>,
    /// Capabilities that the most recent process reported.
    abilities: ModelCapabilities,
    /// Number of process exits since the last completed step.
    deaths: u32,
    /// Maximum size in bytes of the worker's copies of the model's vectors.
    memory_limit: u64,
    /// Factor for the model's own learning rates, if the run file sets none.
    lr_scale: Option<f64>,
    /// Distinct records in the last round of a custom loop, if the process reported them.
    records_used: Option<u64>,
    /// The correction for the next round of a custom loop, or `None` if the process cannot apply one.
    correction: Option<StepCorrection>,
    /// Digest of the source files, if the most recent process reported one.
    code_digest: Option<String>,
    supervision: Option<Supervision>,
    findings: findings::Findings,
}

#[derive(Debug)]
struct ConnectedProcess {
    line: ProcessConnection,
    /// Whether the connection stays open on drop, so that the next run can use it.
    is_kept: bool,
    model: Option<OpenProcessModel>,
    /// Declared last, so that the connection is closed before the child is dropped.
    child: Option<ChildProcess>,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent capabilities")]
struct OpenProcessModel {
    batches: bool,
    /// Whether that request needs only the client and the seed.
    ignores_indices: bool,
    has_sampler: bool,
    keeps_state: bool,
    resumes_adam: bool,
    names_columns: bool,
    architecture: Option<String>,
    /// The parts of the run's weights that are frozen in this model.
    frozen: Vec<std::ops::Range<usize>>,
    memory: SharedMemory,
    arrangement: TensorOrder,
    /// Order of the buffers, which follow the trainable tensors.
    buffers: TensorOrder,
    trained: usize,
}

impl ModelProcess {
    /// Starts the process, allowing it `threads` compute threads.
    ///
    /// # Errors
    /// Fails if the process cannot be started, does not respond, or uses another protocol version.
    pub fn start(name: &str, command: ProcessCommand, threads: usize) -> Result<Self, ObjectiveError> {
        let mut process = Self::new(name, Some(command), threads);
        process.ensure_running()?;
        Ok(process)
    }

    /// Performs the handshake with the parent process over an existing socket.
    ///
    /// `threads` limits its compute threads. With 0, the process chooses the number.
    ///
    /// # Errors
    /// Fails if the process does not respond or uses another protocol version.
    pub fn from_socket(name: &str, line: Socket, threads: usize) -> Result<Self, ObjectiveError> {
        let mut process = Self::new(name, None, threads);
        let line = ProcessConnection::new(line).map_err(|error| process.handle_disconnect(&error))?;
        process.live = Some(ConnectedProcess { line, is_kept: false, model: None, child: None });
        process.handshake()?;
        Ok(process)
    }

    /// Keeps the connection open when this value is dropped, so that another run can use it.
    #[must_use]
    pub fn keep_connection_open(mut self) -> Self {
        self.live.iter_mut().for_each(|live| live.is_kept = true);
        self
    }

    /// Refuses to open a model whose vectors need more than `bytes` of the worker's memory.
    #[must_use]
    pub fn with_memory_limit(self, bytes: u64) -> Self {
        Self { memory_limit: bytes, ..self }
    }

    /// Stops a child process, which frees its data. Opening a model then starts a new process, regardless of
    /// earlier failures. A parent process is left running.
    pub fn stop(&mut self) {
        if self.command.is_some() {
            self.live = None;
            self.deaths = 0;
        }
    }

    fn new(name: &str, command: Option<ProcessCommand>, threads: usize) -> Self {
        let abilities = ModelCapabilities::default();
        Self {
            name: name.to_owned(),
            command,
            threads,
            requested: (DeviceSelection::default(), Precision::default()),
            device: None,
            context: RunContext::default(),
            live: None,
            abilities,
            deaths: 0,
            memory_limit: u64::MAX,
            lr_scale: None,
            records_used: None,
            correction: None,
            code_digest: None,
            supervision: None,
            findings: findings::Findings::default(),
        }
    }

    fn model(&mut self) -> Result<&mut OpenProcessModel, ObjectiveError> {
        let opened = self.live.as_mut().and_then(|live| live.model.as_mut());
        opened.ok_or_else(|| ObjectiveError::Model(format!("model `{}` is not open", self.name)))
    }

    /// Copies the run's weights into shared memory, unless they are already there.
    fn write_weights(&mut self, w: &[f32]) -> Result<(), ObjectiveError> {
        let OpenProcessModel { memory, arrangement, trained, .. } = self.model()?;
        if !memory.is_lent(w, false) {
            copy_in(arrangement, w, &mut memory.weights()[..*trained]);
        }
        Ok(())
    }

    /// Copies the gradient out of shared memory, unless `gradient` is that memory.
    fn fetch_gradient(&mut self, gradient: &mut [f32]) -> Result<(), ObjectiveError> {
        let OpenProcessModel { memory, arrangement, trained, .. } = self.model()?;
        if !memory.is_lent(gradient, true) {
            copy_out(arrangement, &memory.gradient()[..*trained], gradient);
        }
        Ok(())
    }

    /// Adds the named vectors to the shared memory and sends the new mapping to the process.
    fn extend_memory(&mut self, names: &[&'static str]) -> Result<(), ObjectiveError> {
        let memory = &mut self.model()?.memory;
        if memory.has(names) {
            return Ok(());
        }
        let scalars = memory.weights().len();
        let mut larger = new_memory(scalars, names.to_vec())?;
        larger.weights().copy_from_slice(memory.weights());
        self.share_memory(&larger, scalars)?;
        self.model()?.memory = larger;
        Ok(())
    }

    /// Reads progress reports until a planned run finishes.
    fn follow_progress(
        &mut self,
        first: Value,
        due: u64,
        report: ProgressCallback<'_>,
    ) -> Result<Value, ObjectiveError> {
        let mut answer = first;
        let mut is_cancelled = false;
        while let Some(done) = answer["step"].as_u64() {
            let progress = StepProgress { done, due: answer["of"].as_u64().unwrap_or(due).max(done) };
            let Some(live) = &mut self.live else { break };
            let response = if !is_cancelled && report(progress).is_break() {
                is_cancelled = true;
                live.line.cancel().and_then(|()| live.line.read_response())
            } else {
                live.line.read_response()
            };
            answer = self.check_response(response)?;
        }
        if is_cancelled { Err(ObjectiveError::Cancelled) } else { Ok(answer) }
    }

    fn share_memory(&mut self, memory: &SharedMemory, scalars: usize) -> Result<(), ObjectiveError> {
        let parts: Map<String, Value> =
            memory.offsets().map(|(name, at)| (name.to_owned(), json!([at, scalars]))).collect();
        let question = json!({"ask": "memory", "bytes": memory.bytes(), "parts": parts});
        self.send_file(&question, memory.file())
    }

    fn send_file(&mut self, question: &Value, file: &File) -> Result<(), ObjectiveError> {
        let Some(live) = &mut self.live else { return Ok(()) };
        let answered = live.line.request(question, Some(file));
        self.check_response(answered).map(drop)
    }
}

impl Drop for ConnectedProcess {
    fn drop(&mut self) {
        if !self.is_kept {
            self.line.close();
        }
    }
}

fn split_name(split: Split) -> &'static str {
    if split == Split::Train { "train" } else { "held_out" }
}

impl Objective for ModelProcess {
    fn open(&mut self, model: &ExternalModel, seed: u64) -> Result<ModelTensors, ObjectiveError> {
        self.ensure_running()?;
        let seed = ExternalModel::seed(seed);
        let question = self.open_request(model, seed);
        self.device = None;
        let answer = self.request(&question)?;
        let anatomy = parse_tensors(&answer)?;
        self.abilities = abilities(&answer)?;
        let scalars =
            anatomy.trained.iter().chain(&anatomy.buffers).map(|tensor| tensor.scalars() as f64).sum();
        if let Err(text) = check_custom_model(&self.name, scalars, self.memory_limit) {
            // The process has replaced the model that was open.
            self.live.iter_mut().for_each(|live| live.model = None);
            return Err(ObjectiveError::Model(text));
        }
        let length = |tensors: &[TensorInfo]| tensors.iter().map(TensorInfo::scalars).sum::<usize>();
        let trained = length(&anatomy.trained);
        let buffers = length(&anatomy.buffers);
        if trained == 0 {
            return Err(ObjectiveError::Model(format!("model `{}` has nothing to train", self.name)));
        }
        let arrangement = TensorOrder::new(model, &anatomy)?;
        let memory = new_memory(trained + buffers, Vec::new())?;
        self.share_memory(&memory, trained + buffers)?;
        let can: Vec<String> = field(&answer, "can")?;
        let [batches, has_sampler] =
            ["batches", "sample"].map(|request| can.iter().any(|name| name == request));
        let keeps_state = answer["keeps_state"] == true;
        if let Some(live) = &mut self.live {
            let buffers = TensorOrder::for_buffers(model, &anatomy);
            live.model = Some(OpenProcessModel {
                batches,
                has_sampler,
                ignores_indices: answer["ignores_indices"] == true,
                keeps_state,
                resumes_adam: answer["resumes_adam"] == true,
                names_columns: answer["names_columns"] == true,
                architecture: answer["architecture"].as_str().map(str::to_owned),
                frozen: responses::frozen_ranges(&answer, model, &anatomy),
                memory,
                arrangement,
                buffers,
                trained,
            });
        }
        Ok(anatomy)
    }

    fn is_open(&self) -> bool {
        self.live.as_ref().is_some_and(|live| live.model.is_some())
    }

    fn abilities(&self) -> ModelCapabilities {
        self.abilities
    }

    fn examples(&mut self, client: Option<usize>, split: Split) -> Result<usize, ObjectiveError> {
        let answer = self.request(&json!({"ask": "examples", "client": client}))?;
        field(&answer, if split == Split::Train { "train" } else { "test" })
    }

    fn initial(&mut self, seed: u64) -> Result<Vec<f32>, ObjectiveError> {
        self.request(&json!({"ask": "initial", "seed": seed & ((1 << 52) - 1)}))?;
        let OpenProcessModel { memory, arrangement, buffers, trained, .. } = self.model()?;
        let found = memory.weights();
        let mut all = found.to_vec();
        copy_out(arrangement, &found[..*trained], &mut all[..*trained]);
        copy_out(buffers, &found[*trained..], &mut all[*trained..]);
        Ok(all)
    }

    fn begin(
        &mut self,
        client: Option<usize>,
        batches: &[Vec<usize>],
        seed: u64,
    ) -> Result<(), ObjectiveError> {
        if !self.model()?.batches {
            return Ok(());
        }
        let question = json!({"ask": "batches", "client": client, "batches": batches, "seed": seed});
        self.request(&question).map(drop)
    }

    fn gradient(&mut self, w: &[f32], batch: MiniBatch, gradient: &mut [f32]) -> Result<f64, ObjectiveError> {
        self.write_weights(w)?;
        let question = json!({"ask": "gradient", "batch": batch.number, "again": batch.again});
        let answer = self.request(&question)?;
        self.deaths = 0;
        self.fetch_gradient(gradient)?;
        // JSON has no infinity, so `null` represents a non-finite loss.
        Ok(answer["loss"].as_f64().unwrap_or(f64::NAN))
    }

    fn show(&mut self, shown: &Vectors) -> Result<(), ObjectiveError> {
        let names: Vec<&str> = shown.keys().map(String::as_str).collect();
        self.extend_memory(intern_names(&names))?;
        let OpenProcessModel { memory, arrangement, trained, .. } = self.model()?;
        for (name, vector) in shown {
            copy_in(arrangement, vector, &mut memory.named_vector(name)[..*trained]);
        }
        Ok(())
    }

    fn begin_private(&mut self) -> Result<(), ObjectiveError> {
        // Older Python packages reject this request. They must be refused, because they let the records of a
        // batch influence each other.
        self.request(&json!({"ask": "begin_private"})).map(drop).map_err(|error| match error {
            ObjectiveError::Model(text) => ObjectiveError::Model(format!(
                "model `{}` cannot take `dp_sgd` steps ({text}); upgrade the Python package `starling-fl` to the \
                 version of this worker, or implement the request `begin_private`",
                self.name
            )),
            other => other,
        })
    }

    fn clipped_gradient(
        &mut self,
        w: &[f32],
        batch: usize,
        bound: RecordBound,
        sum: &mut [f32],
    ) -> Result<bool, ObjectiveError> {
        self.write_weights(w)?;
        let RecordBound { norm, by_layer } = bound;
        let question = json!({"ask": "clipped_gradient", "batch": batch, "norm": norm, "layers": by_layer});
        let answer = self.request(&question)?;
        self.deaths = 0;
        self.fetch_gradient(sum)?;
        field(&answer, "finite")
    }

    fn memory(&mut self) -> Result<Option<[RunMemory; 2]>, ObjectiveError> {
        let OpenProcessModel { memory, arrangement, trained, .. } = self.model()?;
        if !arrangement.is_identity() {
            return Ok(None);
        }
        let lent = memory
            .lend(*trained)
            .map_err(|error| ObjectiveError::Training(format!("no memory for a local run: {error}")))?;
        Ok(Some(lent.map(RunMemory::Shared)))
    }

    fn labels(&mut self) -> Result<Vec<u32>, ObjectiveError> {
        field(&self.request(&json!({"ask": "labels"}))?, "labels")
    }

    fn evaluate(
        &mut self,
        w: &[f32],
        client: ClientData<'_>,
        split: Split,
    ) -> Result<Metrics, ObjectiveError> {
        self.write_weights(w)?;
        let ClientData { number, examples, .. } = client;
        let question =
            json!({"ask": "evaluate", "client": number, "split": split_name(split), "examples": examples});
        let answer = self.request(&question)?;
        metrics::parse_evaluation(&answer)
    }

    fn threads(&self) -> Option<usize> {
        (self.threads > 0).then_some(self.threads)
    }

    fn reads_indices(&mut self) -> bool {
        self.model().is_ok_and(|model| model.batches && !model.ignores_indices)
    }

    fn can_walk(&mut self) -> bool {
        // The plan identifies frozen ranges by their offsets in the run's order, so the orders must match.
        self.abilities.run && self.model().is_ok_and(|model| model.batches && model.arrangement.is_identity())
    }

    fn walk(
        &mut self,
        start: &[f32],
        run: PlannedSteps<'_>,
        report: ProgressCallback<'_>,
    ) -> Result<PlannedStepsResult, ObjectiveError> {
        let PlanMessage { numbers, vectors, carried } = PlanMessage::new(run.plan, &run.size);
        let names: Vec<&'static str> = vectors.iter().map(|(name, _)| *name).collect();
        self.extend_memory(&names)?;
        self.write_weights(start)?;
        let OpenProcessModel { memory, trained, .. } = self.model()?;
        for (name, vector) in vectors {
            memory.named_vector(name)[..*trained].copy_from_slice(vector);
        }
        let steps = run.batches.len();
        let question = json!({
            "ask": "run", "plan": numbers, "vectors": names, "steps": steps,
            "client": run.client, "batches": run.batches, "seed": run.seed,
        });
        let first = self.request(&question)?;
        let answer = self.follow_progress(first, steps as u64, report)?;
        self.deaths = 0;
        let OpenProcessModel { memory, trained, .. } = self.model()?;
        let end = memory.weights()[..*trained].to_vec();
        let carried = carried
            .into_iter()
            .map(|(name, kept)| (kept.to_owned(), memory.named_vector(name)[..*trained].to_vec().into()));
        Ok(PlannedStepsResult {
            end,
            loss: answer["loss"].as_f64().unwrap_or(f64::NAN),
            steps: field(&answer, "steps")?,
            carried: carried.collect::<Vectors>(),
        })
    }

    fn sample(&mut self, client: ClientData<'_>, seed: u64) -> Result<Option<Vec<usize>>, ObjectiveError> {
        if !self.model()?.has_sampler {
            return Ok(None);
        }
        let question =
            json!({"ask": "sample", "client": client.number, "examples": client.examples, "seed": seed});
        field(&self.request(&question)?, "indices").map(Some)
    }

    fn set_lr_scale(&mut self, scale: Option<f64>) {
        self.lr_scale = scale;
    }

    fn corrects_steps(&self) -> bool {
        self.correction.is_some()
    }

    fn set_step_correction(&mut self, prox: f32, shift: Option<&[f32]>) -> Result<(), ObjectiveError> {
        self.share_correction(prox, shift)
    }

    fn resumes_adam(&self) -> bool {
        self.live.as_ref().and_then(|live| live.model.as_ref()).is_some_and(|model| model.resumes_adam)
    }

    fn frozen_ranges(&self) -> Vec<std::ops::Range<usize>> {
        self.live.as_ref().and_then(|live| live.model.as_ref()).map_or_default(|model| model.frozen.clone())
    }

    fn keeps_state(&self) -> bool {
        self.live.as_ref().and_then(|live| live.model.as_ref()).is_some_and(|model| model.keeps_state)
    }

    fn save_state(&mut self, state: &SavedModelState) -> Result<(), ObjectiveError> {
        self.send_file(&json!({"ask": "save_state"}), state.file())
    }

    fn load_state(&mut self, state: &SavedModelState) -> Result<(), ObjectiveError> {
        self.send_file(&json!({"ask": "load_state"}), state.file())
    }

    fn fit(&mut self, w: &mut [f32], run: FitRequest) -> Result<FitResult, ObjectiveError> {
        self.run_custom_loop(w, run, None)
    }

    fn fit_with_progress(
        &mut self,
        w: &mut [f32],
        round: CustomLoopRound<'_>,
        report: ProgressCallback<'_>,
    ) -> Result<FitResult, ObjectiveError> {
        self.run_custom_loop(w, round.request, Some((round, report)))
    }

    fn records_used(&self) -> Option<u64> {
        self.records_used
    }

    fn set_run_context(&mut self, context: RunContext) {
        self.context = if self.command.is_some() { context.for_child_process() } else { context };
    }

    fn columns_used(&mut self) -> Option<Vec<String>> {
        self.model().ok().filter(|model| model.names_columns)?;
        field(&self.request(&json!({"ask": "columns"})).ok()?, "columns").ok()?
    }

    fn natural_keys(&mut self) -> Result<Option<Vec<u32>>, ObjectiveError> {
        self.ask_pretrained("keys", "keys")
    }

    fn put_buffers(&mut self, values: &[f32]) -> Result<(), ObjectiveError> {
        let OpenProcessModel { memory, buffers, trained, .. } = self.model()?;
        copy_in(buffers, values, &mut memory.weights()[*trained..]);
        Ok(())
    }

    fn take_buffers(&mut self) -> Result<Vec<f32>, ObjectiveError> {
        let OpenProcessModel { memory, buffers, trained, .. } = self.model()?;
        let found = &memory.weights()[*trained..];
        let mut values = vec![0.0; found.len()];
        copy_out(buffers, found, &mut values);
        Ok(values)
    }
}
