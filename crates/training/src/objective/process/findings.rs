//! Collects what a model's process has found out about its own code.
//!
//! Any response may list findings under the key `findings`. Only known names count, so no text of the process is passed on.

use causes::{Code, Note, Severity};
use serde_json::Value;
use spec::{
    RunSpec,
    custom_loop::{OPTIONS, unreceived_keys, unreceived_keys_note},
};
use std::collections::{BTreeMap, BTreeSet};

const CODES: [Code; 4] = [Code::WeightsIgnored, Code::SameFit, Code::MeanForSum, Code::SharedPartition];
/// The findings that the model receives no learning rate, and that its loop has not read the options.
const IGNORES_LR: &str = "ignores_lr";
const IGNORES_OPTIONS: &str = "ignores_options";

/// The names of the findings in each run. They outlast a restart of the process.
#[derive(Debug, Default)]
pub(super) struct Findings(BTreeMap<String, BTreeSet<&'static str>>);

impl Findings {
    pub(super) fn record(&mut self, run: Option<&str>, response: &Value) {
        let Some(listed) = response["findings"].as_array() else { return };
        let known = CODES.map(Code::name).into_iter().chain([IGNORES_LR, IGNORES_OPTIONS]);
        let found = known.filter(|name| listed.iter().any(|listed| listed == name));
        self.0.entry(run.unwrap_or_default().to_owned()).or_default().extend(found);
    }

    /// Returns the notes of a run. `chooses_batches` is whether the model has a loop that ignores the run's batches.
    pub(super) fn notes(&self, run: Option<&str>, spec: &RunSpec, chooses_batches: bool) -> Vec<Note> {
        let has = |name| self.0.get(run.unwrap_or_default()).is_some_and(|found| found.contains(name));
        let trains =
            chooses_batches && !spec.pipeline().is_evaluation() && !spec::external::computes_sums(spec);
        let mut keys = if trains { unreceived_keys(spec, has(IGNORES_LR)) } else { Vec::new() };
        keys.extend(has(IGNORES_OPTIONS).then_some(OPTIONS));
        let note = |code| {
            let severity = if code == Code::SameFit { Severity::Note } else { Severity::Warning };
            Note::new(code, severity, "").generalised()
        };
        CODES
            .into_iter()
            .filter(|code| has(code.name()))
            .map(note)
            .chain(unreceived_keys_note(&keys))
            .collect()
    }
}
