//! The summary that ends every run: what the result left out, and whether it is any good.
//!
//! The coordinator, the peers and the simulator only gather [`RunFacts`]. The checks are private to this crate, and
//! [`summarise`] calls them. A warning means that the result may be wrong. Everything else is a note.
//!
//! This crate is for Starling's own crates, and is outside the compatibility promise. Its JSON is part of the output, so
//! fields are only ever added.
#![doc(hidden)]

mod analysis;
mod data;
mod devices;
mod facts;
mod noised;
mod participation;
mod peer_models;
mod progress;
mod quality;
mod rows;
mod scored_rows;
mod scores;
mod setup;
mod site_facts;
mod sites;
mod skipped;
mod stored;
mod text;
mod verdict;
mod wire;

pub use analysis::{REPORT_CODES, has_held_out_rows};
pub use data::{is_shown, reads_table, warning_code};
pub use devices::DeviceUse;
pub use facts::{
    DataFacts, Fact, ModelFacts, Outcome, OwnFacts, OwnModelScores, Reader, Reason, RunFacts, SelectedRound,
};
pub use participation::{Participation, PeerRecord};
pub use scored_rows::ScoredRows;
pub use scores::{FinalScores, Score, class_names, scored_round};
pub use setup::{SetupDifference, compare_setups};
pub use site_facts::{RecordLosses, SiteFacts, SiteNote};
pub use sites::{AbsentSite, SiteCounts};
pub use skipped::SkippedCheck;
pub use text::{SummaryLine, format_scores};
pub use verdict::summarise;

use causes::{Code, PublicMessage, RowTally};
use serde::{Deserialize, Serialize};

/// The most texts that one finding repeats.
const TEXTS_MAX: usize = 2;

/// The findings that concern one round's model.
const MODEL_CODES: [Code; 6] = [
    Code::NoBetterThanConstant,
    Code::ClassNeverPredicted,
    Code::BiasedPredictions,
    Code::QualityUnknown,
    Code::Diverged,
    Code::BelowBestRound,
];

/// A run's result: which model it is, what it left out, and how good it is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, remote = "Self")]
pub struct ResultSummary {
    /// The sites behind the result.
    pub sites: SiteCounts,
    /// The rows behind the result, as far as the sites report them.
    pub rows: Option<RowTally>,
    /// The devices that the model was computed on, as far as the sites report them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceUse>,
    /// The round of a trained model. It is the best one if the run selects it, and otherwise the last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round: Option<u64>,
    /// That round, if later ones were trained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub best_round: Option<u64>,
    /// The model's main scores.
    pub scores: Vec<Score>,
    /// The rows that the scores describe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scored_rows: Option<ScoredRows>,
    /// Why the result may be wrong. Each code appears once, and missing sites come first.
    pub warnings: Vec<PublicMessage>,
    /// What else a reader should know.
    pub notes: Vec<PublicMessage>,
    /// The checks that could not run.
    pub unchecked: Vec<SkippedCheck>,
    /// The ε, δ and protected unit of a private run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privacy: Option<serde_json::Value>,
    /// For a site's owner, the same checks on that site's held-out rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_evaluation: Option<OwnEvaluation>,
}

/// How good a model is on one site's held-out rows. It never leaves the site.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnEvaluation {
    /// The number of rows.
    pub rows: Option<u64>,
    /// The round whose model was evaluated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round: Option<u64>,
    /// The main scores.
    pub scores: Vec<Score>,
    /// Why the model may not suit this site.
    pub warnings: Vec<PublicMessage>,
}

