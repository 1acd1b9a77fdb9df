//! Tests how the type of a column is inferred or configured, and what the summary says about it.

use data::{BatchInputs, DataSource, Dataset, Split, TrainTestSplit, notes::format_notes};
use serde_json::{Value, json};
use spec::{DataSpec, schema::negotiate_schema};
use std::fs;
use tempfile::TempDir;

/// A table in a temporary file.
struct Table {
    source: DataSource,
    _folder: TempDir,
}

impl Table {
    fn new(header: &str, rows: usize, row: impl Fn(usize) -> String, keys: &str) -> Self {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("ward.csv");
        let lines: Vec<String> = (0..rows).map(row).collect();
        fs::write(&path, format!("{header}\n{}\n", lines.join("\n"))).unwrap();
        let source = toml::from_str(&format!("kind = 'table'\npath = '{}'\n{keys}", path.display())).unwrap();
        Self { source, _folder: folder }
    }

    /// Creates a table whose column `x` repeats `cells`, which are separated by bars.
    fn with_input(cells: &str, keys: &str) -> Self {
        let cells: Vec<&str> = cells.split('|').collect();
        Self::with_column("x", 120, |row| cells[row % cells.len()].to_owned(), keys)
    }

    fn with_column(name: &str, rows: usize, cell: impl Fn(usize) -> String, keys: &str) -> Self {
        let row = |row: usize| format!("{},{},{}", 20 + row % 53, cell(row), u8::from(row % 11 < 5));
        Self::new(&format!("age,{name},label"), rows, row, keys)
    }

    /// Creates a table whose label repeats `cells`.
    fn with_label(cells: &str, keys: &str) -> Self {
        let cells: Vec<&str> = cells.split('|').collect();
        Self::new(
            "age,crp,outcome",
            120,
            |row| format!("{},{},{}", row % 53, row % 17, cells[row % cells.len()]),
            keys,
        )
    }

    fn load(&self) -> TrainTestSplit {
        self.source.load_both(&DataSpec::default()).unwrap()
    }

    fn error(&self) -> String {
        self.source.load_both(&DataSpec::default()).unwrap_err().to_string()
    }

    /// Returns what `starling data` prints.
    fn report(&self) -> String {
        format_notes(self.load().train.notes())
    }

    /// Returns a column of the derived schema, or null. Checks that the reader of private runs encodes the same inputs.
    fn column(&self, name: &str) -> Value {
        let train = self.load().train;
        let run = DataSpec { schema: train.schema().cloned(), ..DataSpec::default() };
        let tolerant = self.source.load_tolerant(&run, Split::Train).unwrap();
        if !train.summary().unwrap().contains("without a class") {
            assert_eq!((inputs(&tolerant), tolerant.labels()), (inputs(&train), train.labels()));
        }
        let schema = json!(run.schema);
        let mut columns = schema["columns"].as_array().unwrap().iter().chain([&schema["label"]]);
        columns.find(|column| column["name"] == name).cloned().unwrap_or_default()
    }
}

fn inputs(data: &Dataset) -> Vec<f32> {
    let BatchInputs::Dense(inputs) = data.batch(&(0..data.len()).collect::<Vec<_>>(), None).inputs else {
        panic!("text")
    };
    inputs
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is not in: {text}");
}

#[test]
fn names_that_start_with_a_digit_are_categories() {
    for (cells, values) in [
        ("1st|2nd|3rd", 3),
        ("4th|5th|6th", 3),
        ("1st class|2nd class|3rd class", 3),
        ("1. White|2. Black|3. Asian", 3),
        ("0_no|1_yes", 2),
        ("1 low|2 high", 2),
        ("1Fam|1Fam|1Fam|1Fam|1Fam|2fmCon|Duplex", 3),
        ("2|3|4|5more", 4),
        ("1|2|3|1|2|3|4|3a", 5),
        ("1|2|3|1|2|3|4|4s", 5),
        ("1a|1b|2a", 3),
        ("1a|2a|3a", 3),
        ("3G|4G|5G", 3),
        ("20s|30s|40s", 3),
        ("0|1|2|2+", 4),
        ("0|1+|2+|3+", 4),
        ("Married 1|Married 2", 2),
    ] {
        let column = Table::with_input(cells, "").column("x");
        assert_eq!(column["values"].as_array().map(Vec::len), Some(values), "{cells}: {column}");
    }
}

