//! Runs the embedded PyTorch scripts with which benchmarks are compared.

use causes::{CommandError, FailureCode};
use std::{
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

const SCRIPTS: [(&str, &str); 3] = [
    ("step.py", include_str!("../../../deploy/pytorch/step.py")),
    ("models.py", include_str!("../../../deploy/pytorch/models.py")),
    ("gloo_round.py", include_str!("../../../deploy/pytorch/gloo_round.py")),
];

/// A Python interpreter and a temporary folder with the benchmark scripts.
#[derive(Debug)]
pub(crate) struct PythonEnvironment {
    program: PathBuf,
    scripts: TempDir,
}

impl PythonEnvironment {
    /// Checks that PyTorch can be imported, so that the benchmark fails early, and writes the scripts.
    pub(crate) fn new(program: &Path) -> Result<Self, CommandError> {
        let found = Command::new(program).args(["-c", "import torch"]).output().map_err(|error| {
            CommandError::new(FailureCode::NotFound, format!("cannot start {}: {error}", program.display()))
        })?;
        if !found.status.success() {
            let text = format!(
                "{} cannot import torch; `pip install torch`, or name another one with --python",
                program.display()
            );
            return Err(CommandError::new(FailureCode::NotFound, text));
        }
        let cannot = |error: std::io::Error| {
            CommandError::new(FailureCode::Create, format!("cannot write the scripts: {error}"))
        };
        let scripts = tempfile::tempdir().map_err(cannot)?;
        for (name, text) in SCRIPTS {
            std::fs::write(scripts.path().join(name), text).map_err(cannot)?;
        }
        Ok(Self { program: program.to_owned(), scripts })
    }

    /// Returns the command that runs a script with this number of PyTorch threads.
    pub(crate) fn command(&self, script: &str, threads: usize) -> Command {
        let mut command = Command::new(&self.program);
        // The thread count must be set before PyTorch starts its threads.
        command.env("OMP_NUM_THREADS", threads.to_string()).arg(self.scripts.path().join(script));
        command
    }
}
