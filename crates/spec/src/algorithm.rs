//! The `[algorithm]` section: the name of a registered algorithm and its hyperparameters.

use super::{RunSpec, SpecError, check::require};
use crate::nearest;
use algorithms::{Algorithm, custom};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The training algorithm. Every key other than `kind` is a hyperparameter of the chosen algorithm.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AlgorithmSpec {
    /// Name of the algorithm, such as `fedavg`, `fedprox` or `scaffold`. Without this section, the run uses
    /// `fedavg`.
    pub kind: String,
    /// Hyperparameters of the chosen algorithm.
    #[serde(flatten)]
    #[schemars(skip)]
    pub params: serde_json::Map<String, serde_json::Value>,
}

impl AlgorithmSpec {
    /// Returns whether the run file could leave the section out.
    pub(crate) fn is_default(&self) -> bool {
        self.kind == Self::default().kind && self.params.is_empty()
    }

    /// Returns whether this is a custom (user-defined) algorithm.
    pub fn is_custom(&self) -> bool {
        self.kind == custom::NAME
    }

    /// Returns whether this is the built-in algorithm `kind`, or wraps it as its `base`.
    pub fn uses(&self, kind: &str) -> bool {
        self.kind == kind || self.params.get("base").is_some_and(|base| base == kind)
    }

    /// Returns the display name: the class name of a custom algorithm, or `kind` for a built-in one.
    pub fn label(&self) -> String {
        let name = self.program().map(|program| program.name);
        let name = name.or_else(|| Some(self.peer_program()?.name));
        name.unwrap_or_else(|| self.kind.clone())
    }

    /// Returns the formulas of a custom federated algorithm, or `None` for a built-in algorithm.
    pub fn program(&self) -> Option<custom::AlgorithmProgram> {
        if self.is_custom() { custom::program(&self.params).ok() } else { None }
    }

    /// Returns the formulas of a custom decentralised algorithm, or `None` for a built-in algorithm.
    pub fn peer_program(&self) -> Option<custom::PeerProgram> {
        if self.is_custom() { custom::peer_program(&self.params).ok() } else { None }
    }

    /// Builds the algorithm. The error names the invalid key.
    pub fn make(&self) -> Result<Box<dyn Algorithm>, SpecError> {
        algorithms::make(&self.kind, &self.params).map_err(|error| {
            let known = algorithms::rules::RULES.iter().map(|rule| rule.name).chain([custom::NAME]);
            let near = crate::aliases::RUN_FILE.nearest(&self.kind, &known.collect::<Vec<_>>());
            let text = nearest::explain(&error.to_string());
            match (error, near) {
                (algorithms::ParamError::Unknown { .. }, Some(near)) => {
                    SpecError::new("algorithm.kind", format!("{text} (did you mean `{near}`?)"))
                }
                _ => SpecError::new("algorithm", text),
            }
        })
    }
}

/// Rejects settings that are incompatible with the run's custom algorithm.
pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(program) = spec.algorithm.program() else { return Ok(()) };
    let name = &program.name;
    let shown = program.shown().next().filter(|_| spec.external().is_none());
    require(shown.is_none(), "model.kind", || {
        format!(
            "`{name}` passes extra weights to the model's loss function, which built-in models do not \
             support; expected \"custom\""
        )
    })
}

impl Default for AlgorithmSpec {
    fn default() -> Self {
        Self { kind: "fedavg".into(), params: serde_json::Map::new() }
    }
}
