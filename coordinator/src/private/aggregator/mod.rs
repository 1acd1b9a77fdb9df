//! The sum of a private run: what is checked in an update, how much noise a sum gets, what a release costs.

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

/// The vector of a release that carries the count of clients within the norm.
const COUNT: u32 = 1;
/// The vector of a release that carries the number of participants, with noise of its own that is paid for.
const PARTICIPANTS: u32 = 2;
/// The vector of a release that carries the training loss, with noise of its own that is paid for.
const LOSS: u32 = 3;

/// Checks, sums and releases the updates of a private run, by the numbers of its promise.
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
    /// Noise that is correlated over rounds, once it was needed: its table takes longer than many a round.
    correlated: Arc<OnceLock<CorrelatedNoise>>,
    /// States of the correlated noise before and after the last round, by shard.
    states: Arc<Mutex<BTreeMap<u32, [State; 2]>>>,
}

/// Norm and noise of a private run that change from round to round, durable with the run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrivacyState {
    /// Norm to which updates of the next or the open round are shortened.
    pub norm: ClipNorm,
    /// Rule by which the norm moves, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adaptive: Option<AdaptiveClip>,
    /// Secret from which noise that is correlated over rounds is made, if the run has such noise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<Secret>,
    /// Version of the sampler that the stream of noise began with.
    #[serde(default = "first_version")]
    pub noise_version: u32,
}

/// Version of the noise in records that name none.
fn first_version() -> u32 {
    1
}

/// Why a private run has no state, no sum or no release.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum AggregationError {
    /// No secret could be drawn.
    #[error(transparent)]
    Randomness(#[from] RandomnessError),
    /// A number of the grid or of the noise is out of bounds.
    #[error(transparent)]
    Parameter(#[from] ParameterError),
    /// The noise is wider than the sampler can draw.
    #[error(transparent)]
    Variance(#[from] VarianceError),
    /// The strategy of noise that is correlated over rounds has none for this round.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The noise was begun by another version of the sampler.
    #[error(
        "this run's noise was begun by another version of the program, and this one cannot make it again: finish \
         the run with that version, or submit it anew"
    )]
    NoiseVersion,
    /// The sum is one to which the coordinator adds the noise.
    #[error("these updates carry no noise shares")]
    NoShares,
    /// The noise of the shares is less than was paid for.
    #[error(
        "{count} noise shares arrived, at least {least} (`privacy.least_shares`) make a sum private: it is not \
         released"
    )]
    FewShares {
        /// Updates in the sum.
        count: u64,
        /// Updates whose shares add up to the noise.
        least: u64,
    },
    /// The masks are still on it, or somebody has sent what is no update.
    #[error("the sum of the updates is impossible: {0}")]
    Impossible(#[from] Impossible),
    /// The sum may have left the ring.
    #[error("{count} updates, the ring was planned for {most}: state the true `cohort.population`")]
    ManyShares {
        /// Updates in the sum.
        count: u64,
        /// Updates that the ring has room for.
        most: u64,
    },
}

/// A sum of clipped updates, in quanta of the round's grid.
#[derive(Debug, Clone, PartialEq)]
pub struct Sum {
    grid: Grid,
    quanta: Vec<i64>,
    /// Twice the centred count of updates that were not shortened.
    within: i64,
    count: usize,
    tally: Tally,
    /// Ring in which noise shares are added up, if clients add the noise.
    shares: Option<Shares>,
}

impl Sum {
    /// Adds an update, whose vectors lie end to end, once it was found to be on the grid and within the
    /// bound, in integers.
    ///
    /// # Errors
    /// If it is not; then nothing was added.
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
        // Whoever is shortened comes out just below the bound: no bit of its own is needed.
        let squares: f64 = values.iter().map(|x| f64::from(*x) * f64::from(*x)).sum();
        let within = squares.sqrt() < self.grid.norm() * (1.0 - 1.0 / 1_024.0);
        self.within += AdaptiveClip::bit(within);
        self.count += 1;
        Ok(())
    }

    /// Updates in it. Not to be told to anybody: it is not paid for.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The sum, in quanta.
    pub fn quanta(&self) -> &[i64] {
        &self.quanta
    }
}

impl PrivateAggregator {
    /// The aggregator of a run with a model of `length` scalars; `None` for a run without a promise.
    ///
    /// # Errors
    /// If no noise keeps the promise, or no theorem covers it.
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

    /// A copy as a restart leaves it: nothing is in memory of noise that is correlated over rounds.
    #[must_use]
    pub fn restarted(&self) -> Self {
        Self { states: Arc::default(), ..self.clone() }
    }

    /// The `[privacy]` section of the run file.
    pub fn spec(&self) -> &PrivacySpec {
        &self.spec
    }

    /// Noise, cost and budget that follow from the section.
    pub fn plan(&self) -> &NoisePlan {
        &self.plan
    }

    /// Whether noise is added to the sum, and not by the workers.
    pub fn adds_noise(&self) -> bool {
        !self.spec.mechanism().is_local()
    }

