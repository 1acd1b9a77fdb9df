//! Deterministic random numbers for the network and faults. Each purpose has its own stream, derived from the
//! schedule's seed.

use crate::schedules::Millis;
use algorithms::seed;

/// A seeded stream of random numbers.
#[derive(Debug)]
pub(crate) struct SeededRng {
    key: u64,
    draws: u64,
}

impl SeededRng {
    pub(crate) fn new(seed: u64, purpose: &str) -> Self {
        Self { key: seed::derive(seed, purpose, &[]), draws: 0 }
    }

    /// Uniform in `[0, 1)`.
    pub(crate) fn unit(&mut self) -> f64 {
        self.draws += 1;
        seed::unit_interval(seed::mix(self.key ^ seed::mix(self.draws)))
    }

    /// Uniform in `[low, high)`.
    pub(crate) fn between(&mut self, low: Millis, high: Millis) -> Millis {
        low + (self.unit() * high.saturating_sub(low) as f64) as Millis
    }

    /// Samples the time until the next event of a Poisson process. Returns `None` if the rate is zero.
    pub(crate) fn wait(&mut self, per_minute: f64) -> Option<Millis> {
        (per_minute > 0.0).then(|| (-(1.0 - self.unit()).ln() / per_minute * 60_000.0) as Millis + 1)
    }
}
