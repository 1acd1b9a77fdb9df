//! Runs a custom algorithm's server step in a subprocess of the coordinator or simulator.
//!
//! The subprocess is `python -m starling.rule serve`, and vectors are passed in shared memory. It is
//! stateless, so after an exit it can be restarted and sent the same request.

use super::{
    ProcessCommand, child::ChildProcess, connection::ProcessConnection, shared_memory::SharedMemory,
};
use algorithms::{
    MODEL, Vectors,
    custom::{ServerStep, ServerStepError, ServerStepInput, intern_names},
};
use platform::sync::lock;
use serde_json::{Map, Value, json};
use std::{
    io,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

/// Timeout of one server step.
const STEP_TIMEOUT: Duration = Duration::from_mins(10);
/// Interval at which to check whether the caller has stopped waiting.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Prefixes of the vectors' names in the shared memory.
const SERVER: &str = "server.";
const MEAN: &str = "mean.";

/// A server-step process that starts on first use. Concurrent runs each get their own process.
#[derive(Debug)]
pub struct ServerProcess {
    command: ProcessCommand,
    limit: Duration,
    /// The process that responded most recently, kept for reuse.
    idle: Mutex<Option<RunningProcess>>,
}

#[derive(Debug)]
struct RunningProcess {
    /// Names of the vectors other than the model.
    names: &'static [&'static str],
    scalars: usize,
    memory: SharedMemory,
    /// Whether the shared memory has been sent to the process.
    is_shared: bool,
    line: ProcessConnection,
    /// Declared last, so that the connection is closed before the child is dropped.
    child: ChildProcess,
}

impl ServerProcess {
    /// Creates a server step that runs `command` on first use.
    pub fn new(command: ProcessCommand) -> Self {
        Self { command, limit: STEP_TIMEOUT, idle: Mutex::default() }
    }

    /// Replaces the idle process and returns the previous one. The lock is never held during a step.
    fn swap_idle(&self, open: Option<RunningProcess>) -> Option<RunningProcess> {
        std::mem::replace(&mut *lock(&self.idle), open)
    }

    fn start(&self, names: &'static [&'static str], scalars: usize) -> io::Result<RunningProcess> {
        let memory = SharedMemory::new(scalars, names.to_vec())?;
        let (child, line) = ChildProcess::start(&self.command)?;
        let line = ProcessConnection::with_read_timeout(line, self.limit.min(CANCEL_POLL_INTERVAL))?;
        Ok(RunningProcess { names, scalars, memory, is_shared: false, line, child })
    }
}

/// Callback for each read timeout. It returns an error once the response is no longer wanted.
type PollCallback<'a> = &'a mut dyn FnMut() -> io::Result<()>;

impl RunningProcess {
    fn share_memory(&mut self, pause: PollCallback<'_>) -> io::Result<()> {
        let part = |(name, at): (&str, usize)| match name {
            "weights" => Some((format!("{SERVER}{MODEL}"), json!([at, self.scalars]))),
            "gradient" => None,
            _ => Some((name.to_owned(), json!([at, self.scalars]))),
        };
        let parts: Map<String, Value> = self.memory.offsets().filter_map(part).collect();
        let question = json!({"ask": "memory", "bytes": self.memory.bytes(), "parts": parts});
        self.line.request_with_poll(&question, Some(self.memory.file()), pause)?;
        self.is_shared = true;
        Ok(())
    }

    fn compute(
        &mut self,
        question: &ServerStepInput<'_>,
        pause: PollCallback<'_>,
    ) -> io::Result<Result<Vectors, ServerStepError>> {
        if !self.is_shared {
            self.share_memory(pause)?;
        }
        let ServerStepInput { program, server, means, facts: metadata } = *question;
        self.memory.weights().copy_from_slice(&server[MODEL]);
        for name in self.names {
            let of = |prefix: &str, vectors: &Vectors| vectors.get(name.strip_prefix(prefix)?).cloned();
            if let Some(vector) = of(SERVER, server).or_else(|| of(MEAN, means)) {
                self.memory.named_vector(name).copy_from_slice(&vector);
            }
        }
        let share = metadata.included as f64 / metadata.population.max(1) as f64;
        let round = json!({"share": share, "included": metadata.included, "population": metadata.population});
        let apply = json!({"ask": "apply", "round": round, "keys": program.keys, "code": program.code});
        let answer = self.line.request_with_poll(&apply, None, pause)?;
        if let Some(error) = answer.get("error") {
            let why = error["text"].as_str().unwrap_or("no reason given");
            return Ok(Err(ServerStepError::Failed(why.to_owned())));
        }
        let mut moved = Vectors::from([(MODEL.to_owned(), Arc::new(self.memory.weights().to_vec()))]);
        for name in self.names {
            if let Some(short) = name.strip_prefix(SERVER) {
                moved.insert(short.to_owned(), Arc::new(self.memory.named_vector(name).to_vec()));
            }
        }
        Ok(Ok(moved))
    }
}

