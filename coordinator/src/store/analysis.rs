//! The stored state of an analysis, and its transition from one round to the next.
//!
//! The question and the coordinator's retained state are server vectors. After the last round, the report takes the place
//! of the model and the others are deleted, so no raw sum outlives a finished analysis. A shared result
//! is a second vector, because a worker can download any vector whose digest it knows.

use super::{BlobStore, InitialModelError, RunRecord, StoreError};
use algorithms::{MODEL, Vectors};
use analyses::{Report, State, Step};
use causes::{Code, Message, Note, Severity, legacy};
use privacy::{NoisePlan, PrivacySpec};
use proto::{
    analysis::{
        COUNTS_PEOPLE, MalformedVector, POOLED_COUNTS, SIZE_REQUEST, pack, parse_question, question_vectors,
        unpack,
    },
    digest::Digest,
};
use serde::{Deserialize, Serialize};
use spec::{PlannedAnalysis, SpecError};
use std::{collections::BTreeMap, sync::Arc};

/// Name of the vector with the state that only the coordinator sees.
const RETAINED: &str = "retained";
/// Name of the vector with the report that the sites receive.
pub(crate) const SHARED_REPORT: &str = "shared-report";
/// Starts an entry of [`AnalysisProgress::notes`] that is the JSON of a [`Note`].
const TYPED: char = '\0';

/// The progress of an analysis whose schema is known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredProgress", into = "StoredProgress")]
pub struct AnalysisProgress {
    /// The number of integers in an answer to the current question.
    pub answer_length: usize,
    /// The most rounds or, once the analysis is complete, their actual number.
    pub rounds: u64,
    /// Whether the model vector holds the report.
    pub is_complete: bool,
    /// Warnings from schema negotiation and about skipped checks, which the report repeats. An entry that starts with
    /// a null character is reserved, and is serialised as its sentence.
    pub notes: Vec<String>,
    /// The workers that had the data but could not take part in the first round, with their reasons.
    pub excluded: BTreeMap<String, String>,
}

/// The serialised form of [`AnalysisProgress`], which cannot gain a field. Earlier releases ignore `typed_notes`.
#[derive(Serialize, Deserialize)]
struct StoredProgress {
    answer_length: usize,
    rounds: u64,
    is_complete: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    typed_notes: Vec<Note>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    excluded: BTreeMap<String, String>,
}

impl From<AnalysisProgress> for StoredProgress {
    fn from(
        AnalysisProgress { answer_length, rounds, is_complete, notes, excluded }: AnalysisProgress,
    ) -> Self {
        let typed_notes = notes.iter().filter_map(|entry| decode_note(entry)).collect();
        let notes = notes.into_iter().map(|entry| decode_note(&entry).map_or(entry, |note| note.to_string()));
        Self { answer_length, rounds, is_complete, notes: notes.collect(), typed_notes, excluded }
    }
}

impl From<StoredProgress> for AnalysisProgress {
    fn from(stored: StoredProgress) -> Self {
        let StoredProgress { answer_length, rounds, is_complete, notes, typed_notes, excluded } = stored;
        let entry = |sentence: String| {
            typed_notes.iter().find(|note| note.to_string() == sentence).map_or(sentence, encode_note)
        };
        Self { answer_length, rounds, is_complete, notes: notes.into_iter().map(entry).collect(), excluded }
    }
}

impl AnalysisProgress {
    /// Keeps a note on the `outdated` members for the report. It replaces an earlier one with this code.
    pub(crate) fn note_outdated(&mut self, code: Code, outdated: &[String]) {
        let text = Message::new(code).public("sites", outdated.join(", ")).into_public().text;
        self.notes.retain(|entry| !read_note(entry).is(code));
        self.notes.push(encode_note(&Note::new(code, Severity::Note, text).about_sites(outdated)));
    }
}

fn encode_note(note: &Note) -> String {
    format!("{TYPED}{}", serde_json::json!(note))
}

fn decode_note(entry: &str) -> Option<Note> {
    serde_json::from_str(entry.strip_prefix(TYPED)?).ok()
}