#[test]
fn a_unit_of_the_whole_column_is_removed_and_reported() {
    for (cells, unit) in [
        ("2 kg|4 kg", "kg"),
        ("2|4|2|4kg", "kg"),
        ("$2|$4", "$"),
        ("2 furlong|4 furlong", "furlong"),
        ("5 days|1 day", "days"),
        ("2.5m|3.5m", "m"),
        ("2 k|4 k", "k"),
    ] {
        let table = Table::with_input(cells, "");
        let column = table.column("x");
        assert_eq!((&column["mean"], &column["unit"]), (&json!(3.0), &json!(unit)), "{cells}");
        assert_contains(&table.report(), &format!("units removed from the numbers in x ({unit})"));
    }
    let age = |row: usize| if row > 90 { "90+".to_owned() } else { row.to_string() };
    let report = Table::with_column("x", 120, age, "").report();
    assert_contains(&report, "numbers in x (+)");
    assert!(!report.contains("warning"), "{report}");
    assert_eq!(Table::with_column("x", 120, |row| format!("{}g", row % 30), "").column("x")["mean"], 14.5);
}

#[test]
fn classes_keep_their_suffixes() {
    for cells in ["0|1|2|2+", "0|1+|2+|3+", "1a|2a|3a", "3G|4G|5G", "12 months|24 months|36 months"] {
        let classes: Vec<&str> = cells.split('|').collect();
        assert_eq!(Table::with_label(cells, "").column("outcome")["values"], json!(classes));
    }
    let many = |row: usize| format!("{},{}{}", row % 53, row % 30, if row < 30 { "+" } else { "" });
    assert_contains(&Table::new("age,label", 180, many, "predicts = 'classes'").report(), "(60 classes)");
    assert_eq!(Table::with_label("0|1|2|3+", "predicts = 'number'").column("outcome")["mean"], 1.5);
}

#[test]
fn a_rare_multiplier_is_not_removed() {
    for (rare, keys) in [("5k", ""), ("5 M", ""), ("2 million", ""), ("5k", "types = { x = 'number' }")] {
        let cell = |row: usize| if row == 7 { rare.to_owned() } else { (1_000 + 111 * row).to_string() };
        let error = Table::with_column("x", 60, cell, keys).error();
        assert_contains(&error, &format!("`{rare}` among numbers (1 such cell)"));
    }
}

#[test]
fn a_unit_that_only_some_cells_have_causes_a_warning() {
    let report = |with_unit: usize, unit: &str| {
        let cell = |row: usize| format!("{}{}", 50 + row % 40, if row < with_unit { unit } else { "" });
        Table::with_column("x", 120, cell, "").report()
    };
    let warning = "\nwarning: a unit (lb) is removed without conversion from only 3 of the 120 numbers in x";
    assert_contains(&report(3, "lb"), warning);
    assert_contains(&report(117, "k"), "from only 117 of the 120 numbers");
    assert!(!report(117, "lb").contains("warning") && !report(120, "k").contains("warning"));
}

#[test]
fn all_removed_suffixes_are_counted() {
    let cell = |row: usize| format!("{row}X{}", char::from(b'A' + (row % 26) as u8));
    let report = Table::with_column("x", 120, cell, "types = { x = 'number' }").report();
    assert_contains(&report, "x (26 different suffixes: XA, XB, XC, XD, XE, …)");
}

