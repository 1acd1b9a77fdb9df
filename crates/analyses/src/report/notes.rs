//! The typed notes of a report, and the report that the sites may read.
//!
//! [`Report::notes`] holds the sentences, and the struct cannot gain a field. Each sentence that is more than a remark
//! therefore has its [`Note`] in a reserved table. Released binaries would print that table, so the serialised report
//! has the notes under a key of their own, which those binaries ignore.

use super::{Cell, Curve, Histogram, Model, Report, Table, parts};
use crate::AnalysisKind;
use causes::{Code, Note, legacy};
use serde::{Deserialize, Serialize};

pub(super) const TABLE: &str = "$notes";
/// The table of a meta-analysis that says why each of some sites has no estimate.
pub(crate) const EXCLUDED_SITES: &str = "excluded_sites";
const WITHHELD_REASON: &str = "the run's operator has the reason";

/// Returns the complete rows of the sites that a meta-analysis excludes. They are among the rows left out.
pub fn excluded_site_rows(report: &Report) -> u64 {
    let Some(table) = report.table(EXCLUDED_SITES) else { return 0 };
    (0..table.rows.len()).filter_map(|row| table.cell(row, "rows").number()).sum::<f64>() as u64
}

impl Report {
    /// Returns all notes, followed by those of each named analysis.
    pub fn typed_notes(&self) -> Vec<Note> {
        let mut notes = self.own_notes();
        notes.extend(parts(self).iter().flat_map(|(_, part)| part.own_notes()));
        notes
    }

    /// Returns the note of each sentence in [`Self::notes`].
    pub fn own_notes(&self) -> Vec<Note> {
        let entries = self.table(TABLE).map_or_default(entries);
        let note = |sentence: &String| match entries.iter().find(|(known, _)| known == sentence) {
            Some((_, note)) => note.clone(),
            None => Note::remark(sentence),
        };
        self.notes.iter().map(note).collect()
    }

    /// Appends a note. Set [`Self::tables`] first.
    pub fn add_note(&mut self, note: Note) {
        self.insert_note(self.notes.len(), note);
    }

    /// Like [`Self::add_note`], at an index of [`Self::notes`].
    pub fn insert_note(&mut self, index: usize, note: Note) {
        let sentence = sentence(&note);
        self.keep_note(&sentence, note);
        self.notes.insert(index, sentence);
    }

    /// Like [`Self::add_note`], for a note that readers see as `sentence`.
    pub fn add_note_as(&mut self, sentence: String, note: Note) {
        self.keep_note(&sentence, note);
        self.notes.push(sentence);
    }

    /// Appends a warning about the pooled result.
    pub(crate) fn warn(&mut self, text: impl std::fmt::Display) {
        self.add_note(Note::warning(Code::AnalysisSuspect, text));
    }

    /// Returns the report without the notes and reasons that describe single sites. Estimates by site stay, because
    /// the run file asks for them and each site's policy has allowed them.
    #[must_use]
    pub fn for_sites(&self) -> Self {
        let mut shared = Self { notes: Vec::new(), ..self.clone() };
        shared.tables.retain(|table| table.name != TABLE);
        super::evaluation::remove_curves(&mut shared);
        for (original, note) in self.notes.iter().zip(self.own_notes()) {
            if note.sites().is_empty() {
                shared.add_note_as(original.clone(), note);
            } else if !note.is(Code::Remark) {
                let general = note
                    .for_site(None)
                    .map_text(|text| format!("{text}. The run's operator has the details."));
                let general = if general.is_warning() { general } else { general.map_text(capitalise) };
                if !shared.notes.contains(&sentence(&general)) {
                    shared.add_note(general);
                }
            }
        }
        for table in shared.tables.iter_mut().filter(|table| table.name == EXCLUDED_SITES) {
            table
                .rows
                .iter_mut()
                .filter_map(|row| row.get_mut(1))
                .for_each(|cell| *cell = WITHHELD_REASON.into());
        }
        if shared.table(parts::TABLE).is_some() {
            parts::update_parts(&mut shared, &mut |_, part| *part = part.for_sites());
        }
        shared
    }

    fn keep_note(&mut self, sentence: &str, note: Note) {
        if note == Note::remark(sentence) {
            return;
        }
        match self.tables.iter_mut().find(|table| table.name == TABLE) {
            Some(table) => table.rows.push(row(sentence, &note)),
            None => self.tables.push(table([(sentence.to_owned(), note)])),
        }
    }
}

fn sentence(note: &Note) -> String {
    format!("{}{}", if note.is_warning() { "Warning: " } else { "" }, note.text())
}

fn capitalise(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}

fn row(sentence: &str, note: &Note) -> Vec<Cell> {
    vec![sentence.into(), Cell::Text(serde_json::to_string(note).expect("plain data can be serialised"))]
}

fn table(entries: impl IntoIterator<Item = (String, Note)>) -> Table {
    let rows = entries.into_iter().map(|(sentence, note)| row(&sentence, &note)).collect();
    Table { rows, ..Table::new(TABLE, "Codes of the notes", &["sentence", "note"]) }
}

fn entries(table: &Table) -> Vec<(String, Note)> {
    let entry = |row: &Vec<Cell>| {
        Some((row.first()?.text()?.to_owned(), serde_json::from_str(row.get(1)?.text()?).ok()?))
    };
    table.rows.iter().filter_map(entry).collect()
}

/// The serialised form of a [`Report`].
#[derive(Serialize, Deserialize)]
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
    /// Earlier releases do not write this key.
    typed_notes: Option<StoredNotes>,
}

#[derive(Serialize, Deserialize)]
struct StoredNotes {
    /// The index of the reserved table, so that a parsed report equals the original.
    table_index: usize,
    entries: Vec<(String, Note)>,
}

impl From<Report> for StoredReport {
    fn from(report: Report) -> Self {
        let Report {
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
        } = report;
        let index = tables.iter().position(|table| table.name == TABLE);
        let entries = index.map_or_default(|index| entries(&tables.remove(index)));
        let typed_notes = Some(StoredNotes { table_index: index.unwrap_or(0), entries });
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
            typed_notes,
        }
    }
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
            typed_notes,
        } = stored;
        let StoredNotes { table_index, entries } = typed_notes.unwrap_or_else(|| {
            let entry = |sentence: &String| Some((sentence.clone(), legacy::report_note(sentence)?));
            StoredNotes { table_index: tables.len(), entries: notes.iter().filter_map(entry).collect() }
        });
        if !entries.is_empty() {
            tables.insert(table_index.min(tables.len()), table(entries));
        }
        Self { kind, title, sites, rows_used, rows_left_out, tables, curves, histograms, notes, model }
    }
}