    /// Whether the noise comes with the updates.
    pub fn has_shares(&self) -> bool {
        self.plan.shares.is_some()
    }

    /// Whether nobody may learn who took part, or how many.
    pub fn hides_cohort(&self) -> bool {
        if !self.adds_noise() {
            // Records are drawn on the workers, which say themselves what they send.
            return false;
        }
        let drawn = self.spec.sampling() != privacy::Sampling::Everyone;
        drawn || self.spec.adjacency() == Adjacency::AddRemove
    }

    /// Facts that a rule may know of a round: none would tell who took part.
    pub fn round_facts(&self) -> RoundFacts {
        let included = (self.expected.round() as usize).max(1);
        RoundFacts { included, population: self.population, population_before: self.population }
    }

    /// ε of what a ledger holds, as it is shown and watched.
    pub fn epsilon(&self, journal: &Journal) -> f64 {
        match &self.plan.gate {
            Some(gate) => gate.epsilon(journal.ledger()).epsilon,
            None => report::epsilon(journal.ledger(), self.spec.delta(), 1).epsilon,
        }
    }

    /// Cost of a round, counted from 1; round 0 stands for all that is paid before the first. `None`: it is free.
    pub fn cost(&self, round: u64) -> Option<&Event> {
        if round == 0 { self.plan.before.as_ref() } else { self.plan.each_round.as_ref() }
    }

    /// Norm and noise that a run starts with.
    ///
    /// # Errors
    /// If the operating system gives no randomness.
    pub fn start(&self) -> Result<PrivacyState, AggregationError> {
        let adaptive = self.spec.adaptive_clip(self.facts)?;
        let stream = self.plan.strategy.as_ref().map(|_| Secret::draw()).transpose()?;
        Ok(PrivacyState { norm: self.spec.clip_norm(), adaptive, stream, noise_version: sampler::STREAM })
    }

    /// An empty sum for a round.
    ///
    /// # Errors
    /// If no grid suits the norm.
    pub fn sum(&self, state: &PrivacyState) -> Result<Sum, AggregationError> {
        let grid = Grid::new(state.norm, self.facts.parameters)?;
        let shares = self.plan.shares;
        let length = self.shapes.iter().map(|(_, length)| length).sum();
        let length = shares.map_or(length, |shares| shares.length());
        Ok(Sum { grid, quanta: vec![0; length], within: 0, count: 0, tally: Tally::default(), shares })
    }

    /// The sum of `count` updates from that of their integers: the same as if each had been [added](Sum::add). Each was
    /// checked before it was masked, so that what is left to check is whether so many updates can have that sum.
    ///
    /// # Errors
    /// If no updates can have it.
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
            // A float's error is far below a quantum here.
            let most = empty.grid.sensitivity().get() as f64 * count as f64 + 1.0;
            if norm > most {
                return Err(Impossible::TooLong { norm, most }.into());
            }
        }
        Ok(Sum { quanta: integers, count, ..empty })
    }

    /// Counts the training loss of an update that was added to a sum, if that is paid for.
    pub fn count(&self, sum: &mut Sum, loss: Option<f64>) {
        if let Some(metrics) = self.spec.metrics() {
            metrics.count(&mut sum.tally, loss);
        }
    }

    /// Closes a round: adds the noise, moves the norm, and gives the means of the folds. A function of its
    /// arguments: a retry gives the same bits.
    ///
    /// # Errors
    /// If the noise is out of the sampler's bounds.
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

    /// The part of [`Self::release`] that is not a function of the noised sum.
    ///
    /// # Errors
    /// If the noise is out of the sampler's bounds.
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

    /// Closes a round of noise shares: the means of the folds, of the learning rate `lr`. A function of its
    /// arguments.
    ///
    /// # Errors
    /// If there are fewer updates than pay for the noise, or more than the ring holds.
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

    /// Metrics of a round with noise, if the run pays for them. A function of its arguments, as
    /// [`Self::release`] is.
    ///
    /// # Errors
    /// If the noise is out of the sampler's bounds.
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

    /// The means of the folds, from a sum with noise.
    pub fn means(&self, sum: &Sum, lr: f32) -> Vectors {
        self.fold(&sum.quanta, sum.grid.quantum(), lr, |quanta| *quanta as f64)
    }

    /// The means of the folds from all vectors of the sum, end to end, in units of `unit`.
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

    /// Noise of DP-FTRL. Its state is a function of the run's secret and the round: what is in memory is
    /// made again from the first round after a restart, so that nothing can be lost of it.
    fn correlated(&self, sum: &mut Sum, round: u64, key: &Key) -> Result<(), AggregationError> {
        let Some(strategy) = &self.plan.strategy else { return Ok(()) };
        // The norm of such a run stays, and with it the grid.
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

/// A sampler's table takes longer to make than many a round takes; the last few are kept.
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

/// Adds an update with its noise share, as integers of a ring.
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
