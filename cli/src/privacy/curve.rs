//! `starling privacy curve`: plots a run's trade-off curve and its ε by round.

use super::{curve_plot, shared_args::PlannedRunArgs};
use crate::terminal::output;
use causes::CommandError;
use indicatif::ProgressBar;
use privacy::{
    PrivacyLedger,
    accountants::{gaussian, report},
    trade_off,
};
use serde_json::json;
use std::{num::NonZeroU64, path::PathBuf};

/// Number of ε values at which tangents are computed, from 0 to the ε at δ = 1e-9.
const TANGENTS: u32 = 48;
/// Number of points in the plot of ε by round.
const ROUNDS: u64 = 24;

/// Plots a run's privacy trade-off curve and its ε by round as SVG.
///
/// The trade-off curve gives the lowest type II error rate for each type I error rate of a test that
/// distinguishes neighbouring data sets. With sampling, the curve is the best bound from tangents at 48
/// values of ε.
///
/// JSON fields: file, trade_off (a list of [type_1, type_2]), epsilon (a list of [rounds, epsilon]).
#[derive(Debug, clap::Args)]
pub(crate) struct CurveArgs {
    #[command(flatten)]
    run: PlannedRunArgs,
    /// Output file (SVG)
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling privacy curve`.
pub(crate) fn main(args: &CurveArgs) -> Result<(), CommandError> {
    output::refuse_existing(&args.to, args.force)?;
    let run = &args.run;
    let ledger = args.run.ledger()?;
    // The progress bar is only drawn on a terminal.
    let bar = ProgressBar::new(u64::from(TANGENTS) + ROUNDS);
    let trade_off = trade_off(&ledger, &bar);
    let epsilon = over_rounds(run, &bar)?;
    bar.finish_and_clear();
    let text = curve_plot::svg(&run.text(), &trade_off, &epsilon, run.delta)?;
    output::write_file(&args.to, args.force, &[text.as_bytes()])?;
    if args.json {
        return output::line(json!({"file": args.to, "trade_off": trade_off, "epsilon": epsilon}));
    }
    output::line(format!("{}: the trade-off curve, and epsilon over the rounds", args.to.display()))
}

/// Returns the trade-off curve as pairs of type I and type II error rates.
fn trade_off(ledger: &PrivacyLedger, bar: &ProgressBar) -> Vec<(f64, f64)> {
    let errors = (0..=200).map(|i| f64::from(i) / 200.0);
    if let Some(mu) = gaussian::mu(ledger, 1) {
        return errors.map(|a| (a, trade_off::gaussian(mu, a))).collect();
    }
    let most = report::epsilon(ledger, 1e-9, 1).epsilon.min(50.0);
    let mut profile = Vec::new();
    for i in 0..TANGENTS {
        // Sample densely near 0, which determines most of the curve.
        let epsilon = most * (f64::from(i) / f64::from(TANGENTS - 1)).powi(2);
        profile.push((epsilon, report::delta(ledger, epsilon, 1).0));
        bar.inc(1);
    }
    errors.map(|a| (a, trade_off::from_profile(&profile, a))).collect()
}

fn over_rounds(run: &PlannedRunArgs, bar: &ProgressBar) -> Result<Vec<(u64, f64)>, CommandError> {
    let mut points: Vec<(u64, f64)> = Vec::new();
    let most = run.rounds.get();
    for i in 1..=ROUNDS {
        bar.inc(1);
        let rounds = (u128::from(most) * u128::from(i) / u128::from(ROUNDS)) as u64;
        let Some(count) = NonZeroU64::new(rounds) else { continue };
        if points.last().is_none_or(|last| last.0 < rounds) {
            let ledger = run.setting.ledger(run.noise_multiplier, count)?;
            points.push((rounds, report::epsilon(&ledger, run.delta, 1).epsilon));
        }
    }
    Ok(points)
}
