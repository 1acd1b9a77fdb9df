//! Tests that a cell cannot be inferred from a site's data description, or from the difference between two
//! descriptions.

use data::{DataSource, DescriptionHistory, Split};
use image::{GrayImage, Luma};
use serde_json::json;
use spec::{
    DataSpec, PredictionTarget,
    schema::{ColumnSummary, SiteDescription, TableDescription, negotiate_schema},
};
use std::{fmt::Write as _, fs};
use tempfile::TempDir;

/// A site whose table has an `age`, and a `dose` and a `diagnosis` that a test chooses.
struct Ward {
    folder: TempDir,
    /// The description history as JSON, which is how a worker stores it.
    history: String,
}

impl Ward {
    fn new() -> Self {
        let history = serde_json::to_string(&DescriptionHistory::default()).unwrap();
        Self { folder: TempDir::new().unwrap(), history }
    }

    fn write(&self, rows: usize, cells: impl Fn(usize) -> String) -> DataSource {
        let path = self.folder.path().join("ward.csv");
        let mut text = "age,dose,diagnosis\n".to_owned();
        (0..rows).for_each(|row| writeln!(text, "{},{}", 20 + row * 31 % 70, cells(row)).unwrap());
        fs::write(&path, text).unwrap();
        data::detect(&path).unwrap().1
    }

    fn describe(
        &mut self,
        source: &DataSource,
        run: &DataSpec,
        earlier: &[SiteDescription],
    ) -> SiteDescription {
        let mut history: DescriptionHistory = serde_json::from_str(&self.history).unwrap();
        let site = history.describe(source, run, "a", earlier, 0).unwrap().sites.remove(0);
        self.history = serde_json::to_string(&history).unwrap();
        site
    }

    fn dose(&mut self, rows: usize, dose: impl Fn(usize) -> String) -> ColumnSummary {
        let source = self.write(rows, |row| format!("{},{}", dose(row), diagnosis(row)));
        table(self.describe(&source, &DataSpec::default(), &[])).columns.remove(1).told
    }
}

fn diagnosis(row: usize) -> &'static str {
    ["benign", "malignant"][row % 2]
}

fn table(site: SiteDescription) -> TableDescription {
    let SiteDescription::Table(table) = site else { panic!("not a table") };
    table
}

fn count(summary: &ColumnSummary) -> u64 {
    let (ColumnSummary::Number { moments, .. } | ColumnSummary::YesNo { moments, .. }) = summary else {
        panic!("no sums")
    };
    moments.count
}

#[test]
fn sums_need_five_values_that_differ_from_the_most_common_one() {
    for (common, other) in [("0", "85"), ("7.5", "-1"), ("no", "yes"), ("yes", "no")] {
        for differing in 0..7 {
            let dose = Ward::new().dose(40, |row| if row < differing { other } else { common }.to_owned());
            assert_eq!(count(&dose), if differing < 5 { 0 } else { 40 }, "{differing} of {other}");
            let names_it = serde_json::to_string(&dose).unwrap().contains(&format!("\"{other}\""));
            assert!(differing >= 5 || !names_it, "{dose:?}");
        }
    }
    let signed_zeros =
        Ward::new().dose(40, |row| if row == 0 { "1e-60" } else { ["0", "-0"][row % 2] }.to_owned());
    assert_eq!(count(&signed_zeros), 0);
}

#[test]
fn an_outlier_or_a_unit_in_one_cell_is_not_revealed() {
    let dose = |cell: &str| {
        Ward::new().dose(40, |row| if row == 9 { cell.to_owned() } else { (row % 7).to_string() })
    };
    assert_eq!((count(&dose("30")), count(&dose("90000"))), (40, 0));
    assert_eq!(dose("3 HIV"), dose("3"));
    let with_unit = Ward::new().dose(40, |row| format!("{} mg", row % 7));
    assert!(matches!(with_unit, ColumnSummary::Number { unit: Some(unit), .. } if unit == "mg"));
}

#[test]
fn a_withheld_column_is_left_out_unless_another_site_has_sums() {
    let site = |name: &str, every: usize| {
        let ward = Ward::new();
        let source = ward.write(40, |row| format!("{},{}", u8::from(row % every == 0) * 85, diagnosis(row)));
        source.describe_for_schema(&DataSpec::default(), name).unwrap().remove(0)
    };
    let alone = negotiate_schema(vec![site("a", 40)]).unwrap();
    assert!(alone.schema.columns() == 1 && alone.notes[0].contains("give it a `range`"), "{alone:?}");
    assert_eq!(negotiate_schema(vec![site("a", 40), site("b", 3)]).unwrap().schema.columns(), 2);
}

