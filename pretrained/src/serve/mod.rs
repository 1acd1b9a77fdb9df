//! Answers a worker or a simulation on the model socket, whose other end is `training::objective::ModelProcess`.
//!
//! The data set is read on the first request that needs it. All simulated clients share it, so their numbers are
//! ignored. An error response can reach the coordinator, so it has only a failure's public message.

mod clipping;

use crate::{
    checkpoint::Checkpoint,
    conventions::{self, Conventions},
    dataset::{self, Dataset, Item},
    error::{Failure, Result},
    evaluate,
    model_file::BaseMetadata,
    output,
    records::ReadMode,
    runtime::Runtime,
};
use clipping::Clipping;
use data::{DataSource, Split};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use spec::pretrained::FineTuning;
use starling_candle::unstable::{Connection, SharedVectors, VectorLayout, error_response};
use std::fs::File;
use transformer::{Device, Model, Sample};

const CAPABILITIES: [&str; 4] = ["batches", "gradient", "clipped_gradient", "evaluate"];

#[derive(Debug, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
enum Request {
    Open {
        options: Map<String, Value>,
        seed: u64,
        threads: usize,
        /// The names of the run's digests, once it has its first weights.
        run_frozen: Option<Vec<String>>,
    },
    Memory {
        parts: VectorLayout,
    },
    Initial {
        seed: u64,
    },
    Examples,
    Labels,
    /// Returns the columns that are read, for the site's history.
    Columns,
    /// Returns how many records were used, dropped and truncated, unless the run is private.
    RecordCounts,
    /// Returns the group of each training example, for a simulation's natural partition.
    Keys,
    Batches {
        batches: Vec<Vec<usize>>,
        seed: u64,
    },
    Gradient {
        batch: usize,
    },
    BeginPrivate,
    ClippedGradient {
        batch: usize,
        norm: f64,
        #[serde(default)]
        layers: bool,
    },
    Evaluate {
        split: String,
        examples: Option<Vec<usize>>,
    },
    /// Returns the model's input for a training example, to compare it with transformers. Workers never send this.
    Inspect {
        example: usize,
    },
    #[serde(other)]
    Unknown,
}

impl Request {
    /// Returns the protocol's error kind for a failure of this request.
    fn error_kind(&self) -> &'static str {
        match self {
            Self::Open { .. } | Self::Memory { .. } | Self::Initial { .. } => "model",
            Self::Examples
            | Self::Labels
            | Self::Columns
            | Self::RecordCounts
            | Self::Keys
            | Self::Batches { .. }
            | Self::Inspect { .. } => "data",
            Self::Unknown => "unsupported",
            _ => "training",
        }
    }
}

/// Serves requests until the socket closes.
pub(crate) fn run(runtime: Runtime, data: Value, private: bool, memory: u64) -> Result<()> {
    let source =
        serde_json::from_value(data).map_err(|error| Failure::usage(format!("the data set: {error}")))?;
    let connection = Connection::to_parent()
        .map_err(|error| Failure::usage(format!("standard input must be the model socket: {error}")))?;
    let mode = if private { ReadMode::Private } else { ReadMode::Training };
    let mut server = Server { runtime, source, mode, memory, session: None };
    let respond = |request: Request, file| {
        let kind = request.error_kind();
        server.handle(request, file).unwrap_or_else(|failure| failure_response(kind, failure))
    };
    connection
        .serve(&CAPABILITIES, respond)
        .map_err(|error| Failure::internal(format!("the model socket failed: {error}")))
}

fn failure_response(kind: &str, failure: Failure) -> Value {
    // The user of a simulation owns the data.
    let failure = if std::env::var_os("STARLING_PRETRAINED_SIMULATION").is_some() {
        failure.into_public()
    } else {
        failure
    };
    if failure.public.as_ref() != Some(&failure.message) {
        output::note(format!("starling-pretrained: {}", failure.message));
    }
    let generic = || "the pretrained model failed; see the worker's log for the reason".to_owned();
    error_response(kind, &failure.public.unwrap_or_else(generic))
}

fn protocol_error(text: impl std::fmt::Display) -> Failure {
    Failure::internal(text).into_public()
}

struct Server {
    runtime: Runtime,
    source: DataSource,
    mode: ReadMode,
    /// The limit for a model's estimated memory, in bytes.
    memory: u64,
    session: Option<Session>,
}

/// An open model and the state of its local run.
struct Session {
    checkpoint: Checkpoint,
    model: Model,
    device: Device,
    seed: u64,
    digests: Vec<(String, String)>,
    data: Option<Dataset>,
    vectors: Option<SharedVectors>,
    batches: Vec<Vec<usize>>,
    batch_seed: u64,
}

