//! The privacy mechanism of a run: validates and sums clipped updates, adds noise, and states the cost of
//! each release.

use super::{RandomnessError, Secret};
use crate::machine::Refusal;
use algorithms::{Algorithm, RoundFacts, Vectors, fold::Fold};
use privacy::{
    Adjacency, ClipNorm, Event, Grid, Journal, NoisePlan, OffGrid, ParameterError, PrivacySpec, RunFacts,
    accountants::report,
    adaptive::AdaptiveClip,
    correlated::{CorrelatedNoise, State, StreamError},
    metrics::{NoisyMetrics, Tally},
    rotation::Rotation,
    sampler::{self, Key, Kind, SHARD, Sampler, VarianceError},
    shares::{Impossible, Shares},
    spec::MechanismKind,
};
use proto::{
    spec::{RunSpec, SpecError},
    v1::RejectReason,
};
use rayon::prelude::*;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, VecDeque},
    num::NonZeroU64,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

/// The noise stream for the number of clients within the clipping norm.
const COUNT: u32 = 1;
/// The noise stream for the number of participants. This noise is separately charged to the budget.
const PARTICIPANTS: u32 = 2;
/// The noise stream for the training loss. This noise is separately charged to the budget.
const LOSS: u32 = 3;

/// Validates, sums and releases the updates of a private run, according to its `[privacy]` section.
#[derive(Debug, Clone)]
pub struct PrivateAggregator {
    spec: PrivacySpec,
    plan: NoisePlan,
    facts: RunFacts,
    folds: Vec<Fold>,
    shapes: Vec<(&'static str, usize)>,
    expected: f64,
    population: usize,
    steps: u32,
    /// The correlated-noise generator. It is built on first use, because its table takes longer than many
    /// rounds do.
    correlated: Arc<OnceLock<CorrelatedNoise>>,
    /// States of the correlated noise before and after the last round, by shard.
    states: Arc<Mutex<BTreeMap<u32, [State; 2]>>>,
}

/// The state of a private run's clipping norm and noise, persisted with the run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrivacyState {
    /// The clipping norm of the open or next round.
    pub norm: ClipNorm,
    /// The state of adaptive clipping, if the run uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adaptive: Option<AdaptiveClip>,
    /// The seed of the correlated noise, if the run uses DP-FTRL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<Secret>,
    /// The version of the noise sampler with which the run started.
    #[serde(default = "first_version")]
    pub noise_version: u32,
}

/// Returns the noise version of records that do not specify one.
fn first_version() -> u32 {
    1
}

/// An error from starting a private run, or from summing or releasing its updates.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum AggregationError {
    /// A secret could not be generated.
    #[error(transparent)]
    Randomness(#[from] RandomnessError),
    /// A parameter of the grid or the noise is out of range.
    #[error(transparent)]
    Parameter(#[from] ParameterError),
    /// The noise variance exceeds what the sampler supports.
    #[error(transparent)]
    Variance(#[from] VarianceError),
    /// The correlated-noise strategy does not cover this round.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The run was started with a different version of the noise sampler.
    #[error(
        "this run's noise was begun by another version of the program, and this one cannot make it again: finish \
         the run with that version, or submit it anew"
    )]
    NoiseVersion,
    /// The run uses central noise, so its updates have no noise shares.
    #[error("these updates carry no noise shares")]
    NoShares,
    /// Too few noise shares arrived to provide the noise that the accounting assumes.
    #[error(
        "{count} noise shares arrived, at least {least} (`privacy.least_shares`) make a sum private: it is not \
         released"
    )]
    FewShares {
        /// The number of updates in the sum.
        count: u64,
        /// The minimum number of updates whose shares provide enough noise.
        least: u64,
    },
    /// The sum is still masked, or a worker sent an invalid update.
    #[error("the sum of the updates is impossible: {0}")]
    Impossible(#[from] Impossible),
    /// The sum may have overflowed the ring.
    #[error("{count} updates, the ring was planned for {most}: state the true `cohort.population`")]
    ManyShares {
        /// The number of updates in the sum.
        count: u64,
        /// The largest number of updates that the ring can hold.
        most: u64,
    },
}

