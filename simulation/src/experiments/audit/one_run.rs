//! Privacy auditing with one training run (Steinke, Nasr and Jagielski 2023).
//!
//! Each of many canaries is included with probability 1/2. The attacker guesses from the final model which
//! canaries were included.
//!
//! The audit uses the simulator, with real training and the same clipping, noise and ledger as production
//! runs. A canary is a client with one record, or a single record under DP-SGD. Each canary has a unique
//! feature, so only the noise hides its effect on the model.
//!
//! The bound on ε follows the paper. For Gaussian mechanisms that bound is loose enough to miss a fault, so μ
//! is checked too, with the recursion of Mahloujifar, Melis and Chaudhuri (2024).

use super::{AuditOptions, AuditedMechanism, CANARY};
use crate::training::{SimulationEvent, SimulationSetup, StopSignal, run};
use causes::CommandError;
use coordinator::private::PrivateAggregator;
use data::Dataset;
use engine::{Model, cuda::Placement, load_safetensors};
use privacy::{PrivacyEvent, PrivacyJournal, PrivacyLedger, audit::CanaryGuesses, sampler::ReleaseKey};
use rand_chacha::rand_core::Rng;
use spec::RunSpec;
use std::{num::NonZeroU64, path::Path, time::Duration};

/// Number of ordinary (non-canary) clients or records. Each has its own feature.
const HONEST: usize = 16;
/// Number of classes in the synthetic data.
const CLASSES: usize = 2;
/// Index of the random key that decides which canaries are included.
const COINS: u64 = 1 << 32;

/// Result of attacking one run.
pub(super) struct AttackResult {
    pub(super) included: usize,
    pub(super) guesses: CanaryGuesses,
    /// Privacy ledger that the run claims.
    pub(super) ledger: PrivacyLedger,
}

/// Canary membership, and the labels of the canaries and ordinary records.
struct Canaries {
    included: Vec<bool>,
    labels: Vec<u32>,
    honest: Vec<u32>,
}

impl Canaries {
    fn sample(options: &AuditOptions, release: &ReleaseKey) -> Self {
        let mut coins = release.stream(0, 0);
        let mut labels = release.stream(1, 0);
        let count = options.canaries as usize;
        Self {
            included: (0..count).map(|_| coins.next_u64() & 1 == 1).collect(),
            labels: (0..count).map(|_| (labels.next_u64() & 1) as u32).collect(),
            honest: (0..HONEST).map(|_| (labels.next_u64() & 1) as u32).collect(),
        }
    }

    fn dimension(&self) -> usize {
        HONEST + self.included.len()
    }

    /// Builds a data set with the ordinary records and the included canaries, in index order.
    fn data(&self) -> Dataset {
        // Choose the feature value so that the gradient has norm `CANARY`. This accounts for the initial
        // class probability of 1/2 and for the bias term.
        let canary = (2.0 * CANARY * CANARY - 1.0).sqrt();
        let there = self.included.iter().enumerate().filter(|(_, included)| **included);
        let canaries = there.map(|(at, _)| (HONEST + at, canary, self.labels[at]));
        let honest = self.honest.iter().enumerate().map(|(at, label)| (at, 1.0, *label));
        let mut values = Vec::new();
        let mut labels = Vec::new();
        for (feature, value, label) in honest.chain(canaries) {
            let mut record = vec![0.0; self.dimension()];
            record[feature] = value;
            values.append(&mut record);
            labels.push(label);
        }
        let owners = (0..labels.len() as u32).collect();
        Dataset::from_features(self.dimension(), CLASSES, values, labels, owners)
    }

    /// Scores how far training moved the model towards each canary. A canary raises its feature's weight for
    /// its own class and lowers it for the other class.
    fn scores(&self, weights: impl Fn(usize, usize) -> f64) -> Vec<f64> {
        let score = |(at, label): (usize, &u32)| {
            let own = *label as usize;
            let other = 1 - *label as usize;
            weights(own, HONEST + at) - weights(other, HONEST + at)
        };
        self.labels.iter().enumerate().map(score).collect()
    }
}

/// Trains a model, guesses canary membership and reads the privacy ledger.
pub(super) fn attack(options: &AuditOptions) -> Result<AttackResult, CommandError> {
    let canaries = Canaries::sample(options, &options.key(COINS).release(0));
    let train = canaries.data();
    let (norm, noise) = options.actual()?;
    let claimed = spec(options, 1.0, options.noise_multiplier.get(), train.len())?;
    let actual = spec(options, norm, noise.get(), train.len())?;
    let folder = tempfile::tempdir().map_err(CommandError::internal)?;
    let model = Model::new(&actual.model, train.info()).map_err(CommandError::internal)?;
    let first = model.initial_weights(actual.seed);
    let last = train_on(actual, train, folder.path(), options)?;
    let last = load_safetensors(&model, &last).map_err(CommandError::internal)?;
    let place = offset(&model, "fc.weight")?;
    let dimension = canaries.dimension();
    let scores = canaries.scores(|class, feature| {
        let at = place + class * dimension + feature;
        f64::from(last[at]) - f64::from(first[at])
    });
    let sure = options.guesses() as usize / 2;
    let guesses = CanaryGuesses::by_score(&scores, &canaries.included, sure).map_err(CommandError::usage)?;
    let ledger = if options.mutation == super::InjectedFault::None {
        recorded_ledger(folder.path())?
    } else {
        // A faulty implementation would record the requested noise, not the noise it applied.
        expected_ledger(options, &claimed, model.parameters())?
    };
    let included = canaries.included.iter().filter(|included| **included).count();
    Ok(AttackResult { included, guesses, ledger })
}

