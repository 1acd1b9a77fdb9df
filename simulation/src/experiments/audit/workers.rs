//! Audit targets for noise that workers add: DP-SGD, local DP and distributed noise shares. They call the
//! production training code.

use super::{AuditOptions, AuditTarget, CANARY, LENGTH};
use algorithms::Vectors;
use causes::CommandError;
use coordinator::private::PrivateAggregator;
use data::{DataSource, Dataset, Split};
use engine::Model;
use privacy::{
    Adjacency, PrivacyEvent, PrivacyLedger, PrivacyUnit,
    shares::{NoiseShares, ShareSampler},
};
use spec::RunSpec;
use std::{num::NonZeroU64, sync::Arc};
use training::{LocalNoise, NoisySteps, PrivacyPlan};

/// Builds a run specification from the TOML in `rest`, with the given clipping norm and noise multiplier.
fn spec(options: &AuditOptions, rest: &str, norm: f64, noise: f64) -> Result<RunSpec, CommandError> {
    let text = format!(
        "name='audit'\nrounds={}\n{rest}\nclip_norm={norm:e}\nnoise_multiplier={noise:e}\ndelta={:e}\n",
        options.rounds, options.delta
    );
    RunSpec::from_toml(&text).map_err(CommandError::usage)
}

fn plan(spec: &RunSpec, length: usize) -> Result<Arc<PrivacyPlan>, CommandError> {
    let algorithm = spec.make_algorithm().map_err(CommandError::internal)?;
    let plan = PrivacyPlan::for_run(spec, algorithm.as_ref(), length).map_err(CommandError::usage)?;
    plan.map(Arc::new).ok_or_else(|| CommandError::internal("the run has no privacy guarantee"))
}

/// Builds a ledger that records `event` once per round.
fn ledger_for_rounds(
    options: &AuditOptions,
    unit: PrivacyUnit,
    adjacency: Adjacency,
    event: &PrivacyEvent,
) -> Result<PrivacyLedger, CommandError> {
    let rounds = NonZeroU64::new(u64::from(options.rounds)).unwrap_or(NonZeroU64::MIN);
    let mut ledger = PrivacyLedger::new(unit, adjacency);
    let event = PrivacyEvent { count: event.count.saturating_mul(rounds), ..event.clone() };
    ledger.record(event).map_err(CommandError::usage)?;
    Ok(ledger)
}

/// Audit target for local DP. The two neighbouring inputs are a vector and its negation.
pub(super) struct LocalDpTarget {
    options: AuditOptions,
    claimed: Arc<PrivacyPlan>,
    actual: Arc<PrivacyPlan>,
}

impl LocalDpTarget {
    pub(super) fn new(options: &AuditOptions) -> Result<Self, CommandError> {
        let rest = format!(
            "model={{kind='flat',parameters={LENGTH}}}\ndata={{name='audit'}}\n[privacy]\nunit='client'\n\
             adjacency='replace_one'\nmechanism='local_gaussian'\nsampling={{kind='everyone'}}"
        );
        let (norm, noise) = options.actual()?;
        let claimed = spec(options, &rest, 1.0, options.noise_multiplier.get())?;
        let actual = spec(options, &rest, norm, noise.get())?;
        Ok(Self {
            options: options.clone(),
            claimed: plan(&claimed, LENGTH)?,
            actual: plan(&actual, LENGTH)?,
        })
    }
}

impl AuditTarget for LocalDpTarget {
    fn ledger(&self) -> Result<PrivacyLedger, CommandError> {
        ledger_for_rounds(&self.options, PrivacyUnit::Client, Adjacency::ReplaceOne, self.claimed.cost())
    }

    fn score(&mut self, canary: bool, number: u64) -> Result<f64, CommandError> {
        let sign = if canary { 1.0 } else { -1.0 };
        let mut score = 0.0;
        for round in 0..u64::from(self.options.rounds) {
            let key = self.options.key(number * u64::from(self.options.rounds) + round);
            let private = LocalNoise::new(Arc::clone(&self.actual), key);
            let values = Arc::new(vec![sign * CANARY, 0.0, 0.0, 0.0]);
            let mut upload = Vectors::from([("delta".to_owned(), values)]);
            private.protection(&[]).apply(&mut upload).map_err(CommandError::internal)?;
            score += f64::from(upload["delta"][0]);
        }
        Ok(score)
    }
}

