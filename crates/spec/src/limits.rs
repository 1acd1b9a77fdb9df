//! Size limits for run files and models.

/// Maximum size of a run file, in bytes. It allows for a schema with thousands of columns.
pub const SPEC_BYTES: usize = 2 * 1024 * 1024;
/// Maximum length of a text sequence, in characters.
pub const SEQUENCE_MAX: usize = 65_536;
/// Maximum number of parameters in a model (64 GiB as f32).
pub const PARAMETERS_MAX: u64 = 1 << 34;

/// The next step after an update has exceeded the range of the fixed-point format.
pub const RANGE_ADVICE: &str =
    "scale the targets and inputs to about unit variance, or lower the learning rate";