impl Server {
    fn handle(&mut self, request: Request, file: Option<File>) -> Result<Value> {
        match request {
            Request::Unknown => Err(protocol_error(
                "`starling-pretrained` does not support this request; install the same version of both binaries",
            )),
            Request::Open { options, seed, threads, run_frozen } => {
                self.open(options, seed, threads, run_frozen.as_deref())
            }
            request => {
                let session = self.session.as_mut().ok_or_else(|| protocol_error("no model is open"))?;
                let needs_data = !matches!(
                    request,
                    Request::Memory { .. } | Request::Initial { .. } | Request::BeginPrivate
                );
                if needs_data && session.data.is_none() {
                    let load = || Dataset::load(&self.source, &session.checkpoint, self.mode);
                    let data = self.runtime.thread_pool()?.install(load)?;
                    data.report.iter().for_each(output::report);
                    session.data = Some(data);
                }
                session.handle(request, file, self.mode)
            }
        }
    }

    fn open(
        &mut self,
        mut options: Map<String, Value>,
        seed: u64,
        threads: usize,
        run_frozen: Option<&[String]>,
    ) -> Result<Value> {
        let resolved = options.remove("resolved_commit");
        let resolved = resolved.as_ref().and_then(Value::as_str);
        let settings =
            FineTuning::from_options(&options).map_err(|error| Failure::usage(error).into_public())?;
        let conventions = run_frozen
            .map_or(Conventions::for_new_run(&settings), |parts| Conventions::recorded(parts.iter()));
        let is_same = |session: &Session| {
            let in_effect = Conventions::recorded(session.digests.iter().map(|(part, _)| part));
            let commits = resolved.zip(session.checkpoint.folder.commit.as_deref());
            commits.is_none_or(|(wanted, loaded)| wanted == loaded)
                && session.checkpoint.settings == settings
                && [session.checkpoint.conventions, in_effect].contains(&conventions)
                && session.seed == seed
                && self.runtime.threads == threads
        };
        // The previous model is freed before the next one is loaded.
        let kept = self.session.take().filter(is_same);
        self.runtime.threads = threads;
        let session = match kept {
            // Another run may have other data, so only the weights are kept.
            Some(session) => Session { data: None, vectors: None, batches: Vec::new(), ..session },
            None => self.load(settings, conventions, resolved, seed)?,
        };
        match crate::stopping::check_learnable(&session.checkpoint) {
            // A run that already has weights continues.
            Err(failure) if run_frozen.is_some() => output::warn(failure.message),
            checked => checked?,
        }
        crate::export::gguf_obstacle(&session.checkpoint).iter().for_each(output::report);
        let tensors = session.checkpoint.plan.trainable().iter();
        let tensors: Vec<Value> =
            tensors.map(|tensor| json!([tensor.name, tensor.shape, "trained"])).collect();
        let base = BaseMetadata::new(&session.checkpoint)?;
        let response = json!({
            "tensors": tensors, "frozen": session.digests, "base": base, "can": CAPABILITIES, "names_columns": true,
            "received_frozen": session.checkpoint.plan.standardiser_names(),
            "device": if session.device == Device::Cpu { "cpu" } else { "cuda" },
        });
        self.session = Some(session);
        Ok(response)
    }

    fn load(
        &self,
        settings: FineTuning,
        conventions: Conventions,
        resolved: Option<&str>,
        seed: u64,
    ) -> Result<Session> {
        let mut checkpoint =
            Checkpoint::without_weights(settings, conventions, resolved, &self.runtime.sources)?;
        let device = checkpoint.select_device(&self.runtime, true)?;
        let fit_memory = |checkpoint: &mut Checkpoint| match device {
            Device::Cpu => checkpoint.fit_training_memory(self.memory, self.runtime.thread_count()),
            Device::Cuda(_) => {
                checkpoint.fit_gpu_memory(&self.runtime, device);
                Ok(())
            }
        };
        fit_memory(&mut checkpoint)?;
        checkpoint = checkpoint.with_weights()?;
        // The weight files can have an output layer that `config.json` declares to be tied.
        fit_memory(&mut checkpoint)?;
        checkpoint.report_unused();
        let digests = checkpoint.digests(seed)?;
        let model = checkpoint.load_on(device, &self.runtime, seed, true)?;
        Ok(Session {
            checkpoint,
            model,
            device,
            seed,
            digests,
            data: None,
            vectors: None,
            batches: Vec::new(),
            batch_seed: 0,
        })
    }
}

