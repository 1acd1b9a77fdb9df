//! `starling init site`: writes the configuration of a worker that has one data set.

use super::{Draft, SharedArgs, entry, flag, inspect::Inspection};
use crate::{
    inputs::site_file::{Preset, SiteKind, SiteSections},
    terminal::exit::CommandError,
};
use data::DataSource;
use proto::names::WorkerName;
use std::path::{Path, PathBuf};

/// Writes the configuration of a worker for a site's data set.
///
/// The file stays at the site. Columns that seem to be identifiers are listed in `exclude`, so that no run can use them.
/// With a preset, one that identifies people with several rows becomes `person`.
///
/// JSON fields: file, dataset, task, target, identifiers, summary, notes, next (commands).
#[derive(Debug, clap::Args)]
pub(super) struct InitSiteArgs {
    #[command(flatten)]
    shared: SharedArgs,
    /// Configuration file to write
    #[arg(long, value_name = "FILE", default_value = "worker.toml")]
    out: PathBuf,
    /// Name of the site, unique within the federation
    #[arg(long, default_value = "site-1")]
    name: WorkerName,
    /// Coordinator URL, or several separated by commas
    #[arg(long, value_name = "URL", default_value = "https://127.0.0.1:7077")]
    coordinator: String,
    /// Policy to write [default: every run without approval, and no analyses]
    #[arg(long, value_enum)]
    preset: Option<Preset>,
}

/// Returns the state directory of the file that will be replaced, if a new one would renew a budget.
fn state_dir_with_ledgers(file: &Path) -> Option<PathBuf> {
    let keys: toml::Table = std::fs::read_to_string(file).ok()?.parse().ok()?;
    let dir = PathBuf::from(keys.get("state_dir")?.as_str()?);
    ::worker::ledger::PrivacyLedgers::open(&dir).ok()?.journals().next().is_some().then_some(dir)
}

pub(super) fn main(args: &InitSiteArgs) -> Result<(), CommandError> {
    args.shared.check_output(&args.out)?;
    let mut config = ::worker::Config::new(args.name.clone());
    config.coordinator.clone_from(&args.coordinator);
    config.check().map_err(CommandError::usage)?;
    let mut data = Inspection::new(&args.shared, None)?;
    let mut source = data.source.clone();
    let mut notes = Vec::new();
    if let DataSource::Table(table) = &mut source {
        // A guess could change with the next export.
        table.keys.label = table.keys.label.take().or_else(|| data.target.clone());
        table.keys.leave_out.extend(data.identifiers.iter().cloned());
    }
    let mut datasets = [(data.name.clone(), source)].into();
    let sections = SiteSections::new(SiteKind::Worker, args.preset, &mut datasets)?;
    let source = &datasets[&data.name];
    let excluded: Vec<_> = data
        .identifiers
        .iter()
        .map(String::as_str)
        .filter(|name| Some(*name) != source.person_column())
        .collect();
    if !excluded.is_empty() {
        let advice = if args.preset.is_some() {
            ""
        } else {
            "; if a person can have several rows, name the column in `person` instead"
        };
        notes.push(format!("excluded as likely identifiers: {}{advice}", excluded.join(", ")));
    }
    if args.preset.is_some() && matches!(source, DataSource::Table(_)) {
        data.update(source);
    }
    notes.extend(sections.notes);
    notes.push(format!(
        "the data set is named `{}`, and a run needs the same name at every site; set it with --dataset",
        data.name
    ));
    let name = args.name.as_str();
    // The ledgers and approvals must be found from any working directory.
    let kept = state_dir_with_ledgers(&args.out);
    notes
        .extend(kept.iter().map(|dir| {
            format!("kept the state directory {}, because it has privacy ledgers", dir.display())
        }));
    let state_dir = std::path::absolute(kept.unwrap_or_else(|| format!("starling-{name}").into()))
        .map_err(CommandError::usage)?;
    let text = [
        entry("name", name),
        entry("coordinator", &*args.coordinator),
        entry("state_dir", &*state_dir.to_string_lossy()),
        sections.text,
    ];
    let file = flag("config", &args.out.to_string_lossy());
    let start = if config.is_encrypted() {
        "Set STARLING__TOKEN to a join token from the operator, and start the worker"
    } else {
        "Start the worker"
    };
    let next = vec![(start, format!("starling worker{file}"))];
    args.shared.finish(&args.out, &data, &Draft { text: text.concat(), notes, next })
}
