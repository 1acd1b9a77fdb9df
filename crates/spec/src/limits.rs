//! How large a run file and a model may be.

/// Largest run file; one with a schema of thousands of columns is long.
pub const SPEC_BYTES: usize = 2 * 1024 * 1024;
/// Most characters in a window of a text.
pub const SEQUENCE_MAX: usize = 65_536;
/// Largest model that a run may name, in scalars (64 GiB as f32).
pub const PARAMETERS_MAX: u64 = 1 << 34;