/// Audit target for DP-SGD at fixed weights. The data set has one ordinary record, plus the canary if it is
/// included.
pub(super) struct DpSgdTarget {
    options: AuditOptions,
    claimed: Arc<PrivacyPlan>,
    actual: Arc<PrivacyPlan>,
    model: Model,
    weights: Vec<f32>,
    /// The data sets with and without the canary.
    data: [Dataset; 2],
    /// Unit vector along the canary's gradient.
    direction: Vec<f32>,
    /// The claimed clipping norm.
    norm: f64,
    /// Projection of the ordinary record's gradient onto `direction`, in units of the clipping norm.
    other: f64,
}

impl DpSgdTarget {
    pub(super) fn new(options: &AuditOptions) -> Result<Self, CommandError> {
        let source = DataSource::Digits { train: 10, test: 10, seed: options.seed };
        let all = source.load(Split::Train, 80).map_err(CommandError::internal)?;
        let model = Model::new(&spec::ModelSpec::Linear {}, all.info()).map_err(CommandError::internal)?;
        let weights = model.initial_weights(0);
        let mut gradient = vec![0.0; model.parameters()];
        let batch = |record: usize| all.batch(&[record], None);
        let whole = model
            .clipped_gradient(&weights, &batch(0), 1e9, &mut gradient)
            .map_err(CommandError::internal)?;
        // Choose the clipping norm so that the canary's gradient exceeds it.
        let norm = whole.norms[0] / f64::from(CANARY);
        let direction: Vec<f32> = gradient.iter().map(|x| (f64::from(*x) / whole.norms[0]) as f32).collect();
        model.clipped_gradient(&weights, &batch(1), norm, &mut gradient).map_err(CommandError::internal)?;
        let other = along(&direction, &gradient) / norm;
        let rate = options.sampling_rate.get();
        let sampling =
            if rate < 1.0 { format!("kind='poisson',rate={rate:e}") } else { "kind='everyone'".into() };
        let rest = format!(
            "model={{kind='linear'}}\ndata={{name='digits'}}\nlocal={{steps=1}}\n[privacy]\nunit='record'\n\
             adjacency='zero_out'\nmechanism='dp_sgd'\nsampling={{{sampling}}}"
        );
        let (longer, noise) = options.actual()?;
        let claimed = spec(options, &rest, norm, options.noise_multiplier.get())?;
        let actual = spec(options, &rest, norm * longer, noise.get())?;
        let claimed = plan(&claimed, weights.len())?;
        let actual = plan(&actual, weights.len())?;
        let data = [all.subset(&[0, 1]), all.subset(&[1])];
        Ok(Self { options: options.clone(), claimed, actual, model, weights, data, direction, norm, other })
    }

    /// Returns the log-likelihood ratio of observing `x` with and without the canary, marginalised over which
    /// records were sampled.
    fn log_likelihood_ratio(&self, x: f64) -> f64 {
        let q = self.options.sampling_rate.get();
        let z = self.options.noise_multiplier.get();
        let at = |mean: f64| -0.5 * ((x - mean) / z).powi(2);
        let mixture = |shift: f64| {
            let one = at(shift + self.other);
            let two = at(shift);
            let most = one.max(two);
            most + (q * (one - most).exp() + (1.0 - q) * (two - most).exp()).ln()
        };
        let there = mixture(1.0);
        let away = mixture(0.0);
        let most = there.max(away);
        most + (q * (there - most).exp() + (1.0 - q) * (away - most).exp()).ln() - away
    }
}

fn along(direction: &[f32], gradient: &[f32]) -> f64 {
    direction.iter().zip(gradient).map(|(d, g)| f64::from(*d) * f64::from(*g)).sum()
}

impl AuditTarget for DpSgdTarget {
    fn ledger(&self) -> Result<PrivacyLedger, CommandError> {
        ledger_for_rounds(&self.options, PrivacyUnit::Record, Adjacency::ZeroOut, self.claimed.cost())
    }

