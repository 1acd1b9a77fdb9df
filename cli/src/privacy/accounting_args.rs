//! Shared arguments of the privacy subcommands (unit, adjacency, sampling and accountant), and formatting of
//! ε.

use crate::terminal::output;
use causes::CommandError;
use clap::ValueEnum;
use privacy::{
    Accountant, Adjacency, Mechanism, NoiseMultiplier, ParameterError, PrivacyBudget, PrivacyEvent,
    PrivacyLedger, PrivacyUnit, Probability, Sampling, accountants::report,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use spec::RunSpec;
use std::num::NonZeroU64;

/// Parses a value by the name that it has in run files and ledgers.
pub(super) fn parse_named<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_value(Value::String(text.to_owned())).map_err(|error| error.to_string())
}

/// Parses a number and validates its range.
pub(super) fn parse_bounded<T: TryFrom<f64, Error = ParameterError>>(text: &str) -> Result<T, String> {
    let number: f64 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    T::try_from(number).map_err(|error| error.to_string())
}

/// Parses a δ in [0, 1).
pub(super) fn delta(text: &str) -> Result<f64, String> {
    let delta: f64 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    PrivacyBudget::new(1.0, delta).map(PrivacyBudget::delta).map_err(|error| error.to_string())
}

/// Distribution of the noise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum NoiseDistribution {
    /// Gaussian, on vectors with bounded L2 norm
    Gaussian,
    /// Laplace, on one number
    Laplace,
}

/// The privacy unit, adjacency relation, mechanism and sampling scheme.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct AccountingArgs {
    /// Privacy unit: client or record
    #[arg(long, default_value = "client", value_parser = parse_named::<PrivacyUnit>)]
    unit: PrivacyUnit,
    /// Adjacency relation: add_remove, zero_out or replace_one (which doubles the sensitivity)
    #[arg(long, default_value = "add_remove", value_parser = parse_named::<Adjacency>)]
    adjacency: Adjacency,
    /// Noise distribution
    #[arg(long, value_enum, default_value = "gaussian")]
    mechanism: NoiseDistribution,
    /// Probability of sampling each unit per round; the sample must stay secret [default: all units take
    /// part]
    #[arg(long, value_name = "Q", value_parser = parse_bounded::<Probability>)]
    sampling_rate: Option<Probability>,
    /// Samples exactly N units per round without replacement, instead of --sampling-rate
    #[arg(long, value_name = "N", conflicts_with = "sampling_rate", requires = "population")]
    sample_size: Option<NonZeroU64>,
    /// Number of units that --sample-size draws from
    #[arg(long, value_name = "N", requires = "sample_size")]
    population: Option<NonZeroU64>,
}

impl AccountingArgs {
    fn sampling(&self) -> Sampling {
        match (self.sampling_rate, self.sample_size, self.population) {
            (Some(rate), ..) if rate.get() < 1.0 => Sampling::Poisson { rate },
            (_, Some(sample), Some(population)) => Sampling::FixedSize { population, sample },
            _ => Sampling::Everyone,
        }
    }

    /// Returns the number of units, if `--population` was given.
    pub(super) fn population(&self) -> Option<u64> {
        self.population.map(NonZeroU64::get)
    }

    /// Returns the ledger event for `rounds` rounds with this noise.
    pub(super) fn event(&self, noise_multiplier: NoiseMultiplier, rounds: NonZeroU64) -> PrivacyEvent {
        let mechanism = match self.mechanism {
            NoiseDistribution::Gaussian => Mechanism::Gaussian { noise_multiplier },
            NoiseDistribution::Laplace => Mechanism::Laplace { noise_multiplier },
        };
        PrivacyEvent { mechanism, sampling: self.sampling(), count: rounds }
    }

    /// Returns an empty ledger with this unit and adjacency.
    pub(super) fn empty(&self) -> PrivacyLedger {
        PrivacyLedger::new(self.unit, self.adjacency)
    }

    /// Returns the ledger of a run with `rounds` rounds.
    pub(super) fn ledger(
        &self,
        noise_multiplier: NoiseMultiplier,
        rounds: NonZeroU64,
    ) -> Result<PrivacyLedger, CommandError> {
        let mut ledger = self.empty();
        ledger.record(self.event(noise_multiplier, rounds)).map_err(CommandError::usage)?;
        Ok(ledger)
    }

    /// Returns the assumptions for `--json`.
    pub(super) fn json(&self) -> Value {
        json!({"unit": self.unit, "adjacency": self.adjacency, "sampling": self.sampling()})
    }

    /// Describes the assumptions in one line. Units are sampled anew in each `period`, which is "round" or "step".
    pub(super) fn text(&self, period: &str) -> String {
        let who = match self.sampling() {
            Sampling::Poisson { rate } => {
                format!("taking part with probability {} each {period}", rate.get())
            }
            Sampling::FixedSize { population, sample } => {
                format!("{sample} of {population} taking part in a {period}")
            }
            _ => format!("all taking part in every {period}"),
        };
        format!("unit {}, adjacency {}, {who}", serialised_name(self.unit), serialised_name(self.adjacency))
    }
}

