//! Support for robust combiners: the spool directory, and the previous aggregate from which centred clipping
//! starts.

use algorithms::{Vectors, combine::Combiner};
use std::sync::Arc;

/// The subdirectory of the data directory that holds the updates of open rounds.
pub(crate) const SPOOL_DIR: &str = "spool";
/// The name prefix of stored aggregates among a run's server vectors.
const CENTRE: &str = "combined.";

/// Returns the server vector name under which the previous aggregate of `fold` is stored.
pub fn centre_name(fold: &str) -> String {
    [CENTRE, fold].concat()
}

/// Stores a round's aggregates among the server vectors, if the combiner starts from them in the next round.
pub fn keep_centres(combiner: Option<Combiner>, server: &mut Vectors, means: &Vectors) {
    if let Some(Combiner::CentredClipping { .. }) = combiner {
        server.extend(means.iter().map(|(name, mean)| (centre_name(name), Arc::clone(mean))));
    }
}
