//! Tests tables with a `person` column, and descriptions under a site's minimum.

use data::{
    AnalysisTables, DataDescription, DataSource, Dataset, DescriptionHistory, Split, TableColumns, partition,
};
use serde_json::json;
use spec::{
    ColumnSelection, DataSpec, PartitionSpec,
    schema::{Column, ColumnKind},
};
use std::{collections::BTreeSet, fs};
use tempfile::TempDir;

const PERSON: &str = "person = 'patient'";
const EVERYTHING: ColumnSelection = ColumnSelection { named: Vec::new(), all_others: true, with_sums: true };

/// Returns a table in which each person's six visits are far apart.
fn visits(people: usize) -> String {
    let line = |row: usize| {
        let (person, visit) = (row % people, row / people);
        format!("{visit},{},{},{},P{person:03}\n", 20 + person, ["east", "west"][person % 2], visit % 2)
    };
    std::iter::once("visit,age,ward,ill,patient\n".to_owned()).chain((0..6 * people).map(line)).collect()
}

pub(crate) fn table(text: &str, keys: &str) -> (TempDir, DataSource) {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("visits.csv");
    fs::write(&path, text).unwrap();
    (folder, toml::from_str(&format!("kind = 'table'\npath = '{}'\n{keys}", path.display())).unwrap())
}

fn number(name: &str) -> Column {
    Column { name: name.to_owned(), kind: ColumnKind::Number { mean: 0.0, std: 1.0, unit: None } }
}

fn run(input: &str, label: &str) -> DataSpec {
    let schema = spec::schema::TableSchema { label: number(label), columns: vec![number(input)] };
    DataSpec { schema: Some(schema.into()), ..DataSpec::default() }
}

fn people(data: &Dataset) -> BTreeSet<u64> {
    data.people().unwrap().into_iter().collect()
}

/// Asserts that every reader refuses these columns, and that its public message contains `expected`.
#[track_caller]
fn assert_refused(source: &DataSource, input: &str, label: &str, expected: &str) {
    let columns = [number(input), number(label)];
    for error in [
        source.load_for(&run(input, label), Split::Train).err(),
        source.load_tolerant(&run(input, label), Split::Train).err(),
        TableColumns::read_bounded(source, &columns, 1).err(),
        AnalysisTables::open(source).unwrap().into_columns(&columns).err(),
    ] {
        let message = error.unwrap().without_cells();
        assert!(message.contains(expected), "{message}");
    }
}

fn describe(history: &mut DescriptionHistory, text: &str, keys: &str, minimum: u64) -> DataDescription {
    *history = serde_json::from_value(json!(history)).unwrap();
    let (_folder, source) = table(text, keys);
    let tables = AnalysisTables::open(&source).unwrap();
    history.describe_columns(&tables, &EVERYTHING, "site", &[], minimum).unwrap()
}

pub(crate) fn describe_once(text: &str, keys: &str, minimum: u64) -> DataDescription {
    describe(&mut DescriptionHistory::default(), text, keys, minimum)
}

pub(crate) fn mentions(description: &DataDescription, word: &str) -> bool {
    json!(description.sites).to_string().contains(word)
}

#[test]
fn the_key_survives_serialisation() {
    let (_folder, source) = table("", "person = 'patient'\ntypes = { ward = 'category' }");
    let written = json!(source);
    assert_eq!((&written["person"], &written["types"]), (&json!("patient"), &json!({"ward": "category"})));
    assert_eq!(serde_json::from_value::<DataSource>(written).unwrap(), source);
}

#[test]
fn no_reader_uses_or_describes_the_person_column() {
    for keys in ["", "use = ['age', 'ill', 'patient']", "types = { Patient = 'number' }"] {
        let (_folder, source) =
            table(&visits(60), &format!("{PERSON}\ncolumns = {{ code = 'patient' }}\n{keys}"));
        for (input, label) in [("PATIENT", "ill"), ("code", "ill"), ("age", "patient")] {
            assert_refused(&source, input, label, "this site's `person`");
        }
        let training = source.describe_for_schema(&DataSpec::default(), "site").unwrap();
        let sent = json!([training, AnalysisTables::open(&source).unwrap().describe(&EVERYTHING).unwrap()])
            .to_string();
        assert!(
            sent.contains("age") && !["code", "patient", "P0"].iter().any(|word| sent.contains(word)),
            "{sent}"
        );
    }
    let (_folder, source) = table(&visits(60), "person = 'patient'\nlabel = 'patient'");
    assert!(source.load_tolerant(&run("age", "outcome"), Split::Train).is_err());
    assert!(source.describe_for_schema(&DataSpec::default(), "site").is_err());
}

#[test]
fn a_misspelt_name_is_refused_with_and_without_a_header() {
    let json_lines = "{\"age\": 1, \"ill\": 0, \"patient\": 7}\n".repeat(20);
    for text in [visits(60), json_lines] {
        assert_refused(&table(&text, "person = 'pateint'").1, "age", "ill", "`person`");
    }
}

