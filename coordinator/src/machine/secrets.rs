//! The per-round secrets of a private run.
//!
//! When the cohort is sampled in secret, there are no substitutes, and a round closes with however many
//! updates arrived, even none. An abandoned round reopens with the same secret. A worker that has reached its
//! participation limit is not assigned again.

use super::secret::RoundSecret;
use serde::{Deserialize, Serialize};

/// The secrets that seed a round's noise and cohort sampling.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct RoundSecrets {
    /// The secret of the open or abandoned round. It is erased when the round is committed.
    pub(super) secret: Option<RoundSecret>,
    /// The secret for the next round, generated in advance.
    pub(super) fresh: Option<RoundSecret>,
}

impl RoundSecrets {
    /// Returns the secret for the next round to open: that of an abandoned round, or else the fresh one.
    pub(super) fn next(&self) -> Option<&RoundSecret> {
        self.secret.as_ref().or(self.fresh.as_ref())
    }

    /// Assigns the next secret to the round that is opening.
    pub(super) fn use_next(&mut self) {
        if self.secret.is_none() {
            self.secret = self.fresh.take();
        }
    }
}
