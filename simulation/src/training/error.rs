//! The error type of the simulator.

use coordinator::LocalAggregatorError;
use spec::SpecError;
use std::path::PathBuf;

/// Reason why a simulation cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum SimulationError {
    /// The run file does not match the clients or data.
    #[error("{0}")]
    Setup(String),
    /// A key of the run file cannot be simulated.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// A file cannot be read or written.
    #[error("{}: {detail}", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Description of the failure.
        detail: String,
    },
    /// The store failed.
    #[error("{0}")]
    Store(#[from] coordinator::StoreError),
    /// The simulation was stopped on request and can be resumed.
    #[error("stopped after {rounds} rounds; run the same command to resume")]
    Stopped {
        /// Number of committed rounds.
        rounds: u64,
    },
    /// The run failed before completing its rounds.
    #[error("the run failed: {0}")]
    Failed(String),
}

impl SimulationError {
    pub(crate) fn key(key: &str, detail: impl Into<String>) -> Self {
        Self::Spec(SpecError::new(key, detail))
    }

    pub(crate) fn file(path: impl Into<PathBuf>, error: impl std::fmt::Display) -> Self {
        Self::File { path: path.into(), detail: error.to_string() }
    }
}

impl From<coordinator::private::AggregationError> for SimulationError {
    fn from(error: coordinator::private::AggregationError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<SimulationError> for causes::CommandError {
    fn from(error: SimulationError) -> Self {
        use causes::FailureCode;
        let code = match error {
            SimulationError::Spec(error) => return error.into(),
            SimulationError::Setup(_) => FailureCode::Usage,
            SimulationError::File { .. } | SimulationError::Store(_) => FailureCode::Create,
            SimulationError::Failed(_) => FailureCode::Failed,
            SimulationError::Stopped { .. } => FailureCode::Unfinished,
        };
        Self::new(code, error)
    }
}

impl From<LocalAggregatorError> for SimulationError {
    fn from(error: LocalAggregatorError) -> Self {
        match error {
            LocalAggregatorError::Spool(folder, error) => Self::file(folder, error),
            other => Self::Failed(other.to_string()),
        }
    }
}
