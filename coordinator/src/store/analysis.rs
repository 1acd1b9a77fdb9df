//! The stored state of an analysis, and its transition from one round to the next.
//!
//! The question and the coordinator's retained state are server vectors. After the last round, the report takes the place
//! of the model and the others are deleted, so no raw sum outlives a finished analysis. A shared result
//! is a second vector, because a worker can download any vector whose digest it knows.

use super::{BlobStore, InitialModelError, RunRecord, StoreError, screening::ScreeningRound};
use algorithms::{MODEL, Vectors};
use analyses::{Report, State, Step, disclosure::HiddenCells};
use causes::{Code, Note, Severity, legacy};
use privacy::{NoisePlan, PrivacySpec};
use proto::{
    analysis::{
        CELL_REQUEST, COUNTS_PEOPLE, MalformedVector, POOLED_COUNTS, pack, parse_question, question_vectors,
        unpack,
    },
    digest::Digest,
};
use serde::{Deserialize, Serialize};
use spec::{PlannedAnalysis, SpecError};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Name of the vector with the state that only the coordinator sees.
const RETAINED: &str = "retained";
/// Name of the vector with the report that the sites receive.
pub(crate) const SHARED_REPORT: &str = "shared-report";

/// The progress of an analysis whose schema is known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredProgress")]
pub struct AnalysisProgress {
    /// The number of integers in an answer to the current question.
    pub answer_length: usize,
    /// The most rounds or, once the analysis is complete, their actual number.
    pub rounds: u64,
    /// Whether the model vector holds the report.
    pub is_complete: bool,
    /// Warnings from schema negotiation, which the report repeats.
    #[serde(rename = "typed_notes")]
    pub notes: Vec<Note>,
    /// The workers that had the data but could not take part in the first round, with their reasons.
    pub excluded: BTreeMap<String, String>,
    /// The positions of the flags that any site has set in [`HiddenCells`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub hidden: BTreeSet<usize>,
}

/// The stored form of [`AnalysisProgress`]. Earlier releases stored `notes`, and some of them also `typed_notes`.
#[derive(Deserialize)]
struct StoredProgress {
    answer_length: usize,
    rounds: u64,
    is_complete: bool,
    #[serde(default)]
    notes: Vec<String>,
    #[serde(default)]
    typed_notes: Vec<Note>,
    #[serde(default)]
    excluded: BTreeMap<String, String>,
    #[serde(default)]
    hidden: BTreeSet<usize>,
}

impl From<StoredProgress> for AnalysisProgress {
    fn from(stored: StoredProgress) -> Self {
        let StoredProgress { answer_length, rounds, is_complete, notes, typed_notes, excluded, hidden } =
            stored;
        let typed = |sentence: &String| {
            typed_notes
                .iter()
                .find(|note| note.to_string() == *sentence)
                .cloned()
                .unwrap_or_else(|| legacy::progress_note(sentence))
        };
        let notes = if notes.is_empty() { typed_notes } else { notes.iter().map(typed).collect() };
        Self { answer_length, rounds, is_complete, notes, excluded, hidden }
    }
}

/// The vectors and the progress of an analysis between two rounds.
#[derive(Debug)]
pub(crate) struct AnalysisCheckpoint {
    vectors: Vectors,
    progress: AnalysisProgress,
    /// The scores of a complete analysis's model.
    pub(crate) evaluation: Option<algorithms::evaluation::EvaluationSummary>,
}

impl AnalysisCheckpoint {
    fn asking(
        plan: &PlannedAnalysis,
        state: &State,
        earlier: AnalysisProgress,
    ) -> Result<Self, analyses::AnalysisError> {
        let answer_length = plan.analysis.answer_length(&state.question)?;
        let mut vectors = question_vectors(&state.question);
        vectors.insert(RETAINED.to_owned(), pack(&state.retained));
        if plan.context.privacy.is_none() {
            vectors.insert(COUNTS_PEOPLE.to_owned(), pack(&[]));
        }
        let progress = AnalysisProgress { answer_length, rounds: plan.round_limit, ..earlier };
        Ok(Self { vectors, progress, evaluation: None })
    }

    /// Adds the flags of hidden cells to the answer that is asked for, if the run is exact.
    fn with_flags(mut self, record: &RunRecord, plan: &PlannedAnalysis) -> Self {
        if let Some(flags) = plan.hidden_cells(&record.spec) {
            self.vectors.insert(CELL_REQUEST.to_owned(), pack(&[]));
            self.progress.answer_length += flags.words().len();
        }
        self
    }

