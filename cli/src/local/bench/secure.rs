//! `starling bench secure`: arguments and output of the secure aggregation benchmark.

use crate::{table, terminal::output};
use benchmarks::{
    ModelSize,
    secure::{self, IntegerWidth, SecureOptions},
};
use causes::CommandError;
use serde_json::Value;

/// Measures a round of secure aggregation for workers, helpers and the coordinator.
///
/// Uses neither network nor disk. Times are CPU seconds on one core.
///
/// JSON fields (one object per dropout rate): workers, parameters, lost (workers that never upload),
/// client_seconds (for one worker to mask its update), helper_seconds (for one helper to unmask),
/// coordinator_seconds, client_bytes (uploaded per worker), helper_bytes (received and sent per helper),
/// peak_bytes (of this process, which holds one update at a time), bits. The baseline without masking is in
/// plain_client_seconds, plain_coordinator_seconds, plain_client_bytes and plain_peak_bytes.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchSecureArgs {
    /// Number of workers in the round
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(3..=4096))]
    workers: u16,
    /// Number of model parameters; accepts the suffixes k, M and G
    #[arg(long, value_name = "P", default_value = "1M")]
    parameters: ModelSize,
    /// Width of the summed integers, like `secure.bits` in a run file
    #[arg(long, value_name = "BITS", default_value = "64")]
    bits: IntegerWidthArg,
    /// Percentages of workers that drop out
    #[arg(long, value_name = "PERCENT,…", value_delimiter = ',', default_values = ["0", "10"],
          value_parser = clap::value_parser!(u8).range(0..=50))]
    lost: Vec<u8>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchSecureArgs {
    fn options(&self) -> SecureOptions {
        SecureOptions {
            workers: self.workers,
            parameters: self.parameters,
            bits: self.bits.into(),
            lost: self.lost.clone(),
        }
    }
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum IntegerWidthArg {
    #[value(name = "32")]
    Narrow,
    #[value(name = "64")]
    Wide,
}

impl From<IntegerWidthArg> for IntegerWidth {
    fn from(value: IntegerWidthArg) -> Self {
        match value {
            IntegerWidthArg::Narrow => Self::Narrow,
            IntegerWidthArg::Wide => Self::Wide,
        }
    }
}

/// Runs the benchmark for each dropout rate and prints the results.
pub(crate) fn measure(args: &BenchSecureArgs) -> Result<(), CommandError> {
    let mut rows = Vec::new();
    secure::measure(&args.options(), &mut |found| {
        if args.json {
            output::line(&found)?;
        }
        rows.push(row(&found));
        Ok(())
    })?;
    if args.json {
        return Ok(());
    }
    let head = ["lost", "", "worker s", "helper s", "coordinator s", "sent by a worker", "peak memory"];
    output::line(table::table(&head, &rows.concat()))
}

fn row(found: &Value) -> [Vec<String>; 2] {
    let seconds = |key: &str| found[key].as_f64().map_or_else(String::new, |seconds| format!("{seconds:.3}"));
    let bytes = |key: &str| table::bytes(found[key].as_u64().unwrap_or_default());
    let line = |lost: String, what: &str, prefix: &str| {
        let key = |name: &str| format!("{prefix}{name}");
        let times =
            ["client_seconds", "helper_seconds", "coordinator_seconds"].map(|name| seconds(&key(name)));
        let sizes = ["client_bytes", "peak_bytes"].map(|name| bytes(&key(name)));
        [vec![lost, what.to_owned()], times.to_vec(), sizes.to_vec()].concat()
    };
    [line(found["lost"].to_string(), "masked", ""), line(String::new(), "plain", "plain_")]
}
