//! Under `load_tolerant`, changing one cell or one image changes that record and nothing else.

use data::{BatchInputs, DataError, DataSource, Dataset, Split, stream};
use image::{GrayImage, Luma};
use parquet::{
    data_type::{ByteArray, ByteArrayType, Int64Type},
    file::writer::SerializedFileWriter,
    schema::parser::parse_message_type,
};
use rand_chacha::rand_core::Rng as _;
use spec::DataSpec;
use std::{fmt::Write as _, fs, io::Cursor, path::Path, sync::Arc};
use tempfile::TempDir;

/// The inputs and the label of a record; `None` if it is blank.
type Record = Option<(Vec<f32>, u32)>;

fn records(data: &Dataset) -> Vec<Record> {
    let record = |index: usize| {
        let batch = data.batch(&[index], None);
        let BatchInputs::Dense(inputs) = batch.inputs else { panic!("text") };
        assert!(inputs.iter().all(|x| x.is_finite()), "{inputs:?}");
        (!data.is_blank(index)).then(|| (inputs, batch.labels[0]))
    };
    (0..data.len()).map(record).collect()
}

/// The records of both splits in the order of the rows, of which every tenth is held out.
fn load(source: &DataSource, run: &DataSpec) -> Result<Vec<Record>, DataError> {
    let mut all = records(&source.load_tolerant(run, Split::Train)?);
    for (index, record) in records(&source.load_tolerant(run, Split::Test)?).into_iter().enumerate() {
        all.insert(10 * index + 9, record);
    }
    Ok(all)
}

fn source(kind: &str, path: &Path, keys: &str) -> DataSource {
    toml::from_str(&format!("kind = '{kind}'\npath = '{}'\n{keys}", path.display())).unwrap()
}

fn table_run(columns: &str, label: &str) -> DataSpec {
    toml::from_str(&format!("[schema]\nversion = 1\nkind = 'table'\ncolumns = [{columns}]\nlabel = {label}"))
        .unwrap()
}

const NUMBER: &str = "kind = 'number', mean = 0, std = 1";
const DIAGNOSIS: &str = "{ name = 'diagnosis', kind = 'category', values = ['benign', 'malignant'] }";

fn ward_run(label: &str) -> DataSpec {
    let columns = format!(
        "{{ name = 'crp', {NUMBER}, unit = 'mg/l' }}, {{ name = 'smoker', kind = 'yes-no' }}, \
         {{ name = 'town', kind = 'category', values = ['Köln', 'Malmö'] }}, \
         {{ name = 'seen', {NUMBER}, unit = 'days since 1970' }}"
    );
    table_run(&columns, label)
}

fn ward(rows: usize, decimal: &str) -> Vec<Vec<Vec<u8>>> {
    let row = |i: usize| {
        let text = format!(
            "P{i}|{}{decimal}5|{}|{}|2024-03-{:02}|{}|{}",
            i * 7 % 31,
            ["no", "yes"][i % 2],
            ["Köln", "Malmö"][i / 2 % 2],
            i % 28 + 1,
            i * i % 23,
            ["benign", "malignant"][i / 3 % 2]
        );
        text.split('|').map(Vec::from).collect()
    };
    let header = ["patient", "crp", "smoker", "town", "seen", "days", "diagnosis"].map(Vec::from).to_vec();
    std::iter::once(header).chain((0..rows).map(row)).collect()
}

/// Writes a CSV file. Without `quotes`, only cells with a line break are quoted, as in a manually edited
/// file.
fn write(path: &Path, rows: &[Vec<Vec<u8>>], separator: u8, quotes: bool) {
    let quoted = |cell: &Vec<u8>| {
        let special = |byte: &u8| b"\r\n".contains(byte) || quotes && [separator, b'"'].contains(byte);
        let parts: Vec<&[u8]> = cell.split(|byte| *byte == b'"').collect();
        if cell.iter().any(special) {
            [b"\"", &parts.join(&b"\"\""[..])[..], b"\""].concat()
        } else {
            cell.clone()
        }
    };
    let lines: Vec<Vec<u8>> =
        rows.iter().map(|row| row.iter().map(quoted).collect::<Vec<_>>().join(&separator)).collect();
    fs::write(path, lines.join(&b'\n')).unwrap();
}

