//! Tests the rows that `data.held_out` chooses.

use crate::people::table;
use data::{AnalysisTables, DataSource, table::loading::splits::load_negotiated};
use spec::RunSpec;
use std::collections::BTreeSet;

const NETWORK: &str = "rounds = 1\nmodel.kind = 'linear'\ndata.variables.y.target = true";
const TREES: &str = "analysis = { kind = 'trees', outcome = 'y' }";

fn run(keys: &str) -> RunSpec {
    RunSpec::from_toml(&format!("name = 'r'\ndata.name = 'd'\ndata.held_out = 'content'\n{keys}")).unwrap()
}

fn source(header: &str, rows: &[String], keys: &str) -> (tempfile::TempDir, DataSource) {
    table(&format!("{header}\n{}\n", rows.join("\n")), &format!("label = 'y'\n{keys}"))
}

/// Returns the rows that an analysis holds out.
fn held_out(header: &str, rows: &[String], keys: &str, model: &str) -> Vec<String> {
    let (_folder, source) = source(header, rows, keys);
    let folds = AnalysisTables::open(&source.for_run(&run(model), None).unwrap()).unwrap().folds().unwrap();
    let mut held_out: Vec<_> =
        rows.iter().zip(folds).filter(|(_, fold)| *fold == 0).map(|(row, _)| row.clone()).collect();
    held_out.sort();
    held_out
}

/// Every second row is a case, as in a table of matched pairs.
fn pairs(rows: usize) -> Vec<String> {
    (0..rows).map(|row| format!("{}.50,{},{}", row * 37 % 1009, row % 7, ["yes", "no"][row % 2])).collect()
}

#[test]
fn the_rows_depend_on_neither_the_model_nor_the_order() {
    let rows = pairs(600);
    let chosen = held_out("a,b,y", &rows, "", TREES);
    let cases = chosen.iter().filter(|row| row.ends_with("yes")).count();
    assert!((45..75).contains(&chosen.len()) && (15..chosen.len() - 15).contains(&cases), "{chosen:?}");

    let glm = "analysis = { kind = 'glm', family = 'logistic', formula = 'y ~ factor(a)' }\ndata.derive.c = 'b * 2'";
    assert_eq!(held_out("a,b,y", &rows, "", glm), chosen);
    let renumbered: Vec<String> =
        (1..).zip(rows.iter().rev()).map(|(number, row)| format!("{number},{row}")).collect();
    let again = held_out("rownames,a,b,y", &renumbered, "", TREES);
    let again: BTreeSet<&str> = again.iter().map(|row| row.split_once(',').unwrap().1).collect();
    assert_eq!(again, chosen.iter().map(String::as_str).collect());

    let (_folder, source) = source("a,b,y", &rows, "");
    let network = run(NETWORK);
    let test = load_negotiated(&source.for_run(&network, None).unwrap(), &network.data).unwrap().test;
    assert_eq!(test.class_histogram(), [chosen.len() - cases, cases]);
    let filtered = run(&format!("{NETWORK}\ndata.where = ['b > 2']"));
    let test = load_negotiated(&source.for_run(&filtered, None).unwrap(), &filtered.data).unwrap().test;
    assert_eq!(test.len(), chosen.iter().filter(|row| row.split(',').nth(1) > Some("2")).count());
}

#[test]
fn copies_and_a_persons_rows_stay_together() {
    let copies: Vec<String> = pairs(60).into_iter().cycle().take(60 * 12).collect();
    let visits: Vec<String> =
        (0..).zip(pairs(720)).map(|(row, cells)| format!("P{},{cells}", row % 60)).collect();
    for chosen in [
        held_out("a,b,y", &copies, "", TREES),
        held_out("patient,a,b,y", &visits, "person = 'patient'", TREES),
    ] {
        let units: BTreeSet<_> = chosen.iter().map(|row| row.split(',').next()).collect();
        assert!(!chosen.is_empty() && chosen.len() == 12 * units.len(), "{chosen:?}");
    }
}

#[test]
fn a_small_table_and_one_with_few_values_hold_out_a_usable_share() {
    for rows in 10..120 {
        let chosen = held_out("a,b,y", &pairs(rows), "", TREES).len();
        assert!((rows / 10..=rows / 5 + 2).contains(&chosen) || chosen >= 10, "{chosen} of {rows}");
    }
    let rows: Vec<String> =
        (0..1200).map(|row| format!("{},{},{}", row % 2, row % 3, u8::from(row % 5 == 0))).collect();
    let chosen = held_out("a,b,y", &rows, "", TREES);
    assert!((105..135).contains(&chosen.len()) && BTreeSet::from_iter(&chosen).len() == 12, "{chosen:?}");
}

#[test]
fn an_unusable_share_is_reported() {
    // The columns repeat each other, so chance does not explain the equal rows.
    let rows: Vec<String> =
        (0..400).map(|row| format!("{0},{0},{0},{0},{0},{1}", row % 3, row % 2)).collect();
    let (_folder, source) = source("a,b,c,d,e,y", &rows, "");
    let tables = AnalysisTables::open(&source.for_run(&run(TREES), None).unwrap()).unwrap();
    assert!(tables.local_warnings(&[]).iter().any(|text| text.contains("held out instead of a tenth")));
}