#[test]
fn codes_that_lose_their_spelling_cause_a_warning() {
    let report = |cells: &str| Table::with_input(cells, "types = { x = 'category' }").report();
    let warning = "\nwarning: codes in x are compared as numbers, so `250.1` and `250.10` are one category";
    assert_contains(&report("250.1|V45|250.10"), warning);
    assert_contains(&report("250|\"250.00\"|428"), "`250` and `250.00` are one category");
    assert_contains(&report("1E5|3D1"), "`1E5` is the category `100000`");
    for cells in ["250.10|250.2|038.9|38.9", "C250.1|C250.10"] {
        assert!(!report(cells).contains("warning"), "{cells}");
    }
}

#[test]
fn a_misspelled_type_gets_a_suggestion() {
    for (given, meant) in
        [("cat", "category"), ("num", "number"), ("categorical", "category"), ("Date", "date")]
    {
        let error =
            toml::from_str::<data::TableOptions>(&format!("types = {{ x = '{given}' }}")).unwrap_err();
        let message = spec::nearest::explain(error.message());
        assert!(message.ends_with(&format!("`text` (did you mean `{meant}`?)")), "{message}");
    }
}

#[test]
fn the_note_on_held_out_rows_is_not_part_of_a_warning() {
    let table = Table::with_label("EU|NA|AS", "");
    let run = DataSpec { schema: table.load().train.schema().cloned(), ..DataSpec::default() };
    let report = format_notes(table.source.load_unseen(&run).unwrap().notes());
    let (summary, warning) = report.split_once('\n').unwrap();
    assert!(
        summary.ends_with("joins several sites' tables") && warning.ends_with("`not_missing`"),
        "{report}"
    );
}

#[test]
fn a_stray_suffix_among_measurements_is_an_error() {
    let cell = |row: usize| if row == 7 { "3x".to_owned() } else { format!("{row}.5") };
    assert_contains(&Table::with_column("x", 60, cell, "").error(), "line 9, column x: `3x` among numbers");
}

#[test]
fn a_header_name_may_start_with_a_digit() {
    for name in ["1stFlrSF", "24h", "100m"] {
        let table = Table::with_column(name, 40, |row| format!("{}.5", row % 2), "");
        assert_eq!(table.column(name)["mean"], 1.0, "{name}");
    }
}

#[test]
fn a_row_of_years_is_a_header_even_above_an_empty_column() {
    let row = |row: usize| format!("C{row},{}.5,{}.5,{}.5,", row % 2, row % 3, row % 5);
    assert_eq!(
        Table::new("country,2010,2011,2012,2013", 30, row, "header = true").load().train.schema(),
        Table::new("country,2010,2011,2012,2013", 30, row, "").load().train.schema()
    );
}

#[test]
fn a_number_in_a_text_column_says_nothing_about_the_decimal_mark() {
    let title = |row: usize| if row == 9 { "\"301, 302\"".to_owned() } else { format!("film {row}") };
    let table =
        Table::new("title,rating,label", 40, |row| format!("{},{}.5,{}", title(row), row % 2, row / 20), "");
    assert_eq!(table.column("rating")["mean"], 1.0);
}

#[test]
fn a_stored_schema_reads_a_suffix_as_it_did() {
    let schema = json!({"version": 1, "kind": "table", "label": {"name": "label", "kind": "yes-no"},
        "columns": [{"name": "x", "kind": "number", "mean": 3.0, "std": 2.0, "unit": "more"}]});
    let run = DataSpec { schema: Some(serde_json::from_value(schema).unwrap()), ..DataSpec::default() };
    let data = Table::with_input("2|3|4|5more", "").source.load_new(&run).unwrap();
    assert_eq!(inputs(&data)[..4], [-0.5, 0.0, 0.5, 1.0]);
    let schema = json!({"version": 1, "kind": "table", "label": {"name": "label", "kind": "yes-no"},
        "columns": [{"name": "x", "kind": "number", "mean": 3.0, "std": 2.0}]});
    let run = DataSpec { schema: Some(serde_json::from_value(schema).unwrap()), ..DataSpec::default() };
    let data = Table::with_input("2|3+|4a|5k", "").source.load_new(&run).unwrap();
    assert_eq!(inputs(&data)[..4], [-0.5, 0.0, 0.5, 1.0]);
}