impl Session {
    fn handle(&mut self, request: Request, file: Option<File>, mode: ReadMode) -> Result<Value> {
        match request {
            Request::Memory { parts } => {
                let length = self.checkpoint.plan.trainable_len();
                self.vectors = Some(SharedVectors::new(file, parts, length).map_err(protocol_error)?);
            }
            Request::Initial { seed } => {
                let values = conventions::initial_values(&self.checkpoint, &self.model, seed)?;
                self.vectors()?.write_weights(&values).map_err(Failure::internal)?;
            }
            Request::Examples => {
                return Ok(
                    json!({"train": self.items(Split::Train).len(), "test": self.items(Split::Test).len()}),
                );
            }
            Request::Columns => {
                return Ok(json!({"columns": self.data.as_ref().and_then(|data| data.columns.as_ref())}));
            }
            Request::RecordCounts => {
                let data = self.data.as_ref().filter(|_| mode != ReadMode::Private);
                return Ok(json!({"counts": data.map(|data| data.counts)}));
            }
            Request::Keys => {
                return Ok(self.data.as_ref().map_or_else(|| json!({"keys": null}), Dataset::keys));
            }
            Request::Labels => {
                return Ok(
                    json!({"labels": self.items(Split::Train).iter().map(Item::label).collect::<Vec<_>>()}),
                );
            }
            Request::Batches { batches, seed } => (self.batches, self.batch_seed) = (batches, seed),
            Request::Gradient { batch } => return self.gradient(batch),
            Request::ClippedGradient { batch, norm, layers } => {
                return self.clipped_gradient(batch, norm, layers);
            }
            Request::Evaluate { split, examples } => {
                return self.evaluate(if split == "train" { Split::Train } else { Split::Test }, examples);
            }
            Request::Inspect { .. } if mode == ReadMode::Private => {
                return Err(protocol_error("the records of a private run cannot be inspected"));
            }
            Request::Inspect { example } => {
                let examples = self.examples(Split::Train, &[example])?;
                return Ok(examples.first().map_or_else(|| json!({}), dataset::inspect));
            }
            // Per-record gradients are always independent, so `begin_private` changes nothing.
            _ => {}
        }
        Ok(json!({}))
    }

    fn vectors(&self) -> Result<&SharedVectors> {
        self.vectors.as_ref().ok_or_else(|| protocol_error("no memory has been shared"))
    }

    fn weights(&self) -> Result<Vec<f32>> {
        self.vectors()?.read_weights().map_err(Failure::internal)
    }

    fn items(&self, split: Split) -> &[Item] {
        self.data.as_ref().map_or(&[], |data| data.split(split))
    }

    fn select(&self, split: Split, indices: &[usize]) -> Result<Vec<&Item>> {
        let selected: Option<Vec<&Item>> =
            indices.iter().map(|index| self.items(split).get(*index)).collect();
        let selected = selected.ok_or_else(|| {
            protocol_error("an example is out of range; has the data set changed during the run?")
        })?;
        dataset::embed(&selected, &self.model, &self.checkpoint).map(|()| selected)
    }

    fn examples(&self, split: Split, indices: &[usize]) -> Result<Vec<Sample>> {
        dataset::examples(self.select(split, indices)?, &self.checkpoint)
    }

    /// Returns a batch's examples and its seed.
    fn batch(&self, number: usize) -> Result<(&[usize], u64)> {
        let indices =
            self.batches.get(number).ok_or_else(|| protocol_error("the batch has not been announced"))?;
        Ok((indices, self.batch_seed.wrapping_add(number as u64)))
    }

    fn gradient(&self, batch: usize) -> Result<Value> {
        let (indices, seed) = self.batch(batch)?;
        let values = self.weights()?;
        let mut gradient = vec![0.0; values.len()];
        let totals = self.model.with_adapter(&values).gradient(
            &self.examples(Split::Train, indices)?,
            seed,
            &mut gradient,
        )?;
        self.vectors()?.write_gradient(&gradient).map_err(Failure::internal)?;
        // A loss that is not finite becomes `null`, which the worker reads as divergence.
        Ok(json!({"loss": totals.mean_loss()}))
    }

    fn clipped_gradient(&self, batch: usize, norm: f64, by_layer: bool) -> Result<Value> {
        let (indices, seed) = self.batch(batch)?;
        let dropout_seed = (self.checkpoint.settings.lora.dropout > 0.0).then_some(seed);
        let mut records = Vec::new();
        for index in indices {
            records
                .extend(self.examples(Split::Train, &[*index])?.into_iter().map(|example| (*index, example)));
        }
        let sum = Clipping { norm, by_layer, dropout_seed }.sum(&self.model, &self.weights()?, records)?;
        self.vectors()?.write_gradient(&sum).map_err(Failure::internal)?;
        Ok(json!({"finite": sum.iter().all(|value| value.is_finite())}))
    }

    fn evaluate(&self, split: Split, indices: Option<Vec<usize>>) -> Result<Value> {
        let indices = indices.unwrap_or_else(|| (0..self.items(split).len()).collect());
        evaluate::metrics(&self.model, &self.weights()?, &self.checkpoint, &self.select(split, &indices)?)
    }
}
