//! Arguments shared by the privacy subcommands: a run to account for, or a budget to calibrate to.

use super::accounting_args::{
    AccountantChoice, AccountingArgs, accountants, compute_epsilon, delta, format_epsilon, parse_bounded,
};
use crate::terminal::output;
use causes::{CommandError, FailureCode};
use privacy::{NoiseMultiplier, PrivacyBudget, PrivacyLedger, accountants::calibrate::CalibrationError};
use serde_json::{Value, json};
use std::num::NonZeroU64;

/// A run with the same noise in every round.
#[derive(Debug, clap::Args)]
pub(super) struct PlannedRunArgs {
    /// Standard deviation of the noise (scale for Laplace) divided by the clipping norm
    #[arg(long, value_name = "Z", value_parser = parse_bounded::<NoiseMultiplier>)]
    pub(super) noise_multiplier: NoiseMultiplier,
    /// Number of rounds
    #[arg(long, value_name = "T")]
    pub(super) rounds: NonZeroU64,
    /// δ; should be below 1/n for n privacy units
    #[arg(long, value_parser = delta)]
    pub(super) delta: f64,
    #[command(flatten)]
    pub(super) setting: AccountingArgs,
}

impl PlannedRunArgs {
    /// Returns a ledger with the run's releases.
    pub(super) fn ledger(&self) -> Result<PrivacyLedger, CommandError> {
        self.setting.ledger(self.noise_multiplier, self.rounds)
    }

    /// Describes the run in one line.
    pub(super) fn text(&self) -> String {
        let noise = self.noise_multiplier.get();
        let setting = self.setting.text("round");
        format!("{} rounds with noise multiplier {noise}, {setting}", self.rounds)
    }
}

/// A privacy budget, with the sampling assumptions.
#[derive(Debug, clap::Args)]
pub(super) struct BudgetArgs {
    /// ε of the budget
    #[arg(long)]
    epsilon: f64,
    /// δ of the budget; should be below 1/n for n privacy units
    #[arg(long, value_parser = delta)]
    delta: f64,
    #[command(flatten)]
    pub(super) setting: AccountingArgs,
    /// Privacy accountant: best, pure, gaussian, rdp, contour or pld
    #[arg(long, default_value = "best", value_parser = accountants)]
    pub(super) accountant: AccountantChoice,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BudgetArgs {
    /// Returns the validated budget.
    pub(super) fn budget(&self) -> Result<PrivacyBudget, CommandError> {
        PrivacyBudget::new(self.epsilon, self.delta).map_err(CommandError::usage)
    }

    /// Prints the calibration result. `found` starts the sentence and names the calibrated quantity.
    pub(super) fn print_result(
        &self,
        noise: NoiseMultiplier,
        rounds: NonZeroU64,
        period: &str,
        found: &str,
    ) -> Result<(), CommandError> {
        let ledger = self.setting.ledger(noise, rounds)?;
        let (_, (accountant, answer)) = compute_epsilon(self.accountant, &ledger, self.delta, 1);
        let epsilon = answer.map_err(|why| CommandError::new(FailureCode::Failed, why))?;
        if self.json {
            let run = json!({
                "noise_multiplier": noise, "rounds": rounds, "delta": self.delta,
                "epsilon": epsilon, "accountant": accountant,
            });
            return output::line(merge_objects(self.setting.json(), run));
        }
        let budget = self.epsilon;
        let delta = self.delta;
        let setting = self.setting.text(period);
        let cost = format!("{} by `{}`", format_epsilon(epsilon), accountant.name());
        output::line(format!("{found} epsilon {budget} at delta {delta:e} (cost: {cost}); {setting}"))
    }
}

/// Converts a calibration error into a failure, appending `advice`.
pub(super) fn calibration_failure(error: CalibrationError, advice: &str) -> CommandError {
    match error {
        CalibrationError::Ledger(error) => CommandError::usage(error),
        error => CommandError::new(FailureCode::Failed, format!("{error}{advice}")),
    }
}

/// Merges two JSON objects.
pub(super) fn merge_objects(mut one: Value, other: Value) -> Value {
    if let (Value::Object(one), Value::Object(other)) = (&mut one, other) {
        one.extend(other);
    }
    one
}
