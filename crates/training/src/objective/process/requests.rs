//! Starts a model's process on demand, sends it requests, and handles its errors and its exit.

use super::{
    ChildProcess, ConnectedProcess, MAX_CONSECUTIVE_EXITS, ModelProcess, PROTOCOL, ProcessCommand,
    ProcessConnection, StepCorrection, Supervision,
    responses::{abilities, field},
};
use crate::{
    device::DEVICE_KINDS,
    objective::{ObjectiveError, RunContext},
};
use engine::cuda::{DeviceSelection, Precision};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use spec::pretrained::{PRETRAINED, protocol::RecordCounts};
use std::{borrow::Cow, io};

/// Adds the key `context` to the requests that may depend on it.
fn with_context<'a>(request: &'a Value, context: &RunContext) -> Cow<'a, Value> {
    let mut request = Cow::Borrowed(request);
    if matches!(request["ask"].as_str(), Some("open" | "fit" | "evaluate")) {
        request.to_mut()["context"] = json!(context);
    }
    request
}

impl ModelProcess {
    /// Creates a supervised process, which starts when its model is first opened.
    pub fn supervised(name: &str, command: ProcessCommand, threads: usize, supervision: Supervision) -> Self {
        Self { supervision: Some(supervision), ..Self::new(name, Some(command), threads) }
    }

    /// Asks the model to compute on this device, unless its code chooses one.
    #[must_use]
    pub fn with_device(self, device: DeviceSelection, precision: Precision) -> Self {
        Self { requested: (device, precision), ..self }
    }

