//! From `rule = "idea.py:Leash"` in a run file to the formulas, which are then part of the run: Python runs once, on the
//! machine that submits or simulates, and nowhere else.

use crate::{ExperimentError, FailureKind};
use algorithms::own::Program;
use proto::spec::RunSpec;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Command, Output},
};
use toml::{Table, Value};
use training::objective;

/// The package's module that makes the formulas.
const MODULE: &str = "starling.rule";

/// Rules beside a run file, each made once.
#[derive(Debug, Default)]
pub struct OwnRules {
    folder: PathBuf,
    known: BTreeMap<String, serde_json::Value>,
    /// Processes that compute server steps, by the program without the values of its keys.
    processes: BTreeMap<String, Vec<String>>,
}

impl OwnRules {
    /// Rules that a run file names, by paths that begin at its folder.
    pub fn beside(file: &Path) -> Self {
        Self { folder: file.parent().map(Path::to_path_buf).unwrap_or_default(), ..Self::default() }
    }

    /// Puts the formulas in the place of a rule's name in a run file. Says whether there was one.
    pub fn fill_in(&mut self, run: &mut Table) -> Result<bool, ExperimentError> {
        let algorithm = run.get_mut("algorithm").and_then(Value::as_table_mut);
        let own =
            |table: &&mut Table| table.get("kind").and_then(Value::as_str) == Some(algorithms::own::NAME);
        let Some(algorithm) = algorithm.filter(own) else { return Ok(false) };
        let Some(rule) = algorithm.get("rule").and_then(Value::as_str) else { return Ok(false) };
        let program = self.program(rule)?;
        let program = Value::try_from(program).map_err(ExperimentError::internal)?;
        algorithm.remove("rule");
        algorithm.insert("program".into(), program);
        Ok(true)
    }

    /// The formulas of a class.
    pub fn program(&mut self, rule: &str) -> Result<serde_json::Value, ExperimentError> {
        if let Some(known) = self.known.get(rule) {
            return Ok(known.clone());
        }
        let wrong = |text: &str| ExperimentError::usage(format!("{rule}: {text}"));
        let (file, class) = rule.rsplit_once(':').ok_or_else(|| wrong("expected FILE.py:CLASS"))?;
        let path = self.folder.join(file);
        if !path.is_file() {
            return Err(ExperimentError::new(
                FailureKind::NotFound,
                format!("{rule}: there is no file {}", path.display()),
            ));
        }
        let rule_at = format!("{}:{class}", path.display());
        let (python, output) = ask(&rule_at)?;
        if !output.status.success() {
            return Err(wrong(String::from_utf8_lossy(&output.stderr).trim()));
        }
        // What a script prints while it is loaded stands before it.
        let text = String::from_utf8_lossy(&output.stdout);
        let made = text.lines().last().and_then(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let made = made.ok_or_else(|| wrong("Python printed no formulas"))?;
        self.known.insert(rule.to_owned(), made.clone());
        if let Some(program) = Program::read(&made).ok().filter(Program::is_beside) {
            let serve = [python.as_str(), "-m", MODULE, "serve", &rule_at].map(str::to_owned);
            self.processes.insert(program.canonical(), serve.to_vec());
        }
        Ok(made)
    }

    /// The process that computes a run's server step, where no formula says it.
    pub(crate) fn process_of(&self, spec: &RunSpec) -> Result<Option<objective::Command>, String> {
        let Some(program) = spec.algorithm.program().filter(Program::is_beside) else { return Ok(None) };
        let name = &program.name;
        let command = self.processes.get(&program.canonical()).cloned().ok_or_else(|| {
            format!(
                "no formula says the server step of `{name}`; name its class, as `rule = \"FILE.py:{name}\"`"
            )
        })?;
        Ok(Some(objective::Command { command, dir: None, env: BTreeMap::new() }))
    }
}

/// Asks the first Python that has the package: the one beside this program, or that of the path.
fn ask(rule: &str) -> Result<(String, Output), ExperimentError> {
    let beside = std::env::current_exe().ok().and_then(|program| Some(program.parent()?.join("python3")));
    let mut found = false;
    for python in beside.into_iter().filter(|path| path.is_file()).chain([PathBuf::from("python3")]) {
        let Ok(output) = Command::new(&python).args(["-m", MODULE, "json", rule]).output() else { continue };
        found = true;
        let text = String::from_utf8_lossy(&output.stderr);
        let lacks = text.contains("No module named starling") || text.contains("No module named 'starling'");
        if output.status.success() || !lacks {
            return Ok((python.display().to_string(), output));
        }
    }
    let what = if found { "no Python here has the package `starling`" } else { "there is no `python3` here" };
    let text = format!(
        "{rule}: {what}, which makes formulas of a class: `pip install ./python` in a clone of Starling"
    );
    Err(ExperimentError::new(FailureKind::NotFound, text))
}
