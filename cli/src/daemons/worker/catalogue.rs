//! `starling worker catalogue`: publishes and withdraws the local worker's catalogue entries.

use crate::{
    datasets::catalogue::{entry_json, entry_summary},
    runtime::{config::ConfigLayers, lifecycle},
    table,
    terminal::output,
};
use ::site::{Config, catalogue};
use causes::{CommandError, FailureCode};
use proto::v1::{CatalogueColumn, CatalogueEntry};
use serde_json::json;
use std::path::PathBuf;

/// Selects the local worker.
#[derive(Debug, clap::Args)]
pub(super) struct SiteArgs {
    /// Configuration file of the worker
    #[arg(long, value_name = "FILE", default_value = crate::runtime::daemon::WORKER_FILE)]
    config: PathBuf,
    /// Worker state folder [default: from the configuration]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum CatalogueCommand {
    /// Publishes a data set's description, columns, types, rounded number of rows, allowed analyses and remaining budget.
    ///
    /// The worker writes the entry to its disclosure record and sends it, without a restart. A data set with a privacy
    /// budget is not read, so its entry has only the columns and rows that you declare.
    ///
    /// JSON fields: dataset, description, columns (name, type), rows, analyses, budget (epsilon, delta, remaining), projects,
    /// published, declared.
    Publish {
        /// Name of the data set or custom model in the configuration
        dataset: String,
        /// What the data set contains
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        description: String,
        /// Declares a column instead of reading the data; TYPE is number, category, yes-no, date or text; can be repeated
        #[arg(long, value_name = "NAME:TYPE", value_parser = parse_column)]
        column: Vec<CatalogueColumn>,
        /// Declares the approximate number of rows instead of reading the data
        #[arg(long, value_name = "N")]
        rows: Option<u64>,
        #[command(flatten)]
        site: SiteArgs,
    },
    /// Removes a data set from the catalogue.
    ///
    /// JSON fields: dataset.
    Withdraw {
        /// Name of the data set
        dataset: String,
        #[command(flatten)]
        site: SiteArgs,
    },
    /// Shows the entries that this worker sends.
    ///
    /// JSON fields (one object per entry): the same as `worker catalogue publish`.
    List {
        #[command(flatten)]
        site: SiteArgs,
    },
}

fn parse_column(text: &str) -> Result<CatalogueColumn, String> {
    let parts = text
        .rsplit_once(':')
        .filter(|(name, kind)| !name.is_empty() && catalogue::COLUMN_TYPES.contains(kind));
    parts.map(|(name, kind)| CatalogueColumn { name: name.to_owned(), kind: kind.to_owned() }).ok_or_else(
        || format!("expected NAME:TYPE, with one of the types {}", catalogue::COLUMN_TYPES.join(", ")),
    )
}

impl SiteArgs {
    fn load(&self) -> Result<Config, CommandError> {
        // The worker may get its name from a flag, and no entry depends on the name.
        let layers = ConfigLayers::read(&self.config)?.flag("name", Some("worker"));
        if layers.is_peer() {
            return Err(CommandError::usage(format!(
                "{} configures a peer, but only a coordinator keeps a catalogue; give a worker's --config",
                self.config.display()
            )));
        }
        let settings: Config = layers.flag("state_dir", self.state_dir.as_ref()).extract()?;
        Ok(settings)
    }

    fn print(&self, entry: &CatalogueEntry) -> Result<(), CommandError> {
        if self.json {
            return output::line(entry_json(entry));
        }
        let [rows, analyses, budget] = entry_summary(entry);
        let columns: Vec<_> =
            entry.columns.iter().map(|column| format!("{} ({})", column.name, column.kind)).collect();
        let projects = if entry.projects.is_empty() {
            "all that have this site".to_owned()
        } else {
            entry.projects.join(", ")
        };
        let fields = [
            ("data set", entry.dataset.clone()),
            ("description", entry.description.clone()),
            ("columns", columns.join(", ")),
            ("rows", rows),
            ("analyses", analyses),
            ("budget left", budget),
            ("projects", projects),
        ];
        output::line(table::pairs(
            &fields.into_iter().filter(|(_, text)| !text.is_empty()).collect::<Vec<_>>(),
        ))
    }
}

pub(super) fn main(command: CatalogueCommand) -> Result<(), CommandError> {
    match command {
        CatalogueCommand::Publish { dataset, description, column, rows, site } => {
            let config = site.load()?;
            let publishing = catalogue::publish(&config, &dataset, description, column, rows);
            let entry = lifecycle::runtime()?.block_on(publishing).map_err(CommandError::usage)?;
            if let Some(why) =
                catalogue::reason_to_declare(&config, &dataset).filter(|_| entry.columns.is_empty())
            {
                output::note(format!(
                    "note: `{dataset}` was not read, because {why}; declare its columns with --column"
                ));
            }
            site.print(&entry)
        }
        CatalogueCommand::Withdraw { dataset, site } => {
            let config = site.load()?;
            if !catalogue::withdraw(&config, &dataset).map_err(CommandError::usage)? {
                let entries: Vec<_> = catalogue::entries(&config).into_iter().flatten().flatten().collect();
                let near =
                    spec::nearest::suggestion(&dataset, entries.iter().map(|entry| entry.dataset.as_str()));
                let text = format!(
                    "`{dataset}` is not published{near}; `starling worker catalogue list` shows the entries"
                );
                return Err(CommandError::new(FailureCode::NotFound, text));
            }
            let text =
                format!("{dataset} is withdrawn, and leaves the catalogue once the worker is connected");
            output::line(if site.json { json!({ "dataset": dataset }).to_string() } else { text })
        }
        CatalogueCommand::List { site } => {
            let entries = catalogue::entries(&site.load()?)
                .map_err(|error| CommandError::new(FailureCode::Data, error))?;
            if entries.is_empty() && !site.json {
                return output::line("nothing is published; see `starling worker catalogue publish --help`");
            }
            for (index, entry) in entries.iter().enumerate() {
                if index > 0 && !site.json {
                    output::line("")?;
                }
                match entry {
                    Ok(entry) => site.print(entry)?,
                    Err(why) => output::note(format!("withheld: {why}")),
                }
            }
            Ok(())
        }
    }
}