    /// Returns the kind of device that the open model computes on, if it reports one.
    pub fn device(&self) -> Option<&'static str> {
        self.device
    }

    /// Returns the request that opens a model. Once a run has fixed its tensors, the model learns their names.
    pub(super) fn open_request(&self, model: &spec::ExternalModel, seed: u64) -> Value {
        let (device, precision) = self.requested;
        let mut request = json!({
            "ask": "open", "options": model.options, "seed": seed, "threads": self.threads,
            "device": device, "precision": precision,
        });
        if !model.tensors.is_empty() {
            request["run_tensors"] = model.tensors.iter().map(|(name, _)| name.as_str()).collect();
            request["run_frozen"] = model.frozen.iter().map(|(name, _)| name.as_str()).collect();
        }
        request
    }

    /// Kills a supervised process if `error` says that it was late or interrupted.
    fn enforce_supervision(&mut self, error: &io::Error) -> Option<ObjectiveError> {
        let supervision = self.supervision.as_ref()?;
        let ending = match error.kind() {
            io::ErrorKind::ConnectionAborted => ObjectiveError::Cancelled,
            io::ErrorKind::TimedOut => {
                // It would hang again.
                self.deaths = MAX_CONSECUTIVE_EXITS;
                ObjectiveError::Training(supervision.describe_timeout())
            }
            _ => return None,
        };
        self.live.take().iter_mut().filter_map(|live| live.child.as_mut()).for_each(ChildProcess::kill);
        Some(ending)
    }

    pub(super) fn handshake(&mut self) -> Result<(), ObjectiveError> {
        let answer = self.request(&json!({"ask": "hello", "protocol": [PROTOCOL, PROTOCOL]}))?;
        if answer["protocol"] != PROTOCOL {
            return Err(ObjectiveError::Model(format!(
                "the model's process speaks protocol version {}, but `starling` speaks version {PROTOCOL}; upgrade the older of the two",
                answer["protocol"]
            )));
        }
        self.abilities = abilities(&answer)?;
        self.correction = StepCorrection::from_handshake(&answer)?;
        self.code_digest =
            answer["code"].as_str().filter(|code| spec::code::is_digest(code)).map(str::to_owned);
        Ok(())
    }

    /// Starts the process if it is not running.
    pub(super) fn ensure_running(&mut self) -> Result<(), ObjectiveError> {
        if self.live.is_some() {
            return Ok(());
        }
        let Some(command) = &self.command else {
            return Err(ObjectiveError::Model(format!("the process of model `{}` is gone", self.name)));
        };
        if self.deaths >= MAX_CONSECUTIVE_EXITS {
            let next = self.supervision.as_ref().map_or_else(
                || "restart this worker".to_owned(),
                |supervision| format!("submit a new run ({} has the details)", supervision.log_hint()),
            );
            return Err(ObjectiveError::Model(format!(
                "the process of model `{}` ended {MAX_CONSECUTIVE_EXITS} times without a finished step; fix it and {next}",
                self.name
            )));
        }
        let started = ChildProcess::start(command).and_then(|(child, line)| {
            Ok((child, ProcessConnection::supervised(line, self.supervision.clone())?))
        });
        let (child, line) = started.map_err(|error| {
            let program = command.command.first().map_or("", String::as_str);
            tracing::warn!(model = self.name, program, %error, "the model's process cannot be started");
            ObjectiveError::Model(format!("the process of model `{}` cannot be started here", self.name))
        })?;
        self.live = Some(ConnectedProcess { line, is_kept: false, model: None, child: Some(child) });
        self.handshake()
    }

    pub(super) fn request(&mut self, question: &Value) -> Result<Value, ObjectiveError> {
        let Some(live) = &mut self.live else {
            return Err(ObjectiveError::Model(format!("the process of model `{}` is gone", self.name)));
        };
        let answered = live.line.request(&with_context(question, &self.context), None);
        self.check_response(answered)
    }

    pub(super) fn check_response(&mut self, answered: io::Result<Value>) -> Result<Value, ObjectiveError> {
        let answer = answered.map_err(|error| self.handle_disconnect(&error))?;
        self.findings.record(self.context.run(), &answer);
        self.device = DEVICE_KINDS.into_iter().find(|kind| answer["device"] == *kind).or(self.device);
        let Some(error) = answer.get("error") else { return Ok(answer) };
        let text = error["text"].as_str().unwrap_or("no reason given").to_owned();
        let text = match &self.supervision {
            Some(supervision) if error["kind"] != "cancelled" => supervision.redact(text),
            _ => text,
        };
        Err(match error["kind"].as_str() {
            Some("data") => ObjectiveError::Data(text),
            Some("cancelled") => ObjectiveError::Cancelled,
            Some("model" | "protocol" | "unsupported") => ObjectiveError::Model(text),
            _ => ObjectiveError::Training(text),
        })
    }

    /// Handles a broken connection: discards the process and returns an error that describes its exit.
    pub(super) fn handle_disconnect(&mut self, error: &io::Error) -> ObjectiveError {
        if let Some(ending) = self.enforce_supervision(error) {
            return ending;
        }
        self.deaths += 1;
        tracing::warn!(model = self.name, %error, "lost the connection to the model's process");
        let child = self.live.as_mut().and_then(|live| {
            live.is_kept = false;
            live.child.take()
        });
        self.live = None;
        let log = self.supervision.as_ref().map_or("this worker's log", Supervision::log_hint);
        let ending = child.map_or_else(|| "is gone".to_owned(), |mut child| child.describe_exit(log));
        ObjectiveError::Gone(format!("the process of model `{}` {ending}", self.name))
    }

    /// Returns the digest of the model's source files, if its process has reported one.
    pub fn code_digest(&self) -> Option<&str> {
        self.code_digest.as_deref()
    }

    /// Returns the notes about the model's code in the run that it last served.
    pub fn notes(&self, spec: &spec::RunSpec) -> Vec<causes::Note> {
        let model = self.live.as_ref().and_then(|live| live.model.as_ref());
        let has_loop = self.abilities.fit && !self.abilities.gradient;
        let chooses_batches = has_loop && model.is_some_and(|model| !model.batches || model.ignores_indices);
        self.findings.notes(self.context.run(), spec, chooses_batches)
    }

    /// Returns the process id, if the model runs in a child process.
    pub fn child_id(&self) -> Option<u32> {
        Some(self.live.as_ref()?.child.as_ref()?.id())
    }

    /// Returns the open model's fingerprint of its layers, if it reports one.
    pub fn architecture(&self) -> Option<&str> {
        self.live.as_ref()?.model.as_ref()?.architecture.as_deref()
    }

    /// Returns the field `key` of the response, or `None` for another kind of model.
    pub(super) fn ask_pretrained<T: DeserializeOwned>(
        &mut self,
        request: &str,
        key: &str,
    ) -> Result<Option<T>, ObjectiveError> {
        if self.name == PRETRAINED {
            field(&self.request(&json!({ "ask": request }))?, key)
        } else {
            Ok(None)
        }
    }

    /// Returns the natural clients of a pretrained model's data set, if it has any.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    pub fn natural_clients(
        &mut self,
    ) -> Result<Option<spec::pretrained::protocol::NaturalClients>, ObjectiveError> {
        self.ask_pretrained("keys", "clients")
    }

    /// Returns the counts of the open model's training records. A private run has none.
    pub fn record_counts(&mut self) -> Option<RecordCounts> {
        self.ask_pretrained("record_counts", "counts").ok()?
    }
}
