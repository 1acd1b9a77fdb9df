//! `kind = "csv"` must keep giving the data sets that it gave in earlier releases, because model digests depend on them.
//!
//! `fixtures/numeric_csv.txt` was recorded from the separate CSV reader of those releases. Do not regenerate it.

use data::{DataError, DataSource, Dataset, Split};
use std::{fmt::Write as _, path::Path};

/// A table with the columns `a,y,who,b`, whose numbers vary in length and notation.
fn rows(count: usize, line_end: &str) -> String {
    (0..count).fold(String::new(), |mut text, row| {
        let mixed = row * 7919 % 10_007;
        write!(text, "{}.{mixed},{},site {},-{mixed}e-{}{line_end}", row % 97, row % 3, row % 5, row % 4)
            .unwrap();
        text
    })
}

/// Files that differ from a plain table in one way, with their names.
fn cases() -> Vec<(&'static str, Vec<u8>)> {
    let with_header = |header: &str| format!("{header}\n{}", rows(25, "\n")).into_bytes();
    let plain = with_header("a,y,who,b");
    let with_row = |row: &[u8]| [&plain, row, b"\n", rows(5, "\n").as_bytes()].concat();
    let with_ending = |ending: &[u8]| [&plain, ending].concat();
    let with_line_end = |end: &str, count| format!("a,y,who,b{end}{}", rows(count, end)).into_bytes();
    // Larger than the chunks in which the table reader reads text.
    let large =
        |row: &str| format!("a,y,who,b\n{}", format!("{row}\n{}", rows(3, "\n")).repeat(60_000)).into_bytes();
    vec![
        ("plain", plain.clone()),
        ("crlf", with_line_end("\r\n", 25)),
        ("cr", with_line_end("\r", 25)),
        ("blank lines", with_line_end("\n\r\n\n", 25)),
        ("one row", with_line_end("\n", 1)),
        ("byte order mark", with_header("\u{feff}a,y,who,b")),
        ("byte order mark and quote", with_header("\u{feff}\"a\",y,who,b")),
        ("two byte order marks", with_header("\u{feff}\u{feff}a,y,who,b")),
        ("leading blank line", with_header("\na,y,who,b")),
        ("padded names", with_header(" a ,\ty,who\u{a0},b ")),
        ("repeated name", with_header("y,y,who,y")),
        ("empty and numeric names", with_header(",y,who,1")),
        ("other separators in names", with_header("a;b;c;d;e,y,who,\"b\n|,\"")),
        ("no final line end", with_ending(b"1,0,x,2")),
        ("unclosed quote at the end", with_ending(b"1,0,x,\"2")),
        ("padded cells", with_row(" 1 ,\t2, x\u{3000},\u{a0}3\u{b}".as_bytes())),
        ("quoted cells", with_row(b"\"1\",\"2\",\"x,\"\"y\"\"\nz\",\" 3 \"")),
        ("stray quotes", with_row(b"\"1\"5,2,5\" nail,3")),
        ("number notations", with_row(b"+.5,2.0,x,5.\n1E3,1e0,x,-0\n007,-0,x,1e-45")),
        ("double rounding", with_row(b"1.00000005960464477539062500001,0,x,16777217")),
        ("keys that look missing", with_row(b"1,0,,2\n1,0,NA,2\n1,0,'=x,2\n1,0,01,2\n1,0,1,2\n1,0,\0,2")),
        ("totals row", with_ending(b"100,2,Total,100\n")),
        ("large", large("1,0,x,2")),
        ("large with line breaks in cells", large("1,0,\"x\n\ny\",2")),
        ("large with stray quotes", large("1,0,5\" nail,2\n1,0,\"x\ny\",2")),
        ("large with cr", with_line_end("\r", 200_000)),
        ("large with a marked, quoted name", [b"\xef\xbb\xbf\"a,\"", &large("1,0,\"\n\n\",2")[1..]].concat()),
        ("empty", Vec::new()),
        ("header only", with_line_end("\n", 0)),
        ("title above the header", with_header("Ward 3\na,y,who,b")),
        ("no label column", with_header("a,Y,who,b")),
        ("no feature column", b"y,who\n1,x\n".to_vec()),
        ("semicolons", b"a;y;who;b\n1;0;x;2\n".to_vec()),
        ("utf-16", plain.iter().flat_map(|byte| [*byte, 0]).collect()),
        ("windows-1252", with_row(b"1,0,K\xf6ln,2")),
        ("short row", with_row(b"1,0,x")),
        ("long row", with_row(b"1,0,x,2,")),
        ("row of spaces", with_row(b" ")),
        ("row of empty cells", with_row(b",,,")),
        ("missing value", with_row(b",0,x,2")),
        ("decimal comma", with_row(b"\"1,5\",0,x,2")),
        ("not a number", with_row(b"NaN,0,x,2")),
        ("overflow", with_row(b"1e39,0,x,2")),
        ("negative class", with_row(b"1,-1,x,2")),
        ("fractional class", with_row(b"1,0.5,x,2")),
    ]
}

fn source(path: &Path, keys: &str) -> DataSource {
    toml::from_str(&format!("kind = 'csv'\npath = '{}'\n{keys}", path.display())).unwrap()
}

/// Summarises everything in a data set that training or a fingerprint depends on.
fn summary(loaded: Result<Dataset, DataError>) -> String {
    let Ok(dataset) = loaded else { return "rejected".to_owned() };
    let scale = dataset.normalisation();
    let bits: Vec<u32> = scale.mean.iter().chain(&scale.std).map(|x| x.to_bits()).collect();
    let columns = dataset.summary().unwrap().split_once("sites: ").unwrap().1.split_once(" (`").unwrap().0;
    let rest = blake3::hash(format!("{bits:?} {:?} {columns}", dataset.class_histogram()).as_bytes());
    format!("{} {} {} {}", dataset.len(), dataset.digest(), dataset.context_digest(), &rest.to_hex()[..8])
}

#[test]
#[ignore = "slow: long computation"]
fn data_sets_match_the_recorded_ones() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("table.csv");
    let mut actual = String::new();
    let mut record = |name: &str, bytes: &[u8], keys: &str| {
        std::fs::write(&path, bytes).unwrap();
        let [train, test] =
            [Split::Train, Split::Test].map(|split| summary(source(&path, keys).load(split, 0)));
        writeln!(actual, "{name}: {train} | {test}").unwrap();
    };
    let keys = "label = 'y'\nkey = 'who'\n";
    let cases = cases();
    for (name, bytes) in &cases {
        record(name, bytes, keys);
    }
    let test = folder.path().join("test.csv");
    std::fs::write(&test, "y,a,b,who\n1,2,3,x\n").unwrap();
    let plain = &cases[0].1;
    record("test file", plain, &format!("{keys}test = '{}'", test.display()));
    record("configured scale", plain, &format!("{keys}classes = 7\nmean = [1.0, 2.0]\nstd = [3.0, 4.0]"));
    record("too few classes", plain, &format!("{keys}classes = 2"));
    record("no header", rows(25, "\n").as_bytes(), "label = '1'\nkey = '2'\nheader = false");
    record("no header, padded first row", "\u{feff} 1,0\n2,1\n".as_bytes(), "label = '1'\nheader = false");
    record("constant column", b"a,y\n1,0\n1,1\n", "label = 'y'");
    let marked = format!("who,y,a\n{}", "\u{feff}a site with a long name,1,2\n".repeat(160_000));
    record("byte order mark in every row", marked.as_bytes(), keys);
    assert!(actual == include_str!("../fixtures/numeric_csv.txt"), "the data sets are now:\n{actual}");
}
