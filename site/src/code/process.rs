//! Prepares the confined process of a run's code, on real data for a job and on synthetic data for a check.

use super::{data_paths, folder, logs, store};
use crate::{Config, config::policy::code::CodePolicy};
use algorithms::local::LocalPlan;
use bundle::Bundle;
use engine::cuda::DeviceSelection;
use proto::{code::TRACEBACK, v1::CheckFinding};
use sandbox::{Job, Sandbox, SandboxError};
use spec::RunSpec;
use std::{
    collections::BTreeMap,
    fs,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::{Duration, Instant},
};
use training::{
    EvaluateJob, Train, TrainError, TrainJob,
    objective::{ModelProcess, ObjectiveTrainer, ProcessCommand, Supervision},
};

/// The first argument with which this binary confines itself and executes the code.
const LAUNCH: &str = "__confine";
/// The devices of NVIDIA's driver, on Linux and on WSL 2.
const NVIDIA_DEVICES: [&str; 2] = ["/dev/nvidiactl", "/dev/dxg"];
/// The shortest time for which code may be silent. Importing a framework can take this long.
const MIN_TIMEOUT: Duration = Duration::from_mins(1);

/// The start of the command that launches confined code. It is set only in a binary that handles that command.
static LAUNCHER: OnceLock<[String; 2]> = OnceLock::new();

/// Lets this binary run delivered code. Call it first in `main`, before any thread starts.
///
/// A worker confines code by starting its own binary again. In that process, this function does not return.
pub fn run_launcher_if_requested() {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|first| first == LAUNCH) {
        sandbox::launch(arguments);
    }
    if let Some(binary) =
        std::env::current_exe().ok().and_then(|path| path.into_os_string().into_string().ok())
    {
        let _ = LAUNCHER.set([binary, LAUNCH.to_owned()]);
    }
}

fn launcher() -> Result<&'static [String; 2], String> {
    LAUNCHER.get().ok_or_else(|| {
        "this worker's binary cannot confine code; it must call `crate::code::run_launcher_if_requested`"
            .to_owned()
    })
}

/// Tests the site's settings for delivered code, and runs a confined process. Returns the confinement with the reason for
/// the choice, or the first problem. Returns `None` if the site refuses delivered code.
pub fn explain_confinement(config: &Config) -> Option<Result<String, String>> {
    Some(test_sandbox(config)?.map(|sandbox| sandbox.describe_choice()))
}

/// Removes the installed environments that no running code uses, and returns their folders.
pub fn prune_environments(config: &Config) -> Result<Vec<PathBuf>, super::CodeError> {
    sandbox::prune_environments(&config.state_dir.join("code")).map_err(|error| super::CodeError::File {
        path: folder(config, "environments"),
        source: std::io::Error::other(error),
    })
}

fn test_sandbox(config: &Config) -> Option<Result<Sandbox, String>> {
    let policy = CodePolicy::from_config(config)?;
    let test = || -> Result<Sandbox, Box<dyn std::error::Error>> {
        // The caller may be another user than the worker, so nothing is written to the state directory.
        let temporary = tempfile::tempdir()?;
        let (source, folder) = (temporary.path().join("source"), temporary.path().join("code"));
        fs::create_dir(&source)?;
        fs::write(source.join("model.py"), "")?;
        let bundle = Bundle::pack(&source)?.bundle;
        let sandbox = open_sandbox(config, &policy, launcher()?, &folder)?;
        let environment = sandbox.environment(&bundle)?;
        for (name, grant) in &policy.access.data {
            for path in grant.paths() {
                path.metadata()
                    .map_err(|error| format!("`policy.code.data.{name}`: {}: {error}", path.display()))?;
            }
            super::policy::check_restrictions(config, name, grant.paths())?;
            let job = granted_job(&folder.join("scratch"), &folder.join("log"), name, grant.paths());
            sandbox.command(&bundle, &environment, &job)?;
        }
        if policy.sandbox.gpu && NVIDIA_DEVICES.iter().any(|device| Path::new(device).exists()) {
            sandbox.check_cuda(&environment)?;
        }
        sandbox::remove_scratch(&folder)?;
        Ok(sandbox)
    };
    Some(test().map_err(|error| error.to_string()))
}

/// Returns a job for the data set `name`, which is the first of `paths`.
fn granted_job(scratch: &Path, log: &Path, name: &str, paths: &[PathBuf]) -> Job {
    let mut paths = paths.iter().cloned();
    let data = paths.next().map(|path| (name.to_owned(), path));
    Job::real(scratch, log, data.into_iter().collect()).with_linked_data(paths.collect())
}