/// A sum of clipped updates, as integer multiples of the round's grid step.
#[derive(Debug, Clone, PartialEq)]
pub struct Sum {
    grid: Grid,
    quanta: Vec<i64>,
    /// Twice the centred count of updates that were not clipped.
    within: i64,
    count: usize,
    tally: Tally,
    /// The ring in which noise shares are summed, if clients add the noise.
    shares: Option<Shares>,
}

impl Sum {
    /// Adds an update, given as concatenated vectors. Checks in integer arithmetic that it is on the grid and
    /// within the clipping norm.
    ///
    /// # Errors
    /// Fails if the check fails. The sum is then unchanged.
    pub fn add(&mut self, values: &[f32]) -> Result<(), Refusal> {
        if let Some(shares) = &self.shares {
            add_share(shares, &mut self.quanta, values)?;
            self.count += 1;
            return Ok(());
        }
        let refuse = |error: OffGrid| match error {
            OffGrid::NotFinite(_) => Refusal::new(RejectReason::NotFinite, error.to_string()),
            OffGrid::Between { .. } => Refusal::new(RejectReason::Range, error.to_string()),
            OffGrid::TooLong { .. } => Refusal::new(RejectReason::Norm, error.to_string()),
        };
        self.grid.add(&mut self.quanta, values).map_err(refuse)?;
        // A clipped update has a norm just below the bound, so workers need not send a separate flag.
        let squares: f64 = values.iter().map(|x| f64::from(*x) * f64::from(*x)).sum();
        let within = squares.sqrt() < self.grid.norm() * (1.0 - 1.0 / 1_024.0);
        self.within += AdaptiveClip::bit(within);
        self.count += 1;
        Ok(())
    }

    /// Returns the number of updates in the sum. Never reveal it: it is not covered by the privacy
    /// accounting.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the sum in units of the grid step.
    pub fn quanta(&self) -> &[i64] {
        &self.quanta
    }
}

impl PrivateAggregator {
    /// Creates the mechanism for a model with `length` parameters. Returns `None` if the run is not private.
    ///
    /// # Errors
    /// Fails if no noise level meets the privacy guarantee, or no theorem covers the configuration.
    pub fn of(spec: &RunSpec, algorithm: &dyn Algorithm, length: usize) -> Result<Option<Self>, SpecError> {
        let Some(privacy) = &spec.privacy else { return Ok(None) };
        let shapes = algorithm.upload(length);
        let facts = spec.privacy_facts(algorithm, length);
        let plan = privacy.plan(facts).map_err(|error| SpecError::new("privacy", error.to_string()))?;
        Ok(Some(Self {
            spec: privacy.clone(),
            plan,
            facts,
            folds: algorithm.folds(),
            shapes,
            expected: spec.expected_clients(),
            population: spec.cohort.population.unwrap_or(1) as usize,
            steps: spec.local.steps.unwrap_or(1),
            correlated: Arc::default(),
            states: Arc::default(),
        }))
    }

    /// Returns a copy without the in-memory state of the correlated noise, as after a restart.
    #[must_use]
    pub fn restarted(&self) -> Self {
        Self { states: Arc::default(), ..self.clone() }
    }

    /// Returns the `[privacy]` section of the run file.
    pub fn spec(&self) -> &PrivacySpec {
        &self.spec
    }

    /// Returns the noise level, cost and budget derived from the `[privacy]` section.
    pub fn plan(&self) -> &NoisePlan {
        &self.plan
    }

    /// Returns whether the sum is released with noise, as opposed to a local mechanism on each worker.
    pub fn adds_noise(&self) -> bool {
        !self.spec.mechanism().is_local()
    }

