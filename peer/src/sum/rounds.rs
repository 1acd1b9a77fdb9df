//! The arithmetic of a round between peers, which is a coordinator's: validation, fixed-point sums and the server step.
//!
//! Integer addition is associative, so the means have a coordinator's bits on any tree. An update that exceeds the
//! fixed-point range is passed on as it is. The root compares it with the others, and adds it in floating point.

use super::progress::{Absence, Progress, RoundReport};
use crate::final_model::{PooledMetrics, SiteScores};
use algorithms::{
    Algorithm, MODEL, RoundMetadata, Vector, Vectors,
    fold::{Accumulator, ELEMENT_MAX, Fold, UPLOADS_MAX, UploadMetadata, accumulators_of},
    model_buffers::BUFFERS,
    server_step, squares_and_largest,
    update_range::{
        EXAMPLES_MAX, VALUE_MAX, fits_fixed_point, largest_factor, outlier_reason, typical_magnitude,
    },
};
use gossip::sum::{Names, Rounds};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use spec::{RunSpec, noised_totals::NoisedTotals};
use std::{collections::BTreeMap, sync::Arc};

/// The name under which the state keeps the best round's weights and buffers.
const BEST: &str = "$best";

/// Everything from which a run continues. A member that joins or returns copies it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct RunState {
    pub(super) progress: Arc<Progress>,
    /// The algorithm's server vectors, and the best model.
    #[serde(skip)]
    pub(super) vectors: Vectors,
}

impl RunState {
    /// Returns the weights, followed by any buffers.
    pub(super) fn model(&self) -> Vector {
        match self.vectors.get(BUFFERS) {
            Some(buffers) => Arc::new([self.vectors[MODEL].as_slice(), buffers.as_slice()].concat()),
            None => Arc::clone(&self.vectors[MODEL]),
        }
    }

    /// Returns the best round's model if the run selects one, and otherwise the last.
    pub(super) fn delivered_model(&self) -> Vector {
        self.vectors.get(BEST).cloned().unwrap_or_else(|| self.model())
    }
}

/// What accompanies an update.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct UpdateFacts {
    pub(super) examples: u64,
    pub(super) steps: u32,
    pub(super) train_loss: Option<f64>,
    /// The largest element after scaling. The member that adds the update measures it.
    pub(super) magnitude: f64,
}

/// The contributions of a subtree.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) updates: BTreeMap<String, Result<UpdateFacts, Absence>>,
    pub(super) scores: BTreeMap<String, SiteScores>,
    /// The concatenated vectors of each update that is not in `sums`.
    #[serde(skip)]
    pub(super) separate: Vectors,
    /// One sum for each of the algorithm's means, or none.
    #[serde(skip)]
    pub(super) sums: Arc<Vec<Vec<i64>>>,
}

/// The result of a step.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Total {
    pub(super) report: Arc<RoundReport>,
    /// Empty if the step does not change the model.
    #[serde(skip)]
    pub(super) means: Vectors,
}

/// The settings of a run's arithmetic.
#[derive(Debug, Clone)]
pub(super) struct SumRounds {
    /// The run file, with its schema and its model's buffers.
    pub(super) spec: Arc<RunSpec>,
    pub(super) algorithm: Arc<dyn Algorithm>,
    /// The names and lengths of an update's vectors.
    upload: Vec<(&'static str, usize)>,
    folds: Vec<Fold>,
    /// The lengths of the server vectors at the start.
    lengths: BTreeMap<String, usize>,
    noised: Option<NoisedTotals>,
}

impl SumRounds {
    pub(super) fn new(
        spec: Arc<RunSpec>,
        algorithm: Arc<dyn Algorithm>,
        server: &Vectors,
        noised: Option<NoisedTotals>,
    ) -> Self {
        let (upload, folds) = (algorithm.upload(server[MODEL].len()), spec.folds(algorithm.as_ref()));
        let lengths = server.iter().map(|(name, vector)| (name.clone(), vector.len())).collect();
        Self { spec, algorithm, upload, folds, lengths, noised }
    }

    /// Returns the number of values in an update.
    pub(super) fn update_length(&self) -> usize {
        self.upload.iter().map(|(_, length)| length).sum()
    }

