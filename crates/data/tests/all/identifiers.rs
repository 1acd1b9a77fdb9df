//! Repeated identifiers, names and first records stay at the site.

use crate::people::{describe_once, mentions, table};
use data::table::find_identifiers;

/// Returns eight visits of each of 60 people, with one more column.
fn visits(name: &str, cell: impl Fn(usize) -> String) -> String {
    let line = |row: usize| {
        format!(
            "{},{}.5,{},{}\n",
            cell(row / 8),
            row * 37 % 91,
            ["f", "m"][row / 56 % 2],
            ["no", "yes"][row % 3 / 2]
        )
    };
    std::iter::once(format!("{name},crp,sex,ill\n")).chain((0..480).map(line)).collect()
}

fn found(text: &str) -> Vec<String> {
    let (_folder, source) = table(text, "");
    find_identifiers(&source).unwrap().into_iter().map(|column| column.name).collect()
}

#[test]
fn an_identifier_is_found_by_its_name_or_by_its_values() {
    for name in ["patient_id", "RANDID", "RID", "eid", "USUBJID", "SEQN", "Subject", "PatientNr"] {
        assert_eq!(found(&visits(name, |person| (person * 7 + 3).to_string())), [name]);
    }
    let forms: [fn(usize) -> String; 10] = [
        |person| format!("756.{:04}.5678.10", person * 131),
        |person| format!("4532********{person:04}"),
        |person| format!("101-{person:03}"),
        |person| format!("Patient/ab{person:02}.c91"),
        |person| if person == 30 { "12.5".to_owned() } else { format!("MRN{}", 7000 + person) },
        |person| format!("K{:06}", person * 977),
        |person| format!("u{person}@example.org"),
        |person| format!("+44 20 7946 {person:04}"),
        |person| format!("{person:08x}-e29b-41d4-a716-446655440000"),
        |person| {
            format!(
                "{} {}",
                ["Maria", "John", "Anna"][person % 3],
                ["Smith", "Okafor", "Weber", "Lee", "Rossi"][person % 5]
            )
        },
    ];
    for form in forms {
        let text = visits("v7", form);
        assert_eq!(found(&text), ["v7"], "{}", form(1));
        assert!(!mentions(&describe_once(&text, "", 5), &form(1)));
        assert!(mentions(&describe_once(&text, "types = { v7 = 'category' }", 5), &form(1)));
    }
}

#[test]
fn ordinary_categories_are_not_identifiers() {
    let line = |row: usize| {
        let ward = ["cardiology", "surgery", "oncology", "maternity", "urology", "geriatrics"][row % 6];
        format!(
            "{ward},I{}.{},2024-03-{:02},{},{}\n",
            10 + row % 40,
            row % 2,
            1 + row % 28,
            20 + row % 61,
            ["f", "m"][row * row % 7 % 2]
        )
    };
    let text: String =
        std::iter::once("ward,icd10,seen,patient_age,sex\n".to_owned()).chain((0..900).map(line)).collect();
    assert_eq!(found(&text), [""; 0]);
}

#[test]
fn only_a_line_of_units_is_taken_for_one() {
    let describe = |second: &str| {
        let rows = (0..40).map(|row| format!("{},{row}.5\n", ["female", "male"][row % 2]));
        let text: String = std::iter::once(format!("sex,ferritin\n{second}\n")).chain(rows).collect();
        let (_folder, source) = table(&text, "");
        data::AnalysisTables::open(&source).unwrap().sites().unwrap().of.len()
    };
    for units in [",ng/ml", "m/f,(µg per litre)", "0/1,mg/L"] {
        assert_eq!(describe(units), 40, "{units}");
    }
    for record in ["female,>1500", ",haemolysed", "male,mg", "P0001,pending"] {
        assert_eq!(describe(record), 41, "{record}");
    }
}

#[test]
fn a_number_that_each_person_keeps_is_not_a_second_identifier() {
    let text = visits("id,follow_up", |person| format!("{person},{}", 400 + person * 37));
    assert_eq!(found(&text), ["id"]);
}

#[test]
fn a_person_comes_before_a_case_and_needs_only_two_values() {
    assert_eq!(
        found(&visits("case_id,patient_id", |case| format!("{case},{}", case / 15))),
        ["patient_id", "case_id"]
    );
    assert_eq!(found(&visits("diagnosis,child", |row| format!("C{},{}", 10 + row % 30, row % 7))), [""; 0]);
}

#[test]
fn a_first_record_with_a_remark_and_a_missing_value_is_not_a_header() {
    let rows = (0..40).map(|row| format!("Pat {row}x,{row}.5,{}\n", ["yes", "no"][row % 2]));
    let (_folder, source) =
        table(&std::iter::once("Zebulon Quux,pending,NA\n".to_owned()).chain(rows).collect::<String>(), "");
    assert!(find_identifiers(&source).unwrap_err().to_string().contains("set `header`"));
}
