//! The engine's error type.

/// An error from building or running a model.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The model does not match the data, or its settings are inconsistent.
    #[error("model {model}: {reason}")]
    Unfit {
        /// The model's kind, as in the run file.
        model: &'static str,
        /// What does not match, and what would be valid.
        reason: String,
    },
    /// A vector has the wrong length.
    #[error("{what}: {got} values where {expected} were expected")]
    Length {
        /// Name of the vector.
        what: &'static str,
        /// The actual length.
        got: usize,
        /// The expected length.
        expected: usize,
    },
    /// The batch holds no examples.
    #[error("the batch is empty; at least one example is needed")]
    EmptyBatch,
    /// The batch has the wrong kind of inputs for the model.
    #[error("the model takes {expected}, the batch holds {got}")]
    Inputs {
        /// Inputs that the model takes.
        expected: &'static str,
        /// Inputs that the batch holds.
        got: &'static str,
    },
    /// A label or character outside the known range.
    #[error("{what} {value} at position {position} of the batch; it must be below {limit}")]
    Range {
        /// The kind of value: a label or a character.
        what: &'static str,
        /// The offending value.
        value: u32,
        /// Position in the batch.
        position: usize,
        /// The exclusive upper bound.
        limit: usize,
    },
    /// A safetensors file is corrupt or belongs to a different model.
    #[error("weights file: {0}")]
    File(String),
    /// The clipping norm is not a positive, finite number.
    #[error("clipping norm {0}; it must be above 0 and finite")]
    Clip(f64),
    /// A query to a black-box model returned no scores.
    #[error(transparent)]
    Unanswered(#[from] super::QueryError),
    /// The GPU failed or cannot be used.
    #[error("GPU: {0}")]
    Device(String),
    /// An operation's operands are incompatible, which indicates a bug in a network.
    #[error("engine: {0}")]
    Kernel(String),
}
