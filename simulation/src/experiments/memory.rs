//! Refuses a built-in model that this process cannot even hold and evaluate, because a failed allocation aborts it.

use causes::CommandError;
use data::DataInfo;
use engine::{ModelFootprint, WorkloadShape};
use page::table::bytes;
use platform::system::memory_limit;
use spec::ModelSpec;

/// The most examples that are evaluated at once.
const EVALUATION_BATCH: usize = 128;

/// Checks that a model can be built and evaluated on `examples` examples within the memory limit.
///
/// # Errors
/// The message gives the required memory and the limit.
pub fn check_model(
    model: &ModelSpec,
    info: &DataInfo,
    examples: usize,
    threads: usize,
) -> Result<(), CommandError> {
    let footprint = ModelFootprint::new(model, info);
    let passes = WorkloadShape {
        batch: 0.0,
        evaluation_batch: examples.min(EVALUATION_BATCH) as f64,
        threads,
        is_clipped: false,
        has_varying_batches: false,
    };
    let needed = (4.0 * footprint.working_scalars(passes).max(footprint.parameters)) as u64;
    match memory_limit() {
        Some(limit) if needed > limit => Err(CommandError::usage(format!(
            "a model with {} parameters needs about {} of memory, and this process may use {}; use a smaller model, or \
             raise the memory limit",
            footprint.parameters,
            bytes(needed),
            bytes(limit)
        ))),
        _ => Ok(()),
    }
}
