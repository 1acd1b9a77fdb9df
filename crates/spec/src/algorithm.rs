//! `[algorithm]`: a name of the registry, and keys that the rule itself checks.

use super::{RunSpec, SpecError, check::require};
use crate::nearest;
use algorithms::{Algorithm, own};
use serde::{Deserialize, Serialize};

/// The algorithm's name; its own keys follow and are checked by the algorithm itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AlgorithmSpec {
    /// Name of a rule in `crates/algorithms/src/rules/`.
    pub kind: String,
    /// The rule's own keys.
    #[serde(flatten)]
    pub params: serde_json::Map<String, serde_json::Value>,
}

impl AlgorithmSpec {
    /// Whether somebody has written the rule for this run.
    pub fn is_own(&self) -> bool {
        self.kind == own::NAME
    }

    /// Name for people: a rule that somebody has written for this run goes by that of its class.
    pub fn label(&self) -> String {
        let name = self.program().map(|program| program.name);
        let name = name.or_else(|| Some(self.peer_program()?.name));
        name.unwrap_or_else(|| self.kind.clone())
    }

    /// The formulas of a rule that somebody has written for this run; `None`: it is one of the program's.
    pub fn program(&self) -> Option<own::Program> {
        if self.is_own() { own::program(&self.params).ok() } else { None }
    }

    /// Formulas of a rule for peers that somebody wrote for the run.
    pub fn peer_program(&self) -> Option<own::PeerProgram> {
        if self.is_own() { own::peer_program(&self.params).ok() } else { None }
    }

    /// Builds the algorithm, or says which key is wrong.
    pub fn make(&self) -> Result<Box<dyn Algorithm>, SpecError> {
        algorithms::make(&self.kind, &self.params).map_err(|error| {
            let known = algorithms::rules::RULES.iter().map(|rule| rule.name).chain([own::NAME]);
            let text = nearest::explain(&error.to_string());
            match (error, nearest::nearest(&self.kind, known)) {
                (algorithms::ParamError::Unknown { .. }, Some(near)) => {
                    SpecError::new("algorithm.kind", format!("{text} (did you mean `{near}`?)"))
                }
                _ => SpecError::new("algorithm", text),
            }
        })
    }
}

/// Refuses what a rule that somebody has written for this run does not go with.
pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(program) = spec.algorithm.program() else { return Ok(()) };
    let name = &program.name;
    require(!program.is_beside() || spec.asynchronous.is_none(), "async", || {
        format!("not with `{name}`: a process computes its server step, once a round")
    })?;
    let shown = program.shown().next().filter(|_| spec.external().is_none());
    require(shown.is_none(), "model.kind", || {
        format!(
            "`{name}` shows weights to the model's loss, and those of built-in models look at none; expected \
             \"external\""
        )
    })
}

impl Default for AlgorithmSpec {
    fn default() -> Self {
        Self { kind: "fedavg".into(), params: serde_json::Map::new() }
    }
}