/// Cells that trigger a heuristic of the strict reader, or an error.
const CELLS: [&[u8]; 36] = [
    b"",
    b"7",
    b"-0.5",
    b"0,5",
    b"1.234",
    b"1,234",
    b"1.234,5",
    b"007",
    b"NaN",
    b"inf",
    b"1e308",
    b"1e999",
    b"1e30",
    b"high",
    b"unknown",
    b"yes",
    b"5 kg",
    b"5 mg/l",
    b"<0.1",
    b"03/04/2024",
    b"13/04/2024",
    b"04/13/2024",
    b"Total",
    b"Source:",
    b"crp",
    b"diagnosis",
    b"malignant",
    b"a;b,c\td|e",
    b"\"",
    b"\"open",
    b"two\nlines",
    b"\r",
    b"K\xf6ln",
    b"\x81\xff",
    b"\0",
    b"'=1",
];

#[test]
fn one_cell_changes_one_record_and_nothing_else() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("ward.csv");
    let runs = [ward_run(DIAGNOSIS), ward_run(&format!("{{ name = 'days', {NUMBER} }}"))];
    let rng = &mut stream("tolerant", &[1]);
    let mut below = |bound: usize| rng.next_u32() as usize % bound;
    let mut blanks = 0;
    for case in 0..600 {
        let (separator, decimal) = [(b',', "."), (b';', ","), (b'\t', "."), (b'|', ",")][below(4)];
        let keys = ["", "key = 'patient'", "leave_out = ['patient']", "dates = 'day-first'"][below(4)];
        let (source, run, count) = (source("table", &path, keys), &runs[below(2)], 10 + below(15));
        let mut rows = ward(count, decimal);
        // Favour the first and last rows, where the strict reader looks for units and totals.
        let row = [0, count - 1, below(count)][below(3)];
        // The base table has unusual cells too, and sometimes the changed row is nearly empty.
        for _ in 0..below(4) {
            rows[1 + below(count)][below(7)] = CELLS[below(27)].into();
        }
        if below(5) == 0 {
            rows[1 + row].fill(Vec::new());
        }
        let quotes = below(2) == 0;
        write(&path, &rows, separator, quotes);
        let mut before = load(&source, run).unwrap();
        rows[1 + row][below(7)] = CELLS[case % CELLS.len()].into();
        write(&path, &rows, separator, quotes);
        let mut after = load(&source, run).unwrap();
        assert_eq!((before.len(), after.len()), (count, count), "case {case}");
        before.remove(row);
        blanks += usize::from(after.remove(row).is_none());
        assert_eq!(before, after, "case {case}");
    }
    assert!((100..500).contains(&blanks), "{blanks} of the changed records are blank");
}

#[test]
fn a_clean_table_is_read_as_the_strict_reader_reads_it() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let fixtures = ["ward.csv", "notes.xlsx", "pandas.parquet", "kinds.parquet", "delta-2.parquet"];
    let fixtures = fixtures.map(|name| root.join("tests/fixtures/tables").join(name));
    let samples = [1, 2, 3].map(|site| root.join(format!("../../deploy/samples/ward-{site}.csv")));
    let folder = TempDir::new().unwrap();
    let text = fs::read_to_string(&fixtures[0]).unwrap();
    let numbered = text.lines().skip(1).fold(String::new(), |all, line| all + "\"r\"," + line + "\n");
    let dialects: [Vec<u8>; 5] = [
        format!("Report of the ward\n\n{text}").into(),
        format!("sep=,\r\n{text}").into(),
        format!("\"crp\",\"age\",\"smoker\",\"town\",\"seen\",\"diagnosis\"\n{numbered}").into(),
        text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.chars().map(|letter| letter as u8).collect(),
    ];
    let written = dialects.iter().zip(0..).map(|(bytes, number)| {
        let path = folder.path().join(format!("{number}.csv"));
        fs::write(&path, bytes).unwrap();
        path
    });
    for path in fixtures.into_iter().chain(samples).chain(written) {
        let source = source("table", &path, "");
        let strict = source.load_both(&DataSpec::default()).unwrap();
        let run = DataSpec { schema: strict.train.schema().cloned(), ..DataSpec::default() };
        for (split, expected) in [(Split::Train, strict.train), (Split::Test, strict.test)] {
            let found = source.load_tolerant(&run, split).unwrap();
            assert_eq!(records(&found), records(&expected), "{}", path.display());
        }
    }
}