    /// Returns a bound on the bytes of the vectors in any payload of a view with this many members.
    pub(super) fn vector_bytes_max(&self, members: usize) -> usize {
        4 * (members + 2 * self.folds.len()) * self.update_length()
            + 12 * self.lengths.values().sum::<usize>()
    }

    fn vectors<'a>(&'a self, mut update: &'a [f32]) -> impl Iterator<Item = (&'static str, &'a [f32])> {
        self.upload.iter().map(move |(name, length)| (*name, update.split_off(..*length).unwrap_or_default()))
    }

    fn source<'a>(&'a self, update: &'a [f32], fold: &Fold) -> &'a [f32] {
        self.vectors(update).find(|(name, _)| *name == fold.from).map_or_default(|(_, vector)| vector)
    }

    fn fold_lengths(&self) -> impl Iterator<Item = (&Fold, usize)> {
        let length =
            |fold: &Fold| self.upload.iter().find(|(name, _)| *name == fold.from).map_or(0, |it| it.1);
        self.folds.iter().map(move |fold| (fold, length(fold)))
    }

    fn metadata(&self, round: u64, facts: &UpdateFacts) -> UploadMetadata {
        let UpdateFacts { examples, steps, .. } = *facts;
        self.spec.aggregation_metadata(UploadMetadata { examples, steps, lr: self.spec.lr(round) })
    }

    /// Returns whether a part from another member has the run's shapes.
    pub(super) fn is_valid_part(&self, part: &Part) -> bool {
        let lengths = || self.fold_lengths().map(|(_, length)| length);
        let has_summed =
            part.updates.iter().any(|(name, it)| it.is_ok() && !part.separate.contains_key(name));
        let is_possible =
            |facts: &UpdateFacts| (1..=EXAMPLES_MAX).contains(&facts.examples) && facts.steps > 0;
        part.updates.values().flatten().all(is_possible)
            && part.separate.keys().all(|name| part.updates.get(name).is_some_and(Result::is_ok))
            && part.separate.values().all(|update| update.len() == self.update_length())
            && if has_summed { part.sums.iter().map(Vec::len).eq(lengths()) } else { part.sums.is_empty() }
    }

    /// Returns whether a total from another member has the run's shapes, and finite values.
    pub(super) fn is_valid_total(&self, Total { means, .. }: &Total) -> bool {
        let is_valid = |(fold, length): (&Fold, usize)| {
            means.get(fold.into).is_some_and(|mean| mean.len() == length && algorithms::is_finite(mean))
        };
        means.is_empty() || self.fold_lengths().all(is_valid)
    }

    /// Returns whether a stored or copied state has the run's shapes.
    pub(super) fn is_valid_state(&self, RunState { vectors, .. }: &RunState) -> bool {
        let whole = [MODEL, BUFFERS].iter().filter_map(|name| self.lengths.get(*name)).sum::<usize>();
        self.lengths.iter().all(|(name, length)| vectors.get(name).is_some_and(|it| it.len() == *length))
            && vectors.contains_key(BUFFERS) == self.lengths.contains_key(BUFFERS)
            && vectors.get(BEST).is_none_or(|best| best.len() == whole)
    }

    /// Returns an update's largest element after scaling, or why it is rejected whatever the other updates are.
    pub(super) fn validate(&self, round: u64, facts: &UpdateFacts, update: &[f32]) -> Result<f64, String> {
        let (metadata, mut magnitude) = (self.metadata(round, facts), 0.0);
        for (name, vector) in self.vectors(update) {
            let (squares, largest) = squares_and_largest(vector);
            let (norm, scaled) =
                (squares.sqrt(), f64::from(largest) * largest_factor(&self.folds, name, &metadata));
            let limit = if name == BUFFERS { ELEMENT_MAX } else { VALUE_MAX };
            if !(norm.is_finite() && scaled <= limit) {
                return Err(format!(
                    "`{name}` has an element above {limit:e} or is not finite, so training has diverged; check the site's \
                     units, or lower `local.lr`"
                ));
            }
            if name != BUFFERS {
                if let Some(limit) = self.spec.vetting.max_norm.filter(|limit| norm > *limit) {
                    return Err(format!(
                        "its norm of {norm:.3e} exceeds `update_validation.max_norm` = {limit}"
                    ));
                }
                magnitude = scaled.max(magnitude);
            }
        }
        Ok(magnitude)
    }

