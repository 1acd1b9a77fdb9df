//! Reads the notes that were stored as plain sentences.

use crate::{Code, Note, Severity};

/// The start of a note that is a warning.
const WARNING: &str = "warning: ";
const LACKS_COLUMN: &str = " has no usable column of that name";
const NOT_READ: &str = "not read: ";
const SITE_DIFFERENCE: &str = "warning: column ";

/// Returns a note without its prefix if it is a warning.
fn warning(note: &str) -> Option<&str> {
    note.strip_prefix(WARNING)
}

/// Reads a note on a schema that an older release stored or sent as a sentence. The sentence may describe any site, so
/// no site may read it.
pub fn stored_note(sentence: &str) -> Note {
    let severity = warning(sentence).map_or(Severity::Note, |_| Severity::Warning);
    let code = data_warning(sentence).map_or(Code::Remark, |(code, _)| code);
    Note::new(code, severity, warning(sentence).unwrap_or(sentence)).about_unnamed_sites()
}

/// Returns the code of a note on a schema, a data set or an analysis.
fn note(note: &str) -> Option<Code> {
    let starts = [
        (SITE_DIFFERENCE, Code::SiteDifference),
        (NOT_READ, Code::NotRead),
        (
            "The result may reveal an outlier. That check and other diagnostics need an upgrade",
            Code::NotScreened,
        ),
    ];
    starts.into_iter().find(|(start, _)| note.starts_with(start)).map(|(_, code)| code)
}

/// Returns the code and the text of a note on a schema or a data set, if the note is a warning.
fn data_warning(text: &str) -> Option<(Code, &str)> {
    if text.starts_with("column ") && text.ends_with(LACKS_COLUMN) {
        return Some((Code::SetupMismatch, text));
    }
    // The note of a folder's table starts with its site.
    let without_site = text.split_once(": ").map(|(_, rest)| rest);
    match [Some(text), without_site].into_iter().flatten().find(|text| note(text) == Some(Code::NotRead)) {
        Some(text) => Some((Code::NotRead, text)),
        None => Some((note(text).unwrap_or(Code::DataSuspect), warning(text)?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Message;

    #[test]
    fn the_current_notes_are_recognised() {
        let unread =
            Message::new(Code::NotRead).public("names", "a.txt").public("reason", "no table").local_text();
        assert_eq!(note(&unread), Some(Code::NotRead));

        let skipped = Message::new(Code::NotScreened).public("sites", "north").local_text();
        assert_eq!(note(&skipped), Some(Code::NotScreened));
        let difference = "warning: column age at north is in months";
        assert_eq!(note(difference), Some(Code::SiteDifference));
        assert_eq!(note("column age is free text"), None);
    }

    #[test]
    fn a_stored_sentence_keeps_its_text_and_reaches_no_site() {
        for (sentence, code) in [
            ("warning: column age is about 30.4 at north", Code::SiteDifference),
            ("column age is left out: north has no usable column of that name", Code::SetupMismatch),
            ("warning: only one class is known", Code::DataSuspect),
            ("north has too few rows to influence the schema", Code::Remark),
        ] {
            let note = stored_note(sentence);
            assert_eq!((note.code(), note.to_string()), (Some(code), sentence.to_owned()));
            assert_eq!(note.for_site(Some("north")), note.generalised());
        }
    }

    #[test]
    fn warnings_are_separated_from_other_notes() {
        assert_eq!((warning("warning: no header"), warning("3 rows")), (Some("no header"), None));
    }
}
