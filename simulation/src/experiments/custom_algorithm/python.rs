//! Compiles a Python class, named as `rule = "idea.py:Leash"` in a run file, into formulas.
//!
//! The formulas become part of the run. Python therefore runs only once, on the machine that submits or
//! simulates the run.

use algorithms::custom::AlgorithmProgram;
use causes::{CommandError, FailureCode};
use platform::system::{PYTHON, program_file};
use spec::RunSpec;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Command, Output},
};
use toml::{Table, Value};
use training::objective;

/// The Python module that compiles a class into formulas.
const MODULE: &str = "starling.rule";

/// Loads and caches the custom algorithms that a run file refers to.
#[derive(Debug, Default)]
pub struct CustomAlgorithmLoader {
    folder: PathBuf,
    known: BTreeMap<String, serde_json::Value>,
    /// Commands that compute server steps in a subprocess, keyed by the program without its hyperparameter
    /// values.
    processes: BTreeMap<String, Vec<String>>,
}

impl CustomAlgorithmLoader {
    /// Creates a loader that resolves paths relative to the folder of the run file `file`.
    pub fn for_run_file(file: &Path) -> Self {
        Self { folder: file.parent().map_or_default(Path::to_path_buf), ..Self::default() }
    }

    /// Returns the folder of the run file.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Replaces `algorithm.rule` in a run file with the compiled formulas. Returns false if the run names no
    /// such class.
    pub fn inline_formulas(&mut self, run: &mut Table) -> Result<bool, CommandError> {
        let algorithm = run.get_mut("algorithm").and_then(Value::as_table_mut);
        let own =
            |table: &&mut Table| table.get("kind").and_then(Value::as_str) == Some(algorithms::custom::NAME);
        let Some(algorithm) = algorithm.filter(own) else { return Ok(false) };
        let Some(rule) = algorithm.get("rule").and_then(Value::as_str) else { return Ok(false) };
        let program = self.program(rule)?;
        let program = Value::try_from(program).map_err(CommandError::internal)?;
        algorithm.remove("rule");
        algorithm.insert("program".into(), program);
        Ok(true)
    }

    /// Returns the formulas for `rule`, which has the form `FILE.py:CLASS`.
    pub fn program(&mut self, rule: &str) -> Result<serde_json::Value, CommandError> {
        if let Some(known) = self.known.get(rule) {
            return Ok(known.clone());
        }
        let wrong = |text: &str| CommandError::usage(format!("{rule}: {text}"));
        let (file, class) = rule.rsplit_once(':').ok_or_else(|| {
            wrong("expected FILE.py:CLASS; `starling algorithm list` shows the built-in algorithms")
        })?;
        let path = self.folder.join(file);
        if !path.is_file() {
            return Err(CommandError::new(
                FailureCode::NotFound,
                format!("{rule}: there is no file {}", path.display()),
            ));
        }
        let rule_at = format!("{}:{class}", path.display());
        let (python, output) = run_python(&rule_at)?;
        if !output.status.success() {
            return Err(wrong(String::from_utf8_lossy(&output.stderr).trim()));
        }
        // The formulas are on the last line, after anything that the script prints on import.
        let text = String::from_utf8_lossy(&output.stdout);
        let made = text.lines().last().and_then(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let made = made.ok_or_else(|| wrong("Python printed no formulas"))?;
        self.known.insert(rule.to_owned(), made.clone());
        if let Some(program) = AlgorithmProgram::read(&made).ok().filter(AlgorithmProgram::has_external_step)
        {
            let serve = [python.as_str(), "-m", MODULE, "serve", &rule_at].map(str::to_owned);
            self.processes.insert(program.canonical(), serve.to_vec());
        }
        Ok(made)
    }

    /// Returns the command that computes the run's server step, or `None` if the step needs no subprocess.
    pub(crate) fn server_step_command(
        &self,
        spec: &RunSpec,
    ) -> Result<Option<objective::ProcessCommand>, String> {
        let Some(program) = spec.algorithm.program().filter(AlgorithmProgram::has_external_step) else {
            return Ok(None);
        };
        let name = &program.name;
        let command = self.processes.get(&program.canonical()).cloned().ok_or_else(|| {
            format!(
                "the server step of `{name}` runs in Python; name its class, as in `rule = \"FILE.py:{name}\"`"
            )
        })?;
        Ok(Some(objective::ProcessCommand { command, dir: None, env: BTreeMap::new() }))
    }
}

/// Runs the first Python interpreter that has the `starling` package. Tries the one next to this binary, then
/// the one on `PATH`.
fn run_python(rule: &str) -> Result<(String, Output), CommandError> {
    let sibling_python =
        std::env::current_exe().ok().and_then(|program| Some(program.parent()?.join(program_file(PYTHON))));
    let mut found = false;
    for python in sibling_python.into_iter().filter(|path| path.is_file()).chain([PathBuf::from(PYTHON)]) {
        let Ok(output) = Command::new(&python).args(["-m", MODULE, "json", rule]).output() else { continue };
        found = true;
        let text = String::from_utf8_lossy(&output.stderr);
        // Allowed text match: Python's error.
        let lacks = text.contains("No module named starling") || text.contains("No module named 'starling'");
        if output.status.success() || !lacks {
            return Ok((python.display().to_string(), output));
        }
    }
    let what = if found {
        "no Python here has the package `starling`".to_owned()
    } else {
        format!("there is no `{PYTHON}` here")
    };
    let text = format!(
        "{rule}: {what}, which is needed to compile the class: run `pip install ./python` in a clone of Starling"
    );
    Err(CommandError::new(FailureCode::NotFound, text))
}