    /// Moves the updates that fit into the fixed-point sums, and returns those sums.
    fn accumulate(&self, round: u64, part: &mut Part) -> Vec<Accumulator> {
        let mut accumulators = accumulators_of(self.folds.clone(), &self.upload);
        let mut summed = Vec::new();
        for (name, facts) in part.updates.iter().filter_map(|(name, facts)| Some((name, facts.ok()?))) {
            let metadata = self.metadata(round, &facts);
            if !part.separate.contains_key(name) {
                summed.push(metadata);
            } else if fits_fixed_point(&metadata, facts.magnitude)
                && let Some(update) = part.separate.remove(name)
            {
                for accumulator in &mut accumulators {
                    accumulator.accumulate(self.source(&update, accumulator.fold()), &metadata);
                }
            }
        }
        for (accumulator, sum) in accumulators.iter_mut().zip(part.sums.iter()) {
            accumulator.merge(sum, &summed);
        }
        accumulators
    }

    fn reject_outliers(&self, state: &RunState, part: &mut Part) {
        let typical = typical_magnitude(part.updates.values().flatten().map(|facts| facts.magnitude));
        let Some(typical) = typical.filter(|_| self.spec.vetting.max_norm.is_none()) else { return };
        let largest_weight = || f64::from(squares_and_largest(&state.vectors[MODEL]).1);
        for (name, update) in &mut part.updates {
            let reason =
                update.ok().and_then(|facts| outlier_reason(facts.magnitude, typical, largest_weight));
            if reason.is_some() && part.separate.remove(name).is_some() {
                *update = Err(Absence::Rejected);
            }
        }
    }

    fn means(&self, round: u64, mut part: Part) -> Vectors {
        let mut means = Vectors::new();
        for accumulator in self.accumulate(round, &mut part) {
            let (fold, length) = (*accumulator.fold(), accumulator.length());
            let mut weight = accumulator.total_weight() as f64;
            let mut mean = accumulator.mean().unwrap_or_else(|| vec![0.0; length]);
            if !part.separate.is_empty() {
                let mut sum: Vec<f64> = mean.iter().map(|mean| f64::from(*mean) * weight).collect();
                for (update, facts) in
                    part.separate.iter().filter_map(|(name, it)| Some((it, part.updates[name].ok()?)))
                {
                    let metadata = self.metadata(round, &facts);
                    let own = fold.uncapped_weight(&metadata) as f64;
                    let scale = own * fold.factor(&metadata);
                    sum.iter_mut()
                        .zip(self.source(update, &fold))
                        .for_each(|(sum, x)| *sum += scale * f64::from(*x));
                    weight += own;
                }
                mean = sum.iter().map(|sum| (sum / weight) as f32).collect();
            }
            means.insert(fold.into.to_owned(), Arc::new(mean));
        }
        means
    }
}

impl Rounds for SumRounds {
    type State = RunState;
    type Part = Part;
    type Total = Total;

    fn add(&self, state: &RunState, sum: &mut Part, mut part: Part) {
        let round = state.progress.round;
        // Only a faulty member repeats a name. Its subtree then counts as having failed.
        if part.updates.keys().any(|name| sum.updates.contains_key(name))
            || sum.updates.len() + part.updates.len() > UPLOADS_MAX
        {
            return;
        }
        part.separate.retain(|name, update| {
            let Some(entry) = part.updates.get_mut(name) else { return false };
            *entry = entry.and_then(|facts| {
                let magnitude = self.validate(round, &facts, update).map_err(|_| Absence::Rejected)?;
                Ok(UpdateFacts { magnitude, ..facts })
            });
            entry.is_ok()
        });
        sum.updates.append(&mut part.updates);
        sum.scores.append(&mut part.scores);
        sum.separate.append(&mut part.separate);
        if sum.sums.is_empty() {
            sum.sums = part.sums;
        } else {
            for (own, more) in Arc::make_mut(&mut sum.sums).iter_mut().zip(part.sums.iter()) {
                own.iter_mut().zip(more).for_each(|(own, more)| *own = own.wrapping_add(*more));
            }
        }
        // A single update is half the size of its sum.
        if !sum.separate.is_empty() && sum.updates.values().flatten().count() > 1 {
            let accumulators = self.accumulate(round, sum);
            let used = accumulators.iter().filter(|accumulator| accumulator.count() > 0);
            sum.sums = Arc::new(used.map(|accumulator| accumulator.sum().to_vec()).collect());
        }
    }