#[test]
fn the_owner_compares_a_surveyed_column_with_its_declared_range() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("ward.csv");
    fs::write(&path, "age,ill\n20,no\n90,yes\n150,no\n").unwrap();
    let run = "name='p'\nrounds=2\nmodel.kind='linear'\nlocal.steps=1\n\
        [data]\nname='d'\nvariables={age.range=[0,100],ill={values=['no','yes'],target=true}}\n\
        [data.schema]\nversion=1\nkind='table'\nlabel={name='ill',kind='category',values=['no','yes']}\n\
        columns=[{name='age',kind='number',mean=50.0,std=5.0}]\n\
        [privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=1.0\nrun_epsilon=2.0\ndelta=1e-5\n\
        sampling.kind='everyone'\nsurvey=true\n";
    let run = spec::RunSpec::from_toml(run).unwrap();
    let found = data::table::compare_with_run(&source("table", &path, ""), &run);
    assert_eq!(found, ["`age`: 1 of 3 values are outside 0 to 100; yours span 20 to 150"]);
}

#[test]
fn unusable_rows_are_blank_and_reported_to_the_owner() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("ward.csv");
    let rows = [
        "1,5;benign",
        "2;other",
        "3;",
        "high;benign",
        "1e308;benign",
        "1,234;benign",
        "4;benign;5",
        ";malignant",
    ];
    fs::write(&path, format!("crp;diagnosis\n{}", rows.join("\n"))).unwrap();
    let run = table_run(&format!("{{ name = 'crp', {NUMBER} }}"), DIAGNOSIS);
    let data = source("table", &path, "").load_tolerant(&run, Split::Train).unwrap();
    assert_eq!(data.len(), 8);
    assert_eq!(records(&data.without_blanks()), [Some((vec![1.5], 0)), Some((vec![0.0], 1))]);
    assert!(data.subset(&[7, 1]).is_blank(1) && !data.subset(&[7, 1]).is_blank(0));
    let line = data.summary().unwrap();
    for part in
        ["6 rows are blank", "2 like line 3, column diagnosis", "line 7, column crp: an ambiguous decimal"]
    {
        assert!(line.contains(part), "{line}");
    }
    // The table loads even if it has no usable row.
    fs::write(&path, "crp;diagnosis\n1;other\n").unwrap();
    assert!(
        source("table", &path, "").load_tolerant(&run, Split::Train).unwrap().without_blanks().is_empty()
    );
}

#[test]
fn a_run_file_cannot_make_a_row_the_header() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("ward.csv");
    let refusal = |text: &str| {
        fs::write(&path, text).unwrap();
        let run =
            table_run(&format!("{{ name = '84', {NUMBER} }}"), "{ name = 'positive', kind = 'yes-no' }");
        source("table", &path, "").load_tolerant(&run, Split::Train).unwrap_err().without_cells()
    };
    assert_eq!(refusal("age,hiv\n84,positive\n1,no\n"), refusal("age,hiv\n84,negative\n1,no\n"));
    assert_eq!(refusal("84,positive\n1,no\n"), refusal("84,negative\n1,no\n"));
}

#[test]
fn without_a_schema_classes_and_scale_must_be_configured() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("sensors.csv");
    fs::write(&path, "3,1\n5,2\nx,0\n7,0\n").unwrap();
    let keys = "label = '1'\nheader = false\nmean = [1.0]\nstd = [2.0]\n";
    let load = |source: DataSource| source.load_tolerant(&DataSpec::default(), Split::Train);
    let data = load(source("csv", &path, &format!("{keys}classes = 2"))).unwrap();
    assert_eq!(records(&data), [Some((vec![1.0], 1)), None, None, Some((vec![3.0], 0))]);
    for source in
        [source("csv", &path, keys), source("table", &path, ""), source("folder", folder.path(), "")]
    {
        let error = load(source).unwrap_err().without_cells();
        assert!(error.contains("`starling schema DATA --template`"), "{error}");
    }
}

