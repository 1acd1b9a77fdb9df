//! Reads a stored report, also in the forms of releases before 0.2.0.

use super::{Cell, Curve, Histogram, Model, Report, Table, evaluation::ModelEvaluation};
use crate::AnalysisKind;
use causes::{Note, legacy};
use serde::Deserialize;
use std::collections::BTreeMap;

/// The tables in which those releases kept the named analyses and the evaluation, as JSON.
const PARTS: &str = "$analyses";
const EVALUATION: &str = "$evaluation";

#[derive(Deserialize)]
pub(super) struct StoredReport {
    kind: AnalysisKind,
    title: String,
    sites: Vec<String>,
    rows_used: Cell,
    rows_left_out: Cell,
    tables: Vec<Table>,
    curves: Vec<Curve>,
    histograms: Vec<Histogram>,
    notes: Vec<String>,
    model: Option<Model>,
    note_codes: Option<BTreeMap<String, Note>>,
    /// The earlier form of `note_codes`. The first releases stored neither.
    typed_notes: Option<TypedNotes>,
    #[serde(default)]
    parts: Vec<(String, Report)>,
    evaluation: Option<ModelEvaluation>,
}

#[derive(Deserialize)]
struct TypedNotes {
    entries: Vec<(String, Note)>,
}

impl From<StoredReport> for Report {
    fn from(stored: StoredReport) -> Self {
        let StoredReport {
            kind,
            title,
            sites,
            rows_used,
            rows_left_out,
            mut tables,
            curves,
            histograms,
            notes,
            model,
            note_codes,
            typed_notes,
            mut parts,
            mut evaluation,
        } = stored;
        let recognise = |sentence: &String| Some((sentence.clone(), legacy::report_note(sentence)?));
        let note_codes = note_codes.unwrap_or_else(|| match typed_notes {
            // The first of two entries for one sentence applies.
            Some(typed) => typed.entries.into_iter().rev().collect(),
            None => notes.iter().filter_map(recognise).collect(),
        });
        for table in tables.extract_if(.., |table| [PARTS, EVALUATION].contains(&table.name.as_str())) {
            if table.name == PARTS {
                parts.extend(table.rows.iter().filter_map(|row| {
                    Some((row.first()?.text()?.to_owned(), serde_json::from_str(row.get(1)?.text()?).ok()?))
                }));
            } else {
                evaluation = table.cell(0, "json").text().and_then(|json| serde_json::from_str(json).ok());
            }
        }
        Self {
            kind,
            title,
            sites,
            rows_used,
            rows_left_out,
            tables,
            curves,
            histograms,
            notes,
            model,
            note_codes,
            parts,
            evaluation,
        }
    }
}
