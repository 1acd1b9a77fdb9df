//! Non-uniform cohort sampling, based on each worker's example count and last loss. Both are persisted with
//! the run, so a restart samples the same cohort.

use super::{MachineSettings, UpdateStats};
use algorithms::cohort::sampler::{CohortCandidate, CohortSampler};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The statistics of a worker's last accepted update that samplers use.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct WorkerProfile {
    /// Number of training examples.
    pub examples: u64,
    /// Mean training loss.
    pub loss: Option<f64>,
}

/// The per-worker statistics that cohort samplers use.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct SamplerStatistics {
    /// The profiles of workers with accepted updates. Empty unless the sampler uses profiles.
    pub(super) profiles: BTreeMap<String, WorkerProfile>,
    /// Each worker's label distribution, if the driver knows it.
    pub(super) histograms: BTreeMap<String, Vec<f64>>,
}

impl SamplerStatistics {
    /// Samples the cohort of a round, with repeats if the sampler uses replacement. A worker without a
    /// profile gets the largest known example count.
    pub(super) fn sample_cohort(
        &self,
        eligible: &[&str],
        size: usize,
        round: u64,
        rules: &MachineSettings,
    ) -> Vec<String> {
        let sampler = rules.sampler.unwrap_or_default();
        let largest = self.profiles.values().map(|profile| profile.examples).max().unwrap_or(1);
        let candidate = |name| {
            let known = self.profiles.get(name);
            CohortCandidate {
                name,
                weight: known.map_or(largest, |known| known.examples.max(1)) as f64,
                loss: known.and_then(|known| known.loss),
                histogram: self.histograms.get(name).map_or(&[][..], Vec::as_slice),
            }
        };
        let candidates: Vec<CohortCandidate<'_>> = eligible.iter().copied().map(candidate).collect();
        let drawn = sampler.draw(rules.seed, round, &candidates, size);
        drawn.into_iter().map(str::to_owned).collect()
    }

    /// Updates a worker's profile from an accepted update, if the sampler uses profiles.
    pub(super) fn record_update(&mut self, worker: &str, stats: UpdateStats, sampler: Option<CohortSampler>) {
        if sampler.is_some_and(needs_profiles) {
            let profile = WorkerProfile { examples: stats.examples, loss: stats.train_loss };
            self.profiles.insert(worker.to_owned(), profile);
        }
    }
}

/// Returns whether a sampler uses worker profiles.
pub fn needs_profiles(sampler: CohortSampler) -> bool {
    matches!(sampler, CohortSampler::SizeWeighted {} | CohortSampler::PowerOfChoice { .. })
}
