//! `starling bench secure`: arguments and output of the secure aggregation benchmark.

use crate::{exit::Failure, output, table};
use benchmarks::{
    Size,
    secure::{self, IntegerWidth, SecureOptions},
};
use serde_json::Value;

/// Measures a round of secure aggregation: its workers, the helpers among them and the coordinator.
///
/// No network and no disk. Seconds are processor time of one core. JSON: one object a line for each share of lost workers,
/// with workers, parameters, lost (workers that never upload), client_seconds (of one worker, to mask its update),
/// helper_seconds (of one that helps to take the masks off), coordinator_seconds, client_bytes (that a worker uploads),
/// helper_bytes (that a helper gets and sends), peak_bytes (of this process, which holds one update at a time), bits, and
/// plain_client_seconds, plain_coordinator_seconds, plain_client_bytes, plain_peak_bytes without masks.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Workers in the round
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(3..=4096))]
    workers: u16,
    /// Scalars of the model; k, M and G are thousands, millions and milliards
    #[arg(long, value_name = "P", default_value = "1M")]
    parameters: Size,
    /// Bits of the integers that are summed up, as `secure.bits` in a run file
    #[arg(long, value_name = "BITS", default_value = "64")]
    bits: Bits,
    /// Shares of the workers that are lost, in percent
    #[arg(long, value_name = "PERCENT,…", value_delimiter = ',', default_values = ["0", "10"],
          value_parser = clap::value_parser!(u8).range(0..=50))]
    lost: Vec<u8>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl Args {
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
enum Bits {
    #[value(name = "32")]
    Narrow,
    #[value(name = "64")]
    Wide,
}

impl From<Bits> for IntegerWidth {
    fn from(value: Bits) -> Self {
        match value {
            Bits::Narrow => Self::Narrow,
            Bits::Wide => Self::Wide,
        }
    }
}

/// Measures all and prints.
pub(crate) fn measure(args: &Args) -> Result<(), Failure> {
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
    let head = ["lost", "", "s a worker", "s a helper", "s coordinator", "sent by a worker", "peak memory"];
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
