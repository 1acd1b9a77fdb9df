//! `starling preview`: shows local records as a pretrained run would train on them.

use super::BaseModelArgs;
use crate::{
    inputs::{read_options::ReadOptionArgs, run_file::read_spec},
    runtime::config::ConfigLayers,
};
use causes::CommandError;
use simulation::experiments::sweep::pretrained_source;
use spec::{
    ExternalModel,
    pretrained::protocol::{Action, PreviewRequest},
};
use std::{io::IsTerminal, path::PathBuf};
use training::objective::check_pretrained_data;

/// Shows a few records as a pretrained run would train on them, with the trained tokens highlighted.
///
/// It also counts the records that are dropped or truncated. Nothing is trained, and no record leaves this machine.
///
/// This command needs the binary `starling-pretrained`.
///
/// JSON fields: records (each with source, tokens, segments, truncated, and mask, label or labels), used, dropped,
/// truncated, held_out, columns, notes.
#[derive(Debug, clap::Args)]
pub(crate) struct PreviewArgs {
    /// Run file (TOML) with `kind = "pretrained"`
    file: PathBuf,
    /// File or folder with the records
    #[arg(long, value_name = "PATH", required_unless_present = "config")]
    data: Option<PathBuf>,
    /// Takes the data set and the base model from the configuration of a worker or peer
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data", "base", "keys"])]
    config: Option<PathBuf>,
    #[command(flatten)]
    reading: ReadOptionArgs,
    #[command(flatten)]
    base: BaseModelArgs,
    /// Number of records to show
    #[arg(long, value_name = "N", default_value_t = 3)]
    records: usize,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling preview`.
pub(crate) fn preview(args: PreviewArgs) -> Result<(), CommandError> {
    let (_, spec) = read_spec(&args.file)?;
    let settings = spec.external().and_then(ExternalModel::fine_tuning).ok_or_else(|| {
        let text =
            "only a run with `kind = \"pretrained\"` has a preview; use `starling data` for other models";
        CommandError::usage(format!("{}: {text}", args.file.display()))
    })?;
    let (source, base) = if let Some(file) = &args.config {
        let (mut site, name) = (ConfigLayers::read(file)?.extract_site()?, &spec.data.name);
        let source = site.datasets.remove(name).ok_or_else(|| {
            CommandError::usage(format!("{} has no data set `{name}`; add `[data.{name}]`", file.display()))
        })?;
        if data::DatabaseSource::from_source(&source).is_some() {
            return Err(CommandError::usage(format!(
                "`{name}` is a database query; save its rows to a file and give that with --data"
            )));
        }
        (source, BaseModelArgs::for_site(site.pretrained.as_ref()))
    } else {
        (pretrained_source(&spec, args.data.unwrap_or_default(), &args.reading.keys()?)?, args.base)
    };
    check_pretrained_data(&source).map_err(CommandError::usage)?;
    let request = PreviewRequest {
        settings,
        data: serde_json::to_value(source).map_err(CommandError::usage)?,
        private: spec.charges_workers(),
        records: args.records,
        color: std::io::stdout().is_terminal()
            && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        json: args.json,
    };
    base.hand_over(Action::Preview(request), 0)
}
