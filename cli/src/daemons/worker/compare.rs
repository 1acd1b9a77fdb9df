//! `starling worker compare`: shows a site's owner whether the federated model is better than one trained alone.

use super::secure::LocalWorker;
use crate::{inputs::run_file::read_without_members, terminal::output};
use causes::CommandError;
use owner_console::{
    compare::{check_scored, compare_analysis, compare_run},
    comparison_view::comparison_text,
    local_runs::LocalRuns,
};
use spec::RunSpec;
use std::path::{Path, PathBuf};

/// Trains a run's model at the local site alone, and compares it with the federated model.
///
/// Both are scored on the site's held-out rows, with a paired 95 % interval. Nothing leaves the site, so no privacy budget
/// is spent. Too few rows or cases give no verdict. For trees and regressions, the run file needs `data.held_out`, or the data
/// set a `test` table. If the run did not share such a model, give the run file and --model.
///
/// The console and the HTML report then show the result.
///
/// JSON fields: site, rows, scores (metric, alone, federated, pooled, interval), and warnings and no_verdict if there are any.
#[derive(Debug, clap::Args)]
pub(super) struct CompareArgs {
    /// ID or name of the run, or with --model its run file
    run: String,
    /// Trees or a regression from `run export --model`
    #[arg(long, value_name = "FILE")]
    model: Option<PathBuf>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: LocalWorker,
}

pub(super) fn main(args: &CompareArgs) -> Result<(), CommandError> {
    let config = args.place.worker()?;
    let comparison = if let Some(model) = &args.model {
        let spec =
            RunSpec::from_toml(&read_without_members(Path::new(&args.run))?).map_err(CommandError::usage)?;
        compare_analysis(&config, spec, &output::read_text(model)?, output::note)?
    } else {
        let mut local = LocalRuns::in_folder(&args.place.existing_state_dir()?)?;
        let run = local.find(&args.run)?;
        compare_run(&config, &local, &run, output::note)?
    };
    check_scored(&comparison)?;
    output::line(if args.json {
        serde_json::json!(comparison).to_string()
    } else {
        comparison_text(&[comparison])
    })
}