/// Returns a sandbox that keeps its files in `folder`, and hides the worker's private files and all data.
fn open_sandbox(
    config: &Config,
    policy: &CodePolicy,
    launcher: &[String],
    folder: &Path,
) -> Result<Sandbox, SandboxError> {
    let private = [Some(config.state_dir.clone()), Some(config.identity_file()), config.token_file.clone()];
    let hidden: Vec<PathBuf> =
        private.iter().flatten().chain(&policy.access.hide).map(|path| absolute(path)).collect();
    let datasets = config.datasets.values().flat_map(data::DataSource::paths);
    let datasets: Vec<PathBuf> = datasets
        .chain(policy.access.data.values().flat_map(|grant| grant.paths().iter().map(PathBuf::as_path)))
        .map(absolute)
        .collect();
    Ok(Sandbox::new(&policy.sandbox, launcher, &absolute(folder), &hidden)?.with_data_sets(&datasets))
}

/// Logs the whole error, and returns the part that may leave the site.
#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn public_reason(error: SandboxError) -> String {
    tracing::warn!(%error, "delivered code cannot be run");
    format!("{}; the worker's log has the details", error.public_reason())
}

/// Creates the processes of delivered code. No error depends on the site's records.
#[derive(Debug)]
pub struct CodeRunner {
    config: Config,
    /// Kills the code while it is set.
    pub interrupt: Arc<AtomicBool>,
}

impl CodeRunner {
    pub fn new(config: &Config, interrupt: Arc<AtomicBool>) -> Self {
        Self { config: config.clone(), interrupt }
    }

    /// Returns whether the owner lets delivered code use the GPUs.
    pub(crate) fn grants_gpu(&self) -> bool {
        CodePolicy::from_config(&self.config).is_some_and(|policy| policy.sandbox.gpu)
    }

    /// Installs the environment of a run's code, and returns a process that starts when the model is opened.
    pub(crate) fn process(&self, run: &str, spec: &RunSpec) -> Result<ModelProcess, String> {
        let log = logs::prepare(&self.config, run, spec).map_err(|error| {
            tracing::warn!(%error, "the log of delivered code cannot be created");
            "this worker cannot write to its state directory".to_owned()
        })?;
        let job = self.real_job(run, spec, &log)?;
        let limit = self.config.policy.round_seconds.map_or(u64::MAX, std::num::NonZero::get);
        let silence = spec.cohort.deadline_s.unwrap_or_else(|| spec::timeouts::silence_s(spec));
        let timeout = Duration::from_secs(silence.min(limit)).max(MIN_TIMEOUT);
        let bundle = self.bundle(spec)?;
        self.confine(
            spec,
            &bundle,
            job,
            Supervision::new(timeout, Arc::clone(&self.interrupt)).redacting_errors(bundle.files()),
        )
    }

    fn real_job(&self, run: &str, spec: &RunSpec, log: &Path) -> Result<Job, String> {
        let name = &spec.data.name;
        let paths = data_paths(&self.config, spec);
        if paths.is_empty() || !paths.iter().all(|path| path.exists()) {
            return Err(format!(
                "the data `{name}` is missing at this site; its owner must correct `policy.code.data`"
            ));
        }
        Ok(granted_job(&self.fresh_scratch(run), log, name, &paths))
    }

    /// Trains one step of approved code on its own synthetic data. No real data is visible, so its errors are returned whole.
    pub fn synthetic_step(&self, id: &str, spec: &RunSpec, until: Instant) -> Option<CheckFinding> {
        let log = self.scratch(id).with_added_extension("log");
        let supervision = Supervision::new(Duration::MAX, Arc::clone(&self.interrupt)).until(until);
        let process = self.bundle(spec).and_then(|bundle| {
            // This process never starts. Creating it shows whether the real data could be granted.
            self.confine(spec, &bundle, self.real_job(id, spec, &log)?, supervision.clone())?;
            let process =
                self.confine(spec, &bundle, Job::synthetic(&self.fresh_scratch(id), &log), supervision)?;
            Ok(bundle.has_synthetic_data().then_some(process))
        });
        let finding = match process {
            Err(why) => Some(CheckFinding::problem("code", &why)),
            Ok(None) => {
                let why = format!(
                    "the code has no synthetic data; add `synthetic/{}.csv` or `synthetic/generate.py`",
                    spec.data.name
                );
                Some(CheckFinding::unchecked("code", &why))
            }
            Ok(Some(process)) => train_one_step(&self.config, id, spec, process).err().map(|error| {
                // A process that crashed or hung has left its cause only in the log.
                let (error, mut output) = (error.to_string(), logs::read(&log).unwrap_or_default());
                // Allowed text match: Python's traceback.
                if error.contains("Traceback") || output.ends_with(error.trim_end()) {
                    output.clear();
                }
                CheckFinding::problem(TRACEBACK, format!("{output}\n{error}").trim_start())
            }),
        };
        self.release(id);
        let _ = fs::remove_file(log);
        finding
    }