impl ServerStep for ServerProcess {
    fn compute(
        &self,
        question: &ServerStepInput<'_>,
        waits: &dyn Fn() -> bool,
    ) -> Result<Vectors, ServerStepError> {
        let program = question.program;
        let scalars = question.server[MODEL].len();
        let server = program.server().into_iter().map(|name| format!("{SERVER}{name}"));
        let names: Vec<String> =
            server.chain(program.folds.iter().map(|mean| format!("{MEAN}{}", mean.into))).collect();
        let names = intern_names(&names.iter().map(String::as_str).collect::<Vec<_>>());
        let fits = |open: &RunningProcess| (open.names, open.scalars) == (names, scalars);
        let open = self.swap_idle(None).filter(fits).map_or_else(|| self.start(names, scalars), Ok);
        let mut open = open.map_err(|error| {
            let program = self.command.command.first().map_or("", String::as_str);
            ServerStepError::Failed(format!("its process `{program}` cannot be started: {error}"))
        })?;
        let started = Instant::now();
        let mut pause = || -> io::Result<()> {
            let is_over = !waits() || started.elapsed() >= self.limit;
            if is_over { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
        };
        let error = match open.compute(question, &mut pause) {
            Ok(answer) => {
                drop(self.swap_idle(Some(open)));
                return answer;
            }
            Err(error) => error,
        };
        let why = if error.kind() == io::ErrorKind::TimedOut {
            open.child.kill();
            format!("its process has not answered for {} s", started.elapsed().as_secs())
        } else {
            format!("its process {}", open.child.describe_exit("its output"))
        };
        tracing::warn!(rule = program.name, %error, "no server step: {why}");
        Err(ServerStepError::Failed(why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::{RoundMetadata, custom::AlgorithmProgram};
    use std::sync::atomic::{AtomicBool, Ordering};

    fn process(script: &str, limit: Duration) -> ServerProcess {
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let command = ProcessCommand { command, dir: None, env: [].into() };
        ServerProcess { limit, ..ServerProcess::new(command) }
    }

    fn program() -> AlgorithmProgram {
        let program = json!({
            "name": "Solved", "folds": [{"into": "delta", "from": "delta"}],
            "finish": {"nodes": [["vector", "run.end"]], "out": {"delta": 0}},
            "apply": {"nodes": [["vector", "next.w"]], "out": {"w": 0}},
        });
        AlgorithmProgram::read(&program).unwrap()
    }

    /// Runs a server step on a model with three weights.
    fn step(process: &ServerProcess, waits: &dyn Fn() -> bool) -> Result<(), ServerStepError> {
        let vector = |value| Arc::new(vec![value; 3]);
        let server = Vectors::from([(MODEL.to_owned(), vector(1.0))]);
        let metadata = RoundMetadata { included: 1, population: 1, population_before: 1 };
        let mut means = Vectors::from([("delta".to_owned(), vector(0.5))]);
        let done = program().run_external_step(Some(process), &server, &mut means, &metadata, waits);
        assert_eq!(means.len(), 1);
        done
    }

    #[test]
    fn an_exited_hung_or_missing_process_fails_the_step_with_the_cause() {
        let hour = Duration::from_hours(1);
        let nowhere = ProcessCommand { command: vec!["/there/is/none".into()], dir: None, env: [].into() };
        for (process, want) in [
            (process("exit 3", hour), "ended with exit code 3"),
            (process("exec sleep 1000", Duration::from_millis(50)), "has not answered for"),
            // Sends only half of a length prefix.
            (process("printf ab >&0; exec sleep 1000", Duration::from_millis(50)), "has not answered for"),
            (ServerProcess::new(nowhere), "`/there/is/none` cannot be started"),
        ] {
            let error = step(&process, &|| true).unwrap_err().to_string();
            assert!(error.contains("`Solved` failed 3 times") && error.contains(want), "{error}");
        }
        let metadata = RoundMetadata { included: 1, population: 1, population_before: 1 };
        let without_process =
            program().run_external_step(None, &Vectors::new(), &mut Vectors::new(), &metadata, &|| true);
        assert_eq!(without_process, Err(ServerStepError::Nobody("Solved".into())));
    }

    #[test]
    fn a_stuck_process_blocks_neither_other_runs_nor_shutdown() {
        let folder = tempfile::tempdir().unwrap();
        let first = folder.path().join("first");
        let script = format!("mkdir '{}' && exec sleep 1000; exit 3", first.display());
        let process = process(&script, Duration::from_hours(1));
        let stops = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let stuck = scope.spawn(|| step(&process, &|| !stops.load(Ordering::Relaxed)));
            while !first.exists() {
                std::thread::sleep(Duration::from_millis(5));
            }
            let other = step(&process, &|| true).unwrap_err();
            stops.store(true, Ordering::Relaxed);
            assert!(other.to_string().contains("exit code 3"), "{other}");
            let stopped = stuck.join().unwrap().unwrap_err();
            assert!(!stopped.to_string().contains("3 times"), "{stopped}");
        });
    }
}
