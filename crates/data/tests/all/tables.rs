//! Tests one table as written by many applications. Each file must give the same schema and inputs, or be
//! rejected with the key that resolves the ambiguity. No file may be silently misread.

use data::{DataSource, TableOptions};
use proptest::prelude::*;
use spec::{DataSpec, PredictionTarget};
use std::{fmt::Write as _, io::Write as _, path::Path};
use tempfile::TempDir;

const NAMES: [&str; 9] =
    ["patient_id", "age", "crp", "cost", "sex", "smoker", "town", "admitted", "diagnosis"];

/// The conventions that an application uses to write cells.
#[derive(Clone, Copy)]
struct TableDialect {
    separator: char,
    decimal: char,
    /// The thousands separator.
    group: &'static str,
    gap: &'static str,
    answers: [&'static str; 2],
    /// `Y`, `M` and `D` stand for year, month and day.
    date: &'static str,
    end: &'static str,
}

const PLAIN: TableDialect = TableDialect {
    separator: ',',
    decimal: '.',
    group: "",
    gap: "",
    answers: ["False", "True"],
    date: "Y-M-D",
    end: "\n",
};
const GERMAN: TableDialect = TableDialect {
    separator: ';',
    decimal: ',',
    answers: ["FALSCH", "WAHR"],
    date: "D.M.Y",
    end: "\r\n",
    ..PLAIN
};

impl TableDialect {
    fn number(self, x: f64, digits: usize) -> String {
        let text = format!("{x:.digits$}");
        let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
        let grouped = match whole.len() {
            4.. => format!("{}{}{}", &whole[..whole.len() - 3], self.group, &whole[whole.len() - 3..]),
            _ => whole.to_owned(),
        };
        if fraction.is_empty() { grouped } else { format!("{grouped}{}{fraction}", self.decimal) }
    }

    fn rows(self) -> Vec<Vec<String>> {
        let row = |i: usize| {
            let crp = (i * 37 % 101) as f64 / 4.0 + 0.01;
            vec![
                format!("P{}", 100_000 + 7 * i),
                (30 + i * 13 % 50).to_string(),
                if i % 17 == 3 { self.gap.to_owned() } else { self.number(crp, 2) },
                self.number(900.0 + (i * 7_919 % 90_000) as f64 + 0.25, 2),
                ["f", "m"][i * 5 % 7 % 2].to_owned(),
                self.answers[i * 3 % 5 % 2].to_owned(),
                ["Köln", "Genève", "Malmö", "Cádiz"][i * 11 % 4].to_owned(),
                self.date
                    .replace('Y', "2024")
                    .replace('M', &format!("{:02}", i % 12 + 1))
                    .replace('D', &format!("{:02}", i % 27 + 1)),
                ["benign", "malignant"][usize::from(crp > 12.0)].to_owned(),
            ]
        };
        (0..120).map(row).collect()
    }

    fn cell(self, text: &str) -> String {
        if text.contains(self.separator) { format!("\"{text}\"") } else { text.to_owned() }
    }

