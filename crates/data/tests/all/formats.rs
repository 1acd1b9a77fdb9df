//! Tests one table in the file formats and dialects of other programs. `fixtures/write_formats.py` writes the
//! files.

use data::{
    DataSource, Dataset, FileInventory, InferenceTable, ParsedTable, Split, TableOptions, TrainTestSplit,
    detect, resident::InputStore,
};
use proptest::prelude::*;
use spec::{
    DataSpec,
    schema::{ColumnKind, Schema, SchemaContent},
};
use std::{
    fs,
    io::{Cursor, Write as _},
    path::{Path, PathBuf},
};
use tempfile::TempDir;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/formats").join(name)
}

fn source(path: &Path, keys: &str) -> Result<DataSource, String> {
    let keys: TableOptions = toml::from_str(keys).unwrap();
    Ok(detect(path).map_err(|error| error.to_string())?.1.with_keys(&keys))
}

fn try_read(path: &Path, keys: &str) -> Result<TrainTestSplit, String> {
    source(path, keys)?.load_both(&DataSpec::default()).map_err(|error| error.to_string())
}

fn read(name: &str) -> TrainTestSplit {
    try_read(&fixture(name), "").unwrap()
}

fn summary(both: &TrainTestSplit) -> String {
    format!("{}; {}", both.train.summary().unwrap(), both.notes.join("; "))
}

fn run_with(schema: &Schema) -> DataSpec {
    DataSpec { schema: Some(schema.clone()), ..DataSpec::default() }
}

fn schema_of(name: &str) -> Schema {
    read(name).train.schema().unwrap().clone()
}

/// The inputs of each row.
fn inputs(data: &Dataset) -> Vec<Vec<f32>> {
    let InputStore::Features { dimension, values } = &data.parts().store else { panic!("no table") };
    values.chunks(*dimension).map(<[f32]>::to_vec).collect()
}

fn examples(data: &Dataset) -> Vec<(Vec<f32>, u32)> {
    inputs(data).into_iter().zip(data.parts().labels.iter().copied()).collect()
}

/// The mean and unit of a numeric input column.
fn mean_and_unit(schema: &Schema, name: &str) -> (f64, Option<String>) {
    let SchemaContent::Table(table) = schema.content() else { panic!("no table") };
    match &table.columns.iter().find(|column| column.name == name).unwrap().kind {
        ColumnKind::Number { mean, unit, .. } => (*mean, unit.clone()),
        other => panic!("{other:?}"),
    }
}

/// Builds a schema with one numeric input that is not scaled, and the label `ill`.
fn unscaled_schema(name: &str, unit: Option<&str>) -> Schema {
    let SchemaContent::Table(mut table) = schema_of("ward.csv").content().clone() else { panic!("no table") };
    table.columns.truncate(1);
    name.clone_into(&mut table.columns[0].name);
    table.columns[0].kind = ColumnKind::Number { mean: 0.0, std: 1.0, unit: unit.map(str::to_owned) };
    table.into()
}

fn folder(files: &[(&str, &[u8])]) -> TempDir {
    let folder = TempDir::new().unwrap();
    for (name, bytes) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    folder
}

fn bytes(name: &str) -> Vec<u8> {
    fs::read(fixture(name)).unwrap()
}

fn zipped(members: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (name, bytes) in members {
        archive.start_file(*name, zip::write::SimpleFileOptions::default()).unwrap();
        archive.write_all(bytes).unwrap();
    }
    archive.finish().unwrap().into_inner()
}