    /// Returns whether the noise is distributed, so that each update carries a noise share.
    pub fn has_shares(&self) -> bool {
        self.plan.shares.is_some()
    }

    /// Returns whether the identities and the number of participants must stay secret.
    pub fn hides_cohort(&self) -> bool {
        if !self.adds_noise() {
            // A local mechanism samples records on the worker, so its guarantee does not depend on a hidden
            // cohort.
            return false;
        }
        let drawn = self.spec.sampling() != privacy::Sampling::Everyone;
        drawn || self.spec.adjacency() == Adjacency::AddRemove
    }

    /// Returns round metadata for the algorithm that does not depend on who took part.
    pub fn round_facts(&self) -> RoundFacts {
        let included = (self.expected.round() as usize).max(1);
        RoundFacts { included, population: self.population, population_before: self.population }
    }

    /// Returns the ledger's ε, as it is displayed and checked against the budget.
    pub fn epsilon(&self, journal: &Journal) -> f64 {
        match &self.plan.gate {
            Some(gate) => gate.epsilon(journal.ledger()).epsilon,
            None => report::epsilon(journal.ledger(), self.spec.delta(), 1).epsilon,
        }
    }

    /// Returns the privacy cost of a round, or `None` if it is free. Rounds count from 1, and round 0 is the
    /// cost charged in advance.
    pub fn cost(&self, round: u64) -> Option<&Event> {
        if round == 0 { self.plan.before.as_ref() } else { self.plan.each_round.as_ref() }
    }

    /// Returns the initial privacy state of a run.
    ///
    /// # Errors
    /// Fails if the operating system provides no randomness.
    pub fn start(&self) -> Result<PrivacyState, AggregationError> {
        let adaptive = self.spec.adaptive_clip(self.facts)?;
        let stream = self.plan.strategy.as_ref().map(|_| Secret::draw()).transpose()?;
        Ok(PrivacyState { norm: self.spec.clip_norm(), adaptive, stream, noise_version: sampler::STREAM })
    }

    /// Returns an empty sum for a round.
    ///
    /// # Errors
    /// Fails if no grid suits the clipping norm.
    pub fn sum(&self, state: &PrivacyState) -> Result<Sum, AggregationError> {
        let grid = Grid::new(state.norm, self.facts.parameters)?;
        let shares = self.plan.shares;
        let length = self.shapes.iter().map(|(_, length)| length).sum();
        let length = shares.map_or(length, |shares| shares.length());
        Ok(Sum { grid, quanta: vec![0; length], within: 0, count: 0, tally: Tally::default(), shares })
    }

    /// Builds the sum of `count` updates from their unmasked integer sum, as if each had been
    /// [added](Sum::add). Each update was checked before masking, so this only checks that `count` valid
    /// updates can have this sum.
    ///
    /// # Errors
    /// Fails if they cannot.
    pub fn masked_sum(
        &self,
        state: &PrivacyState,
        mut integers: Vec<i64>,
        count: usize,
    ) -> Result<Sum, AggregationError> {
        let empty = self.sum(state)?;
        if let Some(shares) = &empty.shares {
            shares.reduce(&mut integers, count)?;
        } else {
            let norm = integers.iter().map(|x| (*x as f64).powi(2)).sum::<f64>().sqrt();
            // The floating-point error here is far below one grid step.
            let most = empty.grid.sensitivity().get() as f64 * count as f64 + 1.0;
            if norm > most {
                return Err(Impossible::TooLong { norm, most }.into());
            }
        }
        Ok(Sum { quanta: integers, count, ..empty })
    }

    /// Records the training loss of an update in the sum, if the run releases noisy metrics.
    pub fn count(&self, sum: &mut Sum, loss: Option<f64>) {
        if let Some(metrics) = self.spec.metrics() {
            metrics.count(&mut sum.tally, loss);
        }
    }

