//! The questions that `starling init site --invitation` asks a site's owner.

use crate::{inputs::column_list::ColumnList, terminal::output};
use causes::CommandError;
use data::{DataError, DataSource, table::diagnostics::column_facts::ColumnContent};
use masks::FederationSecret;
use spec::{escape_control_characters, schema::find_name};

/// The variable from which the worker would read the masking secret.
const SECRET_VARIABLE: &str = "STARLING__SECURE__SECRET";

/// The most values of a column that are shown, and the most characters of each.
const SHOWN_VALUES: usize = 60;
const SHOWN_CHARS: usize = 40;

/// Returns the owner's answer, or `None` at the end of the input.
fn ask(question: &str) -> Option<String> {
    output::prompt(question);
    Some(std::io::stdin().lines().next()?.ok()?.trim().to_owned())
}

/// Asks until the answer is yes or no. Enter means yes, and the end of the input means no.
pub(super) fn confirm(question: &str) -> bool {
    confirm_or(question, true)
}

fn confirm_or(question: &str, default: bool) -> bool {
    loop {
        match ask(&format!("{question} {} ", if default { "[Y/n]" } else { "[y/N]" })).as_deref() {
            None => return false,
            Some("") => return default,
            Some(word) => {
                if let Some(answer) = spec::schema::parse_bool(word) {
                    return answer;
                }
            }
        }
    }
}

/// Asks which column identifies a person, and whether each text column may leave. `proposed` has the default answers.
pub(super) fn review_columns(source: &DataSource, proposed: ColumnList) -> Result<ColumnList, DataError> {
    let person =
        if source.person_column().is_some() { proposed.person.clone() } else { ask_for_person(&proposed) };
    let mut list =
        if person == proposed.person { proposed } else { ColumnList::with_person(source, person)? };
    let is_open = |facts: &data::table::diagnostics::column_facts::ColumnFacts| {
        facts.is_allowed.is_none() && facts.is_in_every_table
    };
    for column in list.columns.iter_mut().filter(|column| is_open(&column.facts)) {
        let ColumnContent::Text(text) = &column.facts.content else { continue };
        let shorten = |(value, _): &(String, usize)| value.chars().take(SHOWN_CHARS).collect::<String>();
        let mut shown: Vec<String> = text.values.iter().take(SHOWN_VALUES).map(shorten).collect();
        shown.extend(
            (text.values.len() > SHOWN_VALUES)
                .then(|| format!("and {} more", text.values.len() - SHOWN_VALUES)),
        );
        let doubt = column.left_out.as_ref().map_or_default(|why| format!(" ({why})"));
        output::note(escape_control_characters(&format!(
            "`{}`{doubt}: {}",
            column.facts.name,
            shown.join(", ")
        )));
        let is_listed = confirm_or("May these values leave the site?", column.left_out.is_none());
        column.left_out = (!is_listed).then(|| "your answer".to_owned());
    }
    Ok(list)
}

/// Asks until the answer is a column or `-`. Enter accepts the proposal.
fn ask_for_person(proposed: &ColumnList) -> Option<String> {
    let names: Vec<&str> = proposed.columns.iter().map(|column| column.facts.name.as_str()).collect();
    let default = escape_control_characters(proposed.person.as_deref().unwrap_or("-"));
    loop {
        let question =
            format!("Which column identifies a person? Type - if each row is another person. [{default}] ");
        match ask(&question).as_deref() {
            None | Some("") => return proposed.person.clone(),
            Some("-") => return None,
            Some(name) => match find_name(names.iter().copied(), name) {
                Some(index) => return Some(names[index].to_owned()),
                None => {
                    output::note(escape_control_characters(&format!(
                        "The columns are {}.",
                        names.join(", ")
                    )));
                }
            },
        }
    }
}

/// Returns the masking secret from the environment, or else from the owner if `may_ask`.
pub(super) fn masking_secret(may_ask: bool) -> Result<Option<FederationSecret>, CommandError> {
    let question = "Masking secret from another owner (`new` creates one, Enter skips secure aggregation): ";
    match std::env::var(SECRET_VARIABLE).ok().or_else(|| may_ask.then(|| ask(question))?).as_deref() {
        None | Some("") => Ok(None),
        Some("new") => {
            let secret = FederationSecret(identity::random());
            output::note(format!(
                "Send this secret to the other site owners, but never to the operator:\n  {}",
                secret.text()
            ));
            Ok(Some(secret))
        }
        Some(text) => text
            .parse()
            .map(Some)
            .map_err(|error| CommandError::usage(format!("masking secret: {error}; nothing was written"))),
    }
}