#[test]
fn a_row_without_an_identifier_is_an_error_unless_the_run_is_private() {
    let load = |source: &DataSource| source.load_tolerant(&run("age", "ill"), Split::Train).unwrap();
    let complete = load(&table(&visits(60), PERSON).1);
    for missing in ["", "NA", "None", "-999.0"] {
        let text = format!("{}0,99,east,1,{missing}\n", visits(60));
        let (_folder, source) = table(&text, "person = 'patient'\ngaps = ['-999']");
        let error = source.load_for(&run("age", "ill"), Split::Train).unwrap_err();
        assert!(error.to_string().contains("line 362") && !error.without_cells().contains("362"), "{error}");
        assert!(AnalysisTables::open(&source).unwrap().people().is_err());
        assert_eq!(load(&source).digest(), complete.digest());
        assert!(load(&source).summary().unwrap().contains("1 row without a person's identifier"));
        let columns = TableColumns::read_bounded(&source, &[number("age")], 1).unwrap().0;
        assert_eq!((columns.values[0].len(), columns.unmatched["patient"]), (60, 1));
    }
}

#[test]
fn identifiers_match_across_spellings_and_keep_all_their_digits() {
    for (identifiers, expected) in [
        ("17|017|17.0| 17", 1),
        ("ab1|AB1", 1),
        ("900000000000000001|900000000000000002", 2),
        ("1.1|1.10|1e1|10|0", 5),
    ] {
        let (_folder, source) =
            table(&format!("x,patient\n1,{}\n", identifiers.replace('|', "\n1,")), PERSON);
        let hashes = AnalysisTables::open(&source).unwrap().people().unwrap().unwrap();
        assert_eq!(BTreeSet::from_iter(hashes).len(), expected, "{identifiers}");
        assert_eq!(
            TableColumns::read_bounded(&source, &[number("x")], 1).unwrap().0.values[0].len(),
            expected
        );
    }
}

#[test]
fn a_person_is_in_the_same_split_for_every_reader_and_export() {
    let (_folder, source) = table(&visits(500), PERSON);
    let both = source.load_both(&DataSpec::default()).unwrap();
    let (train, test) = (people(&both.train), people(&both.test));
    assert!(train.is_disjoint(&test) && (30..70).contains(&test.len()));
    assert!(both.train.summary().unwrap().starts_with("3000 rows of 500 people"));
    assert_eq!(both.test.people_per_class().unwrap(), [test.len() as u64; 2]);
    assert_eq!(people(&source.load_tolerant(&run("age", "ill"), Split::Test).unwrap()), test);
    let smaller = table(&visits(333), PERSON).1.load_both(&DataSpec::default()).unwrap();
    assert!(people(&smaller.test).is_subset(&test) && people(&smaller.train).is_subset(&train));
}

#[test]
fn partitions_keep_a_person_together_or_report_it() {
    let (folder, source) = table(&visits(100), "person = 'patient'\nkey = 'visit'");
    let train = source.load(Split::Train, 1).unwrap();
    assert!(train.summary().unwrap().contains("several clients have rows of the same people"));
    for spec in [
        PartitionSpec::Iid {},
        PartitionSpec::Size { exponent: 1.0 },
        PartitionSpec::Dirichlet { alpha: 5.0, replacement: false },
    ] {
        let parts = partition(&train, &spec, 4, 1).unwrap();
        assert_eq!(
            parts.iter().map(|part| train.subset(part).count_people()).sum::<u64>(),
            train.count_people()
        );
        assert_eq!(parts.concat().len(), train.len());
    }
    let file = folder.path().join("parts.json");
    for (second, is_accepted) in [(1, true), (train.count_people(), false)] {
        fs::write(&file, format!("[[0], [{second}]]")).unwrap();
        let spec = PartitionSpec::File { path: file.display().to_string() };
        assert_eq!(partition(&train, &spec, 2, 1).is_ok(), is_accepted);
    }
}

#[test]
fn the_rows_kept_of_a_person_are_uniform_and_independent_of_other_people() {
    let read = |text: &str, limit| {
        TableColumns::read_bounded(&table(text, PERSON).1, &[number("visit"), number("age")], limit)
            .unwrap()
            .0
            .values
    };
    let kept = read(&visits(900), 2);
    assert_eq!((kept[0].len(), read(&visits(900), 7)[0].len()), (1800, 5400));
    for visit in 0..6 {
        // The expected count is 300, with a standard deviation of 14.
        assert!((250..350).contains(&kept[0].iter().filter(|kept| **kept == f64::from(visit)).count()));
    }
    let more = read(&visits(900).replacen('\n', &format!("\n{}", "9,9,east,0,new\n".repeat(31)), 1), 2);
    assert_eq!((&more[0][2..], &more[1][2..]), (&kept[0][..], &kept[1][..]));
}

