//! Empirical privacy audits for `starling privacy audit`.
//!
//! An audit tries to distinguish two neighbouring data sets from the outputs of the real mechanism (clipping,
//! summation and exact noise). Its success rate gives a lower bound on ε. Submodules cover central noise,
//! noise added by workers, and a complete training run.

mod central;
mod one_run;
mod workers;

use causes::CommandError;
use privacy::{
    NoiseMultiplier, PrivacyLedger, Probability,
    accountants::{gaussian, report},
    audit::{CanaryGuesses, distinguish},
    sampler::NoiseKey,
};
use serde_json::{Value, json};

/// Number of elements in a contribution. The canary uses only the first.
const LENGTH: usize = 4;
/// Norm of the canary before clipping, as a multiple of the clipping norm.
const CANARY: f32 = 3.0;

/// Mechanism under audit and strength of the attack.
#[derive(Debug, Clone)]
pub struct AuditOptions {
    /// Mechanism to attack.
    pub mechanism: AuditedMechanism,
    /// Standard deviation of the noise divided by the clipping norm.
    pub noise_multiplier: NoiseMultiplier,
    /// Probability that a client is sampled for a round (`central`), or a record for a step (`dp-sgd`).
    pub sampling_rate: Probability,
    /// Number of rounds per run.
    pub rounds: u32,
    /// The δ at which ε is claimed.
    pub delta: f64,
    /// An ε to test instead of the value from the privacy accountant.
    pub claimed: Option<f64>,
    /// Number of runs with the canary. The same number is run without it.
    pub trials: u32,
    /// Attacks one training run with many canaries instead of many runs with one.
    pub one_run: bool,
    /// Number of canaries in a one-run audit.
    pub canaries: u32,
    /// Number of canaries whose membership the attacker guesses, most confident first. Defaults to a fifth of
    /// the canaries.
    pub guesses: Option<u32>,
    /// Confidence level of the lower bound.
    pub confidence: Probability,
    /// Fault to inject into the mechanism, to check that the audit detects it.
    pub mutation: InjectedFault,
    /// Seed of the simulation.
    pub seed: u64,
}

/// Privacy mechanism that an audit attacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditedMechanism {
    /// The coordinator adds noise to each round's sum (DP-FedAvg).
    Central,
    /// The coordinator adds noise that is correlated across rounds (DP-FTRL with the square-root
    /// factorisation).
    DpFtrl,
    /// A worker adds noise in each step (DP-SGD).
    DpSgd,
    /// A worker adds noise to its upload (local DP).
    Local,
    /// Each worker adds a share of discrete Gaussian noise.
    DiscreteGaussianShares,
    /// Each worker adds a share of Skellam noise.
    SkellamShares,
}

/// Fault that is injected into the mechanism, to test the audit itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedFault {
    /// No fault is injected.
    None,
    /// The standard deviation of the noise is halved.
    HalfNoise,
    /// The canary is not clipped.
    NoClip,
}

/// A mechanism under attack.
trait AuditTarget: Send {
    /// Returns the privacy ledger that the mechanism claims for one run.
    fn ledger(&self) -> Result<PrivacyLedger, CommandError>;

    /// Simulates one run and returns the attacker's score. `number` must be unique for each run.
    fn score(&mut self, canary: bool, number: u64) -> Result<f64, CommandError>;
}

impl AuditOptions {
    /// Returns the clipping norm and noise multiplier after fault injection. The claimed values are 1 and
    /// `noise_multiplier`.
    fn actual(&self) -> Result<(f64, NoiseMultiplier), CommandError> {
        let claimed = self.noise_multiplier.get();
        let (norm, noise) = match self.mutation {
            InjectedFault::None => (1.0, claimed),
            InjectedFault::HalfNoise => (1.0, 0.5 * claimed),
            // Raise the clipping norm to the canary's norm, and keep the absolute noise unchanged.
            InjectedFault::NoClip => (f64::from(CANARY), claimed / f64::from(CANARY)),
        };
        Ok((norm, NoiseMultiplier::new(noise).map_err(CommandError::usage)?))
    }

    fn target(&self) -> Result<Box<dyn AuditTarget>, CommandError> {
        let sampled = self.sampling_rate.get() < 1.0;
        if sampled && !matches!(self.mechanism, AuditedMechanism::Central | AuditedMechanism::DpSgd) {
            return Err(CommandError::usage(
                "`--sampling-rate`: only `central` and `dp-sgd` support sampling",
            ));
        }
        Ok(match self.mechanism {
            AuditedMechanism::Central => Box::new(central::IndependentNoiseTarget::new(self)?),
            AuditedMechanism::DpFtrl => Box::new(central::CorrelatedNoiseTarget::new(self)?),
            AuditedMechanism::DpSgd => Box::new(workers::DpSgdTarget::new(self)?),
            AuditedMechanism::Local => Box::new(workers::LocalDpTarget::new(self)?),
            AuditedMechanism::DiscreteGaussianShares => {
                Box::new(workers::DistributedNoiseTarget::new(self, "distributed_discrete_gaussian")?)
            }
            AuditedMechanism::SkellamShares => {
                Box::new(workers::DistributedNoiseTarget::new(self, "skellam")?)
            }
        })
    }

