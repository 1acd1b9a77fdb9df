//! `starling worker history`: prints a worker's disclosure record.

use super::secure::LocalWorker;
use crate::{
    table,
    terminal::{
        exit::{CommandError, FailureCode},
        output,
    },
};
use ::site::disclosures::{Description, Disclosure, DisclosureEntry, DisclosureKind, DisclosureLog};
use serde_json::json;

/// Maximum number of column names per line of text. `--json` lists all of them.
const COLUMNS_SHOWN: usize = 24;

pub(super) const HEADINGS: [&str; 9] =
    ["time", "run", "round", "sent", "data", "size", "based on", "protection", "content"];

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

/// Returns true if `run` is the entry's run ID or run name. An ID is the name, a dash and a number.
pub(super) fn is_of_run(entry: &Disclosure, run: &str) -> bool {
    entry.run == run || entry.run.rsplit_once('-').is_some_and(|(name, _)| name == run)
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

/// Formats the range of the numbers of people behind a disclosure's figures.
fn people(description: &Description) -> String {
    let (counts, unit) = (|| description.people.values(), description.unit());
    table::or_dash(counts().min().zip(counts().max()), |(fewest, most)| {
        if *most == 1 {
            format!("1 {}", if description.person_column.is_some() { "person" } else { "record" })
        } else if fewest == most {
            format!("{most} {unit}")
        } else {
            format!("{fewest} to {most} {unit}")
        }
    })
}

fn content(entry: &Disclosure, description: &Description) -> String {
    match entry.kind {
        DisclosureKind::StepCounts if entry.message.is_none() => {
            return "progress reports reveal the number of records".to_owned();
        }
        DisclosureKind::StepCounts | DisclosureKind::Failure => {
            let cause = description.local_cause.as_ref().map(|cause| format!(" (not sent: {cause})"));
            return entry.message.clone().unwrap_or_default() + &cause.unwrap_or_default();
        }
        _ => {}
    }
    let columns = description.columns.as_ref().map(|columns| match columns.split_at_checked(COLUMNS_SHOWN) {
        Some((shown, others @ [_, ..])) => format!("{} and {} more columns", shown.join(", "), others.len()),
        _ => columns.join(", "),
    });
    let code = description.code.as_ref().map(|digest| format!("code {digest}"));
    let parts: Vec<&str> = entry
        .message
        .iter()
        .chain(&columns)
        .chain(&code)
        .chain(&description.analyses)
        .chain(&description.expressions)
        .chain(&description.notes)
        .map(String::as_str)
        .collect();
    parts.join("; ")
}

/// Returns the cells under [`HEADINGS`].
pub(super) fn row(entry: &DisclosureEntry, description: &Description) -> Vec<String> {
    let budget = entry
        .budget
        .zip(entry.remaining)
        .map(|(budget, remaining)| format!("the budget of {budget} still covers a run of ε {remaining}"));
    let entry = &entry.disclosure;
    let sent = match entry.kind {
        DisclosureKind::Statistics => "statistics",
        DisclosureKind::InitialWeights => "initial weights",
        DisclosureKind::StepCounts => "step counts",
        DisclosureKind::Update => "update",
        DisclosureKind::Answer => "answer",
        DisclosureKind::Scores => "scores",
        DisclosureKind::Failure if proto::site_check::is_check_id(&entry.run) => "check",
        DisclosureKind::Failure => "failure",
    };
    let noise = entry
        .epsilon
        .zip(entry.delta)
        .map(|(epsilon, delta)| format!("noise, total ε {epsilon:.3} at δ {delta:e}"));
    let protection: Vec<String> =
        entry.masked.then(|| "masked".to_owned()).into_iter().chain(noise).chain(budget).collect();
    vec![
        table::instant(entry.time),
        entry.run.clone(),
        table::or_dash(entry.round, |round| round.to_string()),
        sent.to_owned(),
        entry.data.clone(),
        if entry.bytes == 0 { "–".to_owned() } else { table::bytes(entry.bytes) },
        people(description),
        if protection.is_empty() { "none".to_owned() } else { protection.join(", ") },
        // Escape control characters, because column names come from an untrusted run file.
        content(entry, description)
            .chars()
            .map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() })
            .collect(),
    ]
}