/// Checks that training, private training, evaluation and prediction read a file like a plain CSV file.
fn assert_reads_like(name: &str, plain: &str) {
    let (found, expected) = (read(name), read(plain));
    let schema = expected.train.schema().unwrap();
    assert_eq!(found.train.schema(), Some(schema), "{name}");
    assert_eq!(examples(&found.train), examples(&expected.train), "{name}");
    assert!(found.train.parts().keys.is_none(), "{name} has clients");
    let run = run_with(schema);
    // A private run never guesses that spaces separate the cells.
    let keys = if name.starts_with("aligned") { "separator = ' '" } else { "" };
    let source = source(&fixture(name), keys).unwrap();
    assert_eq!(
        examples(&source.load_tolerant(&run, Split::Train).unwrap()),
        examples(&expected.train),
        "{name}"
    );
    assert_eq!(examples(&source.load_unseen(&run).unwrap()), examples(&expected.test), "{name}");
    let [found, expected] = [name, plain]
        .map(|name| InferenceTable::read(&fixture(name), &TableOptions::default(), schema).unwrap());
    assert_eq!(inputs(found.inputs()), inputs(expected.inputs()), "{name}");
    let written =
        found.with_columns(&["p".to_owned()], &|row| vec![data::PredictionCell::Number(row as f64)]);
    let again = folder(&[("out.csv", &written)]);
    let again =
        InferenceTable::read(&again.path().join("out.csv"), &TableOptions::default(), schema).unwrap();
    assert_eq!(inputs(again.inputs()), inputs(expected.inputs()), "predictions for {name}");
}

#[test]
fn text_dialects_are_read_like_csv() {
    for name in ["ward.data", "aligned.dat", "quoted.csv"] {
        assert_reads_like(name, "ward.csv");
    }
}

#[test]
fn json_numpy_and_zip_files_are_read_like_csv() {
    for name in ["ward.jsonl", "ward.jsonl.gz", "ward.json", "nan.ndjson", "ward.npz", "ward.csv.zip"] {
        assert_reads_like(name, "ward.csv");
    }
}

#[test]
fn parquet_variants_are_read_like_csv() {
    for name in ["lz4.parquet", "lz4-v2.parquet", "checksums.parquet", "index.parquet", "spark"] {
        assert_reads_like(name, "ward.csv");
    }
}

#[test]
fn lists_of_one_length_are_features() {
    for name in ["vectors.parquet", "vectors.jsonl", "vectors.npz", "fortran.npz"] {
        assert_reads_like(name, "vectors.csv");
    }
    assert_eq!(examples(&read("vectors.npy").train), examples(&read("vectors.csv").train));
    let gaps = read("list-gaps.parquet");
    let schema = gaps.train.schema().unwrap();
    assert_eq!([mean_and_unit(schema, "x[0]").0, mean_and_unit(schema, "x[1]").0], [778.0 / 38.0, -21.0]);
}

#[test]
fn use_and_leave_out_cover_all_elements_of_a_list() {
    let schema = schema_of("vectors.csv");
    let used = try_read(&fixture("vectors.parquet"), "use = ['x', 'y']").unwrap();
    assert_eq!(used.train.schema(), Some(&schema));
    for name in ["vectors.parquet", "vectors.jsonl"] {
        let allowed = source(&fixture(name), "use = ['x']\nlabel = 'y'").unwrap();
        assert_eq!(
            examples(&allowed.load_tolerant(&run_with(&schema), Split::Train).unwrap()),
            examples(&used.train)
        );
        let excluded = source(&fixture(name), "leave_out = ['x']").unwrap();
        assert!(excluded.load_as(&run_with(&schema), Split::Train).is_err(), "{name}");
        assert!(excluded.load_tolerant(&run_with(&schema), Split::Train).is_err(), "{name}");
    }
}

