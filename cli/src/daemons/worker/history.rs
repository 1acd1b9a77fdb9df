//! `starling worker history`: prints a worker's disclosure record.

use super::secure::LocalWorker;
use crate::{table, terminal::output};
use ::site::disclosures::{Description, DisclosureEntry, DisclosureKind, DisclosureLog};
use causes::{CommandError, FailureCode};
use owner_console::history::{HEADINGS, is_of_run, row};
use serde_json::json;

/// Shows everything that the local worker has sent that depends on its records, oldest first.
///
/// JSON fields (one object per disclosure): time, coordinator, run, round, kind, data, columns, run_file,
/// run_file_path, statistics_path, submitter, bytes, digest, masked, epsilon, delta, budget, remaining, message,
/// person_column, people, notes, expressions, analyses, code, local_cause (of a failure; never sent).
#[derive(Debug, clap::Args)]
pub(super) struct HistoryArgs {
    /// Shows only this run, by its id or its name
    #[arg(long, value_name = "RUN")]
    run: Option<String>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: LocalWorker,
}

/// Prints the record. A damaged line does not hide the others, but makes the command fail.
pub(super) fn main(args: &HistoryArgs) -> Result<(), CommandError> {
    let log = DisclosureLog::new(&args.place.existing_state_dir()?);
    let unreadable =
        |error| CommandError::new(FailureCode::Data, format!("{}: {error}", log.path().display()));
    let mut rows = Vec::new();
    let mut damage = None;
    for line in log.entries().map_err(unreadable)? {
        let entry = match line {
            Ok(entry) if args.run.as_ref().is_none_or(|run| is_of_run(&entry.disclosure, run)) => entry,
            Ok(_) => continue,
            Err(error) => {
                damage.get_or_insert(error);
                continue;
            }
        };
        let description = log.describe(&entry).unwrap_or_default();
        if args.json {
            output::line(as_json(&log, &entry, &description))?;
        } else {
            rows.push(row(&entry, &description));
        }
    }
    if !rows.is_empty() {
        output::line(table::table(&HEADINGS, &rows))?;
    } else if !args.json && damage.is_none() {
        output::line(if args.run.is_some() {
            "no disclosure is recorded for that run"
        } else {
            "no disclosure is recorded"
        })?;
    }
    damage.map_or(Ok(()), |error| Err(unreadable(error)))
}

fn as_json(log: &DisclosureLog, entry: &DisclosureEntry, description: &Description) -> serde_json::Value {
    let DisclosureEntry { disclosure, budget, remaining, .. } = entry;
    let path = |digest| log.document(digest).display().to_string();
    let mut object = json!(disclosure);
    object["columns"] = json!(description.columns);
    object["person_column"] = json!(description.person_column);
    object["people"] = json!(description.people);
    object["notes"] = json!(description.notes);
    object["expressions"] = json!(description.expressions);
    object["analyses"] = json!(description.analyses);
    object["local_cause"] = json!(description.local_cause);
    object["code"] = json!(description.code);
    object["budget"] = json!(budget);
    object["remaining"] = json!(remaining);
    object["run_file_path"] = json!(path(&disclosure.run_file));
    object["statistics_path"] =
        json!((disclosure.kind == DisclosureKind::Statistics).then(|| path(&disclosure.digest)));
    object
}
