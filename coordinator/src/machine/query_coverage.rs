//! Decides whether the workers' query budgets cover the remaining rounds of a black-box run.
//!
//! The sum of the budgets is not enough to decide. Every sampled worker trains while it can, so a cohort that is larger
//! than `min_updates` uses up budgets that later rounds need. The rounds are therefore replayed with the run's sampler.

use super::{
    MachineSettings, masked_updates_needed,
    sampling::{SamplerStatistics, needs_profiles},
};
use algorithms::cohort::{self, sampler::CohortSampler};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

/// The largest product of rounds and workers that is replayed. Larger runs are decided by sums.
const REPLAY_LIMIT: u64 = 200_000;

/// Whether the budgets cover a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryCoverage {
    Sufficient,
    /// It depends on who is sampled, or on budgets that are not known exactly.
    Uncertain,
    /// The budgets cover only this many of the remaining rounds.
    Insufficient {
        rounds: u64,
    },
}

/// The remaining rounds of a run, and the workers that are sampled for them.
pub(crate) struct RemainingRounds<'a> {
    pub(crate) rules: &'a MachineSettings,
    pub(crate) first: u64,
    pub(crate) workers: &'a [String],
}

impl RemainingRounds<'_> {
    pub(crate) fn count(&self) -> u64 {
        self.rules.rounds.saturating_sub(self.first)
    }

    /// Returns the fewest updates per worker that cover the run if all workers can afford equally many.
    pub(crate) fn equal_share(&self) -> u64 {
        let (mut low, mut high) = (1, self.count().max(1));
        while low < high {
            let middle = u64::midpoint(low, high);
            if self.expected_rounds(&vec![middle; self.workers.len()]) >= self.count() {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        low
    }

    /// Decides from the number of updates that each worker can afford, in the order of `workers`.
    pub(crate) fn coverage(&self, updates: &[RangeInclusive<u64>]) -> QueryCoverage {
        let (least, most): (Vec<u64>, Vec<u64>) =
            updates.iter().map(|range| (*range.start(), *range.end())).unzip();
        if least.iter().all(|updates| *updates >= self.count()) {
            return QueryCoverage::Sufficient;
        }
        let rounds =
            if self.is_predictable() { self.expected_rounds(&most) } else { self.most_rounds(&most) };
        if rounds < self.count() {
            QueryCoverage::Insufficient { rounds }
        } else if self.is_assured(least) {
            QueryCoverage::Sufficient
        } else {
            QueryCoverage::Uncertain
        }
    }

    /// Returns whether budgets of at least `updates` cover the run, whoever is sampled.
    fn is_assured(&self, mut updates: Vec<u64>) -> bool {
        if self.is_predictable() || !self.has_substitutes() {
            return self.expected_rounds(&updates) >= self.count();
        }
        let needed = self.updates_per_round().max(1);
        let trained = if self.rules.asynchronous.is_some() { needed } else { self.cohort_size() };
        updates.sort_unstable_by(|a, b| b.cmp(a));
        // A round falls short only when all but `needed - 1` workers have used up their budgets.
        let others = updates.get(needed - 1..).unwrap_or_default();
        others.first().is_some_and(|updates| *updates >= self.count())
            || others.iter().sum::<u64>() >= self.count().saturating_mul(trained as u64)
    }

    fn has_substitutes(&self) -> bool {
        !self.rules.secure && self.rules.rate.is_none()
    }

    fn cohort_size(&self) -> usize {
        let (rules, workers) = (self.rules, self.workers.len());
        let size = cohort::cohort_size(workers, rules.rate.or(rules.fraction), rules.size);
        cohort::limit_cohort_size(size, rules.min_updates).min(workers)
    }

    fn updates_per_round(&self) -> usize {
        match self.rules.asynchronous {
            Some(asynchronous) => asynchronous.buffer_size(),
            None if self.rules.secure => masked_updates_needed(self.cohort_size(), self.rules),
            None => self.rules.min_updates,
        }
    }

    fn can_replay(&self) -> bool {
        self.count().saturating_mul(self.workers.len() as u64) <= REPLAY_LIMIT
            && self.rules.asynchronous.is_none()
            && self.rules.rate.is_none()
    }

    fn samples_everyone(&self) -> bool {
        let rules = self.rules;
        !matches!(rules.sampler, Some(CohortSampler::WithReplacement {} | CohortSampler::Poisson { .. }))
            && rules.asynchronous.is_none()
            && rules.rate.is_none()
            && self.cohort_size() == self.workers.len()
    }

    /// Returns whether [`Self::expected_rounds`] is exact if no worker fails.
    fn is_predictable(&self) -> bool {
        let rules = self.rules;
        // A masked round with too few updates is void, and the next cohort may do better.
        let follows_seed = self.can_replay() && !rules.secure && !rules.sampler.is_some_and(needs_profiles);
        rules.cap.is_none() && (self.samples_everyone() || follows_seed)
    }

    /// Returns the rounds that the budgets cover with the best possible choice of cohorts.
    fn most_rounds(&self, updates: &[u64]) -> u64 {
        let total = updates.iter().fold(0, |sum: u64, updates| sum.saturating_add(*updates));
        if self.rules.rate.is_some() {
            // A round with a secret cohort closes without any update.
            return if total > 0 { self.count() } else { 0 };
        }
        self.rounds_from_sum(updates, self.updates_per_round())
    }

    /// Returns the most rounds with `per_round` updates each. A worker takes part in a round only once.
    fn rounds_from_sum(&self, updates: &[u64], per_round: usize) -> u64 {
        let per_round = per_round.clamp(1, updates.len().max(1)) as u64;
        let (mut low, mut high) = (0, self.count());
        while low < high {
            let rounds = u64::midpoint(low, high) + 1;
            let total: u64 = updates.iter().map(|updates| rounds.min(*updates)).sum();
            if total >= rounds * per_round {
                low = rounds;
            } else {
                high = rounds - 1;
            }
        }
        low
    }

    /// Returns the rounds that the budgets cover with the run's way of sampling.
    fn expected_rounds(&self, updates: &[u64]) -> u64 {
        let needed = self.updates_per_round().max(1);
        let mut sorted = updates.to_vec();
        sorted.sort_unstable_by(|a, b| b.cmp(a));
        let covered_by_largest = sorted.get(needed - 1).copied().unwrap_or(0).min(self.count());
        if self.samples_everyone() || (self.has_substitutes() && covered_by_largest == self.count()) {
            covered_by_largest
        } else if self.can_replay() {
            self.replay(updates)
        } else if self.rules.asynchronous.is_some() {
            self.rounds_from_sum(updates, needed)
        } else {
            self.rounds_from_sum(updates, self.cohort_size())
        }
    }

    /// Samples cohorts and substitutes as the state machine does, until a round has too few updates.
    fn replay(&self, updates: &[u64]) -> u64 {
        let (rules, needed) = (self.rules, self.updates_per_round());
        let names: Vec<&str> = self.workers.iter().map(String::as_str).collect();
        let mut left: BTreeMap<&str, u64> = names.iter().copied().zip(updates.iter().copied()).collect();
        let mut train = |worker: &str| {
            let left = left.get_mut(worker).filter(|left| **left > 0);
            left.map(|left| *left -= 1).is_some()
        };
        let statistics = SamplerStatistics::default();
        let completes = |round: &u64| {
            let sampled = statistics.sample_cohort(&names, self.cohort_size(), *round, rules);
            let mut asked: BTreeSet<String> = sampled.into_iter().collect();
            let mut received = asked.iter().filter(|worker| train(worker)).count();
            let mut attempt = 0;
            while received < needed && self.has_substitutes() && asked.len() < names.len() {
                attempt += 1;
                let idle: Vec<&str> = names.iter().copied().filter(|name| !asked.contains(*name)).collect();
                for worker in cohort::sample(rules.seed, *round, attempt, &idle, needed - received) {
                    received += usize::from(train(worker));
                    asked.insert(worker.to_owned());
                }
            }
            received >= needed
        };
        (self.first..rules.rounds).take_while(completes).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Action, Event, RestoredState, RoundMachine, RunOutcome, UpdateStats},
        QueryCoverage::{Insufficient, Sufficient, Uncertain},
        *,
    };
    use proto::{digest::Digest, v1::DeclineReason};
    use spec::RunSpec;
    use std::collections::VecDeque;

    const POISSON: &str = "{ sampler = { kind = 'poisson', probability = 0.4 } }";

    fn settings(keys: &str) -> MachineSettings {
        let text = format!(
            "name = 'r'\nrounds = 12\nmodel.kind = 'linear'\ndata.name = 'd'\nevaluation.federated = false\n{keys}"
        );
        // Only a private run can ask for Poisson sampling, but the state machine needs nothing else from it.
        let mut spec = RunSpec::from_toml(&text.replace(POISSON, "{}")).unwrap();
        if text.contains(POISSON) {
            spec.cohort.sampler = Some(CohortSampler::Poisson { probability: 0.4 });
        }
        MachineSettings::from(&spec)
    }

    fn names(count: usize) -> Vec<String> {
        (0..count).map(|index| format!("w{index}")).collect()
    }

    fn coverage(keys: &str, first: u64, updates: &[u64]) -> QueryCoverage {
        let ranges: Vec<_> = updates.iter().map(|updates| *updates..=*updates).collect();
        RemainingRounds { rules: &settings(keys), first, workers: &names(updates.len()) }.coverage(&ranges)
    }

    /// Runs the state machine with workers that decline once their updates are used up.
    fn outcome_of_machine(keys: &str, updates: &[u64]) -> QueryCoverage {
        let mut left: BTreeMap<String, u64> =
            names(updates.len()).into_iter().zip(updates.to_vec()).collect();
        let mut machine = RoundMachine::new(settings(keys), RestoredState::default());
        machine.hold_start();
        let mut events = VecDeque::from([Event::Start]);
        events.extend(left.keys().map(|worker| Event::Joined { worker: worker.clone() }));
        events.push_back(Event::Gathered);
        while let Some(event) = events.pop_front() {
            for action in machine.handle(event, 0) {
                match action {
                    Action::Assign { worker, round, .. } if left[&worker] == 0 => {
                        let (reason, detail) = (DeclineReason::Data, String::new());
                        events.push_back(Event::Declined {
                            worker,
                            round,
                            reason,
                            detail,
                            cause: causes::Code::DataUnusable.into(),
                        });
                    }
                    Action::Assign { worker, round, .. } => {
                        *left.get_mut(&worker).unwrap() -= 1;
                        let facts = UpdateStats { examples: 1, train_loss: None, seconds: 0.0 };
                        events.push_back(Event::Update { worker, round, facts });
                    }
                    Action::Commit { round, .. } => {
                        events.push_back(Event::Committed { round, digest: Digest([1; 32]) });
                    }
                    Action::End(RunOutcome::Finished) => return Sufficient,
                    _ => {}
                }
            }
        }
        Insufficient { rounds: machine.round() }
    }

    #[test]
    fn the_prediction_matches_the_state_machine() {
        let cohorts = [
            "{}",
            "{ size = 1 }",
            "{ size = 2 }",
            "{ size = 9 }",
            "{ fraction = 0.5 }",
            "{ size = 3, min_updates = 2 }",
            "{ min_updates = 3 }",
            "{ size = 2, sampler = { kind = 'with-replacement' } }",
            "{ size = 4, sampler = { kind = 'size-weighted' } }",
            "{ size = 4, sampler = { kind = 'power-of-choice', candidates = 4 } }",
            POISSON,
        ];
        for cohort in cohorts {
            for seed in 0..40 {
                let keys = format!("seed = {seed}\ncohort = {cohort}");
                let updates =
                    [0, 1, 2, 3].map(|worker| algorithms::seed::derive(seed, "budget", &[worker]) % 13);
                assert_eq!(
                    coverage(&keys, 0, &updates),
                    outcome_of_machine(&keys, &updates),
                    "{keys} {updates:?}"
                );
            }
        }
    }

    #[test]
    fn workers_that_take_turns_add_up_their_budgets() {
        assert_eq!(coverage("cohort.size = 1", 0, &[1, 3, 8]), Sufficient);
        assert_eq!(coverage("cohort.size = 1", 0, &[1, 3, 7]), Insufficient { rounds: 11 });
        assert_eq!(coverage("cohort.size = 1", 1, &[1, 3, 7]), Sufficient);
        assert_eq!(coverage("cohort.size = 3", 0, &[1, 3, 8]), Insufficient { rounds: 8 });
    }

    #[test]
    fn an_unpredictable_run_is_refused_only_if_no_choice_of_cohorts_covers_it() {
        let by_loss = "cohort = { size = 2, sampler = { kind = 'power-of-choice', candidates = 3 } }";
        let buffered = "async = { kind = 'fedbuff', buffer_size = 2 }";
        assert_eq!(coverage(by_loss, 0, &[3, 4, 4]), Insufficient { rounds: 11 });
        assert_eq!(coverage(by_loss, 0, &[4, 4, 4]), Uncertain);
        assert_eq!(coverage(buffered, 0, &[8, 8, 7]), Insufficient { rounds: 11 });
        assert_eq!(coverage(buffered, 0, &[8, 8, 8]), Uncertain);
        assert_eq!(coverage(buffered, 0, &[12, 12, 0]), Sufficient);
        assert_eq!(coverage("cohort.min_workers = 3\n[secure]", 0, &[12, 12, 5]), Insufficient { rounds: 5 });
    }

    #[test]
    fn hidden_budgets_are_decided_if_all_are_on_one_side_of_the_share() {
        let rounds = RemainingRounds { rules: &settings("cohort.size = 1"), first: 0, workers: &names(3) };
        assert_eq!(rounds.equal_share(), 4);
        assert_eq!(rounds.coverage(&[4..=11, 4..=11, 4..=11]), Sufficient);
        assert_eq!(rounds.coverage(&[0..=3, 0..=3, 0..=3]), Insufficient { rounds: 9 });
        assert_eq!(rounds.coverage(&[0..=3, 4..=11, 4..=11]), Uncertain);
    }
}