#[test]
fn columns_that_are_not_read_are_named() {
    for (name, expected) in [
        (
            "vectors.parquet",
            "visits (lists of different lengths), tags (lists that are not of numbers), source (structures)",
        ),
        ("vectors.jsonl", "not read: tags (lists that are not of numbers), source (objects)"),
        ("vectors.npz", "not read: names (another number of rows)"),
    ] {
        assert!(summary(&read(name)).contains(expected), "{}", summary(&read(name)));
    }
    let error = try_read(&fixture("pickled.npz"), "").unwrap_err();
    assert!(error.contains("column y cannot be predicted, since it holds pickled objects"), "{error}");
    assert!(error.contains("convert it to one number or word per row"), "{error}");
    let one_hot = folder(&[("a.jsonl", b"{\"x\": 1, \"y\": [0, 1]}\n{\"x\": 2, \"y\": [1, 0]}\n")]);
    let error = try_read(one_hot.path(), "").unwrap_err();
    assert!(error.contains("save their `argmax(axis=1)` instead"), "{error}");
    let texts = folder(&[("a.jsonl", b"{\"tags\": [\"a\"], \"y\": 1}\n{\"tags\": [\"b\"], \"y\": 0}\n")]);
    let error = try_read(texts.path(), "").unwrap_err();
    assert!(error.contains("only the column y") && error.contains("not read: tags"), "{error}");
}

#[test]
fn a_table_is_recognised_whatever_its_extension() {
    let expected = examples(&read("ward.csv").train);
    for original in
        ["ward.csv", "aligned.dat", "ward.jsonl", "ward.json", "lz4.parquet", "ward.npz", "hidden.xlsx"]
    {
        for name in ["ward", "ward.export", "ward.txt", "ward.json"] {
            let copy = folder(&[(name, &bytes(original))]);
            let found =
                try_read(&copy.path().join(name), "").unwrap_or_else(|error| panic!("{original}: {error}"));
            assert_eq!(examples(&found.train), expected, "{original} as {name}");
        }
    }
    let prose = folder(&[(
        "notes.md",
        b"# Notes\n\nThe ward, as it was.\nNothing else was recorded that year.\nEnd\n",
    )]);
    assert!(try_read(&prose.path().join("notes.md"), "").unwrap_err().contains("no known data set"));
}

#[test]
fn json_records_are_distinguished_from_a_single_object() {
    let found = ["ward.json", "ward.jsonl", "columns.json", "ward.csv", "absent.json"]
        .map(|name| data::holds_json_records(&fixture(name)));
    assert_eq!(found, [true, true, false, false, false]);
}

#[test]
fn folders_may_hold_the_additional_formats() {
    let (records, csv) = (bytes("ward.jsonl"), bytes("ward.csv"));
    let sizes = |files: &[(&str, &[u8])]| {
        let folder = folder(files);
        let both = try_read(folder.path(), "").unwrap();
        let listed = FileInventory::new(&source(folder.path(), "").unwrap()).file_count();
        (both.train.len(), both.test.len(), listed)
    };
    assert_eq!(
        sizes(&[("train.jsonl", &records), ("test.jsonl", &records), ("README.txt", b"Wards")]),
        (40, 40, 2)
    );
    assert_eq!(sizes(&[("a.json", &bytes("ward.json")), ("b.json", &bytes("ward.json"))]), (72, 8, 2));
    assert_eq!(sizes(&[("a/x.data", &csv), ("b/x.npz", &bytes("ward.npz"))]), (72, 8, 2));
    for note in ["README.txt", "notes.txt"] {
        assert_eq!(sizes(&[("a.csv", &csv), ("b.csv", &csv), (note, b"Two wards")]), (72, 8, 2));
        assert_eq!(sizes(&[("a.csv", &csv), (note, b"One ward")]), (36, 4, 1));
    }
    // Logs and archives next to the usual formats are not clients.
    assert_eq!(
        sizes(&[("a.csv", &csv), ("log.jsonl", &records), ("a.zip", &bytes("ward.csv.zip"))]),
        (36, 4, 1)
    );
    assert_eq!(sizes(&[("a/x.csv", &csv), ("b/x.csv", &csv), ("log.jsonl", &records)]), (72, 8, 2));
}

#[test]
fn train_and_test_arrays_are_the_splits() {
    let both = read("splits.npz");
    let all = source(&fixture("vectors.csv"), "")
        .unwrap()
        .load_new(&run_with(both.train.schema().unwrap()))
        .unwrap();
    assert_eq!(
        (examples(&both.train), examples(&both.test)),
        (examples(&all)[..28].to_vec(), examples(&all)[28..].to_vec())
    );
}

