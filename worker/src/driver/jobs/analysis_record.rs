//! The stored record that keeps the rounds of an analysis consistent.
//!
//! All rounds of an analysis must see the same rows, or the result would be silently wrong. The worker therefore stores a
//! digest of them before its first answer, and compares it whenever it reads the table again.
//!
//! Under secure aggregation, the worker also stores the sites of its first answer. The sums of two different groups over
//! one question would reveal the answers of the sites in which they differ.

use super::JobError;
use causes::{Code, Message};
use data::RowFingerprint;
use proto::{digest::Digest, v1::DeclineReason};
use serde::{Deserialize, Serialize};
use site::message::Assignment;
use spec::names::RunId;
use std::collections::{BTreeMap, BTreeSet};

/// File in the state directory that holds the [`AnalysisRecord`].
pub(super) const FILE: &str = "analyses.json";

/// What the worker stores about its analyses. It is derived from the records, so it never leaves the site.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct AnalysisRecord {
    /// The versions of each data set that an earlier release analysed. `site::analysed_rows` has all later ones.
    pub(super) versions: BTreeMap<String, Vec<RowFingerprint>>,
    /// The rows of each unfinished analysis, by run id.
    pins: BTreeMap<String, PinnedRows>,
    /// The sites of each unfinished masked analysis, by run id.
    #[serde(default)]
    pub(super) members: BTreeMap<String, Vec<String>>,
    /// The totals of each unfinished analysis that had a size round, by run id.
    #[serde(default)]
    pub(super) pooled: BTreeMap<String, Vec<i64>>,
    /// The warnings to the owner about each unfinished analysis that has sent more than counts, by run id.
    #[serde(default)]
    pub(super) warnings: BTreeMap<String, Vec<OwnerWarning>>,
    /// The rows that each unfinished analysis leaves out. They are left out for good once it has sent sums.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) left_out: BTreeMap<String, RowChanges>,
    /// The list of those rows for the owner, by run id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) notices: BTreeMap<String, String>,
    /// The positions of the flags for hidden cells in each unfinished analysis whose sums may be sent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) flags: BTreeMap<String, BTreeSet<usize>>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct RowChanges {
    pub(super) positions: BTreeSet<usize>,
    /// The last round of agreement in which the rows changed.
    pub(super) round: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct OwnerWarning {
    /// The round whose answer raised it.
    round: u64,
    text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct PinnedRows {
    /// Digest of the coordinator's history id and the run file, because another coordinator may reuse a run id.
    pub(super) run: Digest,
    pub(super) rows: Digest,
}

impl AnalysisRecord {
    /// Checks the rows against those of the run's earlier rounds.
    pub(super) fn pin(&mut self, order: &Assignment, pin: PinnedRows) -> Result<(), JobError> {
        match self.pins.insert(order.run.to_string(), pin).filter(|earlier| earlier.run == pin.run) {
            Some(earlier) if earlier == pin => Ok(()),
            Some(_) => Err(JobError::Failed(DeclineReason::Data, Message::new(Code::RowsChanged))),
            None if order.committed.is_some() => Err(JobError::declined(
                DeclineReason::State,
                "this worker has lost its record of the rows that the analysis started with: submit the analysis again"
                    .to_owned(),
            )),
            None => {
                self.forget_decisions(&order.run);
                Ok(())
            }
        }
    }

    /// Returns whether a run has passed the disclosure rules and is remembered.
    pub(super) fn is_accepted(&self, run: &RunId) -> bool {
        self.flags.contains_key(run.as_str()) || self.warnings.contains_key(run.as_str())
    }

    fn forget_decisions(&mut self, run: &RunId) {
        self.members.remove(run.as_str());
        self.warnings.remove(run.as_str());
        self.left_out.remove(run.as_str());
        self.notices.remove(run.as_str());
        self.flags.remove(run.as_str());
    }

    /// Adds the masking group of a run's first answer, and declines any other group afterwards. Returns true if it is new.
    pub(super) fn pin_members(&mut self, run: &RunId, members: Vec<String>) -> Result<bool, JobError> {
        let Some(pinned) = self.members.get(run.as_str()) else {
            self.members.insert(run.to_string(), members);
            return Ok(true);
        };
        if *pinned == members {
            return Ok(false);
        }
        let detail = format!(
            "the analysis started with the sites {}, but this round has {}: submit the analysis again",
            pinned.join(", "),
            members.join(", ")
        );
        Err(JobError::declined(DeclineReason::Privacy, detail))
    }

    /// Logs the warnings that are new for a run, and keeps them for the disclosure record.
    pub(super) fn warn_owner(&mut self, order: &Assignment, texts: Vec<String>) {
        let known = self.warnings.entry(order.run.to_string()).or_default();
        for text in texts {
            // Column names come from an untrusted run file.
            let text = spec::escape_control_characters(&text);
            if known.iter().all(|warning| warning.text != text) {
                tracing::warn!(run = %order.run, "{text}");
                known.push(OwnerWarning { round: order.round, text });
            }
        }
    }

    /// Returns the notes for the disclosure record. A warning is repeated only until an answer with it has been accepted.
    pub(super) fn warning_notes(&self, order: &Assignment) -> impl Iterator<Item = String> {
        let all = self.warnings.get(order.run.as_str()).into_iter().flatten();
        all.filter(|warning| order.committed < Some(warning.round))
            .map(|warning| format!("warning (not sent): {}", warning.text))
    }

    /// Deletes what is stored about a run that has ended. Returns whether it had pinned rows.
    pub(super) fn forget(&mut self, run: &RunId) -> bool {
        self.forget_decisions(run);
        self.pooled.remove(run.as_str());
        self.pins.remove(run.as_str()).is_some()
    }

    /// Fails if a table is too close to one that an earlier release analysed.
    pub(super) fn check_versions(
        &self,
        dataset: &str,
        rows: &RowFingerprint,
        minimum: u64,
    ) -> Result<(), JobError> {
        let versions = self.versions.get(dataset).map_or_default(Vec::as_slice);
        if !versions.contains(rows) && versions.iter().any(|earlier| rows.differs_slightly(earlier, minimum))
        {
            let detail = format!(
                "fewer than {minimum} of this site's rows have changed since an earlier analysis, and comparing the \
                 results would reveal them (`policy.min_records`): wait until more rows have changed"
            );
            return Err(JobError::disclosure(detail));
        }
        Ok(())
    }
}
