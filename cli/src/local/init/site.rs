//! `starling init site`: writes the configuration of a worker that has one data set.

use super::{Draft, SharedArgs, entry, flag, inspect::Inspection};
use crate::terminal::exit::CommandError;
use data::DataSource;
use proto::names::WorkerName;
use spec::aliases::CONFIGURATION;
use std::path::PathBuf;
use toml::{Table, Value};

const POLICY: &str = r#"
[policy]
runs = "all"     # with "approved", each run waits for `starling worker approve`
min_records = 5  # the fewest records behind anything that this site sends
"#;

/// Writes the configuration of a worker for a site's data set.
///
/// The file stays at the site. Columns that seem to be identifiers are listed in `exclude`, so that no run can use them.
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
}

pub(super) fn main(args: &InitSiteArgs) -> Result<(), CommandError> {
    args.shared.check_output(&args.out)?;
    let mut config = ::worker::Config::new(args.name.clone());
    config.coordinator.clone_from(&args.coordinator);
    config.check().map_err(CommandError::usage)?;
    let data = Inspection::new(&args.shared, None)?;
    let mut source = data.source.clone();
    let mut notes = Vec::new();
    if let DataSource::Table(table) = &mut source {
        // A guess could change with the next export.
        table.keys.label = table.keys.label.take().or_else(|| data.target.clone());
        table.keys.leave_out.extend(data.identifiers.iter().cloned());
        if !data.identifiers.is_empty() {
            notes.push(format!(
                "excluded as likely identifiers: {}; if a person can have several rows, name the column in `person` instead",
                data.identifiers.join(", ")
            ));
        }
    }
    notes.push(format!(
        "the data set is named `{}`, and a run needs the same name at every site; set it with --dataset",
        data.name
    ));
    let name = args.name.as_str();
    let text = [
        entry("name", name),
        entry("coordinator", &*args.coordinator),
        entry("state_dir", format!("starling-{name}")),
        data_section(&data.name, &source)?,
        POLICY.to_owned(),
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

/// Writes `[data.NAME]` with standard names, and without the keys that are empty.
fn data_section(name: &str, source: &DataSource) -> Result<String, CommandError> {
    let mut keys = Table::try_from(source).map_err(|error| {
        CommandError::usage(format!(
            "cannot write the data's path as TOML ({error}); rename the file or its folder"
        ))
    })?;
    keys.retain(|_, value| {
        !value.as_array().is_some_and(Vec::is_empty) && !value.as_table().is_some_and(Table::is_empty)
    });
    let name = if name.contains('.') { Value::from(name).to_string() } else { name.to_owned() };
    let mut text = format!("\n[data.{name}]\n");
    text.extend(["kind", "path"].into_iter().filter_map(|key| Some(entry(key, keys.remove(key)?))));
    text.extend(keys.into_iter().map(|(key, value)| entry(CONFIGURATION.standard_name(&key), value)));
    Ok(text)
}