#[test]
fn faults_in_text_json_and_zip_files_name_the_next_step() {
    let csv = bytes("ward.csv");
    let both = zipped(&[("train.csv", &csv), ("test.csv", &csv)]);
    let short = String::from_utf8(bytes("aligned.dat")).unwrap().replacen("NaN", "   ", 1);
    let towns = format!("   a  k     town\n{}", "10.2  0 New York\n 7.6  1     Rome\n".repeat(20));
    for (name, content, expected) in [
        ("a.zip", &both[..], "several tables (train.csv, test.csv): unpack it, or set `sheet`"),
        ("a.json", &bytes("columns.json"), "to_json(orient=\"records\")"),
        ("a.jsonl", b"{\"a\": 1, \"b\": 2}\n{\"a\": 1 \"b\"}\n", "at line 2"),
        ("a.json", &[b"// export\n", &bytes("ward.json")[..]].concat(), "has JSON from line 2 on"),
        ("a.jsonl", &[b"# export\n", &bytes("ward.jsonl")[..]].concat(), "has JSON from line 2 on"),
        ("a.json", b"[[1, 2], [3, 4]]", "element 1 of the list is not an object"),
        ("a.dat", short.as_bytes(), "line 6 has 3 cells, expected 4"),
        ("a.dat", towns.as_bytes(), "(4 in line 2, but 3 in line 1): put double quotes around cells"),
    ] {
        let error = try_read(&folder(&[(name, content)]).path().join(name), "").unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(try_read(folder(&[("a.zip", &both)]).path(), "sheet = 'test.csv'").unwrap().train.len(), 36);
}

#[test]
fn zip_bombs_are_refused() {
    for member in ["a.csv", "a.npy"] {
        let mut archive = zipped(&[(member, b"a,b\n1,2\n")]);
        // The central directory declares the unpacked size.
        let entry = memchr::memmem::find(&archive, b"PK\x01\x02").unwrap();
        for (size, expected) in
            [(1_u32 << 30, "too large when unpacked"), (4, "not a readable workbook or ZIP file")]
        {
            archive[entry + 24..entry + 28].copy_from_slice(&size.to_le_bytes());
            let error = ParsedTable::read(archive.clone(), &TableOptions::default()).unwrap_err().to_string();
            assert!(error.contains(expected), "{member}: {error}");
        }
    }
}

#[test]
fn other_formats_are_named_with_advice() {
    let signed = |offset: usize, signature: &[u8]| [&vec![0; offset][..], signature, &[0; 9]].concat();
    let mut volume = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    volume.write_all(&signed(344, b"n+1\0")).unwrap();
    for (name, content, format) in [
        ("a.sas7bdat", vec![0; 9], "SAS"),
        ("a.xpt", vec![0; 9], "SAS"),
        ("a.sav", vec![0; 9], "SPSS"),
        ("a.dta", bytes("ward.dta"), "Stata"),
        ("a.csv", bytes("ward.dta"), "Stata"),
        ("a.feather", bytes("ward.feather"), "Feather"),
        ("ill/a.dcm", vec![0; 9], "DICOM"),
        ("ill/study/IM0001", signed(128, b"DICM\x02\0"), "DICOM"),
        ("ill/a.nii.gz", volume.finish().unwrap(), "NIfTI"),
    ] {
        let folder = folder(&[(name, &content)]);
        let file = folder.path().join(name);
        let predicted =
            InferenceTable::read(&file, &TableOptions::default(), &schema_of("ward.csv")).unwrap_err();
        for error in [
            try_read(folder.path(), "").unwrap_err(),
            try_read(&file, "").unwrap_err(),
            predicted.to_string(),
        ] {
            assert!(error.contains(&format!("in the {format}")), "{name}: {error}");
            assert!(error.contains("convert it") && error.contains("custom model"), "{name}: {error}");
        }
    }
}

#[test]
fn an_sqlite_file_needs_a_query_and_the_drivers() {
    let folder = folder(&[("a.db", &bytes("ward.db"))]);
    let file = folder.path().join("a.db");
    assert!(try_read(&file, "").unwrap_err().contains("set `query`"));
    let expected = if cfg!(feature = "connectors") { "no such table" } else { "--features connectors" };
    assert!(try_read(&file, "query = 'SELECT * FROM absent'").unwrap_err().contains(expected));
}

#[test]
fn a_broken_json_record_affects_no_other_in_a_private_run() {
    let run = run_with(&schema_of("ward.csv"));
    let text = String::from_utf8(bytes("ward.jsonl")).unwrap();
    let load = |text: &str| {
        let folder = folder(&[("a.jsonl", text.as_bytes())]);
        examples(&source(folder.path(), "").unwrap().load_tolerant(&run, Split::Train).unwrap())
    };
    let expected = load(&text);
    for first in ["{\"age\": [1], \"ill\": \"no\"}", "{\"other\": 1}", "{\"age\": \"open"] {
        let found = load(&format!("{first}\n{}", text.split_once('\n').unwrap().1));
        assert!(found[0] != expected[0] && found[1..] == expected[1..], "{first}");
    }
}

#[test]
fn hive_partitions_become_columns() {
    let run = run_with(&schema_of("ward.csv"));
    let sorted = |name: &str| {
        let mut all = examples(&source(&fixture(name), "").unwrap().load_new(&run).unwrap());
        all.sort_by(|a, b| a.partial_cmp(b).unwrap());
        all
    };
    for (name, files) in [("by-town", 3), ("by-label-and-town", 6)] {
        assert_eq!(sorted(name), sorted("ward.csv"), "{name}");
        assert_eq!(FileInventory::new(&source(&fixture(name), "").unwrap()).file_count(), files);
        assert_eq!(
            InferenceTable::read(&fixture(name), &TableOptions::default(), run.schema.as_ref().unwrap())
                .unwrap()
                .inputs()
                .len(),
            40
        );
    }
    assert!(summary(&read("by-town")).contains("predicts ill"));
    let guessed = summary(&read("by-label-and-town"));
    assert!(guessed.contains("such as the partition column `ill` or `town`, with"), "{guessed}");
    let by_label = try_read(&fixture("by-label-and-town"), "label = 'ill'").unwrap();
    assert!(by_label.train.parts().keys.is_none(), "classes are not clients");
}

#[test]
fn parts_are_matched_by_column_name() {
    assert_reads_like("spark-reordered", "ward.csv");
    let parts =
        folder(&[("part-0.parquet", &bytes("lz4.parquet")), ("part-1.parquet", &bytes("stays-s.parquet"))]);
    let error = try_read(parts.path(), "").unwrap_err();
    assert!(error.contains("(it lacks `crp`, `town` and adds `stay`)"), "{error}");
}

#[test]
fn codes_stored_as_text_cause_a_warning_if_they_merge() {
    let records =
        "{\"icd\": \"250.1\", \"y\": 0}\n{\"icd\": \"250.10\", \"y\": 1}\n{\"icd\": \"V45\", \"y\": 1}\n";
    let folder = folder(&[("a.jsonl", records.repeat(9).as_bytes())]);
    let found = summary(&try_read(folder.path(), "types = { icd = 'category' }").unwrap());
    assert!(found.contains("`250.1` and `250.10` are one category"), "{found}");
}

#[test]
fn hive_partitions_keep_their_clients_and_held_out_rows() {
    let mut parts: Vec<_> =
        fs::read_dir(fixture("by-town")).unwrap().map(|entry| entry.unwrap().path()).collect();
    parts.sort();
    let contents: Vec<Vec<u8>> =
        parts.iter().map(|part| fs::read(part.join("part-0.parquet")).unwrap()).collect();
    let clients =
        folder(&[("a.parquet", &contents[0]), ("b.parquet", &contents[1]), ("c.parquet", &contents[2])]);
    let expected = try_read(clients.path(), "").unwrap();
    let run = run_with(expected.train.schema().unwrap());
    let source = source(&fixture("by-town"), "").unwrap();
    for found in
        [source.load_as(&run, Split::Train).unwrap(), source.load_tolerant(&run, Split::Train).unwrap()]
    {
        assert_eq!(examples(&found), examples(&expected.train));
        let [found, expected] = [&found, &expected.train].map(|data| data.parts().keys.as_ref().unwrap());
        assert_eq!((&found.of, found.names[2].as_str()), (&expected.of, "town=St%20Ives"));
    }
}

#[test]
fn durations_are_read_in_seconds() {
    let expected = read("stays.csv");
    let (mean, _) = mean_and_unit(expected.train.schema().unwrap(), "stay");
    for name in ["stays-s.parquet", "stays-ms.parquet", "stays-ns.parquet", "stays.xlsx"] {
        let found = read(name);
        let schema = found.train.schema().unwrap();
        assert_eq!(mean_and_unit(schema, "stay"), (mean, Some("s".to_owned())), "{name}");
        let source = source(&fixture(name), "").unwrap();
        for data in [
            source.load_as(&run_with(schema), Split::Train),
            source.load_tolerant(&run_with(schema), Split::Train),
        ] {
            assert_eq!(examples(&data.unwrap()), examples(&expected.train), "{name}");
        }
    }
}

#[test]
fn earlier_schemas_read_their_data_as_before() {
    let second_row = |path: &Path, keys: &str, schema: &Schema| {
        let source = source(path, keys).unwrap();
        let strict = source.load_as(&run_with(schema), Split::Train).unwrap();
        assert_eq!(
            examples(&source.load_tolerant(&run_with(schema), Split::Train).unwrap()),
            examples(&strict)
        );
        inputs(&strict).swap_remove(1)
    };
    // Durations were integers in the file's unit, or dates.
    assert_eq!(second_row(&fixture("stays-ms.parquet"), "", &unscaled_schema("stay", None)), [25_290_000.0]);
    assert_eq!(
        second_row(&fixture("stays.xlsx"), "", &unscaled_schema("stay", Some("days since 1970"))),
        [-25_568.0]
    );
    // A pandas index could be an input.
    assert_eq!(second_row(&fixture("index.parquet"), "", &unscaled_schema("patient", None)), [131.0]);
    // Single quotes were part of a value.
    let quoted = String::from_utf8(bytes("ward.csv")).unwrap().replace("St Ives", "'Bath'");
    let schema = serde_json::from_str(&schema_of("ward.csv").to_json().replace("St Ives", "'Bath'")).unwrap();
    let files = folder(&[("a.csv", quoted.as_bytes())]);
    assert_eq!(second_row(files.path(), "", &schema), inputs(&read("ward.csv").train)[1]);
    // Each space separated two cells.
    let spaced = folder(&[("a.csv", "1  7  yes\n2  8  no\n".repeat(9).as_bytes())]);
    let keys = "separator = ' '\nheader = false\nlabel = '4'";
    assert_eq!(second_row(spaced.path(), keys, &unscaled_schema("2", None)), [8.0]);
}

#[test]
fn a_page_that_fails_its_checksum_is_refused() {
    let mut file = bytes("checksums.parquet");
    let value = memchr::memmem::find(&file, &9.25_f64.to_le_bytes()).unwrap();
    file[value + 7] ^= 0x80;
    let error = ParsedTable::read(file, &TableOptions::default()).unwrap_err().to_string();
    assert!(error.contains("column crp fails its checksum"), "{error}");
}

#[test]
fn dates_out_of_range_are_missing_values() {
    let both = try_read(&fixture("far-dates.parquet"), "use = ['micros', 'day', 'y']").unwrap();
    for name in ["micros", "day"] {
        assert_eq!(mean_and_unit(both.train.schema().unwrap(), name).0, 20.5);
    }
    assert!(summary(&both).contains("treated as missing in day, micros, millis"), "{}", summary(&both));
}

#[test]
fn a_last_parquet_row_with_one_value_is_a_row() {
    assert_eq!(ParsedTable::read(bytes("last-row.parquet"), &TableOptions::default()).unwrap().len(), 4);
}

#[test]
fn the_first_visible_sheet_is_the_default() {
    assert_reads_like("hidden.xlsx", "ward.csv");
    let warning = "warning: the sheet `current` is read, not the hidden sheet `old` before it: set `sheet`";
    assert!(summary(&read("hidden.xlsx")).contains(warning));
    assert!(!summary(&try_read(&fixture("hidden.xlsx"), "sheet = 'current'").unwrap()).contains("warning"));
    assert_eq!(try_read(&fixture("hidden.xlsx"), "sheet = 'old'").unwrap().train.len(), 18);
}

#[test]
fn formulas_without_stored_values_are_reported() {
    let expected = "formulas without stored values in twice (40 cells)";
    assert!(summary(&read("formula-input.xlsx")).contains(expected));
    assert!(try_read(&fixture("formula-label.xlsx"), "").unwrap_err().contains(expected));
    assert!(summary(&try_read(&fixture("formula-label.xlsx"), "label = 'ill'").unwrap()).contains(expected));
}

fn pixels(name: &str) -> Result<Vec<u8>, String> {
    let folder = folder(&[("class/a.tif", &bytes(&format!("tiff/{name}")))]);
    let train = source(folder.path(), "")?.load(Split::Train, 0).map_err(|error| error.to_string())?;
    let InputStore::Pixels { bytes, .. } = &train.parts().store else { panic!("no pixels") };
    Ok(bytes.clone())
}

#[test]
fn float_signed_and_ycbcr_tiffs_are_read() {
    for (name, tolerance) in [
        ("grey-float32", 0),
        ("grey-float64", 0),
        ("grey-signed", 0),
        ("colour-float32", 0),
        ("colour-ycbcr", 3),
        ("colour-ycbcr-jpeg", 8),
    ] {
        let expected = pixels(&format!("{}.png", name.split('-').next().unwrap())).unwrap();
        let found = pixels(&format!("{name}.tif")).unwrap();
        let difference = found.iter().zip(&expected).map(|(a, b)| a.abs_diff(*b)).max().unwrap();
        assert!(found.len() == expected.len() && difference <= tolerance, "{name}: {difference}");
    }
}

#[test]
fn tiffs_without_a_known_black_and_white_are_refused() {
    for (name, expected) in [
        ("large-grey-floats", "float samples such as 255"),
        ("large-colour-floats", "float samples such as 255"),
        ("negative", "signed 16-bit samples down to -1000"),
        ("signed-32", "signed samples is not supported"),
    ] {
        let error = pixels(&format!("{name}.tif")).unwrap_err();
        assert!(error.contains(expected) && error.contains("convert it to"), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(600)
    })]

    #[test]
    fn damaged_files_give_a_table_or_a_message(
        name in proptest::sample::select(&[
            "vectors.npy", "vectors.jsonl", "ward.json", "aligned.dat", "quoted.csv", "ward.npz", "lz4.parquet",
            "vectors.parquet", "stays-ms.parquet",
        ][..]),
        hits in proptest::collection::vec((any::<usize>(), any::<u8>()), 1..4),
        near_start: bool,
    ) {
        let mut file = bytes(name);
        let span = if near_start { 128 } else { file.len() };
        for (at, value) in hits {
            file[at % span] = value;
        }
        match ParsedTable::read(file, &TableOptions::default()) {
            Ok(table) => prop_assert!(!table.is_empty()),
            Err(error) => prop_assert!(!error.text.is_empty()),
        }
    }
}
