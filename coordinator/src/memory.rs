//! Checks that a run fits in this process's memory limit. A round that does not fit would kill the process,
//! and with it all other runs, after every restart.

use crate::{Config, run::masked::words_per_integer};
use page::{process::memory_limit, table};
use proto::{secure::width_of, spec::RunSpec};

/// The number of 4-byte words per parameter in a round's sum, which uses 8-byte integers.
const SUM_WORDS: u64 = 2;

/// A model is too large for the memory of this process.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a round of a model with {parameters} parameters needs {} of memory, and this coordinator may use {}",
    table::bytes(*.needed),
    table::bytes(*.limit)
)]
pub(crate) struct ModelTooLarge {
    parameters: usize,
    needed: u64,
    limit: u64,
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
    let uploads =
        if is_streamed { config.uploads_in_memory(parameters as u64 * 4) } else { config.uploads_in_flight };
    check(parameters, update, uploads, memory_limit())
}

/// `update` is the number of 4-byte words per parameter in an update.
fn check(parameters: usize, update: usize, uploads: usize, limit: Option<u64>) -> Result<(), ModelTooLarge> {
    // With concurrent uploads, there is room for a second update, or for the model at the end of a round.
    let updates = 1 + u64::from(uploads > 1);
    let needed = parameters as u64 * 4 * (SUM_WORDS + update as u64 * updates);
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
