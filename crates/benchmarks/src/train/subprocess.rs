//! Controls a subprocess that runs training steps on request: either this binary or Python with PyTorch.

use super::cases::TrainCase;
use crate::python::PythonEnvironment;
use causes::{CommandError, FailureCode};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

/// A running training subprocess. It exits when its standard input is closed.
pub(super) struct TrainingProcess {
    name: &'static str,
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    hello: Value,
}

impl TrainingProcess {
    /// Starts this binary as a subprocess for `case`.
    pub(super) fn engine(case: &TrainCase) -> Result<Self, CommandError> {
        let program = std::env::current_exe().map_err(|error| {
            CommandError::internal(format!("cannot find the path of this binary: {error}"))
        })?;
        let mut command = Command::new(program);
        command.args(["bench", "train", "--serve"]);
        Self::start("the engine", command, case)
    }

    /// Starts PyTorch on `case`.
    pub(super) fn torch(case: &TrainCase, python: &PythonEnvironment) -> Result<Self, CommandError> {
        Self::start("PyTorch", python.command("step.py", usize::from(case.threads)), case)
    }

    fn start(name: &'static str, mut command: Command, case: &TrainCase) -> Result<Self, CommandError> {
        let text = serde_json::to_string(case).expect("a case can be serialised");
        let cannot = |error| CommandError::internal(format!("cannot start {name}: {error}"));
        let mut child =
            command.arg(text).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(cannot)?;
        let input = child.stdin.take().expect("stdin is piped");
        let output = BufReader::new(child.stdout.take().expect("stdout is piped"));
        let mut peer = Self { name, child, input, output, hello: Value::Null };
        peer.hello = peer.answer()?;
        Ok(peer)
    }

    /// Switches the subprocess to another case. Only PyTorch supports this, because it takes seconds to
    /// start.
    pub(super) fn switch(&mut self, case: &TrainCase) -> Result<(), CommandError> {
        let text = serde_json::to_string(case).expect("a case can be serialised");
        writeln!(self.input, "{text}").map_err(|error| self.lost(&error.to_string()))?;
        self.hello = self.answer()?;
        Ok(())
    }

    /// Returns the version that the subprocess reported.
    pub(super) fn version(&self) -> &str {
        self.hello["version"].as_str().unwrap_or("unknown")
    }

    /// Returns the number of model parameters that the subprocess reported, or 0.
    pub(super) fn parameters(&self) -> u64 {
        self.hello["parameters"].as_u64().unwrap_or(0)
    }

    /// Runs `steps` training steps and returns their timings.
    pub(super) fn steps(&mut self, steps: usize) -> Result<StepTimings, CommandError> {
        writeln!(self.input, "{steps}").map_err(|error| self.lost(&error.to_string()))?;
        let measured: StepTimings =
            serde_json::from_value(self.answer()?).map_err(|error| self.lost(&error.to_string()))?;
        if measured.loss.is_finite() && measured.wall_ms.len() == steps {
            Ok(measured)
        } else {
            Err(self.lost("it reported a non-finite loss or the wrong number of steps"))
        }
    }

    fn answer(&mut self) -> Result<Value, CommandError> {
        let mut line = String::new();
        match self.output.read_line(&mut line) {
            Ok(0) => Err(self.lost("the process exited; see its output above")),
            Ok(_) => serde_json::from_str(&line).map_err(|error| self.lost(&error.to_string())),
            Err(error) => Err(self.lost(&error.to_string())),
        }
    }

    fn lost(&self, why: &str) -> CommandError {
        CommandError::new(FailureCode::Failed, format!("{} failed: {why}", self.name))
    }
}

impl Drop for TrainingProcess {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Timings of a sequence of steps.
#[derive(Debug, Default, Clone, Deserialize)]
pub(super) struct StepTimings {
    wall_ms: Vec<f64>,
    /// CPU time in milliseconds, summed over all steps and threads.
    processor_ms: f64,
    loss: f64,
    memory_bytes: u64,
}

impl StepTimings {
    #[cfg(test)]
    pub(super) fn new(wall_ms: Vec<f64>, processor_ms: f64, memory_bytes: u64) -> Self {
        Self { wall_ms, processor_ms, loss: 0.0, memory_bytes }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.wall_ms.extend(other.wall_ms);
        self.processor_ms += other.processor_ms;
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
    }

    /// Returns the median wall time per step, in milliseconds.
    pub(super) fn median(&self) -> f64 {
        let mut sorted = self.wall_ms.clone();
        sorted.sort_by(f64::total_cmp);
        sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
    }

    /// Returns the mean CPU time per step, in milliseconds.
    pub(super) fn mean_cpu_ms(&self) -> f64 {
        self.processor_ms / self.wall_ms.len() as f64
    }

    pub(super) fn memory(&self) -> u64 {
        self.memory_bytes
    }

    pub(super) fn json(&self) -> Map<String, Value> {
        let least = self.wall_ms.iter().copied().fold(f64::INFINITY, f64::min);
        let fields = [
            ("steps", json!(self.wall_ms.len())),
            ("wall_ms_median", json!(self.median())),
            ("wall_ms_min", json!(least)),
            ("processor_ms", json!(self.mean_cpu_ms())),
            ("memory_bytes", json!(self.memory_bytes)),
        ];
        fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}