    fn close(&self, state: &RunState, members: &Names, mut sum: Part) -> Total {
        let (task, mut report) = (state.progress.task(&self.spec), RoundReport::default());
        if task.evaluate.is_some() {
            let missing = || SiteScores::Withheld("it could not be reached".to_owned());
            let sites = members.iter().chain(state.progress.contributions.keys());
            let scores =
                sites.map(|name| (name.clone(), sum.scores.get(name).cloned().unwrap_or_else(missing)));
            let best = self.spec.evaluation.best.as_ref();
            report.scores = Some(PooledMetrics::for_round(&scores.collect(), self.noised.as_ref(), best));
        }
        let mut means = Vectors::new();
        if let Some(round) = task.train {
            self.reject_outliers(state, &mut sum);
            let absence = |name: &String| sum.updates.get(name).map_or(Some(Absence::Failed), |it| it.err());
            report.absent = members.iter().filter_map(|name| Some((name.clone(), absence(name)?))).collect();
            let losses =
                sum.updates.values().flatten().filter_map(|it| Some((it.train_loss?, it.examples as f64)));
            let (total, weight) =
                losses.fold((0.0, 0.0), |(total, weight), (loss, n)| (total + loss * n, weight + n));
            report.train_loss = Some(total / weight).filter(|loss| loss.is_finite());
            if members.len() - report.absent.len() >= self.spec.required_updates() {
                means = self.means(round, sum);
            }
        }
        Total { report: Arc::new(report), means }
    }

    fn apply(&self, state: &mut RunState, members: &Names, Total { report, means }: &Total) {
        let (spec, task) = (self.spec.as_ref(), state.progress.task(&self.spec));
        let keep_best = |state: &mut RunState| {
            let model = state.model();
            state.vectors.insert(BEST.to_owned(), model);
        };
        if task.evaluate.is_some()
            && Arc::make_mut(&mut state.progress)
                .record_scores(spec, report.scores.clone().unwrap_or_default())
        {
            keep_best(state);
        }
        let Some(round) = task.train else { return };
        let progress = Arc::make_mut(&mut state.progress);
        let population_before = progress.population;
        progress.record_attempt(spec, members, &report.absent, !means.is_empty());
        if means.is_empty() {
            return;
        }
        let included = members.iter().filter(|name| !report.absent.contains_key(*name)).count();
        let metadata = RoundMetadata { included, population: progress.population, population_before };
        let best = state.vectors.remove(BEST);
        server_step(self.algorithm.as_ref(), spec.seed, round, &mut state.vectors, means, &metadata);
        state.vectors.extend(best.map(|best| (BEST.to_owned(), best)));
        if progress.commit(spec, members, report, Digest::hash_vector(&state.vectors[MODEL])) {
            keep_best(state);
        }
    }