#[test]
fn a_minus_among_signs_is_a_value() {
    assert_contains(&Table::with_label("+|-|-|-", "").report(), "predicts outcome: + 30, - 90");
    assert_eq!(Table::with_input("-|1+|2+|?", "").column("x")["values"], json!(["-", "1+", "2+"]));
    assert_eq!(Table::with_input("-|low|high", "").column("x")["values"], json!(["high", "low"]));
    assert_eq!(Table::with_label("-1|+1", "").column("outcome")["values"], json!(["-1", "1"]));
}

#[test]
fn a_minus_next_to_one_word_is_a_value() {
    for word in ["pos", "yes", "done"] {
        assert_eq!(Table::with_input(&format!("-|{word}|NA"), "").column("x")["values"], json!(["-", word]));
    }
    assert_contains(&Table::with_label("-|pos", "").report(), "predicts outcome: - 60, pos 60");
    for (cells, keys) in [("-|pos", "gaps = ['-']"), ("NA|EU", "")] {
        assert_contains(&Table::with_input(cells, keys).report(), "which `not_missing` can keep");
    }
}

#[test]
fn a_label_that_is_often_missing_or_has_one_class_causes_a_warning() {
    let report = Table::with_label("EU|NA|AS", "").report();
    assert_contains(&report, "\nwarning: 40 of 120 rows (33 %) are left out because outcome is missing");
    assert_contains(&report, "`not_missing`");
    let kept = Table::with_label("EU|NA|AS", "not_missing = ['NA']");
    assert_eq!(kept.column("outcome")["values"], json!(["AS", "EU", "NA"]));
    assert!(!kept.report().contains("warning"));
    for cells in ["ill", "yes"] {
        assert_contains(&Table::with_label(cells, "").report(), "\nwarning: only one class");
    }
}

#[test]
fn missing_value_markers_match_plain_numbers() {
    let gaps = "gaps = ['-999']";
    let table = Table::with_input("2|4|-999|-999.0", gaps);
    assert_eq!(table.column("x")["mean"], 3.0);
    assert_contains(&table.report(), "60 missing values");
    assert_eq!(Table::with_input("yes|no|-999", gaps).column("x")["kind"], "yes-no");
    assert_eq!(Table::with_input("a|b|-999.0", gaps).column("x")["values"], json!(["a", "b"]));
    assert_contains(&Table::with_label("0|1|-999", gaps).report(), "0 40, 1 40; 40 rows without a class");
}

#[test]
fn the_types_key_overrides_inference() {
    let column = |cells: &str, kind: &str| {
        Table::with_input(cells, &format!("types = {{ X = '{kind}' }}")).column("x")
    };
    assert_eq!(column("90210|10001", "category")["values"], json!(["10001", "90210"]));
    assert_eq!(column("250.01|486|V45.81", "category")["values"], json!(["250.01", "486", "V45.81"]));
    assert_eq!(column("0002|0004", "number")["mean"], 3.0);
    assert_eq!(column("2nd|4th", "number")["mean"], 3.0);
    assert_eq!(column("1970-01-03|1970-01-05", "date")["mean"], 3.0);
    assert_eq!(column("19700103|19700105", "date")["mean"], 3.0);
    assert_eq!(column("a|b", "text"), Value::Null);
    let label = |cells: &str, kind: &str| {
        Table::with_label(cells, &format!("types = {{ outcome = '{kind}' }}")).column("outcome")
    };
    assert_eq!(label("401.9|486|250.01", "category")["values"], json!(["250.01", "401.9", "486"]));
    assert_eq!(label("2|4", "number")["mean"], 3.0);
    assert_eq!(Table::with_label("36 months|60 months", "").column("outcome")["values"][0], "36 months");
    assert_contains(&Table::with_input("1|a", "types = { x = 'number' }").error(), "`a` among numbers");
    assert_contains(&Table::with_input("1|2", "types = { z = 'text' }").error(), "has no column `z`");
}