fn png(shade: u8) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    GrayImage::from_pixel(2, 2, Luma([shade])).write_to(&mut file, image::ImageFormat::Png).unwrap();
    file.into_inner()
}

fn image_run() -> DataSpec {
    let form = "channels = 1\nheight = 2\nwidth = 2\nmean = [0.5]\nstd = [0.5]";
    toml::from_str(&format!("[schema]\nversion = 1\nkind = 'images'\nclasses = ['0', '1']\n{form}")).unwrap()
}

#[test]
fn one_image_changes_one_record_and_nothing_else() {
    for has_table in [false, true] {
        let load_with = |class: &str, content: &[u8]| {
            let folder = TempDir::new().unwrap();
            let mut table = "file_name,label\n".to_owned();
            for number in 0..12 {
                let (class, content) = if number == 3 {
                    (class, content.to_vec())
                } else {
                    (["0", "1"][number % 2], png(number as u8))
                };
                let parent = folder.path().join(if has_table { "" } else { class });
                fs::create_dir_all(&parent).unwrap();
                fs::write(parent.join(format!("{number:02}.png")), content).unwrap();
                writeln!(table, "{number:02}.png,{class}").unwrap();
            }
            if has_table {
                fs::write(folder.path().join("metadata.csv"), table).unwrap();
            }
            load(&source("folder", folder.path(), ""), &image_run()).unwrap()
        };
        let mut expected = load_with("1", &png(3));
        assert_eq!(expected.iter().flatten().count(), 12);
        expected[3].as_mut().unwrap().1 = 0;
        assert_eq!(load_with("0", &png(3)), expected);
        expected[3] = None;
        assert_eq!(load_with("other", &png(3)), expected);
        assert_eq!(load_with("1", b"damaged"), expected);
        if has_table {
            assert_eq!(load_with("", &png(3)), expected);
        }
    }
}

/// Writes a Parquet file with an optional column of bytes and an optional label.
fn write_parquet(path: &Path, name: &str, rows: &[(Option<Vec<u8>>, Option<i64>)]) {
    let schema = format!("message rows {{ optional binary {name}; optional int64 label; }}");
    let schema = Arc::new(parse_message_type(&schema).unwrap());
    let mut writer =
        SerializedFileWriter::new(fs::File::create(path).unwrap(), schema, Arc::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let values: Vec<ByteArray> = rows.iter().filter_map(|row| row.0.clone().map(Into::into)).collect();
    let levels: Vec<i16> = rows.iter().map(|row| row.0.is_some().into()).collect();
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<ByteArrayType>().write_batch(&values, Some(&levels), None).unwrap();
    column.close().unwrap();
    let labels: Vec<i64> = rows.iter().filter_map(|row| row.1).collect();
    let levels: Vec<i16> = rows.iter().map(|row| row.1.is_some().into()).collect();
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<Int64Type>().write_batch(&labels, Some(&levels), None).unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.close().unwrap();
}

#[test]
fn nulls_and_unknown_labels_in_parquet_files_stay_in_place() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("train.parquet");
    let blanks =
        |data: Dataset| records(&data).iter().map(|record| Some(record.as_ref()?.1)).collect::<Vec<_>>();
    let image = || Some(png(9));
    let images =
        [(None, Some(0)), (image(), None), (image(), Some(1)), (image(), Some(-1)), (image(), Some(2))];
    write_parquet(
        &path,
        "image",
        &[&images[..], &[(Some(b"damaged".into()), Some(0)), (image(), Some(0))]].concat(),
    );
    let data = source("parquet", folder.path(), "").load_tolerant(&image_run(), Split::Train).unwrap();
    assert_eq!(blanks(data), [None, None, Some(1), None, None, None, Some(0)]);

    let text = |cell: &str| Some(cell.into());
    write_parquet(
        &path,
        "crp",
        &[(text("1.234"), Some(1)), (None, None), (text("0,5"), Some(0)), (None, None)],
    );
    let run = table_run(&format!("{{ name = 'crp', {NUMBER} }}"), "{ name = 'label', kind = 'yes-no' }");
    let data = source("table", &path, "").load_tolerant(&run, Split::Train).unwrap();
    assert_eq!(records(&data), [Some((vec![1.234], 1)), None, Some((vec![0.5], 0)), None]);
}
