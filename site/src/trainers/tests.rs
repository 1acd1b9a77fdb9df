//! Tests the lifetime of a custom model's process and the release of idle runs.

use super::*;
use crate::config::policy::SitePolicy;
use std::{fs, path::Path};
use training::objective::ProcessCommand;

/// A model that reads its data once, when its process starts, and notes its process id.
const SCRIPT: &str = r#"
import os
import starling
from starling.model import Model, Tensor

rows = len(open("rows.txt").readlines())
open("pid", "w").write(str(os.getpid()))

class Rows(Model):
    def open(self, options, seed, threads):
        return [Tensor("w", (options.get("width", 2),))]
    def examples(self, client):
        return rows, 0
    def bind(self, parts):
        pass
    def initial(self, seed):
        pass
    def fit(self, round, lr, report):
        return {}

starling.work(Rows())
"#;

fn start(folder: &Path) -> Trainers {
    fs::write(folder.join("rows.txt"), "row\n".repeat(9)).unwrap();
    let python = std::env::var("STARLING_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let probe = std::process::Command::new(&python).arg("--version").output();
    assert!(
        probe.is_ok_and(|output| output.status.success()),
        "this test needs Python 3, but `{python}` does not run; set STARLING_PYTHON"
    );
    let env =
        [("PYTHONPATH".to_owned(), concat!(env!("CARGO_MANIFEST_DIR"), "/../python").to_owned())].into();
    let command = ProcessCommand {
        command: vec![python, "-c".into(), SCRIPT.into()],
        dir: Some(folder.to_owned()),
        env,
    };
    let config = Config {
        models: [("m".to_owned(), command)].into(),
        datasets: [("digits".to_owned(), data::DataSource::Digits { train: 10, test: 2, seed: 0 })].into(),
        policy: SitePolicy { memory: "100 MB".to_owned(), ..SitePolicy::default() },
        ..Config::new("w".parse().unwrap())
    };
    Trainers::start(&config, None).unwrap()
}

fn custom_run(keys: &str) -> RunSpec {
    RunSpec::from_toml(&format!("name='r'\nrounds=1\n[model]\nkind='external'\nname='m'\n{keys}")).unwrap()
}

fn rows(trainers: &mut Trainers, run: &str) -> u64 {
    let spec = custom_run("");
    trainers.begin_job(run, &spec).unwrap();
    trainers.open(&spec).unwrap().examples
}

fn is_running(folder: &Path) -> bool {
    let id = fs::read_to_string(folder.join("pid")).unwrap().parse().unwrap();
    rustix::process::test_kill_process(rustix::process::Pid::from_raw(id).unwrap()).is_ok()
}

#[test]
#[ignore = "needs Python 3"]
fn a_new_run_gets_a_new_process_which_ends_with_the_last_run() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let mut trainers = start(folder);
    let offers = trainers.offers();
    fs::write(folder.join("rows.txt"), "row\n".repeat(8)).unwrap();
    assert_eq!(rows(&mut trainers, "a"), 8, "not what the process read at the worker's start");
    fs::write(folder.join("rows.txt"), "row\n".repeat(7)).unwrap();
    assert_eq!(rows(&mut trainers, "a"), 8, "a round does not restart the process");
    assert_eq!(rows(&mut trainers, "b"), 7);
    trainers.release_run("b");
    assert!(is_running(folder));
    trainers.release_run("a");
    assert!(!is_running(folder));
    assert_eq!(trainers.offers(), offers);
}

#[test]
#[ignore = "needs Python 3"]
fn runs_without_jobs_are_released() {
    let folder = tempfile::tempdir().unwrap();
    let mut trainers = start(folder.path());
    rows(&mut trainers, "custom");
    let spec = RunSpec::from_toml("name='r'\nrounds=1\nmodel={kind='linear'}\ndata={name='digits'}").unwrap();
    trainers.begin_job("built-in", &spec).unwrap();
    assert_eq!(trainers.count_records(&spec, Split::Train), Ok(Some(10)));
    let active_after = |idle: Duration| {
        let mut pool = lock(&trainers.pool);
        pool.release_idle(Instant::now() + idle);
        pool.runs.keys().cloned().collect::<Vec<_>>()
    };
    assert_eq!(active_after(Duration::ZERO), ["built-in", "custom"]);
    assert_eq!(active_after(BUILT_IN_IDLE), ["custom"]);
    assert!(is_running(folder.path()));
    assert!(active_after(CUSTOM_IDLE).is_empty() && !is_running(folder.path()));
}

#[test]
#[ignore = "needs Python 3"]
fn a_custom_model_that_does_not_fit_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut trainers = start(folder.path());
    let names_limit = |error: TrainError| error.to_string().contains("`policy.memory` allows 100.0 MB");
    assert!(names_limit(trainers.begin_job("a", &custom_run("tensors=[['w',[1000000000]]]")).unwrap_err()));
    assert!(names_limit(trainers.open(&custom_run("options={width=1000000000}")).unwrap_err()));
    let job = |steps: u32| TrainJob {
        spec: Arc::new(custom_run(&format!("[local]\nsteps={steps}"))),
        round: 0,
        lr: 0.1,
        model: Arc::new(vec![0.0; 2]),
        plan: algorithms::local::LocalPlan::default(),
        buffers: None,
        private: None,
    };
    let go = &mut |_| std::ops::ControlFlow::Continue(());
    assert!(names_limit(trainers.train(&job(u32::MAX), go).unwrap_err()));
    // The model does not count its steps, so the three that it was asked for are not assumed.
    assert_eq!(trainers.train(&job(3), go).unwrap().run.steps, 1);
}