    /// Computes the state after the record's open round. `server` holds the record's vectors, and `sum` is the sum of
    /// all members' answers, to which a private run has added `noise`.
    ///
    /// # Errors
    /// Returns the reason why the analysis has no result.
    pub(crate) fn after_round(
        record: &RunRecord,
        server: &Vectors,
        sum: &[i64],
        noise: Option<&NoisePlan>,
        needs_basic_comparison: bool,
    ) -> Result<Self, String> {
        let multiplier = noise.map(|noise| noise.noise_multiplier);
        let plan = PlannedAnalysis::for_sums(&record.spec, multiplier, record.members.len());
        let plan = plan.map_err(|error| error.to_string())?;
        let state = parse_state(server).map_err(|error| error.to_string())?;
        let mut earlier = record.analysis.clone().unwrap_or_default();
        let (flags, has_flags) = (plan.hidden_cells(&record.spec), record.vectors.contains_key(CELL_REQUEST));
        if let Some(round) = ScreeningRound::current(record) {
            let mut next = Self::asking(&plan, &state, earlier).map_err(|error| error.to_string())?;
            let (round, vectors) = round.next(record, server, sum);
            next.vectors.extend(vectors);
            if let Some(round) = round {
                next.progress.answer_length =
                    round.answer_length(record, &plan).map_err(|error| error.to_string())?;
            }
            return Ok(if round.is_none() && has_flags { next.with_flags(record, &plan) } else { next });
        }
        let flag_words = flags.as_ref().filter(|_| has_flags).map_or(0, |flags| flags.words().len());
        let (sum, flagged) = sum.split_at(sum.len().saturating_sub(flag_words));
        earlier.hidden.extend(HiddenCells::positions(flagged));
        match plan.analysis.step(&state, sum).map_err(|error| error.to_string())? {
            Step::Ask(_) if record.round + 1 >= plan.round_limit => {
                Err(format!("the analysis has no result after its limit of {} rounds", plan.round_limit))
            }
            Step::Ask(mut next) => {
                if needs_basic_comparison {
                    analyses::site_comparison::use_basic_form(&mut next.question);
                }
                let mut next = Self::asking(&plan, &next, earlier).map_err(|error| error.to_string())?;
                next.vectors.extend(
                    server.get(POOLED_COUNTS).map(|totals| (POOLED_COUNTS.to_owned(), totals.clone())),
                );
                Ok(next)
            }
            Step::Done(mut report) => {
                if let Some(flags) = flags {
                    flags.with_positions(&earlier.hidden).apply(&mut report);
                }
                let (sites, privacy) =
                    (record.members.iter().cloned().collect(), record.spec.privacy.as_ref().zip(noise));
                let (skipped, notes): (Vec<_>, _) =
                    earlier.notes.into_iter().partition(|note| note.is(Code::NotScreened));
                let report = spec::with_labels(&record.spec, *report);
                let mut report = complete_report(report, sites, notes, privacy);
                for note in skipped {
                    report.add_note(note);
                }
                for (index, (site, why)) in earlier.excluded.iter().enumerate() {
                    let text = format!("Site {site} is not included: {why}.");
                    report.insert_note(
                        index,
                        Note::new(Code::SitesMissing, Severity::Note, text).about_sites([site]),
                    );
                }
                let progress = AnalysisProgress {
                    rounds: record.round + 1,
                    is_complete: true,
                    ..AnalysisProgress::default()
                };
                let mut vectors = Vectors::from([(MODEL.to_owned(), pack(&report.to_bytes()))]);
                if spec::project::shares_result(&record.spec) {
                    vectors.insert(SHARED_REPORT.to_owned(), shared_vector(&report));
                }
                let evaluation = analyses::report::evaluation::ModelEvaluation::from_report(&report);
                let evaluation = evaluation.filter(|it| it.failure.is_none()).map(|it| it.summary);
                Ok(Self { vectors, progress, evaluation })
            }
        }
    }

    /// Writes the vectors that have changed, and refers to all of them in `record`. Does not write the record itself.
    pub(crate) fn store(&self, blobs: &BlobStore, record: &mut RunRecord) -> Result<(), StoreError> {
        let mut digests = BTreeMap::new();
        let mut changed = Vectors::new();
        for (name, vector) in &self.vectors {
            let digest = Digest::hash_vector(vector);
            if !record.vectors.values().any(|stored| *stored == digest) {
                changed.insert(name.clone(), vector.clone());
            }
            digests.insert(name.clone(), digest);
        }
        blobs.put_all(&changed)?;
        record.set_vectors(&self.vectors, digests);
        record.analysis = Some(self.progress.clone());
        Ok(())
    }
}

fn parse_state(server: &Vectors) -> Result<State, MalformedVector> {
    let retained = unpack(server.get(RETAINED).ok_or(MalformedVector)?)?.to_vec();
    Ok(State { question: parse_question(server)?, retained })
}