#[test]
fn a_guessed_label_does_not_widen_use() {
    let (_folder, source) = table(&visits(60), "person = 'patient'\nuse = ['age']");
    assert_refused(&source, "age", "ill", "set `label`");
    assert!(AnalysisTables::check_names(&source, ["ill"]).is_err());
    let error = source.describe_for_schema(&DataSpec::default(), "site").unwrap_err().without_cells();
    assert!(error.contains("set `label`") && !error.contains("ill"), "{error}");
    assert_eq!(describe_once(&visits(60), "use = ['age']", 5).columns.len(), 1);
    assert_eq!(describe_once(&visits(60), "use = ['age']\nlabel = 'ill'", 5).columns.len(), 2);
}

#[test]
fn a_description_needs_the_sites_minimum_of_people() {
    let counts = |people, minimum| -> Vec<Option<u64>> {
        describe_once(&visits(people), PERSON, minimum)
            .columns
            .into_iter()
            .map(|(_, people)| people)
            .collect()
    };
    assert_eq!(counts(41, 20), [Some(41), Some(41), Some(20), Some(41)]);
    assert_eq!((counts(19, 20), counts(4, 1)), (vec![None; 4], vec![None; 4]));
    assert_eq!(describe_once(&visits(19), PERSON, 20).sites, describe_once(&visits(6), PERSON, 20).sites);
}

#[test]
fn one_persons_visits_do_not_make_a_value_reportable() {
    let text = visits(60).replace(",1,P", ",0,P") + &"3,50000,isolation,1,new\n".repeat(6);
    let (by_row, by_person) = (describe_once(&text, "", 5), describe_once(&text, PERSON, 5));
    assert!(mentions(&by_row, "isolation") && !mentions(&by_person, "isolation"));
    // One person dominates `age`, and is the only exception in `ill`.
    for column in [1, 3] {
        assert_eq!((by_row.columns[column].1, by_person.columns[column].1), (Some(366), None));
    }
}

#[test]
fn a_description_is_repeated_until_enough_people_have_changed() {
    let newcomer: Vec<String> = (0..12).map(|visit| format!("{visit},{},east,0,new\n", 30 + visit)).collect();
    for (keys, is_repeated) in [(PERSON, true), ("leave_out = ['patient']", false)] {
        let history = &mut DescriptionHistory::default();
        let first = describe(history, &visits(60), keys, 5);
        assert_eq!(describe(history, &(visits(60) + &newcomer.concat()), keys, 5) == first, is_repeated);
        assert_ne!(describe(history, &visits(80), keys, 5).sites, first.sites);
    }
}

#[test]
fn a_changed_rule_also_applies_to_repeated_descriptions() {
    let history = &mut DescriptionHistory::default();
    for (keys, minimum) in [("leave_out = ['patient']", 20), (PERSON, 20), (PERSON, 5), (PERSON, 10)] {
        assert_eq!(describe(history, &visits(12), keys, minimum), describe_once(&visits(12), keys, minimum));
    }
}

#[test]
fn repeated_identifiers_are_recognised_by_name_or_by_form() {
    for (name, prefix, values, expected) in [
        ("PatientID", "", 10, true),
        ("subject", "s", 199, true),
        ("record_id", "", 50, true),
        ("who", "P00", 50, true),
        ("patient", "", 200, false),
        ("patient_age", "", 50, false),
        ("ward_id", "", 8, false),
        ("icd", "E11", 50, false),
        ("cost", "$1234.", 50, false),
    ] {
        let rows: Vec<String> = (0..200).map(|row| format!("{prefix}{},1\n", row % values)).collect();
        let found = table(&format!("{name},x\n{}", rows.concat()), "").1.repeated_identifiers().unwrap();
        assert_eq!(!found.is_empty(), expected, "{name}");
    }
}

#[test]
fn a_yes_no_column_with_one_value_at_a_site_identifies_nobody() {
    for [no, yes] in [["No", "Yes"], ["0", "1"]] {
        let folder = TempDir::new().unwrap();
        for (site, values) in [("a", [no, no]), ("b", [no, yes])] {
            let rows: Vec<String> =
                (0..40).map(|row| format!("{},{row}.5,{}\n", values[row % 2], row % 2)).collect();
            fs::write(folder.path().join(format!("{site}.csv")), format!("student,x,y\n{}", rows.concat()))
                .unwrap();
        }
        let (_, source) = data::detect(folder.path()).unwrap();
        assert_eq!(source.repeated_identifiers().unwrap(), [""; 0], "{yes}");
    }
}

#[test]
fn a_category_may_be_named_like_its_column() {
    let rows: Vec<String> =
        (0..40).map(|row| format!("{row},{}.5,{}\n", row % 7, ["smoker", "nonsmoker"][row % 2])).collect();
    let load = |first: &str| {
        let (_folder, source) = table(&format!("{first}\n{}", rows.concat()), "");
        source
            .load_both(&DataSpec::default())
            .map(|split| split.train.schema().unwrap().predicts().to_owned())
    };
    assert_eq!(load("age,weight,smoker").unwrap(), "smoker");
    for record in ["unknown,2.5,smoker", "old,NA,smoker"] {
        assert!(load(record).unwrap_err().to_string().contains("set `header`"), "{record}");
    }
}
