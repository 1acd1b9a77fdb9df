//! `starling compare`: several runs beside each other, seeds of the same settings taken together.

use crate::{exit::Failure, output};
use experiments::compare::{AccuracyCurve, Comparison, Question, csv, svg};
use std::path::PathBuf;

/// Compares finished simulations, demos and sweeps: accuracy and other metrics, rounds and bytes to a target, mean ± sd
/// over seeds.
///
/// Runs that differ in nothing but their seed are one row; runs on other data are another. A seed counts once. A folder
/// may hold many runs. Of a run without a coordinator the accuracy is the mean over its peers, the bytes are what all of
/// them sent. With --against each row is held against one of them, seed by seed: p is the chance of a difference so large
/// if both were equally good, corrected for the number of rows.
///
/// JSON: an array, one object for each row, with label, seeds, and for final_accuracy, best_accuracy,
/// federated_accuracy (the shared model on what clients hold out), personal_accuracy (their own models there),
/// rounds_to_target, bytes_to_target, seconds_to_target (virtual seconds of a simulation), at_equal_rounds and
/// at_equal_bytes an object with mean, sd (null for one seed) and n (seeds that have a value), metrics (such an object for
/// each metric that was measured), values (for each metric a list in the order of seeds), against (null, or label,
/// metric, difference and p), theory (null with a coordinator: topology, nodes, gap, topology_factor, doubling,
/// stability_term), and folders.
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "flags are booleans")]
pub(crate) struct Args {
    /// Folders that simulations, sweeps or demos wrote
    #[arg(required = true, value_name = "OUT")]
    folders: Vec<PathBuf>,
    /// Accuracy to be reached, e.g. 0.8
    #[arg(long, value_name = "SHARE", value_parser = share)]
    target: Option<f64>,
    /// Final values are means of so many last evaluated rounds
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    last: u32,
    /// Shows these metrics only, e.g. final_accuracy,mae; the first is what --against looks at
    #[arg(long = "metric", value_name = "NAME,…", value_delimiter = ',')]
    metrics: Vec<String>,
    /// Shows accuracy, or error, for the tenth of the clients that fares worst
    #[arg(long)]
    worst: bool,
    /// Holds all rows against this one, seed by seed: its label, settings such as 'local.lr=0.1 local.batch=10', or a folder of its runs
    #[arg(long, value_name = "RUN")]
    against: Option<String>,
    /// Compares after as many rounds, and as many bytes, as the shortest run has, and says what theory
    /// predicts of graphs against a coordinator
    #[arg(long)]
    equal: bool,
    /// Draws accuracy over rounds into this file (SVG); of runs that predict a number, their first metric
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Accuracy that is drawn: that of the model on the held-out set, of the shared model on what clients
    /// hold out, or of the clients' own models there
    #[arg(long, value_enum, value_name = "WHAT", default_value = "held-out", requires = "plot")]
    of: What,
    /// Form of the table; csv has a line for each seed, with all settings that differ
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "text", conflicts_with = "json")]
    format: Format,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Form of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// Columns for a terminal
    Text,
    /// Values for pandas and spreadsheets
    Csv,
    /// Table for a paper, with the package booktabs
    Latex,
    /// Table for GitHub and notebooks
    Markdown,
}

fn share(text: &str) -> Result<f64, String> {
    let share = text.parse::<f64>().ok().filter(|share| *share > 0.0 && *share <= 1.0);
    share.ok_or_else(|| format!("`{text}`: expected a share above 0 and at most 1, e.g. 0.8"))
}

/// Compares.
pub(crate) fn main(args: &Args) -> Result<(), Failure> {
    if args.equal && args.format != Format::Text {
        return Err(Failure::usage("--equal: its table is text, expected no --format beside it"));
    }
    if let Some(file) = &args.plot {
        output::warn_of_ending(file, "SVG", &["pdf", "png", "jpg", "jpeg", "eps"]);
    }
    let compared = Comparison::read(&args.folders, output::note)?;
    let question = Question {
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
    compared.doubts().into_iter().chain(report.notes()).for_each(output::note);
    if args.json {
        return output::line(report.json());
    }
    output::line(match args.format {
        Format::Text => report.sheet().plain(),
        Format::Csv => csv(&report.csv())?,
        Format::Latex => report.sheet().latex(),
        Format::Markdown => report.sheet().markdown(),
    })?;
    if args.equal { output::line(format!("\n{}", compared.equal())) } else { Ok(()) }
}

/// Model and data whose accuracy is drawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum What {
    /// The model's, on the held-out set.
    HeldOut,
    /// The shared model's, on what clients hold out.
    Clients,
    /// The clients' own models', there.
    Personal,
}

impl From<What> for AccuracyCurve {
    fn from(value: What) -> Self {
        match value {
            What::HeldOut => Self::HeldOut,
            What::Clients => Self::Clients,
            What::Personal => Self::Personal,
        }
    }
}
