//! `starling bench soak`: arguments and output of the soak test.

use super::cluster::LocalCluster;
use crate::{table, terminal::output};
use benchmarks::{
    parse_small_size,
    soak::{self, SoakOptions, SoakReport, resource_growth},
};
use causes::{CommandError, FailureCode};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

/// Checks the coordinator for resource leaks over many rounds with worker churn.
///
/// After every round, one worker leaves and another joins. Every second worker that leaves is killed, and
/// names are eventually reused. Exits with 1 if memory, open files or disk usage grow.
///
/// JSON fields: workers, parameters, rounds, seconds, joined (workers started), short (rounds with an
/// incomplete cohort), resident_bytes, open_files and disk_bytes (lists of samples), resident_growth (bytes,
/// from the first third to the last), open_files_growth, disk_bytes_per_round, verdict (`flat`, or the
/// resources that grew).
#[derive(Debug, clap::Args)]
pub(crate) struct BenchSoakArgs {
    /// Number of rounds
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(10..=1_000_000))]
    rounds: u32,
    /// Number of workers connected at a time
    #[arg(long, value_name = "N", default_value_t = 12, value_parser = clap::value_parser!(u32).range(4..=1000))]
    workers: u32,
    /// Number of model parameters; accepts the suffixes k and M
    #[arg(long, value_name = "P", default_value_t = 20_000, value_parser = parse_small_size::<1000>)]
    parameters: u32,
    /// Uses mutual TLS
    #[arg(long)]
    tls: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchSoakArgs {
    fn options(&self) -> SoakOptions {
        SoakOptions { rounds: self.rounds, workers: self.workers, parameters: self.parameters, tls: self.tls }
    }
}

/// Runs the soak test and reports any resource growth.
pub(crate) async fn measure(args: &BenchSoakArgs) -> Result<(), CommandError> {
    let bar = ProgressBar::new(u64::from(args.rounds));
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} rounds  {elapsed}  {wide_msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let measured =
        Box::pin(soak::measure::<LocalCluster>(&args.options(), &|done| bar.set_position(done))).await?;
    bar.finish_and_clear();
    print(args, &measured)
}

fn print(args: &BenchSoakArgs, measured: &SoakReport) -> Result<(), CommandError> {
    let samples = &measured.samples;
    let (grown, memory, files, disk) = resource_growth(&args.options(), samples);
    let verdict = if grown.is_empty() { "flat".to_owned() } else { format!("{} grew", grown.join(", ")) };
    if args.json {
        output::line(json!({
            "workers": args.workers, "parameters": args.parameters, "rounds": args.rounds,
            "seconds": measured.seconds, "joined": measured.joined, "short": measured.short,
            "resident_bytes": samples.iter().map(|sample| sample.resident).collect::<Vec<_>>(),
            "open_files": samples.iter().map(|sample| sample.files).collect::<Vec<_>>(),
            "disk_bytes": samples.iter().map(|sample| sample.disk).collect::<Vec<_>>(),
            "resident_growth": memory, "open_files_growth": files, "disk_bytes_per_round": disk,
            "verdict": verdict,
        }))?;
    } else {
        let last = samples.last().map_or(0, |sample| sample.resident);
        output::line(table::pairs(&[
            ("rounds", format!("{} in {:.0} s", args.rounds, measured.seconds)),
            ("workers started", measured.joined.to_string()),
            ("rounds with an incomplete cohort", measured.short.to_string()),
            ("memory at the end, growth", format!("{}, {:+.1} MB", table::bytes(last), memory * 1e-6)),
            ("open files, growth", format!("{files:+.1}")),
            ("disk growth per round", format!("{disk:.0} B")),
            ("verdict", verdict.clone()),
        ]))?;
    }
    if grown.is_empty() { Ok(()) } else { Err(CommandError::new(FailureCode::Failed, verdict)) }
}