    fn score(&mut self, canary: bool, number: u64) -> Result<f64, CommandError> {
        let data = &self.data[usize::from(!canary)];
        let private = LocalNoise::new(Arc::clone(&self.actual), self.options.key(number));
        let mut steps = NoisySteps::new(&private, &self.model, data).map_err(CommandError::internal)?;
        let expected = self.options.sampling_rate.get() * data.len() as f64;
        let mut gradient = vec![0.0; self.weights.len()];
        let mut score = 0.0;
        for _ in 0..self.options.rounds {
            steps.gradient(&self.weights, &mut gradient).map_err(CommandError::internal)?;
            score += self.log_likelihood_ratio(along(&self.direction, &gradient) * expected / self.norm);
        }
        Ok(score)
    }
}

/// Number of clients that contribute noise shares.
const CLIENTS: usize = 4;

/// Audit target for distributed noise. One of four clients sends either the canary or zeros.
pub(super) struct DistributedNoiseTarget {
    options: AuditOptions,
    claimed: PrivateAggregator,
    actual: PrivateAggregator,
    spec: RunSpec,
    shares: NoiseShares,
    noise: ShareSampler,
}

impl DistributedNoiseTarget {
    pub(super) fn new(options: &AuditOptions, mechanism: &str) -> Result<Self, CommandError> {
        let rest = format!(
            "model={{kind='flat',parameters={LENGTH}}}\ndata={{name='audit'}}\n\
             cohort={{population={CLIENTS},min_updates={CLIENTS}}}\n[privacy]\nunit='client'\n\
             adjacency='zero_out'\nmechanism='{mechanism}'\nleast_shares={CLIENTS}\nsampling={{kind='everyone'}}"
        );
        let (norm, noise) = options.actual()?;
        let aggregator = |spec: &RunSpec| {
            let algorithm = spec.make_algorithm().map_err(CommandError::internal)?;
            let aggregator = PrivateAggregator::from_spec(spec, algorithm.as_ref(), LENGTH)
                .map_err(CommandError::usage)?;
            aggregator.ok_or_else(|| CommandError::internal("the run has no privacy guarantee"))
        };
        let claimed = aggregator(&spec(options, &rest, 1.0, options.noise_multiplier.get())?)?;
        let spec = spec(options, &rest, norm, noise.get())?;
        let actual = aggregator(&spec)?;
        let shares = actual.plan().shares.ok_or_else(|| CommandError::internal("the run has no shares"))?;
        let noise = shares.noise().map_err(CommandError::usage)?;
        Ok(Self { options: options.clone(), claimed, actual, spec, shares, noise })
    }
}

impl AuditTarget for DistributedNoiseTarget {
    fn ledger(&self) -> Result<PrivacyLedger, CommandError> {
        let cost =
            self.claimed.cost(1).ok_or_else(|| CommandError::internal("the round has no privacy cost"))?;
        ledger_for_rounds(&self.options, PrivacyUnit::Client, Adjacency::ZeroOut, cost)
    }

    fn score(&mut self, canary: bool, number: u64) -> Result<f64, CommandError> {
        let state = self.actual.start().map_err(CommandError::internal)?;
        let key = self.options.key(number);
        let mut score = 0.0;
        for round in 0..u64::from(self.options.rounds) {
            let rotation = self.spec.rotation(round);
            let mut sum = self.actual.sum(&state).map_err(CommandError::internal)?;
            for client in 0..CLIENTS {
                let values = match client {
                    0 if canary => [CANARY, 0.0, 0.0, 0.0],
                    0 => [0.0; LENGTH],
                    _ => [0.0, 0.5, 0.2, -0.1],
                };
                let release = key.release(round * CLIENTS as u64 + client as u64);
                let sent = self.shares.message(&values, rotation, &self.noise, &release);
                let added = sum.add(&sent.map_err(CommandError::internal)?);
                added.map_err(|refusal| CommandError::internal(refusal.detail))?;
            }
            let means = self.actual.release_shares(&sum, 0.1, rotation).map_err(CommandError::internal)?;
            score += f64::from(means["delta"][0]);
        }
        Ok(score)
    }
}
