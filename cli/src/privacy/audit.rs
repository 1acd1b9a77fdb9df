//! `starling privacy audit`: arguments and output of the empirical privacy audit.

use super::accounting_args::{delta, format_epsilon, parse_bounded};
use crate::terminal::output;
use causes::{CommandError, FailureCode};
use clap::ValueEnum;
use indicatif::ProgressBar;
use privacy::{NoiseMultiplier, Probability};
use serde_json::json;
use simulation::experiments::audit::{self, AuditOptions, AuditReport, AuditedMechanism, InjectedFault};

/// Audits a mechanism empirically, comparing a lower bound on ε with the claimed ε.
///
/// Each trial is simulated with and without a canary (for `local`, with the canary or its negation), using
/// the same code as real runs. The attacker sums the log-likelihood ratios of the rounds. The bound holds
/// with probability --confidence. A bound above the claim refutes the claim, and the command fails. A bound
/// below the claim proves nothing.
///
/// --one-run attacks a single training run of a simulated federation. Each canary (a client, or a record with
/// `dp-sgd`) is included at random, and the attacker guesses its membership from the final model. The claim
/// is then the ε in the run's ledger.
///
/// JSON fields: mechanism, noise_multiplier, sampling_rate, rounds, delta, trials, confidence, mutation,
/// claimed_epsilon, epsilon_at_least, claimed_mu and mu_at_least (null with sampling), violated. With
/// --one-run, the fields canaries, included, guesses and right replace trials.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PrivacyAuditArgs {
    /// Mechanism to attack
    #[arg(long, value_enum, default_value = "central")]
    mechanism: MechanismArg,
    /// Standard deviation of the noise divided by the clipping norm
    #[arg(long, value_name = "Z", value_parser = parse_bounded::<NoiseMultiplier>)]
    noise_multiplier: NoiseMultiplier,
    /// Probability of sampling each unit per round (`central`) or each record per step (`dp-sgd`)
    #[arg(long, value_name = "Q", default_value = "1", value_parser = parse_bounded::<Probability>)]
    sampling_rate: Probability,
    /// Number of rounds per run
    #[arg(long, value_name = "T", default_value = "1", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,
    /// δ of the claim
    #[arg(long, default_value = "1e-5", value_parser = delta)]
    delta: f64,
    /// Claimed ε to test [default: the accountant's ε]
    #[arg(long, value_name = "EPSILON")]
    claimed: Option<f64>,
    /// Number of trials with the canary, and again without it
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(20..=10_000_000))]
    trials: u32,
    /// Attacks one training run with many canaries instead of many runs with one
    #[arg(long, conflicts_with = "trials")]
    one_run: bool,
    /// Number of canaries for --one-run
    #[arg(long, value_name = "N", default_value_t = 2_000, requires = "one_run",
          value_parser = clap::value_parser!(u32).range(10..=100_000))]
    canaries: u32,
    /// Number of canaries to guess, most confident first [default: a fifth]
    #[arg(long, value_name = "N", requires = "one_run")]
    guesses: Option<u32>,
    /// Probability that the bound holds
    #[arg(long, value_name = "P", default_value = "0.99", value_parser = confidence)]
    confidence: Probability,
    /// Injects a fault into the mechanism, to check that the audit detects it
    #[arg(long, value_enum, default_value = "none")]
    mutation: FaultArg,
    /// Seed of the simulation
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl PrivacyAuditArgs {
    fn options(&self) -> AuditOptions {
        AuditOptions {
            mechanism: self.mechanism.into(),
            noise_multiplier: self.noise_multiplier,
            sampling_rate: self.sampling_rate,
            rounds: self.rounds,
            delta: self.delta,
            claimed: self.claimed,
            trials: self.trials,
            one_run: self.one_run,
            canaries: self.canaries,
            guesses: self.guesses,
            confidence: self.confidence,
            mutation: self.mutation.into(),
            seed: self.seed,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum MechanismArg {
    /// Central noise on each round's sum (DP-FedAvg)
    Central,
    /// Central noise that is correlated across rounds (DP-FTRL, square-root factorisation)
    DpFtrl,
    /// Noise added by a worker at each step (DP-SGD)
    DpSgd,
    /// Noise added by a worker to its upload
    Local,
    /// Distributed discrete Gaussian noise
    DiscreteGaussianShares,
    /// Distributed Skellam noise
    SkellamShares,
}

impl From<MechanismArg> for AuditedMechanism {
    fn from(value: MechanismArg) -> Self {
        match value {
            MechanismArg::Central => Self::Central,
            MechanismArg::DpFtrl => Self::DpFtrl,
            MechanismArg::DpSgd => Self::DpSgd,
            MechanismArg::Local => Self::Local,
            MechanismArg::DiscreteGaussianShares => Self::DiscreteGaussianShares,
            MechanismArg::SkellamShares => Self::SkellamShares,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FaultArg {
    /// No fault
    None,
    /// Halves the standard deviation of the noise
    HalfNoise,
    /// Skips clipping the canary
    NoClip,
}

impl From<FaultArg> for InjectedFault {
    fn from(value: FaultArg) -> Self {
        match value {
            FaultArg::None => Self::None,
            FaultArg::HalfNoise => Self::HalfNoise,
            FaultArg::NoClip => Self::NoClip,
        }
    }
}

fn confidence(text: &str) -> Result<Probability, String> {
    let confidence: Probability = parse_bounded(text)?;
    if confidence.get() < 1.0 {
        Ok(confidence)
    } else {
        Err("expected a number above 0 and below 1".to_owned())
    }
}

/// Runs the audit and prints its result.
pub(crate) fn main(args: &PrivacyAuditArgs) -> Result<(), CommandError> {
    // The progress bar is only drawn on a terminal.
    let bar = if args.one_run { ProgressBar::hidden() } else { ProgressBar::new(2 * u64::from(args.trials)) };
    let report = audit::run(&args.options(), &|| bar.inc(1))?;
    bar.finish_and_clear();
    print(args, report)
}

/// Prints the report, and fails if the claim is refuted.
fn print(args: &PrivacyAuditArgs, report: AuditReport) -> Result<(), CommandError> {
    let violated = report.is_violated();
    let AuditReport { evidence: from, claim, proved, counts: mut details } = report;
    let name = |value: Option<clap::builder::PossibleValue>| value.map(|value| value.get_name().to_owned());
    if args.json {
        let all = json!({
            "mechanism": name(args.mechanism.to_possible_value()), "noise_multiplier": args.noise_multiplier,
            "sampling_rate": args.sampling_rate, "rounds": args.rounds, "delta": args.delta,
            "confidence": args.confidence, "mutation": name(args.mutation.to_possible_value()),
            "claimed_epsilon": claim.epsilon, "epsilon_at_least": proved.epsilon,
            "claimed_mu": claim.mu.map(privacy::Mu::get), "mu_at_least": claim.mu.map(|_| proved.mu),
            "violated": violated,
        });
        for (key, value) in all.as_object().into_iter().flatten() {
            details[key] = value.clone();
        }
        output::line(details)?;
    } else {
        output::line(format!(
            "epsilon is at least {} at delta {:e}, with confidence {} from {from}; claimed: {}",
            format_epsilon(proved.epsilon),
            args.delta,
            args.confidence.get(),
            format_epsilon(claim.epsilon),
        ))?;
        if let Some(mu) = claim.mu {
            output::line(format!("mu is at least {:.4}; claimed: {:.4}", proved.mu, mu.get()))?;
        }
    }
    if violated {
        let text = "the claim is false: the mechanism leaks more than its epsilon allows";
        return Err(CommandError::new(FailureCode::Failed, text));
    }
    Ok(())
}