/// Reads an entry of [`AnalysisProgress::notes`]. An earlier release has stored only the sentence.
fn read_note(entry: &str) -> Note {
    decode_note(entry).unwrap_or_else(|| legacy::progress_note(entry))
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

    /// Computes the state after the record's open round. `server` holds the record's vectors, and `sum` is the sum of
    /// all members' answers, to which a private run has added `noise`. Screening questions are skipped if there are
    /// `outdated` members, which cannot answer them.
    ///
    /// # Errors
    /// Returns the reason why the analysis has no result.
    pub(crate) fn after_round(
        record: &RunRecord,
        server: &Vectors,
        sum: &[i64],
        noise: Option<&NoisePlan>,
        outdated: &[String],
        needs_basic_comparison: bool,
    ) -> Result<Self, String> {
        let multiplier = noise.map(|noise| noise.noise_multiplier);
        let plan = PlannedAnalysis::for_sums(&record.spec, multiplier, record.members.len());
        let plan = plan.map_err(|error| error.to_string())?;
        let state = parse_state(server).map_err(|error| error.to_string())?;
        let mut earlier = record.analysis.clone().unwrap_or_default();
        let (mut step, totals) = if record.vectors.contains_key(SIZE_REQUEST) {
            let totals: Vec<u8> = sum.iter().flat_map(|total| total.to_le_bytes()).collect();
            (Ok(Step::Ask(state)), Some(pack(&totals)))
        } else {
            (plan.analysis.step(&state, sum), server.get(POOLED_COUNTS).cloned())
        };
        while let Ok(Step::Ask(next)) = &step
            && !outdated.is_empty()
            && plan.analysis.is_screening(&next.question)
        {
            step = plan
                .analysis
                .answer_length(&next.question)
                .and_then(|words| plan.analysis.step(next, &vec![0; words]));
            earlier.note_outdated(Code::NotScreened, outdated);
        }
        match step.map_err(|error| error.to_string())? {
            Step::Ask(_) if record.round + 1 >= plan.round_limit => {
                Err(format!("the analysis has no result after its limit of {} rounds", plan.round_limit))
            }
            Step::Ask(mut next) => {
                if needs_basic_comparison {
                    analyses::site_comparison::use_basic_form(&mut next.question);
                }
                let mut next = Self::asking(&plan, &next, earlier).map_err(|error| error.to_string())?;
                next.vectors.extend(totals.map(|totals| (POOLED_COUNTS.to_owned(), totals)));
                Ok(next)
            }
            Step::Done(report) => {
                let (sites, privacy) =
                    (record.members.iter().cloned().collect(), record.spec.privacy.as_ref().zip(noise));
                let (skipped, notes): (Vec<_>, _) = earlier
                    .notes
                    .iter()
                    .map(|entry| read_note(entry))
                    .partition(|note| note.is(Code::NotScreened));
                let report = spec::with_labels(&record.spec, *report);
                let mut report = complete_report_with_notes(report, sites, notes, privacy);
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
    report: Report,
    sites: Vec<String>,
    schema_notes: Vec<String>,
    privacy: Option<(&PrivacySpec, &NoisePlan)>,
) -> Report {
    let mut report = complete_report_with_notes(report, sites, Vec::new(), privacy);
    for sentence in schema_notes {
        report.add_note_as(format!("Schema: {sentence}"), read_note(&sentence));
    }
    report
}

/// Like [`complete_report`], with typed notes.
pub fn complete_report_with_notes(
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
    let progress =
        AnalysisProgress { notes: notes.iter().map(encode_note).collect(), ..AnalysisProgress::default() };
    let first =
        AnalysisCheckpoint::asking(&plan, &plan.analysis.start(), progress).map_err(SpecError::from)?;
    // The stored format marks a run that has begun with a length above 0.
    record.length = 1;
    Ok(first.store(blobs, record)?)
}

/// Records in the first round of an analysis which workers are shut out, so that its report can name them.
pub(crate) fn note_excluded_sites<'a>(
    record: &mut RunRecord,
    workers: impl Iterator<Item = (&'a String, &'a String)>,
    expected: impl FnOnce() -> std::collections::BTreeSet<String>,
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
    fn typed_notes_are_stored_beside_the_sentences_of_earlier_releases() {
        let old = "warning: column age at north is about 840";
        let stored = json!({"answer_length": 1, "rounds": 2, "is_complete": false, "notes": [old]});
        let mut progress: AnalysisProgress = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(progress), stored);
        assert!(read_note(&progress.notes[0]).is(Code::SiteDifference));

        progress.note_outdated(Code::NotScreened, &["east".to_owned()]);
        progress.note_outdated(Code::NotScreened, &["a, b".to_owned()]);
        let stored = json!(progress);
        assert_eq!(stored["notes"], json!([old, read_note(&progress.notes[1]).text()]));
        let loaded: AnalysisProgress = serde_json::from_value(stored).unwrap();
        assert_eq!(read_note(&loaded.notes[1]).sites(), ["a, b"]);
        assert_eq!(loaded, progress);
    }

    #[test]
    fn no_schema_note_reaches_the_sites() {
        let notes = vec![Note::warning(Code::DataSuspect, "840 at north"), Note::remark("7 at north")];
        let report = Report::new(analyses::AnalysisKind::Glm, "");
        let report = complete_report_with_notes(report, Vec::new(), notes, None);
        assert_eq!(report.notes, ["Schema: warning: 840 at north", "Schema: 7 at north"]);
        let shared = shared_vector(&report);
        assert!(!String::from_utf8_lossy(unpack(&shared).unwrap()).contains("north"));
    }
}