    fn is_over(&self, state: &RunState) -> bool {
        let task = state.progress.task(&self.spec);
        task.evaluate.is_none() && task.train.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use training::EvaluationScores;

    fn run(keys: &str) -> (SumRounds, RunState) {
        let text = format!(
            "name='r'\nmode='decentralised'\nrounds=9\nmodel={{kind='linear'}}\ndata={{name='d'}}\n\
             topology={{kind='full',nodes=3}}\n{keys}"
        );
        let spec = Arc::new(RunSpec::from_toml(&text).unwrap());
        let algorithm: Arc<dyn Algorithm> = spec.make_algorithm().unwrap().into();
        let vectors = algorithms::initial_server_state(algorithm.as_ref(), Arc::new(vec![0.0]));
        (SumRounds::new(spec, algorithm, &vectors, None), RunState { vectors, ..RunState::default() })
    }

    /// Takes a step along a chain of members, each with its examples and its update. All of them report this `loss`.
    fn step(rounds: &SumRounds, state: &mut RunState, updates: &[(u64, f32)], loss: f64) {
        let (mut below, mut members) = (Part::default(), Names::new());
        for (index, (examples, value)) in updates.iter().enumerate() {
            let (name, mut own, mut sum) = (index.to_string(), Part::default(), Part::default());
            let facts = UpdateFacts { examples: *examples, steps: 1, train_loss: None, magnitude: 0.0 };
            own.updates.insert(name.clone(), Ok(facts));
            own.separate.insert(name.clone(), Arc::new(vec![*value]));
            let scores = EvaluationScores { predictions: 1, correct: 0, loss_sum: loss };
            own.scores.insert(name.clone(), SiteScores::Sums { scores, metrics: [].into(), extras: None });
            rounds.add(state, &mut sum, own);
            rounds.add(state, &mut sum, below);
            assert!(rounds.is_valid_part(&sum));
            members.insert(name);
            below = sum;
        }
        let total = rounds.close(state, &members, below);
        rounds.apply(state, &members, &total);
    }

    #[test]
    fn large_updates_count_with_their_weight_unless_they_are_outliers() {
        for (updates, mean, rejected) in [
            ([(1, 1.0), (3, 2.0), (4, 4.0)], 2.875, 0),
            ([(1, 100.0), (3, 200.0), (4, 400.0)], 287.5, 0),
            ([(1 << 21, 1.0), (1 << 20, 2.0), (1 << 20, 4.0)], 2.0, 0),
            ([(1, 1.0), (3, 2.0), (4, 1e6)], 1.75, 1),
            ([(4, f32::NAN), (1, 1.0), (3, 2.0)], 1.75, 1),
        ] {
            let (rounds, mut state) = run("");
            step(&rounds, &mut state, &updates, 0.0);
            assert_eq!((state.model()[0], state.progress.absent.len()), (mean, rejected), "{updates:?}");
        }
    }

    #[test]
    fn a_round_that_three_sites_train_and_two_evaluate_has_a_small_pool() {
        let (rounds, mut state) = run("evaluation={share_scores=true}");
        for sites in [3, 3, 2] {
            step(&rounds, &mut state, &[(1, 1.0); 3][..sites], 1.0);
        }
        assert_eq!(state.progress.small_pools.iter().copied().collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn a_round_with_too_few_updates_is_repeated() {
        let (rounds, mut state) = run("cohort={min_updates=3}");
        step(&rounds, &mut state, &[(1, 1.0), (1, 1.0), (1, f32::NAN)], 0.0);
        assert_eq!((state.progress.round, state.progress.is_repeating, state.model()[0]), (0, true, 0.0));
    }

    #[test]
    fn the_selection_follows_the_present_sites() {
        let (rounds, mut state) = run("evaluation={share_scores=true,best='loss'}");
        for (sites, loss) in [(2, 1.0), (2, 1.0), (3, 2.0)] {
            step(&rounds, &mut state, &[(1, 1.0); 3][..sites], loss);
        }
        assert_eq!(state.progress.delivered_round(), Some(1));
        for loss in [5.0, 4.0, 4.5] {
            step(&rounds, &mut state, &[(1, 1.0); 2], loss);
        }
        let selected = state.progress.selected(&rounds.spec).unwrap();
        assert_eq!((selected.round, selected.restarted_at), (3, Some(2)));
    }

    #[test]
    fn the_run_stops_without_training_another_round_and_delivers_the_best_model() {
        let (rounds, mut state) = run("evaluation={share_scores=true,best='loss',stop={after=2}}");
        while !rounds.is_over(&state) {
            let loss = (f64::from(state.model()[0]) - 3.0).abs();
            step(&rounds, &mut state, &[(1, 1.0); 3], loss);
        }
        assert_eq!((state.progress.round, state.model()[0], state.delivered_model()[0]), (5, 5.0, 3.0));
        assert_eq!(state.progress.delivered_round(), Some(2));
    }
}
