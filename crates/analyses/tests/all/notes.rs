//! Typed notes survive storage, stay out of what released binaries show, and keep sites apart.

use analyses::{
    AnalysisKind, Report,
    report::{Table, standalone_parts},
};
use causes::{Code, Note};
use serde_json::{Value, json};

const COLUMN: &str = "wait; (days, total)";

fn difference() -> Note {
    Note::warning(Code::SiteDifference, "about 30.4 at alder").in_columns([COLUMN]).about_sites(["alder"])
}

fn report() -> Report {
    let mut report = Report::new(AnalysisKind::Glm, "A model");
    report.tables.push(Table::single_row("first", "First", vec![("a", 1.0.into())]));
    report.notes.push("Tied times use Breslow's method.".to_owned());
    report.add_note(difference());
    report.add_note(Note::remark("12 rows at alder").about_sites(["alder"]));
    report.add_note(Note::warning(Code::AnalysisSuspect, "the intervals may be too narrow."));
    report.tables.push(Table::single_row("second", "Second", vec![("b", 2.0.into())]));
    report
}

/// Returns the report of a run with the one analysis `main`, and with a warning of its own.
fn study() -> Report {
    let mut study = Report::new(AnalysisKind::Glm, "Analyses: main");
    study.parts.push(("main".to_owned(), report()));
    study.add_note(Note::warning(Code::DataSuspect, "alder has no header").about_sites(["alder"]));
    study
}

#[test]
fn notes_survive_storage_and_released_fields_hold_only_sentences() {
    let report = report();
    let loaded = Report::from_bytes(&report.to_bytes()).unwrap();
    assert_eq!(loaded, report);
    assert_eq!(loaded.typed_notes()[1], difference());
    let stored: Value = serde_json::from_slice(&report.to_bytes()).unwrap();
    assert_eq!(stored["tables"].as_array().unwrap().len(), 2);
    assert_eq!(stored["notes"][1], "Warning: about 30.4 at alder");
    assert_eq!(report.table_names(), ["first", "second"]);
    for shown in [report.to_text(), report.to_json(), study().to_text(), study().to_json()] {
        assert!(!shown.contains("site_difference") && !shown.contains("data_suspect"), "{shown}");
    }
}

#[test]
fn only_the_sentences_of_an_earlier_release_are_parsed() {
    let mut report = Report::new(AnalysisKind::Glm, "");
    report.notes.push("Warning: too few clusters.".to_owned());
    let mut stored = json!(report);
    let first =
        |stored: &Value| serde_json::from_value::<Report>(stored.clone()).unwrap().typed_notes().remove(0);
    assert!(first(&stored).is(Code::Remark));
    stored.as_object_mut().unwrap().remove("note_codes");
    assert_eq!(first(&stored), Note::warning(Code::AnalysisSuspect, "too few clusters."));
}

#[test]
fn parts_that_an_earlier_release_stored_in_a_table_are_read() {
    let mut earlier = study();
    let (name, part) = earlier.parts.remove(0);
    let cells = vec![("name", name.as_str().into()), ("report", json!(part).to_string().as_str().into())];
    earlier.tables.push(Table::single_row("$analyses", "", cells));
    assert_eq!(Report::from_bytes(&earlier.to_bytes()).unwrap(), study());

    earlier.tables[0].rows.push(vec!["other".into(), "{".into()]);
    let damaged = Report::from_bytes(&earlier.to_bytes()).unwrap();
    assert_eq!(damaged.parts, study().parts);
    assert!(damaged.notes.last().unwrap().contains("`other` is damaged"), "{:?}", damaged.notes);
}

#[test]
fn a_study_has_the_notes_of_its_parts_once() {
    let warnings = |notes: Vec<Note>| -> Vec<Code> {
        notes.iter().filter(|note| note.is_warning()).filter_map(Note::code).collect()
    };
    assert_eq!(
        warnings(study().typed_notes()),
        [Code::DataSuspect, Code::SiteDifference, Code::AnalysisSuspect]
    );
    let alone = standalone_parts(&study())[0].1.typed_notes();
    assert_eq!(warnings(alone), [Code::SiteDifference, Code::AnalysisSuspect, Code::DataSuspect]);
}

#[test]
fn the_bytes_for_the_sites_describe_no_site() {
    for shared in [report().for_sites(), study().for_sites()] {
        let bytes = String::from_utf8(shared.to_bytes()).unwrap();
        assert!(!bytes.contains("alder") && !bytes.contains("30.4"), "{bytes}");
        assert!(
            shared
                .typed_notes()
                .iter()
                .any(|note| note.is(Code::SiteDifference) && note.columns() == [COLUMN])
        );
    }
    let (_, part) = study().for_sites().parts.remove(0);
    assert_eq!([&part.notes[0], &part.notes[2]], [&report().notes[0], &report().notes[3]]);
    assert_eq!(part.table_names(), ["first", "second"]);
}
