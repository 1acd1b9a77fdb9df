//! The summary that ends every run: what the result left out, and whether it is any good.
//!
//! The coordinator, the peers and the simulator collect evidence and pass it to the same checks. A warning means that the
//! result may be wrong. Everything else is a note.
//!
//! This crate is for Starling's own crates, and is outside the compatibility promise. Its JSON is part of the output, so
//! fields are only ever added.
#![doc(hidden)]

mod analysis;
mod participation;
mod progress;
mod quality;
mod rows;
mod sites;
mod text;

pub use analysis::REPORT_CODES;
pub use participation::Participation;
pub use quality::{FinalScores, Score};
pub use sites::{AbsentSite, SiteCounts};
pub use text::SummaryLine;

use analyses::Report;
use causes::{Code, PublicMessage, RowTally, legacy};
use proto::{event::RoundMetrics, spec::RunSpec};
use serde::{Deserialize, Serialize};

/// The most texts that one finding repeats.
const TEXTS_MAX: usize = 2;

/// What a result left out, and how good it is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResultSummary {
    /// The sites behind the result.
    pub sites: SiteCounts,
    /// The rows behind the result, as far as the sites report them.
    pub rows: Option<RowTally>,
    /// The final model's main scores.
    pub scores: Vec<Score>,
    /// The best round, if it is not the last one, which the scores describe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub best_round: Option<u64>,
    /// Why the result may be wrong. Each code appears once, and missing sites come first.
    pub warnings: Vec<PublicMessage>,
    /// What else a reader should know.
    pub notes: Vec<PublicMessage>,
}

impl ResultSummary {
    /// Starts the summary of a run with its sites.
    pub fn new(spec: &RunSpec, participation: &Participation) -> Self {
        sites::summarise(spec, participation)
    }

    /// Sets the rows, and warns if they do not add up or if many were dropped.
    pub fn set_rows(&mut self, rows: RowTally) {
        rows::set_rows(self, rows);
    }

    /// Warns if the rows that `reader` has read differ from those that are used, held out or left out.
    pub fn check_rows(&mut self, reader: &str, rows: &RowTally) {
        rows::check_rows(self, reader, rows);
    }

    /// Checks the metrics of all rounds. `scores` gives the precision of the held-out figures.
    pub fn check_progress(&mut self, spec: &RunSpec, lines: &[RoundMetrics], scores: &FinalScores) {
        progress::check_progress(self, spec, lines, scores);
    }

    /// Checks one site's training loss by round. Peers share no losses, so only each site can notice divergence.
    pub fn check_own_losses(&mut self, losses: &[(u64, f64)]) {
        progress::check_own_losses(self, losses);
    }

    /// Notes if the peers' last models were far from their mean, which is `model`.
    pub fn check_consensus(&mut self, consensus_distance: Option<f64>, model: impl Iterator<Item = f32>) {
        progress::check_consensus(self, consensus_distance, model);
    }

    /// Adds what a report states.
    pub fn add_report(&mut self, report: &Report) {
        analysis::add_report(self, report);
    }

    /// Parses a summary. Returns `None` for the empty text that an older machine leaves in its place.
    pub fn from_json(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Serialises the summary.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Adds a warning, or extends the one with the same code.
    pub fn warn(&mut self, code: Code, text: impl Into<String>) {
        self.notes.retain(|note| !note.cause.is(code));
        extend(&mut self.warnings, code, text.into());
        self.warnings.sort_by_key(|warning| !warning.cause.is(Code::SitesMissing));
    }

    /// Adds a note, unless a warning has the same code.
    pub fn note(&mut self, code: Code, text: impl Into<String>) {
        if !self.has_warning(code) {
            extend(&mut self.notes, code, text.into());
        }
    }

    /// Adds a warning if `is_warning`, and otherwise a note.
    pub fn report(&mut self, is_warning: bool, code: Code, text: impl Into<String>) {
        if is_warning { self.warn(code, text) } else { self.note(code, text) }
    }

    /// Returns whether there is a warning with this code.
    pub fn has_warning(&self, code: Code) -> bool {
        self.warnings.iter().any(|warning| warning.cause.is(code))
    }

    /// Returns the warning about missing sites, which precedes the result wherever that is shown.
    pub fn missing_sites(&self) -> Option<&str> {
        self.warnings
            .iter()
            .find(|warning| warning.cause.is(Code::SitesMissing))
            .map(|warning| warning.text.as_str())
    }

    /// Removes what concerns only the last round's model, for a reader who gets another one.
    pub fn forget_final_model(&mut self) {
        let codes = [
            Code::NoBetterThanConstant,
            Code::ClassNeverPredicted,
            Code::BiasedPredictions,
            Code::Diverged,
            Code::BelowBestRound,
        ];
        self.scores.clear();
        let has_peaked = [Code::Diverged, Code::BelowBestRound]
            .iter()
            .any(|code| self.warnings.iter().chain(&self.notes).any(|finding| finding.cause.is(*code)));
        if !has_peaked {
            // No round was much better, so the findings apply to the other model too.
            let findings = self.warnings.iter_mut().chain(&mut self.notes);
            for finding in
                findings.filter(|it| self.best_round.is_some() && it.cause.is(Code::BiasedPredictions))
            {
                finding.text.insert_str(0, "in the last round, ");
            }
            return;
        }
        for findings in [&mut self.warnings, &mut self.notes] {
            findings.retain(|finding| !codes.iter().any(|code| finding.cause.is(*code)));
        }
        self.note(
            Code::QualityUnknown,
            "only the last round's model was compared with a constant prediction",
        );
    }

    /// Returns the entries that a model file gets in its metadata.
    pub fn model_metadata(&self) -> Vec<(&'static str, String)> {
        Vec::from_iter(self.missing_sites().map(|_| ("missing_sites", self.sites.headline())))
    }

    /// Adds texts as one warning for each code.
    pub fn warn_about_all<'a>(&mut self, found: impl IntoIterator<Item = (Code, &'a str)>) {
        let mut by_code = std::collections::BTreeMap::<Code, Vec<&str>>::new();
        for (code, text) in found {
            let texts = by_code.entry(code).or_default();
            let text = text.trim_end_matches('.');
            if !texts.contains(&text) {
                texts.push(text);
            }
        }
        for (code, texts) in by_code {
            self.warn(code, text::shorten(&texts, TEXTS_MAX, "; "));
        }
    }

    /// Adds the warnings among the notes on a schema or a data set.
    pub fn add_data_notes<'a>(&mut self, notes: impl IntoIterator<Item = &'a String>) {
        self.warn_about_all(notes.into_iter().filter_map(|note| legacy::data_warning(note)));
    }

    /// Returns what a site may learn: the numbers of sites and the kinds of warning, without names or figures.
    #[must_use]
    pub fn for_sites(&self) -> Self {
        let sites = SiteCounts { absent: Vec::new(), ..self.sites.clone() };
        let general = |warning: &PublicMessage| {
            let text = match warning.cause.code()? {
                Code::SitesMissing => sites.headline(),
                code => format!("{} The run's operator has the details.", code.description()),
            };
            Some(PublicMessage { text, cause: warning.cause.clone() })
        };
        Self { warnings: self.warnings.iter().filter_map(general).collect(), sites, ..Self::default() }
    }
}

fn extend(findings: &mut Vec<PublicMessage>, code: Code, text: String) {
    match findings.iter_mut().find(|known| known.cause.is(code)) {
        Some(known) => known.text = format!("{}; {text}", known.text.trim_end_matches('.')),
        None => findings.push(PublicMessage::new(code, text)),
    }
}

#[cfg(test)]
mod tests;
