//! Tests untidy workbooks, and tables that spreadsheets save as `.txt`.

use spec::DataSpec;
use std::{fs::File, io::Write as _};
use tempfile::TempDir;

/// Builds the XML of a numeric or text cell.
fn cell(value: &str) -> String {
    if value.parse::<f64>().is_ok() {
        format!("<table:table-cell office:value-type=\"float\" office:value=\"{value}\"/>")
    } else {
        format!("<table:table-cell office:value-type=\"string\"><text:p>{value}</text:p></table:table-cell>")
    }
}

fn row(cells: &[&str]) -> String {
    let cells: String = cells.iter().map(|value| cell(value)).collect();
    format!("<table:table-row>{cells}</table:table-row>")
}

#[test]
fn a_stray_cell_in_the_last_row_of_a_sheet_hides_no_table() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("ward.ods");
    let patient =
        |i: usize| row(&[&(40 + i * 7 % 31).to_string(), &(i * 3 % 11).to_string(), ["ill", "well"][i % 2]]);
    let rows: String = (0..20).map(patient).collect();
    let empty = "<table:table-row table:number-rows-repeated=\"1048554\">\
        <table:table-cell table:number-columns-repeated=\"16384\"/></table:table-row>";
    let urn = "urn:oasis:names:tc:opendocument:xmlns";
    let content = format!(
        "<office:document-content xmlns:office=\"{urn}:office:1.0\" xmlns:table=\"{urn}:table:1.0\" \
         xmlns:text=\"{urn}:text:1.0\"><office:body><office:spreadsheet><table:table table:name=\"a\">{}{rows}{empty}{}\
         </table:table></office:spreadsheet></office:body></office:document-content>",
        row(&["age", "crp", "diagnosis"]),
        row(&["x"])
    );
    let manifest = format!("<manifest:manifest xmlns:manifest=\"{urn}:manifest:1.0\"/>");
    let mut archive = zip::ZipWriter::new(File::create(&path).unwrap());
    for (name, text) in [
        ("mimetype", "application/vnd.oasis.opendocument.spreadsheet"),
        ("META-INF/manifest.xml", &manifest),
        ("content.xml", &content),
    ] {
        archive.start_file(name, zip::write::SimpleFileOptions::default()).unwrap();
        archive.write_all(text.as_bytes()).unwrap();
    }
    archive.finish().unwrap();
    let read = data::detect(&path).unwrap().1.load_both(&DataSpec::default()).unwrap();
    assert_eq!(read.train.len() + read.test.len(), 20);
}

#[test]
fn a_table_that_a_spreadsheet_saved_as_text_is_a_table() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("ward.txt");
    let patient = |i: usize| format!("{}\t{},5\t{}\r\n", 40 + i * 7 % 31, i * 3 % 11, ["ill", "well"][i % 2]);
    let rows: String = (0..20).map(patient).collect();
    std::fs::write(&path, format!("age\tcrp\tdiagnosis\r\n{rows}")).unwrap();
    let (name, source) = data::detect(&path).unwrap();
    let read = source.load_both(&DataSpec::default()).unwrap();
    assert_eq!((&*name, read.train.len() + read.test.len()), ("ward", 20));
}
