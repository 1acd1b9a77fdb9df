//! Checks that a run fits in this process's memory limit. A round that does not fit would kill the process,
//! and with it all other runs, after every restart.

use crate::{
    Config, HostedModel,
    run::{RunContext, masked::words_per_integer},
};
use page::{process::memory_limit, table};
use proto::{secure::width_of, spec::RunSpec, v1::ErrorCode};

/// The number of 4-byte words per parameter in a round's sum, which uses 8-byte integers.
const SUM_WORDS: u64 = 2;

/// A model that fits in memory this many times is an unlikely cause of a crash.
const HARMLESS_COPIES: u64 = 32;

/// A model is too large for the memory of this process.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a round of a model with {parameters} parameters needs {} of memory, and this coordinator may use {}; use a \
     smaller model, or raise the memory limit",
    table::bytes(*.needed),
    table::bytes(*.limit)
)]
pub(crate) struct ModelTooLarge {
    parameters: usize,
    needed: u64,
    limit: u64,
}

impl From<ModelTooLarge> for tonic::Status {
    fn from(error: ModelTooLarge) -> Self {
        ErrorCode::Limit.status(error.to_string())
    }
}

/// Builds a run's model, if it fits in memory.
pub(crate) fn open_model(parts: &RunContext, spec: &RunSpec) -> Result<HostedModel, String> {
    check_hosted_model(parts, spec).map_err(|error| error.to_string())?;
    let model = parts.host.open(spec).map_err(|error| error.to_string())?;
    // Not every host can count the parameters in advance.
    check_new_model(model.initial.len(), spec, &parts.config).map_err(|error| error.to_string())?;
    Ok(model)
}

/// Rejects the model that the host would build for a run, without building it.
pub(crate) fn check_hosted_model(parts: &RunContext, spec: &RunSpec) -> Result<(), ModelTooLarge> {
    check_new_model(parts.host.count_parameters(spec).unwrap_or(0), spec, &parts.config)
}

/// Like [`check_memory`], and also counts the algorithm's server vectors, which a new run allocates together.
pub(crate) fn check_new_model(
    parameters: usize,
    spec: &RunSpec,
    config: &Config,
) -> Result<(), ModelTooLarge> {
    check_memory(parameters, spec, config)?;
    let Ok(algorithm) = spec.make_algorithm() else { return Ok(()) };
    let lengths = algorithm.server_vectors().iter().map(|name| algorithm.length_of(name, parameters) as u64);
    // Beside the model, one model size is left for the rest of the process.
    check_words(
        parameters,
        lengths.chain([parameters as u64; 2]).fold(0, u64::saturating_add),
        memory_limit(),
    )
}

/// Rejects a vector that is too large for any run, before it is received.
pub(crate) fn check_vector(length: usize) -> Result<(), ModelTooLarge> {
    check(length, 1, 1, memory_limit())
}

/// Returns whether a model is large enough to be a plausible cause of a crash.
pub(crate) fn is_large(parameters: usize) -> bool {
    check_words(parameters, (parameters as u64).saturating_mul(HARMLESS_COPIES), memory_limit()).is_err()
}

/// Rejects a model whose rounds do not fit in memory.
///
/// # Errors
/// The error gives the required memory and the limit.
pub(crate) fn check_memory(parameters: usize, spec: &RunSpec, config: &Config) -> Result<(), ModelTooLarge> {
    let update = spec.secure.map_or(1, |_| words_per_integer(width_of(spec)));
    // A streamed run needs room for only one model beside its sum, to evaluate it or to receive an update.
    let is_streamed = spec.pipeline().allows_relay_sums()
        && spec.make_algorithm().is_ok_and(|algorithm| algorithm.is_elementwise());
    let uploads = if is_streamed {
        config.uploads_in_memory((parameters as u64).saturating_mul(4))
    } else {
        config.uploads_in_flight
    };
    check(parameters, update, uploads, memory_limit())
}

/// `update` is the number of 4-byte words per parameter in an update.
fn check(parameters: usize, update: usize, uploads: usize, limit: Option<u64>) -> Result<(), ModelTooLarge> {
    // With concurrent uploads, there is room for a second update, or for the model at the end of a round.
    let updates = 1 + u64::from(uploads > 1);
    check_words(parameters, (parameters as u64).saturating_mul(SUM_WORDS + update as u64 * updates), limit)
}

fn check_words(parameters: usize, words: u64, limit: Option<u64>) -> Result<(), ModelTooLarge> {
    let needed = words.saturating_mul(4);
    match limit {
        Some(limit) if needed > limit => Err(ModelTooLarge { parameters, needed, limit }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_does_not_fit_is_refused_with_both_sizes() {
        check(25_000_000, 1, 2, Some(400_000_000)).unwrap();
        check(25_000_000, 1, 2, None).unwrap();
        check(25_000_000, 1, 1, Some(300_000_000)).unwrap();
        let refused = check(25_000_000, 1, 2, Some(300_000_000)).unwrap_err().to_string();
        assert!(refused.contains("400.0 MB") && refused.contains("300.0 MB"), "{refused}");
    }

    #[test]
    fn masked_updates_need_more_room() {
        check(25_000_000, 2, 2, Some(600_000_000)).unwrap();
        let refused = check(25_000_000, 2, 2, Some(500_000_000)).unwrap_err().to_string();
        assert!(refused.contains("600.0 MB"), "{refused}");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn this_process_has_a_limit() {
        assert!(memory_limit().is_some_and(|limit| limit > 1 << 20));
    }
}
