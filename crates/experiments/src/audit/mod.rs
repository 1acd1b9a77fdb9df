//! `starling privacy audit`: tells two neighbouring data sets apart by the releases of the real mechanism,
//! clip, sum and exact noise, and says which ε that proves. One file for what the coordinator does to a sum,
//! one for what workers do, one for a whole training run.

mod central;
mod one_run;
mod workers;

use crate::ExperimentError;
use privacy::{
    Ledger, NoiseMultiplier, Probability,
    accountants::{gaussian, report},
    audit::{Guesses, distinguish},
    sampler::Key,
};
use serde_json::{Value, json};

/// Elements of a contribution; the canary has one of them, the others are bystanders.
const LENGTH: usize = 4;
/// Norm of the canary before it is clipped, over the bound.
const CANARY: f32 = 3.0;

/// Mechanism under audit and strength of the attack.
#[derive(Debug, Clone)]
pub struct AuditOptions {
    /// Mechanism to attack.
    pub mechanism: AuditedMechanism,
    /// Standard deviation of the noise over the norm of one contribution.
    pub noise_multiplier: NoiseMultiplier,
    /// Probability of each unit to take part in a round (`central`), of each record in a step (`dp-sgd`).
    pub sampling_rate: Probability,
    /// Rounds of a run.
    pub rounds: u32,
    /// δ of the claim.
    pub delta: f64,
    /// An ε that someone claims, instead of the accountants'.
    pub claimed: Option<f64>,
    /// Runs with and runs without the canary.
    pub trials: u32,
    /// Attacks one training run with many canaries instead of many runs with one.
    pub one_run: bool,
    /// Number of canaries in a one-run audit.
    pub canaries: u32,
    /// How many of them are guessed, those of which the attacker is surest; a fifth by default.
    pub guesses: Option<u32>,
    /// Probability that the bound holds.
    pub confidence: Probability,
    /// Breaks the mechanism on purpose, to see the audit catch it.
    pub mutation: InjectedFault,
    /// Seed of the simulation.
    pub seed: u64,
}

/// Privacy mechanism that an audit attacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditedMechanism {
    /// Noise of the coordinator on each round's sum (DP-FedAvg).
    Central,
    /// Noise of the coordinator that is correlated over the rounds (DP-FTRL, square root).
    DpFtrl,
    /// Noise of a worker on each step (DP-SGD).
    DpSgd,
    /// Noise of a worker on its upload.
    Local,
    /// Shares of discrete Gaussian noise, added up.
    DiscreteGaussianShares,
    /// Shares of Skellam noise, added up.
    SkellamShares,
}

/// Fault that is injected into the mechanism, to test the audit itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedFault {
    /// The mechanism as it is.
    None,
    /// Noise of half the standard deviation.
    HalfNoise,
    /// The canary is not clipped.
    NoClip,
}

/// A mechanism under attack.
trait Target: Send {
    /// Cost that its runs claim.
    fn ledger(&self) -> Result<Ledger, ExperimentError>;

    /// The attacker's score of one run, whose number no other run has.
    fn score(&mut self, canary: bool, number: u64) -> Result<f64, ExperimentError>;
}

impl AuditOptions {
    /// Bound on a contribution and noise multiplier as they are, where 1 and the multiplier are claimed.
    fn actual(&self) -> Result<(f64, NoiseMultiplier), ExperimentError> {
        let claimed = self.noise_multiplier.get();
        let (norm, noise) = match self.mutation {
            InjectedFault::None => (1.0, claimed),
            InjectedFault::HalfNoise => (1.0, 0.5 * claimed),
            // Longer than the canary, with the noise that it had.
            InjectedFault::NoClip => (f64::from(CANARY), claimed / f64::from(CANARY)),
        };
        Ok((norm, NoiseMultiplier::new(noise).map_err(ExperimentError::usage)?))
    }

    fn target(&self) -> Result<Box<dyn Target>, ExperimentError> {
        let sampled = self.sampling_rate.get() < 1.0;
        if sampled && !matches!(self.mechanism, AuditedMechanism::Central | AuditedMechanism::DpSgd) {
            return Err(ExperimentError::usage(
                "`--sampling-rate`: only `central` and `dp-sgd` draw who takes part",
            ));
        }
        Ok(match self.mechanism {
            AuditedMechanism::Central => Box::new(central::Rounds::new(self)?),
            AuditedMechanism::DpFtrl => Box::new(central::Correlated::new(self)?),
            AuditedMechanism::DpSgd => Box::new(workers::Steps::new(self)?),
            AuditedMechanism::Local => Box::new(workers::Uploads::new(self)?),
            AuditedMechanism::DiscreteGaussianShares => {
                Box::new(workers::Shared::new(self, "distributed_discrete_gaussian")?)
            }
            AuditedMechanism::SkellamShares => Box::new(workers::Shared::new(self, "skellam")?),
        })
    }

