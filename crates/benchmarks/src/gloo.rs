//! Measures the simplest alternative to a round: a broadcast and a reduce with `torch.distributed` over gloo.

use crate::{python::PythonEnvironment, round::RoundCase};
use causes::{CommandError, FailureCode};
use std::path::Path;

/// A Python interpreter that can run the gloo baseline.
#[derive(Debug)]
pub struct GlooBaseline(PythonEnvironment);

impl GlooBaseline {
    /// Checks that the interpreter has PyTorch.
    pub fn new(python: &Path) -> Result<Self, CommandError> {
        PythonEnvironment::new(python).map(Self)
    }

    /// Returns the median seconds of a round. The baseline uses neither compression nor TLS.
    pub(crate) async fn measure(&self, case: &RoundCase) -> Result<f64, CommandError> {
        let failed =
            |why: &str| CommandError::new(FailureCode::Failed, format!("the gloo baseline failed: {why}"));
        let mut command = tokio::process::Command::from(self.0.command("gloo_round.py", 1));
        command.args([case.workers.into(), case.parameters, case.rounds].map(|number| number.to_string()));
        let output = command.kill_on_drop(true).output().await.map_err(|error| failed(&error.to_string()))?;
        // Gloo may log to standard output before the result.
        let text = String::from_utf8_lossy(&output.stdout);
        let seconds =
            text.lines().rev().find_map(|line| line.parse().ok()).filter(|_| output.status.success());
        seconds.ok_or_else(|| failed(String::from_utf8_lossy(&output.stderr).trim()))
    }
}