#[test]
fn messages_name_the_types_key() {
    let setting = "`types = { x = \"category\" }`";
    assert_contains(&Table::with_input("250.01|401.9|428.0|486|584.9|V45.81", "").error(), setting);
    assert_contains(&Table::with_input("5 kg|11 lb", "").error(), setting);
    let zip = Table::with_column("ZIP code", 60, |row| (90_210 + row % 7).to_string(), "");
    assert_contains(&zip.report(), "if it holds codes, set `types = { \"ZIP code\" = \"category\" }`");
    let amounts = Table::with_column("x", 300, |row| format!("{:05}", row % 30), "");
    assert_contains(
        &amounts.report(),
        "leading zeros: if it holds quantities, set `types = { x = \"number\" }`",
    );
}

#[test]
fn rare_values_of_a_column_with_many_values_are_pooled() {
    let code = |row: usize| if row < 750 { format!("E{}", row % 150) } else { format!("R{row}") };
    let table = Table::with_column("x", 790, code, "");
    let values = table.column("x")["values"].as_array().unwrap().clone();
    assert_eq!((values.len(), &values[150]), (151, &json!("(rare values)")));
    assert_contains(&table.report(), "40 cells of x pooled as rare");
    let train = table.load().train;
    assert_eq!(inputs(&train).last(), Some(&1.0));
    let described = table.source.describe_for_schema(&DataSpec::default(), "site").unwrap();
    assert_eq!(Some(&negotiate_schema(described).unwrap().schema), train.schema());
}

#[test]
fn thousands_of_values_are_kept_on_request() {
    let values = |keys: &str| {
        let table = Table::with_column("x", 12_500, |row| format!("E{}", row % 2_500), keys);
        let described = table.source.describe_for_schema(&DataSpec::default(), "site").unwrap();
        negotiate_schema(described).unwrap().schema.inputs() - 1
    };
    assert_eq!((values(""), values("types = { x = 'category' }")), (0, 2_500));
}

#[test]
fn a_label_has_at_most_two_thousand_classes() {
    for (prefix, keys) in [("K", ""), ("", "predicts = 'classes'")] {
        let table =
            Table::new("age,label", 10_500, |row| format!("{},{prefix}{}", row % 53, row % 2_100), keys);
        let report = table.report();
        assert_contains(&report, "(2000 classes); 505 cells of label pooled as rare");
    }
}

#[test]
fn a_guessed_label_is_called_a_guess() {
    let table = |keys: &str| {
        Table::new(
            "Survived,Age,Port",
            60,
            |row| format!("{},{},{}", row % 2, row % 41, ["S", "C"][row / 30]),
            keys,
        )
    };
    let note = "the label `Port` is a guess (the last column): choose another with `--read label=COLUMN`";
    assert_contains(&table("").report(), note);
    assert_contains(&table("").source.describe().unwrap().unwrap().notes.concat(), note);
    assert!(!table("label = 'Port'").report().contains("guess"));
    assert_contains(&Table::with_label("a|b", "").report(), "is a guess (by its name)");
    assert_contains(&Table::with_label("3|4|9", "").error(), "the label `outcome` is a guess");
}

