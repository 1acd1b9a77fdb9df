//! `starling compare`: compares runs in a table, aggregating over seeds.

use crate::terminal::output;
use causes::CommandError;
use simulation::experiments::compare::{AccuracyCurve, Comparison, ComparisonOptions, csv, svg};
use std::path::PathBuf;

/// Compares the results of simulations, sweeps and demos.
///
/// Shows accuracy and other metrics, and the rounds and bytes needed to reach a target, as mean ± standard
/// deviation over seeds. Runs that differ only in their seed form one row, and each seed is counted once.
/// Runs on different data form separate rows. A folder may contain many runs. For decentralised runs,
/// accuracy is the mean over peers and bytes are the total sent by all peers.
///
/// With --against, each row is compared with a baseline in a test paired by seed. The p-value is corrected
/// for the number of rows.
///
/// JSON fields (an array with one object per row): label, seeds, final_accuracy, best_accuracy,
/// federated_accuracy (global model on the clients' held-out data), personal_accuracy (personalised models on
/// the same data), rounds_to_target, bytes_to_target, seconds_to_target (virtual time in a simulation),
/// at_equal_rounds, at_equal_bytes, metrics (one summary per metric), values (one list per metric, in seed
/// order), against (null, or label, metric, difference, p), theory (null for federated runs, or topology,
/// nodes, gap, topology_factor, doubling, stability_term), folders. The accuracies and the to_target and
/// at_equal fields are summaries with mean, sd (null for one seed) and n (seeds that have a value).
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "the fields are command-line flags")]
pub(crate) struct CompareArgs {
    /// Output folders of simulations, sweeps or demos
    #[arg(required = true, value_name = "OUT")]
    folders: Vec<PathBuf>,
    /// Target accuracy, e.g. 0.8
    #[arg(long, value_name = "SHARE", value_parser = parse_fraction)]
    target: Option<f64>,
    /// Averages final values over the last N evaluated rounds
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    last: u32,
    /// Shows only these metrics, e.g. final_accuracy,mae; --against tests the first
    #[arg(long = "metric", value_name = "NAME,…", value_delimiter = ',')]
    metrics: Vec<String>,
    /// Shows the accuracy or error of the worst 10 % of clients
    #[arg(long)]
    worst: bool,
    /// Baseline for paired tests: a row's label, settings such as 'local.lr=0.1 local.batch=10', or a folder
    /// of runs
    #[arg(long, value_name = "RUN")]
    against: Option<String>,
    /// Also compares at the round count and byte count of the shortest run, and shows theoretical predictions
    /// for each topology relative to a coordinator
    #[arg(long)]
    equal: bool,
    /// Plots accuracy by round to this SVG file; regression runs plot their first metric
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Accuracy to plot
    #[arg(long, value_enum, value_name = "WHAT", default_value = "held-out", requires = "plot")]
    of: AccuracyCurveArg,
    /// Table format; csv has one row per seed, with all settings that differ
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "text", conflicts_with = "json")]
    format: TableFormat,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Output format of the comparison table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum TableFormat {
    /// Aligned columns for a terminal
    Text,
    /// Comma-separated values for pandas and spreadsheets
    Csv,
    /// LaTeX table that uses the booktabs package
    Latex,
    /// Markdown table
    Markdown,
}

fn parse_fraction(text: &str) -> Result<f64, String> {
    let share = text.parse::<f64>().ok().filter(|share| *share > 0.0 && *share <= 1.0);
    share.ok_or_else(|| format!("`{text}`: expected a fraction above 0 and at most 1, e.g. 0.8"))
}

/// Runs `starling compare`.
pub(crate) fn main(args: &CompareArgs) -> Result<(), CommandError> {
    if args.equal && args.format != TableFormat::Text {
        return Err(CommandError::usage("--equal only supports text output; remove --format"));
    }
    if let Some(file) = &args.plot {
        output::warn_on_extension_mismatch(file, "SVG", &["pdf", "png", "jpg", "jpeg", "eps"]);
    }
    let compared = Comparison::read(&args.folders, output::note)?;
    let question = ComparisonOptions {
        target: args.target,
        last: args.last as usize,
        worst: args.worst,
        metrics: args.metrics.clone(),
        against: args.against.clone(),
    };
    let report = compared.report(&question)?;
    if let Some(file) = &args.plot {
        let drawn = svg(&compared, args.of.into(), args.target)?;
        output::write_file(file, true, &[drawn.as_bytes()])?;
    }
    compared.warnings().into_iter().chain(report.notes()).for_each(output::note);
    if args.json {
        return output::line(report.json());
    }
    output::line(match args.format {
        TableFormat::Text => report.table().plain(),
        TableFormat::Csv => csv(&report.csv())?,
        TableFormat::Latex => report.table().latex(),
        TableFormat::Markdown => report.table().markdown(),
    })?;
    if args.equal { output::line(format!("\n{}", compared.equal_budget_table())) } else { Ok(()) }
}

/// The model and data set whose accuracy is plotted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum AccuracyCurveArg {
    /// Global model on the held-out set
    HeldOut,
    /// Global model on the clients' held-out data
    Clients,
    /// Personalised models on the clients' held-out data
    Personal,
}

impl From<AccuracyCurveArg> for AccuracyCurve {
    fn from(value: AccuracyCurveArg) -> Self {
        match value {
            AccuracyCurveArg::HeldOut => Self::HeldOut,
            AccuracyCurveArg::Clients => Self::Clients,
            AccuracyCurveArg::Personal => Self::Personal,
        }
    }
}
