//! The typed notes of a report, and the report that the sites may read.

use super::Report;
use causes::{Code, Note};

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
        notes.extend(self.parts.iter().flat_map(|(_, part)| part.own_notes()));
        notes
    }

    /// Returns the note of each sentence in [`Self::notes`].
    pub fn own_notes(&self) -> Vec<Note> {
        let note = |sentence: &String| {
            self.note_codes.get(sentence).cloned().unwrap_or_else(|| Note::remark(sentence))
        };
        self.notes.iter().map(note).collect()
    }

    /// Appends a note.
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
        shared.note_codes.clear();
        if let Some(evaluation) = &mut shared.evaluation {
            // Only what the displayed table has is left, because a cell of a confusion matrix can be small.
            evaluation.summary.curves = None;
        }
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
        shared.parts.iter_mut().for_each(|(_, part)| *part = part.for_sites());
        shared
    }

    fn keep_note(&mut self, sentence: &str, note: Note) {
        if note != Note::remark(sentence) {
            self.note_codes.entry(sentence.to_owned()).or_insert(note);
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
