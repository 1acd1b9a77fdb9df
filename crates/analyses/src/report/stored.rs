//! Reads a stored report, also in the forms of releases before 0.2.0.

use super::{Cell, Curve, Histogram, Model, Report, Table, evaluation::ModelEvaluation};
use crate::AnalysisKind;
use causes::{Code, Note, legacy};
use serde::{Deserialize, de::DeserializeOwned};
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
        let mut unreadable = Vec::new();
        for table in tables.extract_if(.., |table| [PARTS, EVALUATION].contains(&table.name.as_str())) {
            if table.name == EVALUATION {
                evaluation = parse(table.cell(0, "json"));
                unreadable.extend(evaluation.is_none().then(|| "the evaluation".to_owned()));
                continue;
            }
            for row in &table.rows {
                let name = row.first().and_then(Cell::text).unwrap_or_default();
                match row.get(1).and_then(parse) {
                    Some(part) => parts.push((name.to_owned(), part)),
                    None => unreadable.push(format!("`{name}`")),
                }
            }
        }
        let mut report = Self {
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
        };
        for what in unreadable {
            report.add_note(Note::warning(
                Code::AnalysisSuspect,
                format!("the stored result of {what} is damaged, and is left out."),
            ));
        }
        report
    }
}

fn parse<T: DeserializeOwned>(cell: &Cell) -> Option<T> {
    serde_json::from_str(cell.text()?).ok()
}