    /// Deletes the scratch folder of a run whose process has ended, after keeping its outputs if the owner wants them.
    pub fn release(&self, run: &str) {
        let scratch = self.scratch(run);
        if !scratch.exists() {
            return;
        }
        let keeps_outputs =
            CodePolicy::from_config(&self.config).is_some_and(|policy| policy.sandbox.keep_outputs);
        // A check has no run file.
        if let Some(spec) = logs::run_file(&self.config, run).filter(|_| keeps_outputs) {
            let code = folder(&self.config, "code").join(spec::code::digest(&spec).unwrap_or_default());
            let outputs = folder(&self.config, "outputs").join(run);
            match sandbox::keep_outputs(&scratch, &code, &outputs) {
                Ok(0) => {}
                Ok(files) => {
                    tracing::info!(run, files, folder = %outputs.display(), "kept the code's output files");
                }
                Err(error) => {
                    return tracing::warn!(%error, "the code's output files remain in {}", scratch.display());
                }
            }
        }
        if let Err(error) = sandbox::remove_scratch(&scratch) {
            tracing::warn!(%error, "{} cannot be removed", scratch.display());
        }
    }

    fn scratch(&self, run: &str) -> PathBuf {
        absolute(&folder(&self.config, "scratch").join(run))
    }

    fn fresh_scratch(&self, run: &str) -> PathBuf {
        self.release(run);
        self.scratch(run)
    }

    fn bundle(&self, spec: &RunSpec) -> Result<Bundle, String> {
        store::load(&self.config, spec::code::digest(spec).unwrap_or_default())
    }

    fn confine(
        &self,
        spec: &RunSpec,
        bundle: &Bundle,
        job: Job,
        supervision: Supervision,
    ) -> Result<ModelProcess, String> {
        let config = &self.config;
        let policy = CodePolicy::from_config(config).ok_or("this site does not run delivered code")?;
        let sandbox = open_sandbox(config, &policy, launcher()?, &config.state_dir.join("code"))
            .map_err(public_reason)?;
        tracing::info!("delivered code is confined by {}", sandbox.describe_choice());
        let environment = sandbox.environment(bundle).map_err(public_reason)?;
        let command = sandbox
            .command(bundle, &environment, &job.with_default_data(&spec.data.name))
            .map_err(public_reason)?;
        let command = ProcessCommand { command, dir: None, env: BTreeMap::new() };
        let name = spec.external().map_or("", |model| &model.name);
        let device = if self.grants_gpu() { config.device } else { DeviceSelection::Cpu };
        Ok(ModelProcess::supervised(name, command, config.training_threads(), supervision)
            .with_device(device, config.precision))
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn train_one_step(
    config: &Config,
    id: &str,
    spec: &RunSpec,
    process: ModelProcess,
) -> Result<(), TrainError> {
    let memory = crate::config::memory::limit_bytes(&config.policy.memory)
        .map_err(|error| TrainError::Model(error.to_string()))?;
    let mut trainer = ObjectiveTrainer::new("*", process.with_memory_limit(memory), config.name.as_str());
    let mut spec = spec.clone();
    spec.local.steps = Some(1);
    let spec = Arc::new(spec);
    trainer.begin_job(id, &spec)?;
    let model = Arc::new(trainer.open(&spec)?.initial);
    let report = &mut |_| ControlFlow::Continue(());
    if !spec.pipeline().is_evaluation() {
        let job = TrainJob {
            spec: Arc::clone(&spec),
            round: 0,
            lr: spec.lr(0),
            model: Arc::clone(&model),
            plan: spec.with_optimizer(LocalPlan::default()),
            buffers: None,
            private: None,
        };
        trainer.train(&job, report)?;
    }
    if spec.evaluation.federated {
        trainer.measure(&EvaluateJob { spec, model, buffers: None }, report)?;
    }
    Ok(())
}
