//! Combiners that see all updates of a round at once: the spool's folder, and the aggregates that they start from.

use algorithms::{Vectors, combine::Combiner};
use std::sync::Arc;

/// Folder under the data directory that holds the updates of open rounds.
pub(super) const FOLDER: &str = "spool";
/// Beginning of the names that aggregates have among the run's vectors.
const CENTRE: &str = "combined.";

/// The name under which the last aggregate of a fold is kept, for combiners that start from it.
pub fn centre_name(fold: &str) -> String {
    [CENTRE, fold].concat()
}

/// Keeps the aggregates of a round among the server's vectors, if the combiner starts from them.
pub fn keep_centres(combiner: Option<Combiner>, server: &mut Vectors, means: &Vectors) {
    if let Some(Combiner::CentredClipping { .. }) = combiner {
        server.extend(means.iter().map(|(name, mean)| (centre_name(name), Arc::clone(mean))));
    }
}
