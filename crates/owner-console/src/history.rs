//! Formats the entries of a site's disclosure log.

use page::table;
use site::disclosures::{Description, Disclosure, DisclosureEntry, DisclosureKind};

pub const HEADINGS: [&str; 9] =
    ["time", "run", "round", "sent", "data", "size", "based on", "protection", "content"];

/// Returns true if `run` is the entry's run ID or run name. An ID is the name, a dash and a number.
pub fn is_of_run(entry: &Disclosure, run: &str) -> bool {
    entry.run == run || entry.run.rsplit_once('-').is_some_and(|(name, _)| name == run)
}

/// Returns the cells under [`HEADINGS`].
pub fn row(entry: &DisclosureEntry, description: &Description) -> Vec<String> {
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

/// Maximum number of column names per line of text. `--json` lists all of them.
const COLUMNS_SHOWN: usize = 24;
