//! The server's part of a round.

use crate::{Algorithm, RoundMetadata, Vectors, custom::RoundContext};

/// Applies the means of `round` to the server vectors, at a coordinator or at a peer. `seed` is that of the run.
pub fn server_step(
    algorithm: &dyn Algorithm,
    seed: u64,
    round: u64,
    server: &mut Vectors,
    means: &Vectors,
    metadata: &RoundMetadata,
) {
    let bound = algorithm.for_round(RoundContext::server(seed, round));
    bound.as_deref().unwrap_or(algorithm).apply(server, means, metadata);
}
