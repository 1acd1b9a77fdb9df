//! The parts of a plan that depend on the number of workers.

use super::{Aggregation, RunPlan, Target};
use algorithms::{
    cohort::{cohort_size, limit_cohort_size},
    combine::Combiner,
};

impl RunPlan {
    /// Returns the smallest number of workers that the run file calls for.
    pub fn fewest_workers(&self) -> usize {
        let cohort = &self.spec().cohort;
        let declared = cohort.size.unwrap_or(1).max(cohort.population.unwrap_or(1) as usize);
        self.spec().required_updates().max(cohort.min_workers).max(declared)
    }

    /// Returns the expected number of results in a round if `workers` are available.
    pub fn cohort_size(&self, workers: usize) -> usize {
        let spec = self.spec();
        match self.pipeline().aggregation() {
            Aggregation::Answers | Aggregation::Scores | Aggregation::Gossip => workers,
            // A worker trains each version of the model at most once.
            Aggregation::Buffered(buffer) => buffer.buffer_size().min(workers),
            _ => limit_cohort_size(self.requested_size(workers), spec.required_updates()).min(workers),
        }
    }

    fn requested_size(&self, workers: usize) -> usize {
        let spec = self.spec();
        cohort_size(workers, spec.secret_rate().or(spec.cohort.fraction), spec.cohort.size)
    }

    /// Returns a warning for each key that does not work as written with this many workers. Each starts with the key
    /// and a colon.
    pub fn cohort_warnings(&self, workers: usize) -> Vec<String> {
        self.cohort_warnings_by_key(workers)
            .into_iter()
            .map(|(key, problem)| format!("{key}: {problem}"))
            .collect()
    }

    /// Like [`Self::cohort_warnings`], with each key apart from its problem.
    pub fn cohort_warnings_by_key(&self, workers: usize) -> Vec<(&'static str, String)> {
        let (spec, size) = (self.spec(), self.cohort_size(workers));
        let mut warnings = Vec::new();
        if self.pipeline().is_gossip() {
            return warnings;
        }
        if spec.cohort.fraction.is_some() && size > self.requested_size(workers) {
            warnings.push((
                "cohort.fraction",
                format!(
                    "it selects too few of {workers} workers, so each round takes the {size} that it needs"
                ),
            ));
        }
        if let Some(cap) = spec.privacy.as_ref().and_then(privacy::PrivacySpec::participation) {
            let rounds = cap.most.get().saturating_mul(workers as u64).div_ceil(size.max(1) as u64);
            if rounds < spec.rounds && spec.cohort.fraction.is_none() {
                warnings.push((
                    "privacy.participation",
                    format!(
                        "{workers} workers reach their limit after {rounds} of the {} rounds; raise `most`, \
                     or lower `rounds` or `cohort.size`",
                        spec.rounds
                    ),
                ));
            }
        }
        let mut unused =
            |key, reason: String| warnings.push((key, format!("has no effect, because {reason}")));
        if matches!(spec.combiner, Some(Combiner::TrimmedMean { trim }) if trim > 0.0 && trim * (size as f64) < 1.0)
        {
            unused(
                "combiner.trim",
                format!("it trims less than one update of {size}, which leaves the plain mean"),
            );
        }
        for (key, fraction) in [
            ("attack.fraction", spec.attack.map(|attack| attack.fraction)),
            ("stragglers.fraction", spec.stragglers.map(|stragglers| stragglers.fraction)),
        ] {
            if fraction.is_some_and(|fraction| fraction > 0.0 && fraction * (workers as f64) < 0.5) {
                unused(key, format!("it rounds to none of the {workers} clients"));
            }
        }
        if self.target() == Target::Simulator && spec.cohort.min_workers > workers {
            unused(
                "cohort.min_workers",
                format!("the simulation has only {workers} clients and cannot wait for more"),
            );
        }
        warnings
    }
}