/// Warns if a client-level run's δ is too large for the number of clients.
pub(crate) fn warn_if_run_delta_too_large(spec: &RunSpec, clients: Option<u64>) {
    if let Some(why) = run_delta_warning(spec, clients) {
        output::note(format!("warning: {why}"));
    }
}

/// Returns the text of [`warn_if_run_delta_too_large`].
pub(crate) fn run_delta_warning(spec: &RunSpec, clients: Option<u64>) -> Option<String> {
    let privacy = spec.privacy.as_ref().filter(|privacy| privacy.unit() == PrivacyUnit::Client)?;
    too_large(privacy.delta(), clients?)
}

/// Warns if δ is too large for the number of units.
pub(super) fn warn_if_delta_too_large(delta: f64, units: Option<u64>) {
    if let Some(why) = units.and_then(|units| too_large(delta, units)) {
        output::note(format!("warning: {why}"));
    }
}

/// Returns a warning if δ ≥ 1/n. At that δ, even publishing one of the n units in the clear has ε = 0.
fn too_large(delta: f64, units: u64) -> Option<String> {
    (delta * units as f64 >= 1.0).then(|| {
        format!(
            "delta = {delta} is too large for {units} units: it must be below 1/{units}, or one of them \
             could be published unprotected"
        )
    })
}

/// Returns the name that a value has in ledgers.
pub(super) fn serialised_name(value: impl serde::Serialize) -> String {
    serde_json::to_value(value).ok().and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default()
}

/// Choice of accountants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AccountantChoice {
    /// The smallest ε among the accountants that are sound for the ledger.
    Best,
    /// The ε of every accountant, and the smallest of them.
    All,
    /// One accountant only.
    One(Accountant),
}

/// Parses `best`, `all` or the name of an accountant.
pub(super) fn accountants(text: &str) -> Result<AccountantChoice, String> {
    match text {
        "best" => Ok(AccountantChoice::Best),
        "all" => Ok(AccountantChoice::All),
        name => parse_named(name).map(AccountantChoice::One).map_err(|error| {
            let names = Accountant::ALL.map(|one| format!("`{}`", one.name())).join(", ");
            // Allowed text match: serde's error.
            format!("{}; expected `best`, `all`, {names}", error.split(',').next().unwrap_or_default())
        }),
    }
}

impl AccountantChoice {
    /// Returns the accountant to calibrate with, or `None` to use the best.
    pub(super) fn one(self) -> Option<Accountant> {
        if let Self::One(one) = self { Some(one) } else { None }
    }
}

/// An accountant with its ε for a ledger, or the reason why it does not apply.
pub(super) type AccountantResult = (Accountant, Result<f64, String>);

/// Computes ε at `delta` for groups of `group` units. Returns every accountant's result, if all were
/// requested, and the best result.
pub(super) fn compute_epsilon(
    which: AccountantChoice,
    ledger: &PrivacyLedger,
    delta: f64,
    group: u32,
) -> (Vec<AccountantResult>, AccountantResult) {
    let one = |accountant: Accountant| -> AccountantResult {
        (accountant, accountant.epsilon(ledger, delta, group).map_err(|refusal| refusal.to_string()))
    };
    match which {
        AccountantChoice::One(accountant) => (Vec::new(), one(accountant)),
        AccountantChoice::Best => {
            let best = report::epsilon(ledger, delta, group);
            (Vec::new(), (best.accountant, Ok(best.epsilon)))
        }
        AccountantChoice::All => {
            let all: Vec<AccountantResult> = Accountant::ALL.into_iter().map(one).collect();
            let least = all.iter().filter(|(_, answer)| answer.is_ok()).min_by(|a, b| {
                let epsilon = |answer: &AccountantResult| answer.1.as_ref().copied().unwrap_or(f64::INFINITY);
                epsilon(a).total_cmp(&epsilon(b))
            });
            let none = (Accountant::Rdp, Ok(f64::INFINITY));
            let least = least.cloned().unwrap_or(none);
            (all, least)
        }
    }
}

/// Formats an ε.
pub(super) fn format_epsilon(epsilon: f64) -> String {
    if epsilon.is_infinite() { "none is finite".to_owned() } else { format!("{epsilon:.6}") }
}

/// Formats the accountants' results for `--json`. An infinite ε becomes null.
pub(super) fn answers_json(answers: &[AccountantResult]) -> Value {
    let one = |(accountant, answer): &AccountantResult| {
        let value = match answer {
            Ok(epsilon) => json!({"epsilon": epsilon}),
            Err(why) => json!({"refused": why}),
        };
        (accountant.name().to_owned(), value)
    };
    Value::Object(answers.iter().map(one).collect())
}

/// Formats the accountants' results as a table.
pub(super) fn answers_text(answers: &[AccountantResult]) -> String {
    let row = |(accountant, answer): &AccountantResult| match answer {
        Ok(epsilon) => vec![accountant.name().to_owned(), format_epsilon(*epsilon), String::new()],
        Err(why) => vec![accountant.name().to_owned(), "–".to_owned(), why.clone()],
    };
    crate::table::table(&["accountant", "epsilon", ""], &answers.iter().map(row).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delta_of_one_unit_or_more_is_too_large() {
        assert!(too_large(0.01, 100).is_some_and(|why| why.contains("below 1/100")));
        assert_eq!(too_large(0.0099, 100), None);
    }
}
