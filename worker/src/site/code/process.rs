//! Prepares the confined process of a run's code, on real data for a job and on synthetic data for a check.

use super::{CodePolicy, data_path, folder, logs, store};
use crate::Config;
use algorithms::local::LocalPlan;
use bundle::Bundle;
use proto::{code::TRACEBACK, current::CheckFinding};
use sandbox::{Job, Sandbox, SandboxError};
use spec::RunSpec;
use std::{
    collections::BTreeMap,
    fs,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};
use training::{
    EvaluateJob, Train, TrainError, TrainJob,
    objective::{ModelProcess, ObjectiveTrainer, ProcessCommand, Supervision},
};

/// The first argument with which this binary confines itself and executes the code.
const LAUNCH: &str = "__confine";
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
        "this worker's binary cannot confine code; it must call `worker::code::run_launcher_if_requested`"
            .to_owned()
    })
}

/// Runs a confined test process, and returns the name of the confinement or the reason why there is none. Returns `None`
/// if the site refuses delivered code.
pub fn check_confinement(config: &Config) -> Option<Result<String, String>> {
    let policy = CodePolicy::from_config(config)?;
    let probe =
        |launcher: &[String; 2]| sandbox::probe(&policy.sandbox, launcher).map_err(|error| error.to_string());
    let absent = policy.access.data.iter().find(|(_, path)| !path.exists());
    Some(match absent {
        Some((name, path)) => {
            Err(format!("`policy.code.data.{name}` is {}, which does not exist", path.display()))
        }
        None => launcher().and_then(probe).map(|confinement| confinement.to_string()),
    })
}

/// Logs the whole error, and returns the part that may leave the site.
#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn public_reason(error: SandboxError) -> String {
    tracing::warn!(%error, "delivered code cannot be run");
    error.public_reason().to_owned()
}

/// Creates the processes of delivered code. No error depends on the site's records.
#[derive(Debug)]
pub(crate) struct CodeRunner {
    config: Config,
}

impl CodeRunner {
    pub(crate) fn new(config: &Config) -> Self {
        Self { config: config.clone() }
    }

    /// Installs the environment of a run's code, and returns a process that starts when the model is opened.
    pub(crate) fn process(&self, run: &str, spec: &RunSpec) -> Result<ModelProcess, String> {
        let name = &spec.data.name;
        let path =
            data_path(&self.config, spec).and_then(|path| path.canonicalize().ok()).ok_or_else(|| {
                format!(
                    "the data `{name}` is missing at this site; its owner must correct `policy.code.data`"
                )
            })?;
        let log = logs::prepare(&self.config, run, spec).map_err(|error| {
            tracing::warn!(%error, "the log of delivered code cannot be created");
            "this worker cannot write to its state directory".to_owned()
        })?;
        let job = Job::real(&self.fresh_scratch(run), &log, BTreeMap::from([(name.clone(), path)]));
        let limit = self.config.effective_policy().round_seconds.map_or(u64::MAX, std::num::NonZero::get);
        let timeout = Duration::from_secs(spec.cohort.deadline_s.min(limit)).max(MIN_TIMEOUT);
        let bundle = self.bundle(spec)?;
        self.confine(spec, &bundle, job, Supervision::new(timeout).redacting_errors(bundle.files()))
    }

    /// Deletes the scratch folder of a run whose process has ended.
    pub(crate) fn release(&self, run: &str) {
        let scratch = self.scratch(run);
        if scratch.exists()
            && let Err(error) = sandbox::remove_scratch(&scratch)
        {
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
        let CodePolicy { access, sandbox: settings } =
            CodePolicy::from_config(config).ok_or("this site does not run delivered code")?;
        let private =
            [Some(config.state_dir.clone()), Some(config.identity_file()), config.token_file.clone()];
        let hidden: Vec<PathBuf> =
            private.into_iter().flatten().chain(access.hide).map(|path| absolute(&path)).collect();
        let datasets = config.datasets.values().flat_map(data::DataSource::paths);
        let datasets: Vec<PathBuf> =
            datasets.chain(access.data.values().map(PathBuf::as_path)).map(absolute).collect();
        let sandbox =
            Sandbox::new(&settings, launcher()?, &absolute(&config.state_dir.join("code")), &hidden)
                .map_err(public_reason)?
                .with_data_sets(&datasets);
        let environment = sandbox.environment(bundle).map_err(public_reason)?;
        let command = sandbox
            .command(bundle, &environment, &job.with_default_data(&spec.data.name))
            .map_err(public_reason)?;
        let command = ProcessCommand { command, dir: None, env: BTreeMap::new() };
        let name = spec.external().map_or("", |model| &model.name);
        Ok(ModelProcess::supervised(name, command, config.training_threads(), supervision))
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Trains one step of approved code on its own synthetic data. No real data is visible, so its errors are returned whole.
pub(crate) fn synthetic_step(
    config: &Config,
    id: &str,
    spec: &RunSpec,
    timeout: Duration,
) -> Vec<CheckFinding> {
    let runner = CodeRunner::new(config);
    let mut findings = Vec::new();
    if !data_path(config, spec).is_some_and(|path| path.exists()) {
        let why = format!("the data `{}` is missing at this site (`policy.code.data`)", spec.data.name);
        findings.push(CheckFinding::problem("data", &why));
    }
    let log = runner.scratch(id).with_added_extension("log");
    let process = runner.bundle(spec).and_then(|bundle| {
        let job = Job::synthetic(&runner.fresh_scratch(id), &log);
        let process = runner.confine(spec, &bundle, job, Supervision::new(timeout))?;
        Ok(bundle.has_synthetic_data().then_some(process))
    });
    findings.extend(match process {
        Err(why) => Some(CheckFinding::problem("code", &why)),
        Ok(None) => {
            let why = format!(
                "the code has no synthetic data; add `synthetic/{}.csv` or `synthetic/generate.py`",
                spec.data.name
            );
            Some(CheckFinding::unchecked("code", &why))
        }
        Ok(Some(process)) => train_one_step(config, id, spec, process).err().map(|error| {
            // A process that crashed or hung has left its cause only in the log.
            let error = error.to_string();
            let output = if error.contains("Traceback") {
                String::new()
            } else {
                logs::read(&log).unwrap_or_default()
            };
            CheckFinding::problem(TRACEBACK, format!("{output}\n{error}").trim_start())
        }),
    });
    runner.release(id);
    let _ = fs::remove_file(log);
    findings
}

fn train_one_step(
    config: &Config,
    id: &str,
    spec: &RunSpec,
    process: ModelProcess,
) -> Result<(), TrainError> {
    let memory = crate::memory::limit_bytes(&config.effective_policy().memory).map_err(TrainError::Model)?;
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