    /// Adds the noise, adapts the clipping norm and returns the means. The result depends only on the
    /// arguments, so a retry gives the same bits.
    ///
    /// # Errors
    /// Fails if the noise is outside the sampler's range.
    pub fn release(
        &self,
        state: &mut PrivacyState,
        mut sum: Sum,
        round: u64,
        lr: f32,
        secret: &Secret,
    ) -> Result<Vectors, AggregationError> {
        self.add_noise(state, &mut sum, round, secret)?;
        Ok(self.means(&sum, lr))
    }

    /// Adds the noise and adapts the clipping norm. The rest of [`Self::release`] is post-processing.
    ///
    /// # Errors
    /// Fails if the noise is outside the sampler's range.
    pub fn add_noise(
        &self,
        state: &mut PrivacyState,
        sum: &mut Sum,
        round: u64,
        secret: &Secret,
    ) -> Result<(), AggregationError> {
        let key = secret.noise(round, &sum.quanta);
        if let (Some(_), Some(stream)) = (&self.plan.strategy, &state.stream) {
            if state.noise_version != sampler::STREAM {
                return Err(AggregationError::NoiseVersion);
            }
            self.correlated(sum, round, &stream.stream())?;
        } else {
            let variance = sum.grid.variance(self.plan.update_noise)?;
            let kind = match self.spec.mechanism() {
                MechanismKind::CentralDiscreteGaussian => Kind::Discrete,
                _ => Kind::Rounded,
            };
            let sampler = known_sampler(kind, variance)?;
            let shards = sum.quanta.par_chunks_mut(SHARD).enumerate();
            shards.for_each(|(shard, sum)| key.noise_shard(&sampler, 0, shard as u32, sum, 1));
        }
        if let Some(adaptive) = &mut state.adaptive {
            let variance = adaptive.count_variance()?;
            let sampler = known_sampler(Kind::Rounded, variance)?;
            state.norm = adaptive.close(sum.within + sampler.sample(&mut key.stream(COUNT, 0)));
        }
        Ok(())
    }

    /// Returns the means of a sum that already contains noise shares, for a round with learning rate `lr`.
    /// The result depends only on the arguments.
    ///
    /// # Errors
    /// Fails if there are too few shares for the required noise, or more than the ring can hold.
    pub fn release_shares(
        &self,
        sum: &Sum,
        lr: f32,
        rotation: Rotation,
    ) -> Result<Vectors, AggregationError> {
        let shares = sum.shares.as_ref().ok_or(AggregationError::NoShares)?;
        let count = sum.count as u64;
        let least = shares.least().get();
        let most = shares.most().get();
        if count < least {
            return Err(AggregationError::FewShares { count, least });
        }
        if count > most {
            return Err(AggregationError::ManyShares { count, most });
        }
        Ok(self.fold(&shares.decode(&sum.quanta, rotation), 1.0, lr, |x| f64::from(*x)))
    }

    /// Returns the round's noisy metrics, if the run releases them. Like [`Self::release`], this is
    /// deterministic.
    ///
    /// # Errors
    /// Fails if the noise is outside the sampler's range.
    pub fn release_metrics(
        &self,
        sum: &Sum,
        round: u64,
        secret: &Secret,
    ) -> Result<Option<NoisyMetrics>, AggregationError> {
        let Some(metrics) = self.spec.metrics() else { return Ok(None) };
        let variance = metrics.variance(self.plan.noise_multiplier)?;
        let sampler = known_sampler(Kind::Rounded, variance)?;
        let key = secret.noise(round, &sum.tally.numbers());
        let streams = [&mut key.stream(PARTICIPANTS, 0), &mut key.stream(LOSS, 0)];
        Ok(Some(metrics.release(sum.tally, &sampler, streams)))
    }

    /// Converts a noisy sum to the means that the algorithm needs.
    pub fn means(&self, sum: &Sum, lr: f32) -> Vectors {
        self.fold(&sum.quanta, sum.grid.quantum(), lr, |quanta| *quanta as f64)
    }

