//! The summary as lines of text, which the terminal, the consoles and the report all show.

use crate::{ResultSummary, Score};
use causes::{Code, LeftOutRows, PublicMessage, RowTally};
use spec::escape_control_characters;
use std::fmt;

/// One line of a summary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SummaryLine {
    /// A label and its value.
    Fact(&'static str, String),
    /// Why the result may be wrong.
    Warning(String),
    /// What else a reader should know.
    Note(String),
}

impl fmt::Display for SummaryLine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fact(label, value) => write!(formatter, "{label}: {value}"),
            Self::Warning(text) => write!(formatter, "warning: {text}"),
            Self::Note(text) => write!(formatter, "note: {text}"),
        }
    }
}

impl ResultSummary {
    /// Returns the warning about missing sites, the facts, the other warnings and the notes. It omits the findings with
    /// the codes in `shown`, which the reader already sees.
    pub fn lines(&self, shown: &[Code]) -> Vec<SummaryLine> {
        let texts = |findings: &[PublicMessage]| -> Vec<String> {
            let new = findings.iter().filter(|finding| !shown.iter().any(|code| finding.cause.is(*code)));
            new.map(|finding| escape_control_characters(&finding.text)).collect()
        };
        let (first, others) = self.warnings.split_at(usize::from(self.missing_sites().is_some()));
        let scored = self.scored_rows.unwrap_or_default();
        let mut scores = format_scores(&self.scores);
        if let Some(round) = self.best_round.filter(|_| !scores.is_empty()) {
            scores = if self.lacks_best_round() {
                format!("{scores} in the last round; the result is round {round}")
            } else {
                format!("{scores} in round {round}, the best")
            };
        }
        let facts = [
            ("sites", self.site_line()),
            ("rows", self.rows.as_ref().map_or_default(|tally| rows(tally, scored))),
            ("devices", crate::devices::describe(&self.devices, self.sites.contributed as u64)),
            ("score", scores),
            ("score at this site", self.own_evaluation.as_ref().map_or_default(own_scores)),
        ];
        let facts = facts.into_iter().filter(|(_, text)| !text.is_empty());
        let own = self.own_evaluation.iter().flat_map(|own| texts(&own.warnings));
        (texts(first).into_iter().map(SummaryLine::Warning))
            .chain(facts.map(|(label, text)| SummaryLine::Fact(label, escape_control_characters(&text))))
            .chain(texts(others).into_iter().map(SummaryLine::Warning))
            .chain(own.map(|text| {
                SummaryLine::Warning(format!("on this site's {} rows, {text}", scored.adjective()))
            }))
            .chain(texts(&self.notes).into_iter().map(SummaryLine::Note))
            .collect()
    }

    /// Returns a few words for a list of runs. Empty if there is no warning.
    pub fn brief(&self) -> String {
        let (first, others) = self.warnings.split_at(usize::from(self.missing_sites().is_some()));
        let codes = others.iter().map(|warning| warning.cause.name().replace('_', " "));
        let all: Vec<String> = first.iter().map(|_| self.sites.headline()).chain(codes).collect();
        if all.is_empty() {
            String::new()
        } else {
            escape_control_characters(&format!("warning: {}", all.join(", ")))
        }
    }

    fn site_line(&self) -> String {
        let sites = &self.sites;
        let verb = if sites.secret { "could be sampled; the cohort is secret" } else { "contributed" };
        let unsampled = if sites.not_sampled > 0 {
            format!(", {} never sampled", sites.not_sampled)
        } else {
            String::new()
        };
        if sites.expected == 0 {
            String::new()
        } else {
            format!("{} of {} {verb}{unsampled}", sites.contributed, sites.expected)
        }
    }
}

fn own_scores(own: &crate::OwnEvaluation) -> String {
    let scores = format_scores(&own.scores);
    let round = own.round.map_or_default(|round| format!(" in round {round}"));
    let rows =
        own.rows.filter(|_| !scores.is_empty()).map(|rows| format!(" on {}{round}", plural(rows, "row")));
    scores + &rows.unwrap_or_default()
}

fn rows(rows: &RowTally, scored: crate::ScoredRows) -> String {
    let role = if scored == crate::ScoredRows::Unknown { "scored" } else { "held out" };
    let held_out = (rows.held_out > 0).then(|| format!("{} {role}", rows.held_out));
    let others = (!rows.left_out.is_empty()).then(|| left_out(&rows.left_out));
    let parts: Vec<String> =
        [format!("{} used", rows.used)].into_iter().chain(held_out).chain(others).collect();
    rows.read.map_or_else(String::new, |read| format!("{read} read, ")) + &parts.join(", ")
}

pub(crate) fn left_out(parts: &[LeftOutRows]) -> String {
    let describe = |LeftOutRows { code, column, rows }: &LeftOutRows| match Code::from_name(code) {
        Some(Code::Filtered) => format!("{rows} filtered"),
        Some(Code::NotAssigned) => format!("{rows} not given to a contributing site"),
        Some(Code::SitesMissing) => format!("{rows} at sites without an estimate"),
        Some(Code::MissingValue) if column.is_empty() => format!("{rows} with missing values"),
        Some(Code::MissingValue) => format!("{rows} without `{column}`"),
        _ if column.is_empty() => format!("{rows} unreadable"),
        _ => format!("{rows} with an unreadable `{column}`"),
    };
    shorten(&parts.iter().map(describe).collect::<Vec<_>>(), 5, ", ")
}

/// Lists scores, each with that of a constant prediction where it is known.
pub fn format_scores(scores: &[Score]) -> String {
    scores.iter().map(score).collect::<Vec<_>>().join(", ")
}

fn score(Score { metric, value, constant }: &Score) -> String {
    let constant = constant.map(|constant| format!(" (a constant: {})", format_score(metric, constant)));
    format!("{metric} {}{}", format_score(metric, *value), constant.unwrap_or_default())
}

pub(crate) fn format_score(metric: &str, value: f64) -> String {
    if metric == algorithms::evaluation::ACCURACY {
        format!("{:.2} %", 100.0 * value)
    } else if value != 0.0 && !(1e-3..1e9).contains(&value.abs()) {
        format!("{value:.3e}")
    } else {
        format!("{value:.4}")
    }
}

pub(crate) fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Joins the first `most` items, and counts the rest.
pub(crate) fn shorten(items: &[impl AsRef<str>], most: usize, separator: &str) -> String {
    let shown: Vec<&str> = items.iter().take(most).map(AsRef::as_ref).collect();
    let more = if items.len() > most {
        format!("{separator}and {} more", items.len() - most)
    } else {
        String::new()
    };
    shown.join(separator) + &more
}