#[test]
fn a_rare_class_is_neither_named_nor_located() {
    let outcome = |rare: &str, rare_row: usize| {
        let ward = Ward::new();
        let source = ward
            .write(40, |row| format!("{},{}", row % 7, if row == rare_row { rare } else { diagnosis(row) }));
        let (sites, notes) = data::describe_site(&source, &DataSpec::default(), "a").unwrap();
        assert!(notes.concat().contains(rare), "the owner is told: {notes:?}");
        assert_eq!(source.load_both(&DataSpec::default()).unwrap().train.class_histogram().len(), 3);
        let run =
            DataSpec { schema: Some(negotiate_schema(sites.clone()).unwrap().schema), ..DataSpec::default() };
        (sites, source.load_for(&run, Split::Train).unwrap_err().without_cells())
    };
    let (sites, refusal) = outcome("leprosy", 19);
    assert!(refusal.contains("list all classes in `[data.schema]`"), "{refusal}");
    assert_eq!((sites, refusal), outcome("plague", 4));
}

#[test]
fn sums_are_repeated_until_five_varied_values_have_changed() {
    let old = |row: usize| (row % 7).to_string();
    let mut ward = Ward::new();
    let first = ward.dose(40, old);
    let added = |row: usize| if row < 40 { old(row) } else { (u8::from(row == 44) * 8).to_string() };
    assert_eq!(ward.dose(60, added), first, "twenty new rows, of which one has a dose");
    assert_eq!(ward.dose(40, |row| if row < 4 { format!("{row}.5") } else { old(row) }), first, "four edits");
    assert_ne!(ward.dose(40, |row| format!("{row}.5")), first, "all values were corrected");
    assert_eq!(count(&ward.dose(40, |_| "0".to_owned())), 0);
    assert_eq!(ward.dose(41, old), first, "an older version returns with one more row");
    assert_eq!(count(&ward.dose(60, old)), 60);
}

#[test]
fn one_more_row_neither_adds_a_class_nor_resets_the_sums_of_a_label() {
    let mut ward = Ward::new();
    let mut label = |rows: usize, predicts: PredictionTarget| {
        let source = ward.write(rows, |row| format!("{},{}", row % 7, if row < 40 { row % 3 } else { 3 }));
        let run = DataSpec { predicts: Some(predicts), ..DataSpec::default() };
        table(ward.describe(&source, &run, &[])).label.told
    };
    let first = [label(44, PredictionTarget::Number), label(44, PredictionTarget::Classes)];
    assert_eq!([label(45, PredictionTarget::Number), label(45, PredictionTarget::Classes)], first);
    assert_ne!(label(49, PredictionTarget::Classes), first[1]);
}

#[test]
fn descriptions_from_before_the_history_are_repeated_too() {
    let mut ward = Ward::new();
    let cells = |row: usize| format!("{},{}", row % 7, diagnosis(row));
    let earlier = ward.write(40, cells).describe_for_schema(&DataSpec::default(), "a").unwrap();
    for rows in [41, 42] {
        let source = ward.write(rows, cells);
        assert_eq!(ward.describe(&source, &DataSpec::default(), &earlier), earlier[0]);
    }
}

#[test]
fn rare_classes_of_images_and_sums_of_few_images_are_withheld() {
    let mut ward = Ward::new();
    let root = ward.folder.path().join("train");
    let add = |class: &str, numbers: std::ops::Range<u8>, step: u8| {
        fs::create_dir_all(root.join(class)).unwrap();
        for number in numbers {
            let image = GrayImage::from_pixel(2, 2, Luma([number * step]));
            image.save(root.join(class).join(format!("{number}.png"))).unwrap();
        }
    };
    add("common", 0..8, 0);
    add("rare", 10..14, 1);
    let source = data::detect(ward.folder.path()).unwrap().1;
    let error = source.describe_for_schema(&DataSpec::default(), "a").unwrap_err().without_cells();
    assert!(error.contains("fewer than 5 differ") && error.contains("`[data.schema]`"), "{error}");
    add("common", 0..8, 1);
    let mut describe = || match ward.describe(&source, &DataSpec::default(), &[]) {
        SiteDescription::Images(site) => site,
        other => panic!("{other:?}"),
    };
    let first = describe();
    assert_eq!(first.images.classes, ["common"]);
    add("rare", 14..15, 1);
    assert_eq!(describe(), first);
    add("rare", 15..25, 1);
    assert_eq!(describe().images.classes, ["common", "rare"]);
    fs::rename(root.join("rare"), root.join("second")).unwrap();
    assert_eq!(describe().images.classes, ["common", "second"]);
}

#[test]
fn sums_of_leaf_files_follow_the_same_rule() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("all.json");
    let x: Vec<[u8; 2]> = (0..20).map(|row| [row, u8::from(row == 3) * 85]).collect();
    let y: Vec<u8> = (0..20).map(|row| row % 2).collect();
    let file = json!({"users": ["a"], "num_samples": [20], "user_data": {"a": {"x": x, "y": y}}});
    fs::write(&path, file.to_string()).unwrap();
    let columns =
        table(DataSource::Leaf { path }.describe_for_schema(&DataSpec::default(), "a").unwrap().remove(0))
            .columns;
    assert_eq!((count(&columns[0].told), count(&columns[1].told)), (18, 0));
}