#[test]
fn each_dropped_column_has_its_own_reason() {
    type Cell = fn(usize) -> String;
    let cases: [(&str, Cell, &str); 12] = [
        ("x", |row| format!("{}A", 1_000 + 37 * row), "600 different values in 600 rows"),
        ("x", |row| ((1 << 63) + row as u64).to_string(), "equal when rounded to about 16 digits"),
        (
            "x",
            |row| format!("{}-VHV{}", 7_590 + row, ["EG", "AB"][row % 2]),
            "600 different values in 600 rows",
        ),
        ("x", |row| format!("E{}", row % 200), "none of its 200 values occurs in 5 rows"),
        ("visitId", |row| (1_000 + row % 500).to_string(), "an identifier, by its name"),
        (
            "user_id",
            |row| format!("U{}", row % 110),
            "an identifier, by its name and its 110 different values",
        ),
        ("", |row| format!("{}.5", row % 7), "(no name) (has no name in the header)"),
        (
            "x",
            |row| if row % 3 == 0 { "<1".into() } else { format!("{row}.5") },
            "numbers mixed with text such as `<1`",
        ),
        (
            "x",
            |row| if row < 3 { "rear".into() } else { "front".into() },
            "only one of its values occurs in 5 or more",
        ),
        ("x", |row| if row < 300 { "1".into() } else { String::new() }, "are equal, apart from missing"),
        ("x", |_| "NA".into(), "all its cells are empty or missing"),
        ("AGE.", |row| (row % 7).to_string(), "only case or punctuation sets it apart from age"),
    ];
    for (name, cell, reason) in cases {
        let report = Table::with_column(name, 600, cell, "").report();
        assert_contains(&report, "1 column is the input (age)");
        assert_contains(&report, reason);
    }
    let notes = Table::new("note,label", 60, |row| format!("note {row} is fine,{}", row % 2), "");
    assert_contains(
        &notes.error(),
        "besides the label; left out: note (free text or identifiers: 60 different",
    );
    let names = Table::new("age,name", 60, |row| format!("{},N{row}", row % 7), "");
    assert_contains(
        &names.error(),
        "column name cannot be predicted (free text or identifiers: 60 different",
    );
}

#[test]
fn control_characters_are_escaped_in_summaries_and_errors() {
    let loaded = Table::with_label("\u{1b}[31mill|\"we\nll\"", "").load().train;
    assert_contains(loaded.summary().unwrap(), r"\u{1b}[31mill 60, we\nll 60");
    assert_eq!(loaded.schema().unwrap().classes(), ["\u{1b}[31mill", "we\nll"]);
    assert_contains(&Table::with_input("1|2|3|4|5|\u{1b}[2J", "").error(), r"`\u{1b}[2J` among numbers");
    let notes = Table::with_column("x\u{7}", 60, |row| format!("N{row}"), "").load().notes;
    assert_contains(&notes.concat(), r"x\u{7} (free text");
}

#[test]
fn a_description_for_a_schema_has_the_warnings_of_the_summary() {
    let weight = |row: usize| format!("{}{}", 50 + row % 40, if row < 3 { "lb" } else { "" });
    for table in [
        Table::with_column("x", 120, weight, ""),
        Table::with_input("250.1|V45|250.10", "types = { x = 'category' }"),
        Table::with_label("EU|NA|AS", ""),
    ] {
        let (report, notes) = (table.report(), table.source.describe().unwrap().unwrap().notes);
        let warnings: Vec<&str> = report.lines().filter(|line| line.starts_with("warning")).collect();
        assert!(!warnings.is_empty(), "{report}");
        for warning in warnings {
            assert_eq!(notes.iter().filter(|note| *note == warning).count(), 1, "{warning}: {notes:?}");
        }
    }
}

#[test]
fn a_hyphen_inside_a_code_is_not_a_minus_sign() {
    let table = |suffix: &str| {
        Table::with_column("x", 60, |row| format!("{}{suffix}", 1_000 + row), "types = { x = 'number' }")
    };
    assert_contains(&table("-VHAEG").error(), "`1000-VHAEG`");
    let terms = Table::with_column("x", 300, |row| format!("{}-year", 1 + row % 30), "");
    assert_eq!(terms.column("x")["kind"], "category");
    for suffix in ["-", "- EUR", "-€"] {
        assert_eq!(table(suffix).column("x")["mean"], -1_029.5, "{suffix}");
    }
}