    fn text(self) -> String {
        let names = NAMES.map(str::to_owned).to_vec();
        let lines = std::iter::once(names).chain(self.rows());
        lines
            .map(|row| {
                let cells: Vec<String> = row.iter().map(|cell| self.cell(cell)).collect();
                cells.join(&self.separator.to_string()) + self.end
            })
            .collect()
    }
}

/// The result of loading a table: its schema, inputs and summary.
#[derive(Debug, PartialEq)]
struct LoadedTable {
    schema: String,
    inputs: Vec<f32>,
    labels: Vec<u32>,
}

fn source(path: &Path, keys: &TableOptions) -> DataSource {
    data::detect(path).unwrap().1.with_keys(keys)
}

fn read(name: &str, content: &[u8], keys: &TableOptions) -> Result<LoadedTable, String> {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join(name);
    std::fs::write(&path, content).unwrap();
    let source = source(&path, keys);
    let read = source.load_both(&DataSpec::default()).map_err(|error| error.to_string())?.train;
    let schema = read.schema().cloned();
    let run = DataSpec { schema, ..DataSpec::default() };
    let data = source.load_new(&run).map_err(|error| error.to_string())?;
    let all: Vec<usize> = (0..data.len()).collect();
    let data::BatchInputs::Dense(inputs) = data.batch(&all, None).inputs else { panic!("text") };
    Ok(LoadedTable { schema: run.schema.unwrap().to_json(), inputs, labels: data.labels().unwrap() })
}

fn of_text(text: impl AsRef<[u8]>) -> Result<LoadedTable, String> {
    read("ward.csv", text.as_ref(), &TableOptions::default())
}

/// Writes the table as R does: row names, quotes around words.
fn of_r(writing: TableDialect) -> String {
    let mut text =
        format!("\"\"{0}\"{1}\"\n", writing.separator, NAMES.join(&format!("\"{}\"", writing.separator)));
    for (row, at) in writing.rows().into_iter().zip(1..) {
        let _ = write!(text, "\"{at}\"");
        for cell in row {
            let plain = cell == "NA"
                || cell == "TRUE"
                || cell == "FALSE"
                || cell.chars().all(|c| c.is_ascii_digit() || ".,".contains(c));
            let cell = if plain { cell } else { format!("\"{cell}\"") };
            let _ = write!(text, "{}{cell}", writing.separator);
        }
        text.push('\n');
    }
    text
}

fn quoted(text: &str) -> String {
    text.lines().map(|line| format!("\"{}\"\n", line.replace(',', "\",\""))).collect::<Vec<_>>().concat()
}

fn utf_16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn windows_1252(text: &str) -> Vec<u8> {
    text.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut file = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    file.write_all(text.as_bytes()).unwrap();
    file.finish().unwrap()
}

#[test]
fn exports_from_different_tools_give_the_same_table() {
    let plain = PLAIN.text();
    let expected = of_text(&plain).unwrap();
    for name in ["age", "crp", "cost", "sex", "smoker", "town"] {
        assert!(expected.schema.contains(&format!("{{\"name\":\"{name}\"")), "{name}: {}", expected.schema);
    }
    assert!(
        !expected.schema.contains("patient_id") && !expected.schema.contains("admitted"),
        "{}",
        expected.schema
    );
    let lines: Vec<&str> = plain.lines().collect();
    let numbered = |name: &str, from: usize| {
        let rows = lines[1..].iter().zip(from..).map(|(line, at)| format!("{at},{line}\n"));
        format!("{name},{}\n{}", lines[0], rows.collect::<Vec<_>>().concat())
    };
    let reversed: String =
        lines.iter().map(|line| line.split(',').rev().collect::<Vec<_>>().join(",") + "\n").collect();
    let american = TableDialect { answers: ["FALSE", "TRUE"], date: "M/D/Y", end: "\r\n", ..PLAIN };
    let r = TableDialect { gap: "NA", answers: ["FALSE", "TRUE"], ..PLAIN };
    let dialects: Vec<(&str, Vec<u8>)> = vec![
        ("pandas with its index", numbered("", 0).into()),
        ("R write.csv", of_r(r).into()),
        ("R write.csv2", of_r(TableDialect { separator: ';', decimal: ',', ..r }).into()),
        ("Excel, German, UTF-8", format!("\u{feff}{}", GERMAN.text()).into()),
        ("Excel, German", windows_1252(&GERMAN.text())),
        (
            "Excel, German, Unicode text",
            utf_16(&format!("\u{feff}{}", TableDialect { separator: '\t', ..GERMAN }.text())),
        ),
        ("Excel, German, 1.234,5", TableDialect { group: ".", ..GERMAN }.text().into()),
        (
            "Excel, French, 1 234,5",
            TableDialect { group: "\u{202f}", answers: ["FAUX", "VRAI"], ..GERMAN }.text().into(),
        ),
        ("Excel, Swiss, 1'234.5", TableDialect { group: "'", decimal: '.', ..GERMAN }.text().into()),
        ("Excel, American, 1,234.5", TableDialect { group: ",", ..american }.text().into()),
        ("Excel, separator told", format!("sep=;\r\n{}", GERMAN.text()).into()),
        ("SAS", TableDialect { gap: ".", answers: ["No", "Yes"], date: "D/M/Y", ..american }.text().into()),
        ("MySQL", TableDialect { separator: '\t', gap: "\\N", ..PLAIN }.text().into()),
        ("PostgreSQL", TableDialect { answers: ["f", "t"], ..PLAIN }.text().into()),
        ("bars", TableDialect { separator: '|', ..PLAIN }.text().into()),
        ("decimal commas in quotes", TableDialect { decimal: ',', ..PLAIN }.text().into()),
        (
            "a title above, a source below",
            format!("Report of the ward\n\n{plain}\nSource: own records\n").into(),
        ),
        ("trailing separators", plain.replace('\n', ",,\n").into()),
        ("empty rows", plain.replace("\nP1003", "\n\nP1003").into()),
        ("columns reversed", reversed.into()),
        ("gaps as ?", TableDialect { gap: "?", ..PLAIN }.text().into()),
        ("gaps as N/A", TableDialect { gap: "N/A", ..PLAIN }.text().into()),
        ("gzip", gzip(&plain)),
        ("carriage returns alone", plain.replace('\n', "\r").into()),
        ("UTF-16 without a mark", utf_16(&plain)),
        ("everything in quotes", quoted(&plain).into()),
        ("a row of totals", format!("{plain}Total,,,123456.5,,,,,\n").into()),
    ];
    for (program, content) in dialects {
        let found = of_text(content).unwrap_or_else(|refusal| panic!("{program}: {refusal}"));
        assert_eq!(found.schema, expected.schema, "{program}");
        assert!(found == expected, "{program}: other inputs");
    }
}

#[test]
fn commas_in_most_cells_are_punctuation_if_another_separator_splits_every_row() {
    for stages in [["severe, late", "mild, early"], ["severe, late, left", "mild, early, right"]] {
        let table = |separator: &str, quote: &str| {
            let row = |i: usize| {
                format!("{quote}{}{quote}{separator}{}\n", stages[i % 2], ["ill", "well"][i % 3 % 2])
            };
            format!("stage{separator}diagnosis\n{}", (0..60).map(row).collect::<String>())
        };
        let expected = of_text(table(",", "\"")).unwrap();
        for separator in ["\t", ";", "|"] {
            assert!(of_text(table(separator, "")).unwrap() == expected, "{separator:?} with {stages:?}");
        }
    }
}

#[test]
fn doubled_quotes_in_quoted_cells_do_not_put_the_separator_in_doubt() {
    let table = |separator: &str, cell: fn(usize) -> String| {
        let row = |i: usize| format!("{}{separator}{}\n", cell(i % 2), ["ill", "well"][i % 3 % 2]);
        format!("device{separator}diagnosis\n{}", (0..60).map(row).collect::<String>())
    };
    let expected = of_text(table(",", |kind| format!("kind {kind}"))).unwrap();
    for separator in [",", ";", "\t"] {
        let found = of_text(table(separator, |kind| format!(r#""{{""kind"": {kind}, ""on"": ""yes""}}""#)));
        let found = found.unwrap();
        assert_eq!((&found.inputs, &found.labels), (&expected.inputs, &expected.labels), "{separator:?}");
        assert!(found.schema.contains(r#"{\"kind\": 1, \"on\": \"yes\"}"#), "{}", found.schema);
    }
    let error = of_text(table(",", |kind| format!("{kind}\"x"))).unwrap_err();
    assert!(error.contains("many cells contain a quote"), "{error}");
}

#[test]
fn one_comma_in_every_line_does_not_replace_tabs_in_a_table_with_short_rows() {
    let table = |short: &str| {
        let row = |i: usize| {
            let remark = if i.is_multiple_of(20) { short } else { ["\tleft", "\tright"][i % 3 % 2] };
            format!("{}\t{},{}\t{}{remark}\n", 20 + i % 50, 60 + i % 30, i % 10, ["ill", "well"][i % 2])
        };
        format!("age\tweight, kg\tlabel\tremark\n{}", (0..200).map(row).collect::<String>())
    };
    assert_eq!(of_text(table("")).unwrap(), of_text(table("\t")).unwrap());
}

#[test]
fn one_comma_in_every_line_does_not_replace_the_separator_below_a_title_or_with_row_names() {
    for separator in ["\t", ";", "|"] {
        let table = |title: &str, corner: &str| {
            let row = |i: usize| {
                let (sex, label) = (["m", "f"][i % 3 % 2], ["ill", "well"][i % 2]);
                format!("p{i}\t{}\t{},{}\t{sex}\t{label}\n", 20 + i % 50, 60 + i % 30, i % 10)
            };
            let rows: String = (0..80).map(row).collect();
            let text = format!("{title}{corner}age\tweight, kg\tsex\tlabel\n{rows}");
            of_text(text.replace('\t', separator)).unwrap()
        };
        assert_eq!(table("Ward A, 2026\n", "\t"), table("", "\t"), "{separator:?}");
        assert_eq!(table("", ""), table("", "\t"), "{separator:?}");
    }
}

#[test]
fn a_title_with_a_comma_is_not_the_header_of_a_narrow_table() {
    let table = |header: &str, row: fn(usize) -> String| {
        format!("{header}\n{}", (0..60).map(row).collect::<String>())
    };
    let tables = [
        table("stage,label", |i| format!("{},{}\n", ["late", "early"][i % 2], ["ill", "well"][i % 3 % 2])),
        table("dose,label", |i| format!("{},{}\n", i * 7 % 31, i % 2)),
        table("dose,stage,label", |i| format!("{},{},{}\n", i * 7 % 31, ["late", "early"][i % 3 % 2], i % 2)),
    ];
    for table in tables {
        let expected = of_text(&table).unwrap();
        assert_eq!(of_text(format!("Export, ward A\n\n{table}")).unwrap(), expected);
        // A header with the same spaces stays the header.
        assert_eq!(of_text(table.replacen(',', ", ", 1)).unwrap(), expected);
    }
}

#[test]
fn a_title_or_a_footnote_does_not_hide_a_table_with_commas_in_most_cells() {
    let row =
        |i: usize| format!("{}\t{}\n", ["severe, late", "mild, early"][i % 2], ["ill", "well"][i % 3 % 2]);
    let table = format!("stage\tdiagnosis\n{}", (0..60).map(row).collect::<String>());
    let expected = of_text(&table).unwrap();
    for text in [format!("Ward A\n{table}"), format!("{table}\n(60 rows)\n")] {
        assert_eq!(of_text(&text).unwrap(), expected);
        let keys = TableOptions { separator: Some(';'), ..TableOptions::default() };
        assert_eq!(read("ward.csv", text.replace('\t', ";").as_bytes(), &keys).unwrap(), expected);
    }
}

#[test]
fn ambiguous_input_is_refused_with_the_setting_that_resolves_it() {
    let cases = [
        (
            "x;y\n1.234;a\n2.345;b\n3.456;a\n",
            "`1.234` (line 2, column x) can be 1234 or a fraction: set `decimal`",
        ),
        ("x;y\n1.5;a\n2,5;b\n", "decimal comma in `2,5` (line 3, column x), decimal point in `1.5` (line 2"),
        ("a,y\n1,5,0\n2,5,1\n3,5,0\n", "decimal commas being read as separators?"),
        ("2019,2020,land\n1,2,x\n4,5,z\n", "set `header`"),
        ("a,a,y\n1,2,x\n2,3,z\n", "two columns are called `a`"),
        ("w,y\n5 kg,a\n11 lb,b\n6 kg,a\n", "column w holds several units"),
        (
            "crp,y\n0.3,a\n<0.1,b\n2.6,a\n1.6,a\n1.7,b\n",
            "line 3, column crp: `<0.1` among numbers (1 such cell",
        ),
        (
            "age,days\n85,3\n61,4\n66,9\n50,9\n",
            "column days holds 3 different whole numbers from 3 to 9: set `predicts`",
        ),
        ("a,b,y\n1.5,2,x\n2.5,3,z\n3.5,4", "is the file cut off?"),
        (
            "class,outcome,a\nx,1,2\ny,0,4\n",
            "several columns could be the label: class, outcome; set `label`",
        ),
        ("", "is empty"),
        ("a,b,y\n", "no row below the header"),
    ];
    for (text, want) in cases {
        let refusal = of_text(text).unwrap_err();
        assert!(refusal.contains(want), "{text:?}: {refusal}");
    }
}

#[test]
fn a_regression_run_needs_no_prediction_setting_at_its_sites() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("ward.csv");
    let rows = (0..20).map(|i| format!("{},{}\n", 85 - i, 3 + i % 7));
    std::fs::write(&path, format!("age,days\n{}", rows.collect::<Vec<_>>().concat())).unwrap();
    let source = source(&path, &TableOptions::default());
    let run = |predicts| DataSpec { predicts, ..DataSpec::default() };
    let undecided = source.describe_for_schema(&run(None), "site").unwrap_err().to_string();
    assert!(undecided.contains("set `predicts`"), "{undecided}");
    let regression = run(Some(PredictionTarget::Number));
    assert_eq!(source.describe_for_schema(&regression, "site").unwrap().len(), 1);
    let read = source.load_both(&regression).unwrap().train;
    assert!(read.schema().unwrap().quantity().is_some());
}

#[test]
fn the_owners_settings_override_detection() {
    let keys = |toml: &str| toml::from_str::<TableOptions>(toml).unwrap();
    let rows = (0..20).map(|i| format!("1.2{:02};<0.1;{};a{i}\n", i * 3 % 50, i % 3 + 2));
    let rows = rows.collect::<Vec<_>>().concat();
    let text = format!("x;crp;grade;who\n{rows}");
    assert!(of_text(&text).is_err());
    let keys = keys(
        "label = \"grade\"\ndecimal = \",\"\ngaps = [\"<0.1\"]\npredicts = \"classes\"\nleave_out = [\"who\"]",
    );
    let found = read("t.csv", text.as_bytes(), &keys).unwrap();
    assert!(
        found.schema.contains("\"values\":[\"2\",\"3\",\"4\"]") && found.schema.contains("\"mean\":12"),
        "{}",
        found.schema
    );
    assert!(toml::from_str::<TableOptions>("lable = \"x\"").unwrap_err().to_string().contains("lable"));
}

proptest! {
    #[test]
    #[ignore = "slow: long computation"]
    fn cells_in_quotes_are_read_like_others(numbers in proptest::collection::vec(-1e6f64..1e6, 20..60)) {
        let row = |(at, x): (usize, &f64)| format!("{x},{},{}\n", x.round(), ["f", "m"][at % 2]);
        let rows: String = numbers.iter().enumerate().map(row).collect();
        let quoted = quoted(&rows).replace('\n', "\r\n");
        let label = TableOptions { label: Some("y".into()), ..TableOptions::default() };
        let plain = read("a.csv", format!("a,b,y\n{rows}").as_bytes(), &label);
        prop_assert_eq!(plain, read("a.csv", format!("a,b,y\n{quoted}").as_bytes(), &label));
    }

    #[test]
    fn arbitrary_tables_never_panic(text in "([0-9a-z.,;\"'%€ -]{0,12}[,;\t\n]){0,60}") {
        let _ = of_text(&text);
    }

    #[test]
    fn spreadsheet_formulas_are_escaped_and_round_trip(cell in "['=+@\t -]{0,3}[0-9a-z.,]{0,5}") {
        let guarded = data::escape_formula(&cell);
        prop_assert!(!guarded.starts_with(['=', '@', '\t']));
        prop_assert_eq!(data::unescape_formula(&guarded), cell.as_str());
    }
}

/// Builds a table of several megabytes, which is read in several chunks.
fn long(writing: TableDialect) -> String {
    let text = writing.text();
    let (names, rows) = text.split_once('\n').unwrap();
    format!("{names}\n{}", rows.repeat(1_000))
}

#[test]
#[ignore = "slow: long computation"]
fn a_long_table_is_read_in_parts_like_a_short_one() {
    let plain = long(PLAIN);
    assert!(plain.len() > 5 << 20);
    let expected = of_text(&plain).unwrap();
    assert_eq!(expected.labels.len(), 120 * 1_000);
    for (how, content) in [
        ("in quotes", quoted(&plain).into()),
        ("German", long(GERMAN).into()),
        ("gzip", gzip(&plain)),
        ("UTF-16", utf_16(&plain)),
        ("with a note", format!("{plain}\nSource: own records\n").into_bytes()),
    ] {
        let found = of_text(&content).unwrap_or_else(|refusal| panic!("{how}: {refusal}"));
        assert!(found == expected, "{how}: other inputs");
    }
}

#[test]
fn an_invalid_cell_is_reported_at_any_position() {
    let text = long(PLAIN);
    let line = 90_001;
    for text in [text.clone(), quoted(&text)] {
        let end = text.match_indices('\n').nth(line - 2).unwrap().0 + 1;
        let (before, after) = text.split_at(end);
        let (cells, rest) = after.split_once('\n').unwrap();
        let mut cells: Vec<&str> = cells.split(',').collect();
        cells[2] = "about 3";
        let refusal = of_text(format!("{before}{}\n{rest}", cells.join(","))).unwrap_err();
        assert!(refusal.contains(&format!("line {line}, column crp: `about 3`")), "{refusal}");
    }
}

#[test]
fn spreadsheet_date_serials_cause_a_warning() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("ward.csv");
    let rows = (0..20).map(|i| format!("{},{},{}\n", 45_000 + i * 7 % 50, i * 3 % 11, ["a", "b"][i % 2]));
    std::fs::write(&path, format!("admitted,crp,y\n{}", rows.collect::<Vec<_>>().concat())).unwrap();
    let notes = data::detect(&path).unwrap().1.load_both(&DataSpec::default()).unwrap().notes;
    assert_eq!(notes, ["warning: admitted may be a spreadsheet's dates: exclude them with `exclude`"]);
}

#[test]
fn spreadsheet_errors_are_missing_values_and_a_dash_is_not_a_unit() {
    let text = PLAIN.text();
    let with_missing = text.replacen("9.26", "", 1);
    assert_eq!(of_text(text.replacen("9.26", "#DIV/0!", 1)), of_text(&with_missing));
    let (names, rows) = text.split_once('\n').unwrap();
    let with_units = format!("{names}\n-,years,-,-,-,-,-,-,-\n{rows}");
    assert!(!of_text(with_units).unwrap().schema.contains("\"unit\":\"-\""));
}