    /// Returns the number of guesses, rounded down to an even number. It is fixed before the attack observes
    /// anything.
    fn guesses(&self) -> u32 {
        self.guesses.unwrap_or(self.canaries / 5) & !1
    }

    /// Derives a distinct noise key from the seed and `number`.
    fn key(&self, number: u64) -> NoiseKey {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.seed.to_le_bytes());
        bytes[8..16].copy_from_slice(&number.to_le_bytes());
        NoiseKey::new(bytes)
    }
}

/// Result of an audit.
#[derive(Debug)]
pub struct AuditReport {
    /// Description of the observations that the bounds rest on.
    pub evidence: String,
    /// Privacy cost that the mechanism claims.
    pub claim: PrivacyClaim,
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
pub fn run(options: &AuditOptions, on_trial: &(dyn Fn() + Sync)) -> Result<AuditReport, CommandError> {
    if options.one_run {
        return audit_one_run(options);
    }
    let mut target = options.target()?;
    let claim = claim(options, &target.ledger()?)?;
    let mut scores = |canary: bool| -> Result<Vec<f64>, CommandError> {
        let score = |trial: u64| {
            on_trial();
            // Clamp infinite scores: certainty ranks the same as very high likelihood.
            Ok(target.score(canary, trial << 1 | u64::from(canary))?.clamp(-1e300, 1e300))
        };
        (0..u64::from(options.trials)).map(score).collect()
    };
    // Use a single thread, because the vectors are too short to benefit from parallelism.
    let alone = rayon::ThreadPoolBuilder::new().num_threads(1).build().map_err(CommandError::internal)?;
    let (with, without) = alone.install(|| Ok::<_, CommandError>((scores(true)?, scores(false)?)))?;
    let found =
        distinguish(&with, &without, options.delta, options.confidence).map_err(CommandError::usage)?;
    let from = format!("{} runs of either kind", options.trials);
    let proved = LowerBounds { epsilon: found.epsilon, mu: found.mu };
    Ok(AuditReport { evidence: from, claim, proved, counts: json!({ "trials": options.trials }) })
}

/// Attacks a single training run with many canaries.
fn audit_one_run(options: &AuditOptions) -> Result<AuditReport, CommandError> {
    let found = one_run::attack(options)?;
    let claim = claim(options, &found.ledger)?;
    // Split the failure probability between the ε and μ bounds (union bound).
    let bounds = if claim.mu.is_some() { 2.0 } else { 1.0 };
    let sure =
        Probability::new(1.0 - (1.0 - options.confidence.get()) / bounds).map_err(CommandError::internal)?;
    let CanaryGuesses { canaries, made, right } = found.guesses;
    let epsilon = found.guesses.epsilon(options.delta, sure).map_err(CommandError::usage)?;
    let mu = claim.mu.map_or(Ok(0.0), |_| found.guesses.mu(sure)).map_err(CommandError::usage)?;
    let from = format!("{right} right of {made} guesses about {canaries} canaries");
    let details =
        json!({ "canaries": canaries, "included": found.included, "guesses": made, "right": right });
    Ok(AuditReport { evidence: from, claim, proved: LowerBounds { epsilon, mu }, counts: details })
}

/// Privacy cost that a mechanism claims.
#[derive(Debug)]
pub struct PrivacyClaim {
    /// Claimed ε.
    pub epsilon: f64,
    /// Claimed Gaussian DP parameter μ. `None` if the mechanism has no μ, or if `--claimed` is given.
    pub mu: Option<privacy::Mu>,
}

/// Lower bounds of a mechanism's privacy cost, proved by an attack.
#[derive(Debug)]
pub struct LowerBounds {
    /// Lower bound on ε.
    pub epsilon: f64,
    /// Lower bound on μ. Only meaningful if a μ is claimed.
    pub mu: f64,
}

/// Returns the claim from `--claimed`, or else from the privacy accountant.
fn claim(options: &AuditOptions, ledger: &PrivacyLedger) -> Result<PrivacyClaim, CommandError> {
    match options.claimed {
        Some(epsilon) if epsilon.is_finite() && epsilon >= 0.0 => Ok(PrivacyClaim { epsilon, mu: None }),
        Some(claimed) => Err(CommandError::usage(format!(
            "`--claimed` is {claimed}, expected a finite number of at least 0"
        ))),
        None => {
            let epsilon = report::epsilon(ledger, options.delta, 1).epsilon;
            Ok(PrivacyClaim { epsilon, mu: gaussian::mu(ledger, 1) })
        }
    }
}
