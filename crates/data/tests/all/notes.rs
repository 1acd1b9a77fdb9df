//! Tests that the codes and arguments of notes do not depend on the punctuation in names.

use causes::{Code, Note};
use data::{
    DataSource, TrainTestSplit,
    notes::{format_notes, summary_line},
    table::loading::splits::load_negotiated,
};
use spec::DataSpec;
use std::{fs, path::Path};
use tempfile::TempDir;

const MARKS: [&str; 7] = [" ", "; ", ", ", "`", "'", "; warning: ", "): add them"];
const ROWS: usize = 200;

/// Windows allows no colon in the name of a file.
fn file_name(start: &str, mark: &str) -> String {
    format!("{start}{}x", if cfg!(windows) { mark.replace(':', "") } else { mark.to_owned() })
}

/// Writes a table with an age, the column `input` if there is one, and an outcome.
fn write_table(path: &Path, input: Option<&str>, outcome: impl Fn(usize) -> String) {
    let header = input.map_or_default(|name| format!("\"{name}\","));
    let row = |row: usize| {
        let cell = input.map_or_default(|_| format!("{},", row % 17));
        format!("{},{cell}\"{}\"", 20 + row % 53, outcome(row))
    };
    let rows: Vec<String> = (0..ROWS).map(row).collect();
    fs::write(path, format!("age,{header}outcome\n{}\n", rows.join("\n"))).unwrap();
}

fn common_class(row: usize) -> String {
    ["ill", "well"][row % 2].to_owned()
}

fn load(folder: &TempDir) -> TrainTestSplit {
    let source =
        serde_json::json!({ "kind": "table", "path": folder.path(), "label": "outcome", "separator": "," });
    load_negotiated(&serde_json::from_value::<DataSource>(source).unwrap(), &DataSpec::default()).unwrap()
}

/// Returns the notes that are more than descriptions.
fn findings(split: &TrainTestSplit) -> Vec<Note> {
    split.train.subset(&[0]).notes().iter().filter(|note| !note.is(Code::Remark)).cloned().collect()
}

#[test]
fn a_column_that_one_site_lacks_is_reported_under_any_name() {
    for mark in MARKS {
        let (folder, column, site) =
            (TempDir::new().unwrap(), format!("smoker{mark}x"), file_name("west", mark));
        write_table(&folder.path().join("north.csv"), Some(&column), common_class);
        write_table(&folder.path().join(format!("{site}.csv")), None, common_class);
        let found = findings(&load(&folder));
        let [note] = &found[..] else { panic!("{found:?}") };
        assert!(note.is(Code::SetupMismatch) && !note.is_warning(), "{note:?}");
        assert_eq!((note.columns(), note.sites()), (&[column][..], &[site][..]));
    }
}

#[test]
fn a_rare_class_is_reported_only_if_no_site_names_it() {
    for mark in MARKS {
        let (folder, class, site) =
            (TempDir::new().unwrap(), format!("severe{mark}x"), file_name("west", mark));
        let write = |site: &str, rows: usize| {
            let outcome = |row| if row < rows { class.clone() } else { common_class(row) };
            write_table(&folder.path().join(format!("{site}.csv")), None, outcome);
        };
        write(&site, 2);
        write("north", 60);
        assert_eq!(findings(&load(&folder)), [], "{class}");

        let source: DataSource = serde_json::from_value(
            serde_json::json!({ "kind": "table", "path": folder.path(), "separator": "," }),
        )
        .unwrap();
        let notes = source.describe().unwrap().unwrap().notes;
        let start = format!("warning: {site}: classes with fewer than 5 records are not reported");
        assert!(notes.iter().any(|note| note.starts_with(&start)), "{notes:?}");
    }
}

#[test]
fn skipped_files_stay_a_list() {
    for mark in MARKS {
        let folder = TempDir::new().unwrap();
        write_table(&folder.path().join("north.csv"), None, common_class);
        let files = ["a", "b"].map(|start| file_name(start, mark) + ".jsonl");
        for file in &files {
            fs::write(folder.path().join(file), "{\"age\": 1}\n").unwrap();
        }
        let found = findings(&load(&folder));
        let [note] = &found[..] else { panic!("{found:?}") };
        assert!(note.is(Code::NotRead) && !note.is_warning(), "{note:?}");
        assert_eq!(note.argument("files"), files);
    }
}

#[test]
fn released_sentences_are_rendered_from_the_notes() {
    let folder = TempDir::new().unwrap();
    let often_missing = |row| if row % 3 == 0 { String::new() } else { common_class(row) };
    write_table(&folder.path().join("north.csv"), Some("crp"), often_missing);
    write_table(&folder.path().join("west.csv"), None, common_class);
    let split = load(&folder);
    let (train, summary) = (&split.train, split.train.summary().unwrap());
    let codes: Vec<_> = findings(&split).iter().filter_map(Note::code).collect();
    assert_eq!(codes, [Code::MissingValue, Code::SetupMismatch]);
    assert_eq!(findings(&split)[0].sites(), ["north", "west"]);
    assert_eq!(summary, summary_line(train.summary_notes()));
    assert_eq!(split.notes, ["column crp is left out: west has no usable column of that name"]);
}

#[test]
fn a_name_that_looks_like_a_warning_is_displayed_as_a_name() {
    let folder = TempDir::new().unwrap();
    write_table(&folder.path().join("north.csv"), Some("crp; warning: high"), common_class);
    let shown = format_notes(load(&folder).train.notes());
    assert!(shown.contains("(age, crp; warning: high)") && !shown.contains('\n'), "{shown}");
}