/// Adds the names of the sites, the privacy guarantee and the warnings from schema negotiation to an analysis's report.
pub fn complete_report(
    mut report: Report,
    sites: Vec<String>,
    schema_notes: Vec<Note>,
    privacy: Option<(&PrivacySpec, &NoisePlan)>,
) -> Report {
    report.sites = sites;
    report.notes.extend(privacy.map(|(privacy, noise)| {
        // Rounding up keeps the statement true.
        let epsilon = (noise.whole.epsilon * 1e4).ceil() / 1e4;
        format!(
            "Differential privacy of this result for each record: ε = {epsilon}, δ = {:e}. It does not cover the \
             ranges and values that the run file declares.",
            privacy.delta()
        )
    }));
    for note in schema_notes {
        // A note on the sites' tables stays away from other sites, even if its producer has named none.
        report.add_note_as(format!("Schema: {note}"), note.about_unnamed_sites());
    }
    report
}

/// Stores the first question of an analysis whose run file has a schema. Does not write the record itself.
///
/// # Errors
/// Fails if the analysis does not fit the schema, or the store fails.
pub(crate) fn begin_analysis(
    blobs: &BlobStore,
    record: &mut RunRecord,
    notes: &[Note],
) -> Result<(), InitialModelError> {
    let plan = PlannedAnalysis::new(&record.spec)?;
    let progress = AnalysisProgress { notes: notes.to_vec(), ..AnalysisProgress::default() };
    let first =
        AnalysisCheckpoint::asking(&plan, &plan.analysis.start(), progress).map_err(SpecError::from)?;
    // The stored format marks a run that has begun with a length above 0.
    record.length = 1;
    Ok(first.with_flags(record, &plan).store(blobs, record)?)
}

/// Records in the first round of an analysis which workers are shut out, so that its report can name them.
pub(crate) fn note_excluded_sites<'a>(
    record: &mut RunRecord,
    workers: impl Iterator<Item = (&'a String, &'a String)>,
    expected: impl FnOnce() -> BTreeSet<String>,
) {
    if let (0, Some(progress)) = (record.round, &mut record.analysis) {
        let away = expected()
            .into_iter()
            .map(|site| (site, "it was not connected, or had not approved the run".to_owned()));
        let excluded = away.chain(workers.map(|(worker, why)| (worker.clone(), why.clone())));
        progress.excluded = excluded.filter(|(site, _)| !record.members.contains(site)).collect();
    }
}

/// Reads the report that is stored under the model digest of a finished analysis.
///
/// # Errors
/// Fails if the vector cannot be read or is not a report.
pub(crate) fn read_report(blobs: &BlobStore, digest: Digest) -> Result<Report, StoreError> {
    let vector = blobs.get(digest, Vec::new)?;
    let report = unpack(&vector).ok().and_then(|bytes| Report::from_bytes(bytes).ok());
    report
        .ok_or_else(|| StoreError::Blob { digest, detail: "it is not the report of an analysis".to_owned() })
}

fn shared_vector(report: &Report) -> Arc<Vec<f32>> {
    pack(&report.for_sites().to_bytes())
}

/// Writes the sites' copy of a report that an earlier release has stored without one. Returns its digest and length.
///
/// # Errors
/// Fails if the report cannot be read, or the copy cannot be written.
pub(crate) fn store_shared_report(blobs: &BlobStore, report: Digest) -> Result<(Digest, u64), StoreError> {
    let vector = shared_vector(&read_report(blobs, report)?);
    Ok((blobs.put(&vector)?, vector.len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_sentences_of_an_earlier_release_become_typed_notes() {
        let old = "warning: column age at north is about 840";
        let stored = json!({"answer_length": 1, "rounds": 2, "is_complete": false, "notes": [old]});
        let progress: AnalysisProgress = serde_json::from_value(stored).unwrap();
        assert!(progress.notes[0].is(Code::SiteDifference));
        assert_eq!(progress.notes[0].to_string(), old);
        let loaded: AnalysisProgress = serde_json::from_value(json!(progress)).unwrap();
        assert_eq!(loaded, progress);
    }

    #[test]
    fn no_schema_note_reaches_the_sites() {
        let notes = vec![Note::warning(Code::DataSuspect, "840 at north"), Note::remark("7 at north")];
        let report = Report::new(analyses::AnalysisKind::Glm, "");
        let report = complete_report(report, Vec::new(), notes, None);
        assert_eq!(report.notes, ["Schema: warning: 840 at north", "Schema: 7 at north"]);
        let shared = shared_vector(&report);
        assert!(!String::from_utf8_lossy(unpack(&shared).unwrap()).contains("north"));
    }
}
