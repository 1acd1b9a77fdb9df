//! `starling simulate --unlearn`: arguments and output of the unlearning experiment.

use super::SimulateArgs;
use crate::terminal::output;
use causes::CommandError;
use simulation::experiments::sweep::{
    Sweep, SweepOptions,
    unlearning::{self, DEFAULT_MAX_DROP, UnlearningMethod, UnlearningOptions},
};

/// Flags that select the client to unlearn and the method.
#[derive(Debug, clap::Args)]
pub(super) struct UnlearningArgs {
    /// Runs an unlearning experiment: trains with and without this client (worker-1, …, or its name in the
    /// data) and measures what each model retains about it
    #[arg(long = "unlearn", visible_alias = "forget", value_name = "CLIENT")]
    pub(super) client: Option<String>,
    /// Unlearning method
    #[arg(long, value_enum, default_value_t = UnlearningMethodArg::Again, requires = "client")]
    method: UnlearningMethodArg,
    /// Maximum number of gradient ascent steps
    #[arg(long, value_name = "N", default_value_t = 200, requires = "client", value_parser = clap::value_parser!(u32).range(1..))]
    steps: u32,
    /// Stops gradient ascent before the other clients lose this fraction of their training accuracy; 1 allows any loss
    #[arg(long, value_name = "SHARE", default_value_t = DEFAULT_MAX_DROP, requires = "client", value_parser = max_drop)]
    max_drop: f64,
    /// Fraction of the other clients' input energy that the subspace method preserves; below 1
    #[arg(long, value_name = "SHARE", default_value_t = 0.95, requires = "client", value_parser = energy)]
    energy: f64,
    /// Makes the other clients' inputs to the subspace method differentially private for one record, with this ε and
    /// δ = 1e-5; does not cover the model
    #[arg(long, value_name = "EPSILON", requires = "client", value_parser = epsilon)]
    epsilon: Option<f64>,
    /// Additional rounds without the client after unlearning; the model is evaluated before and after them
    #[arg(long, value_name = "ROUNDS", requires = "client", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    more: Option<u64>,
}

impl UnlearningArgs {
    fn options(&self) -> UnlearningOptions {
        UnlearningOptions {
            method: self.method.into(),
            steps: self.steps,
            energy: self.energy,
            more: self.more,
        }
    }
}

/// A method for removing a client's influence from a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum UnlearningMethodArg {
    /// Retrains without the client; also accepted as `again`
    #[value(name = "retrain", alias = "again")]
    Again,
    /// Runs gradient ascent on the client's data; also accepted as `uphill`
    #[value(name = "gradient-ascent", alias = "uphill")]
    Uphill,
    /// Runs gradient ascent orthogonally to the other clients' inputs (Li et al. 2023); for `linear` and
    /// `mlp`
    Subspace,
}

impl From<UnlearningMethodArg> for UnlearningMethod {
    fn from(value: UnlearningMethodArg) -> Self {
        match value {
            UnlearningMethodArg::Again => Self::Again,
            UnlearningMethodArg::Uphill => Self::Uphill,
            UnlearningMethodArg::Subspace => Self::Subspace,
        }
    }
}

fn energy(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share| (0.0..1.0).contains(share));
    share.ok_or_else(|| "expected a number from 0 to below 1".to_owned())
}

fn epsilon(text: &str) -> Result<f64, String> {
    let epsilon = text.parse().ok().filter(|epsilon: &f64| epsilon.is_finite() && *epsilon > 0.0);
    epsilon.ok_or_else(|| "expected a number above 0, such as 8".to_owned())
}

fn max_drop(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share| (0.0..=1.0).contains(share));
    share.ok_or_else(|| "expected a number from 0 to 1, such as 0.05".to_owned())
}

/// Runs the experiment and prints its report.
pub(super) fn main(
    client: &str,
    args: &SimulateArgs,
    sweep: &Sweep,
    options: &SweepOptions,
) -> Result<(), CommandError> {
    let UnlearningArgs { max_drop, epsilon, .. } = args.forget;
    let asked = args.forget.options();
    let report = unlearning::compare_with_noise(client, &asked, max_drop, epsilon, sweep, options, args)?;
    output::line(if args.json { report.json().to_string() } else { report.text() })?;
    for warning in report.warnings() {
        output::note(format!("warning: {warning}"));
    }
    Ok(())
}