    /// Canaries that are guessed: an even number, chosen before anything is seen.
    fn guesses(&self) -> u32 {
        self.guesses.unwrap_or(self.canaries / 5) & !1
    }

    /// A key of one release alone.
    fn key(&self, number: u64) -> Key {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.seed.to_le_bytes());
        bytes[8..16].copy_from_slice(&number.to_le_bytes());
        Key::new(bytes)
    }
}

/// Result of an audit.
#[derive(Debug)]
pub struct AuditReport {
    /// Description of the observations that the bounds rest on.
    pub evidence: String,
    /// Privacy cost that the mechanism claims.
    pub claim: Claim,
    /// Lower bounds that the attack proved.
    pub proved: LowerBounds,
    /// JSON object with the number of trials, or with the numbers of canaries and guesses.
    pub counts: Value,
}

impl AuditReport {
    /// Returns true if a proved bound exceeds the claim.
    pub fn is_violated(&self) -> bool {
        let Self { claim, proved, .. } = self;
        proved.epsilon > claim.epsilon || claim.mu.is_some_and(|mu| proved.mu > mu.get())
    }
}

/// Attacks the mechanism. `on_trial` is called for each of the `2 * trials` simulated runs, and never with `one_run`.
pub fn run(options: &AuditOptions, on_trial: &(dyn Fn() + Sync)) -> Result<AuditReport, ExperimentError> {
    if options.one_run {
        return guessed(options);
    }
    let mut target = options.target()?;
    let claim = claim(options, &target.ledger()?)?;
    let mut scores = |canary: bool| -> Result<Vec<f64>, ExperimentError> {
        let score = |trial: u64| {
            on_trial();
            // A sure sign is as good as a very likely one.
            Ok(target.score(canary, trial << 1 | u64::from(canary))?.clamp(-1e300, 1e300))
        };
        (0..u64::from(options.trials)).map(score).collect()
    };
    // On one thread of its own: to hand a few numbers to another costs more than to work on them.
    let alone = rayon::ThreadPoolBuilder::new().num_threads(1).build().map_err(ExperimentError::internal)?;
    let (with, without) = alone.install(|| Ok::<_, ExperimentError>((scores(true)?, scores(false)?)))?;
    let found =
        distinguish(&with, &without, options.delta, options.confidence).map_err(ExperimentError::usage)?;
    let from = format!("{} runs of either kind", options.trials);
    let proved = LowerBounds { epsilon: found.epsilon, mu: found.mu };
    Ok(AuditReport { evidence: from, claim, proved, counts: json!({ "trials": options.trials }) })
}

/// Attacks a single training run with many canaries.
fn guessed(options: &AuditOptions) -> Result<AuditReport, ExperimentError> {
    let found = one_run::attack(options)?;
    let claim = claim(options, &found.ledger)?;
    // Each of two bounds may fail half as often.
    let bounds = if claim.mu.is_some() { 2.0 } else { 1.0 };
    let sure = Probability::new(1.0 - (1.0 - options.confidence.get()) / bounds)
        .map_err(ExperimentError::internal)?;
    let Guesses { canaries, made, right } = found.guesses;
    let epsilon = found.guesses.epsilon(options.delta, sure).map_err(ExperimentError::usage)?;
    let mu = claim.mu.map_or(Ok(0.0), |_| found.guesses.mu(sure)).map_err(ExperimentError::usage)?;
    let from = format!("{right} right of {made} guesses about {canaries} canaries");
    let told = json!({ "canaries": canaries, "included": found.included, "guesses": made, "right": right });
    Ok(AuditReport { evidence: from, claim, proved: LowerBounds { epsilon, mu }, counts: told })
}

/// Privacy cost that a mechanism claims.
#[derive(Debug)]
pub struct Claim {
    /// Claimed ε.
    pub epsilon: f64,
    /// Absent where the mechanism has no μ, or where `--claimed` gives an ε.
    pub mu: Option<privacy::Mu>,
}

/// Lower bounds of a mechanism's privacy cost, proved by an attack.
#[derive(Debug)]
pub struct LowerBounds {
    /// Lower bound on ε.
    pub epsilon: f64,
    /// Bound on μ; without a meaning where no μ is claimed.
    pub mu: f64,
}

/// The claim of `--claimed`, or that of the accountants.
fn claim(options: &AuditOptions, ledger: &Ledger) -> Result<Claim, ExperimentError> {
    match options.claimed {
        Some(epsilon) if epsilon.is_finite() && epsilon >= 0.0 => Ok(Claim { epsilon, mu: None }),
        Some(claimed) => {
            Err(ExperimentError::usage(format!("`--claimed` is {claimed}, expected a finite number from 0")))
        }
        None => {
            let epsilon = report::epsilon(ledger, options.delta, 1).epsilon;
            Ok(Claim { epsilon, mu: gaussian::mu(ledger, 1) })
        }
    }
}