/// Builds the run specification for the given clipping norm and noise multiplier.
fn spec(options: &AuditOptions, norm: f64, noise: f64, units: usize) -> Result<RunSpec, CommandError> {
    let rounds = options.rounds;
    let rate = options.sampling_rate.get();
    let drawn = if rate < 1.0 { format!("kind='poisson',rate={rate:e}") } else { "kind='everyone'".into() };
    let all = format!("[cohort]\npopulation={units}\nmin_updates={units}\n");
    let some = format!("[cohort]\npopulation={units}\n");
    let client = "unit='client'\nadjacency='zero_out'\n";
    let shares =
        |kind: &str| format!("{client}mechanism='{kind}'\nleast_shares={units}\nsampling={{{drawn}}}\n");
    let (division, cohort, section) = match options.mechanism {
        AuditedMechanism::Central => {
            ("natural", some, format!("{client}mechanism='central_gaussian'\nsampling={{{drawn}}}\n"))
        }
        AuditedMechanism::DpFtrl => (
            "natural",
            all,
            format!(
                "{client}mechanism='dp_ftrl'\nparticipation={{most={rounds},separation=1}}\n\
                 strategy={{kind='toeplitz',factor={{kind='square_root'}}}}\n"
            ),
        ),
        AuditedMechanism::DiscreteGaussianShares => ("natural", all, shares("distributed_discrete_gaussian")),
        AuditedMechanism::SkellamShares => ("natural", all, shares("skellam")),
        AuditedMechanism::DpSgd => (
            "iid",
            String::new(),
            format!("unit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nsampling={{{drawn}}}\n"),
        ),
        AuditedMechanism::Local => {
            return Err(CommandError::usage(
                "`--one-run` attacks the model, which contains the noise of all uploads, but `local` protects \
                 each upload: audit it without `--one-run`",
            ));
        }
    };
    let text = format!(
        "name='audit'\nrounds={rounds}\nseed={}\nmodel={{kind='linear'}}\n\
         data={{name='audit',partition={{kind='{division}'}}}}\nlocal={{steps=1,lr=1.0}}\n\
         evaluation={{central=false}}\n{cohort}[privacy]\n{section}clip_norm={norm:e}\n\
         noise_multiplier={noise:e}\ndelta={:e}\n",
        options.seed, options.delta
    );
    RunSpec::from_toml(&text).map_err(CommandError::usage)
}

/// Runs the simulation to completion and returns the serialised model.
fn train_on(
    spec: RunSpec,
    train: Dataset,
    folder: &Path,
    options: &AuditOptions,
) -> Result<Vec<u8>, CommandError> {
    let clients = if options.mechanism == AuditedMechanism::DpSgd { 1 } else { train.len() };
    let setup = SimulationSetup {
        spec,
        clients,
        train,
        test: None,
        threads: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        folder: folder.to_owned(),
        placement: Placement::default(),
        checkpoint: Duration::from_hours(1),
        memory: 1 << 30,
        // Derive the noise from the seed, so that the whole audit is reproducible.
        reproducible_noise: true,
        stop: StopSignal::default(),
        own: None,
        answers: None,
    };
    let mut watch = |_: SimulationEvent<'_>| {};
    Ok(run(&setup, &mut watch).map_err(CommandError::internal)?.model)
}

/// Returns the offset of a tensor in the flat parameter vector.
fn offset(model: &Model, name: &str) -> Result<usize, CommandError> {
    let mut at = 0;
    for (tensor, length) in model.named_lengths() {
        if tensor == name {
            return Ok(at);
        }
        at += length;
    }
    Err(CommandError::internal(format!("the model has no tensor `{name}`")))
}

/// Reads the privacy ledger that the run wrote.
fn recorded_ledger(folder: &Path) -> Result<PrivacyLedger, CommandError> {
    let text = std::fs::read_to_string(folder.join("ledger.jsonl")).map_err(CommandError::internal)?;
    Ok(PrivacyJournal::parse(&text).map_err(CommandError::internal)?.ledger().clone())
}

/// Computes the privacy ledger that `spec` implies, without running it.
fn expected_ledger(
    options: &AuditOptions,
    spec: &RunSpec,
    length: usize,
) -> Result<PrivacyLedger, CommandError> {
    let algorithm = spec.make_algorithm().map_err(CommandError::internal)?;
    let aggregator =
        PrivateAggregator::from_spec(spec, algorithm.as_ref(), length).map_err(CommandError::usage)?;
    let aggregator = aggregator.ok_or_else(|| CommandError::internal("the run has no privacy guarantee"))?;
    let mut ledger = PrivacyLedger::new(aggregator.spec().unit(), aggregator.spec().adjacency());
    let rounds = NonZeroU64::new(u64::from(options.rounds)).unwrap_or(NonZeroU64::MIN);
    let each = aggregator
        .cost(1)
        .map(|event| PrivacyEvent { count: event.count.saturating_mul(rounds), ..event.clone() });
    for event in aggregator.cost(0).cloned().into_iter().chain(each) {
        ledger.record(event).map_err(CommandError::usage)?;
    }
    Ok(ledger)
}