    /// Computes the means from the concatenated vectors of a sum, whose elements are multiples of `unit`.
    fn fold<T: Sync>(&self, sum: &[T], unit: f64, lr: f32, value: impl Fn(&T) -> f64 + Sync) -> Vectors {
        let mut means = Vectors::new();
        for fold in &self.folds {
            let at = self.shapes.iter().position(|(name, _)| *name == fold.from);
            let at = at.expect("a fold reads what its rule uploads");
            let start: usize = self.shapes[..at].iter().map(|(_, length)| length).sum();
            let scale = fold.scale.factor(self.steps, f64::from(lr));
            let unit = unit / self.expected * scale;
            let sum = &sum[start..start + self.shapes[at].1];
            let mean: Vec<f32> = sum.par_iter().map(|x| (value(x) * unit) as f32).collect();
            means.insert(fold.into.to_owned(), Arc::new(mean));
        }
        means
    }

    /// Adds DP-FTRL noise. Its state depends only on the run's secret and the round, so after a restart it is
    /// recomputed from the first round and nothing needs to be stored.
    fn correlated(&self, sum: &mut Sum, round: u64, key: &Key) -> Result<(), AggregationError> {
        let Some(strategy) = &self.plan.strategy else { return Ok(()) };
        // A DP-FTRL run has a fixed clipping norm, and therefore a fixed grid.
        let noise = if let Some(noise) = self.correlated.get() {
            noise
        } else {
            let grid = sum.grid;
            let parameters = self.facts.parameters;
            let made = CorrelatedNoise::new(strategy, self.plan.noise_multiplier, grid, parameters)?;
            self.correlated.get_or_init(|| made)
        };
        let advance = |(shard, sum): (usize, &mut [i64])| {
            let place = (0, shard as u32);
            let known = self
                .states()
                .get(&place.1)
                .and_then(|two| two.iter().find(|state| state.round == round).cloned());
            let mut state = known.unwrap_or_else(|| noise.start(sum.len()));
            let mut past = vec![0; if state.round < round { sum.len() } else { 0 }];
            while state.round < round {
                noise.advance(key, place, &mut state, &mut past)?;
            }
            let before = state.clone();
            noise.advance(key, place, &mut state, sum)?;
            self.states().insert(place.1, [before, state]);
            Ok(())
        };
        let shards = sum.quanta.par_chunks_mut(SHARD).enumerate();
        let advanced: Result<(), StreamError> = shards.map(advance).collect();
        Ok(advanced?)
    }

    fn states(&self) -> MutexGuard<'_, BTreeMap<u32, [State; 2]>> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a sampler from a small cache, because building its table takes longer than many rounds do.
fn known_sampler(kind: Kind, variance: NonZeroU64) -> Result<Arc<Sampler>, VarianceError> {
    static KNOWN: Mutex<VecDeque<Arc<Sampler>>> = Mutex::new(VecDeque::new());
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let wanted = |sampler: &&Arc<Sampler>| sampler.kind() == kind && sampler.variance() == variance.get();
    if let Some(sampler) = known.iter().find(wanted) {
        return Ok(Arc::clone(sampler));
    }
    let made = Arc::new(Sampler::new(kind, variance)?);
    known.push_front(Arc::clone(&made));
    known.truncate(8);
    Ok(made)
}

/// Adds an update that includes its noise share, as ring integers.
fn add_share(shares: &Shares, sum: &mut [i64], values: &[f32]) -> Result<(), Refusal> {
    shares.add(sum, values).map_err(|error| {
        let reason = match error {
            Impossible::NotInRing { value, .. } if !value.is_finite() => RejectReason::NotFinite,
            Impossible::NotInRing { .. } => RejectReason::Range,
            Impossible::TooLong { .. } => RejectReason::Norm,
        };
        Refusal::new(reason, error.to_string())
    })
}

#[cfg(test)]
mod tests;