impl ResultSummary {
    /// Parses a summary. Returns `None` for empty text, which stands for a missing summary.
    pub fn from_json(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Reads the warnings that a peer of an older release stored in place of a summary.
    pub fn from_older_peer(warnings: &[String]) -> Self {
        let mut summary = Self::default();
        summary.warn_about_all(warnings.iter().map(|text| (Code::PeersDisagree, text.as_str())));
        summary
    }

    /// Serialises the summary.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Adds a warning, or extends the one with the same code.
    pub(crate) fn warn(&mut self, code: Code, text: impl Into<String>) {
        self.notes.retain(|note| !note.cause.is(code));
        extend(&mut self.warnings, code, text.into());
        self.warnings.sort_by_key(|warning| !warning.cause.is(Code::SitesMissing));
    }

    /// Adds a note, unless a warning has the same code.
    pub(crate) fn note(&mut self, code: Code, text: impl Into<String>) {
        if !self.has_warning(code) {
            extend(&mut self.notes, code, text.into());
        }
    }

    /// Adds a warning if `is_warning`, and otherwise a note.
    pub(crate) fn report(&mut self, is_warning: bool, code: Code, text: impl Into<String>) {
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

    /// Returns the one score that a list of runs shows. Unlike accuracy, the AUROC needs no constant beside it.
    pub fn main_score(&self) -> Option<&Score> {
        self.scores.iter().find(|score| score.metric == "auroc").or(self.scores.first())
    }

    /// Returns the summary for a reader who gets another model of the run than its result, such as an average.
    #[must_use]
    pub fn for_other_model(mut self) -> Self {
        // These concern the whole run.
        let is_general = |warning: &&PublicMessage| {
            warning.cause.is(Code::NoBetterThanConstant) || warning.cause.is(Code::Diverged)
        };
        let general: Vec<_> = self.warnings.iter().filter(is_general).cloned().collect();
        self.remove_model_findings();
        self.warnings.extend(general);
        (self.round, self.best_round, self.scores) = Default::default();
        for check in &MODEL_CODES[..3] {
            self.skip(*check, "another model of this run was checked");
        }
        self.report_skipped(false);
        self
    }

    /// Returns whether the scores and checks are those of the last round, although the result is an earlier one.
    pub fn lacks_best_round(&self) -> bool {
        self.round.is_none() && self.best_round.is_some()
    }

    fn remove_model_findings(&mut self) {
        for findings in [&mut self.warnings, &mut self.notes] {
            findings.retain(|finding| !MODEL_CODES.iter().any(|code| finding.cause.is(*code)));
        }
    }

    /// Returns the entries that a model file gets in its metadata.
    pub fn model_metadata(&self) -> Vec<(&'static str, String)> {
        let missing = self.missing_sites().map(|_| ("missing_sites", self.sites.headline()));
        missing
            .into_iter()
            .chain(self.privacy.iter().map(|guarantee| ("privacy", guarantee.to_string())))
            .collect()
    }

    /// Adds texts as one warning for each code.
    fn warn_about_all<'a>(&mut self, found: impl IntoIterator<Item = (Code, &'a str)>) {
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

    /// Adds what only a site's owner may know, and replaces the rows of the run with those of the site.
    #[must_use]
    pub fn for_owner(mut self, own: OwnFacts) -> Self {
        verdict::add_own_facts(&mut self, own);
        self
    }

    /// Returns what a site may learn: the numbers of sites, the kinds of warning and the skipped checks, without names or
    /// figures.
    #[must_use]
    pub fn for_sites(&self) -> Self {
        let sites = SiteCounts { absent: Vec::new(), ..self.sites.clone() };
        let general = |warning: &PublicMessage| {
            let text = match warning.cause.code()? {
                Code::SitesMissing if sites.missing > 0 => sites.headline(),
                code => format!("{} The run's operator has the details.", code.description()),
            };
            Some(PublicMessage { text, cause: warning.cause.code()?.into() })
        };
        let warnings = self.warnings.iter().filter_map(general).collect();
        let (unchecked, privacy) = (self.unchecked.clone(), self.privacy.clone());
        let mut shared =
            Self { sites, warnings, unchecked, privacy, scored_rows: self.scored_rows, ..Self::default() };
        shared.report_skipped(false);
        shared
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
