//! `starling privacy noise`: calibrates the noise multiplier to a budget.

use super::given::{Limit, refused};
use crate::exit::Failure;
use privacy::accountants::calibrate;
use std::num::NonZeroU64;

/// Finds the smallest noise multiplier that keeps a run within a privacy budget.
///
/// The result has a relative precision of 1e-5.
///
/// JSON fields: unit, adjacency, sampling, rounds, delta, noise_multiplier, epsilon (the actual cost, at most
/// the budget), accountant.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds
    #[arg(long, value_name = "T")]
    rounds: NonZeroU64,
    #[command(flatten)]
    limit: Limit,
}

/// Runs `starling privacy noise`.
pub(crate) fn main(args: &Args) -> Result<(), Failure> {
    let Args { rounds, limit } = args;
    let noise = calibrate::noise(limit.budget()?, limit.accountant.one(), |z| {
        let mut ledger = limit.setting.empty();
        ledger.record(limit.setting.event(z, *rounds))?;
        Ok(ledger)
    });
    let noise = noise.map_err(|error| refused(error, ""))?;
    limit.answer(noise, *rounds, &format!("noise multiplier {:.6} keeps {rounds} rounds within", noise.get()))
}
