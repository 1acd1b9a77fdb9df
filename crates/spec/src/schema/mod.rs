//! Schema of a run's data: its columns, in which order, of which kind, and on which scale.
//!
//! A run fixes one schema and its model carries it, so that each site, and each later file, gives the model the same
//! inputs whatever the order, the spelling and the dialect of its tables. People write it in the run file as
//! `[data.schema]` (`starling schema` makes it); records, messages and model files hold the same as JSON.

mod agreement;
mod disagreement;
mod exact;
mod fold;
mod images;
mod public_scale;
mod site;
mod text;

pub use agreement::{Agreed, ColumnFacts, Description, LEAST, ToldColumn, agree};
pub use disagreement::{Disagreement, Disagreements};
pub use exact::Moments;
pub use fold::{fold, fold_name};
pub use images::{Fit, ImageSchema, ImageSite, Size};
pub use public_scale::template;
pub use site::{Site, agree_on};
pub use text::{ALPHABET_MAX, TextSchema, TextSite, agree_on_text, composed};

pub(crate) use public_scale::looks_measured;

use images::agree_on_images;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Version of the schemas that this program writes and the newest that it reads.
pub const VERSION: u32 = 1;
/// Most columns of a table.
pub const COLUMNS_MAX: usize = 10_000;
/// Most values of a category, and most classes of a label.
pub const VALUES_MAX: usize = 10_000;

/// Why a schema or the description of a site's data cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SchemaError {
    /// The text is no schema, or one of a newer program.
    #[error("{0}")]
    Text(String),
    /// A newer program wrote it.
    #[error("the data schema is version {0}, this program knows {VERSION}: use a newer one")]
    Version(u32),
    /// The schema contradicts itself, or has keys that no schema has.
    #[error("data schema: {0}")]
    Content(String),
    /// The form of a site's images contradicts itself.
    #[error("{0}")]
    Images(String),
    /// Sums over pixels that do not belong to the images.
    #[error("expected one sum for each channel")]
    Sums,
    /// A table that is larger than any run takes.
    #[error("expected at most {COLUMNS_MAX} columns and values")]
    Size,
    /// More characters than an alphabet takes.
    #[error("expected at most {ALPHABET_MAX} characters")]
    Characters,
}

/// Schema of a run's data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Versioned")]
pub struct Schema {
    /// Version, raised by what an older reader must not ignore.
    version: u32,
    /// Description of the data.
    #[serde(flatten)]
    content: Content,
}

/// Description of data, by their form.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Content {
    /// Columns.
    Table(TableSchema),
    /// Images with one label each.
    Images(ImageSchema),
    /// Text whose characters are predicted one by one.
    Text(TextSchema),
}

/// Columns of a table and what is predicted from them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableSchema {
    /// Column that is predicted.
    pub label: Column,
    /// The model's inputs, in this order.
    pub columns: Vec<Column>,
}

/// A column by its name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Column {
    /// Name, as one of the sites spells it; others are matched by [`fold_name`].
    pub name: String,
    /// Kind of its values.
    #[serde(flatten)]
    pub kind: ColumnKind,
}

/// Kind of a column's values, and how they become a model's input.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ColumnKind {
    /// A quantity: the input is (x − `mean`) / `std`, and 0 for a gap.
    Number {
        /// Mean over all sites.
        mean: f64,
        /// Standard deviation over all sites; 0 counts as 1.
        std: f64,
        /// Unit of measurement, where a site told.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unit: Option<String>,
    },
    /// The input is 1 for yes, 0 for no and 0.5 for a gap; as a label, no is class 0 and yes class 1.
    YesNo {},
    /// One input for each value, 1 for the cell's own; a gap or another value sets none. As a label, the first value
    /// is class 0.
    Category {
        /// The values in order.
        values: Vec<String>,
    },
}

/// Scale of a number that is predicted: models are trained on (x − `mean`) / `std`.
#[derive(Debug, Clone, PartialEq)]
pub struct Quantity {
    /// Mean over all sites.
    pub mean: f64,
    /// Standard deviation over all sites; above 0.
    pub std: f64,
    /// Unit of measurement, where a site told one.
    pub unit: Option<String>,
}

impl ColumnKind {
    /// Number of a model's inputs that a column takes.
    pub fn inputs(&self) -> usize {
        match self {
            Self::Number { .. } | Self::YesNo {} => 1,
            Self::Category { values } => values.len(),
        }
    }
}

impl TableSchema {
    /// Length of a model's input.
    pub fn dimension(&self) -> usize {
        self.columns.iter().map(|column| column.kind.inputs()).sum()
    }

    /// Scale of the number that is predicted; `None` if classes are.
    pub fn quantity(&self) -> Option<Quantity> {
        let ColumnKind::Number { mean, std, unit } = &self.label.kind else { return None };
        let std = if *std > 0.0 { *std } else { 1.0 };
        Some(Quantity { mean: *mean, std, unit: unit.clone() })
    }

    /// The classes by name; none if a number is predicted.
    pub fn classes(&self) -> Vec<String> {
        match &self.label.kind {
            ColumnKind::Number { .. } => Vec::new(),
            ColumnKind::YesNo {} => vec!["no".to_owned(), "yes".to_owned()],
            ColumnKind::Category { values } => values.clone(),
        }
    }

    fn check(&self) -> Result<(), String> {
        let columns = self.columns.len();
        if !(1..=COLUMNS_MAX).contains(&columns) {
            return Err(format!("{columns} columns, expected 1 to {COLUMNS_MAX}"));
        }
        let mut names = BTreeSet::new();
        for column in self.columns.iter().chain([&self.label]) {
            let Column { name, kind } = column;
            let wrong = |what: &str| Err(format!("column `{name}`: {what}"));
            if !names.insert(fold_name(name)) {
                return wrong("there are two of this name");
            }
            match kind {
                ColumnKind::Number { mean, std, .. }
                    if !(mean.is_finite() && (0.0..f64::MAX).contains(std)) =>
                {
                    return wrong("expected a finite `mean` and a `std` of at least 0");
                }
                ColumnKind::Category { values } => {
                    let different: BTreeSet<String> = values.iter().map(|value| fold(value)).collect();
                    if different.len() != values.len() || !(1..=VALUES_MAX).contains(&values.len()) {
                        return wrong(&format!("expected 1 to {VALUES_MAX} `values`, no two alike"));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl From<ImageSchema> for Schema {
    fn from(images: ImageSchema) -> Self {
        Self { version: VERSION, content: Content::Images(images) }
    }
}

impl From<TableSchema> for Schema {
    fn from(table: TableSchema) -> Self {
        Self { version: VERSION, content: Content::Table(table) }
    }
}

impl From<TextSchema> for Schema {
    fn from(text: TextSchema) -> Self {
        Self { version: VERSION, content: Content::Text(text) }
    }
}

impl Schema {
    /// Description of the data.
    pub fn content(&self) -> &Content {
        &self.content
    }

    /// The classes by name; none if numbers or characters are predicted.
    pub fn classes(&self) -> Vec<String> {
        match &self.content {
            Content::Table(table) => table.classes(),
            Content::Images(images) => images.classes.clone(),
            Content::Text(_) => Vec::new(),
        }
    }

    /// Scale of the number that is predicted; `None` if classes are.
    pub fn quantity(&self) -> Option<Quantity> {
        match &self.content {
            Content::Table(table) => table.quantity(),
            Content::Images(_) | Content::Text(_) => None,
        }
    }

    /// The form that records and model files hold.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("names and finite numbers only")
    }

    /// Name of what is predicted, such as a table's column; empty for images.
    pub fn predicts(&self) -> &str {
        match &self.content {
            Content::Table(table) => &table.label.name,
            Content::Images(_) => "",
            Content::Text(_) => "next character",
        }
    }

    /// Columns of a table from which the inputs are made; 0 for images and text.
    pub fn columns(&self) -> usize {
        match &self.content {
            Content::Table(table) => table.columns.len(),
            Content::Images(_) | Content::Text(_) => 0,
        }
    }

    /// Length of a model's input; of text, how many characters it tells apart.
    pub fn inputs(&self) -> usize {
        match &self.content {
            Content::Table(table) => table.dimension(),
            Content::Images(images) => images.channels * images.height * images.width,
            Content::Text(text) => text.vocabulary(),
        }
    }

    /// Reads [`Self::to_json`].
    ///
    /// # Errors
    /// What is wrong with it, or that a newer program wrote it.
    pub fn from_json(text: &str) -> Result<Self, SchemaError> {
        serde_json::from_str(text).map_err(|error| SchemaError::Text(error.to_string()))
    }

    /// The form that a run file takes: `[data.schema]`.
    pub fn to_run_file(&self) -> String {
        #[derive(Serialize)]
        struct Data<'a> {
            schema: &'a Schema,
        }
        #[derive(Serialize)]
        struct File<'a> {
            data: Data<'a>,
        }
        if let Content::Text(text) = &self.content {
            return text.to_run_file(self.version);
        }
        toml::to_string(&File { data: Data { schema: self } }).expect("names and finite numbers only")
    }
}

/// A schema of which only the version is understood for certain.
#[derive(Deserialize)]
struct Versioned {
    version: u32,
    #[serde(flatten)]
    content: serde_json::Map<String, serde_json::Value>,
}

impl TryFrom<Versioned> for Schema {
    type Error = SchemaError;

    fn try_from(read: Versioned) -> Result<Self, SchemaError> {
        let version = read.version;
        if version > VERSION {
            return Err(SchemaError::Version(version));
        }
        let mut written = read.content;
        let columns = written.get_mut("columns").and_then(serde_json::Value::as_array_mut);
        columns.into_iter().flatten().try_for_each(scale_by_range)?;
        written.get_mut("label").map_or(Ok(()), scale_by_range)?;
        let mut content: Content = serde_json::from_value(written.into())
            .map_err(|error| SchemaError::Content(crate::nearest::explain(&error.to_string())))?;
        if let Content::Text(text) = &mut content {
            // No text has them, but an editor may have ended the lines of a run file with them.
            text.alphabet.retain(|character| character != '\r');
        }
        let checked = match &content {
            Content::Table(table) => table.check(),
            Content::Images(images) => images.check(),
            Content::Text(text) => text.check(),
        };
        checked.map_err(SchemaError::Content)?;
        Ok(Self { version, content })
    }
}

/// Replaces the `range` of a number by the mean and the deviation of equally likely values in it: nobody has to look at
/// data for them.
fn scale_by_range(column: &mut serde_json::Value) -> Result<(), SchemaError> {
    let Some(column) = column.as_object_mut() else { return Ok(()) };
    let Some(range) = column.remove("range") else { return Ok(()) };
    let ends: Option<[f64; 2]> = serde_json::from_value(range).ok();
    let given = ["mean", "std"].iter().any(|key| column.contains_key(*key));
    let Some([low, high]) = ends.filter(|[low, high]| low < high && !given) else {
        let name = column.get("name").and_then(|name| name.as_str()).unwrap_or_default();
        return Err(SchemaError::Content(format!(
            "column `{name}`: expected `range = [least, largest]` in place of `mean` and `std`"
        )));
    };
    column.insert("mean".to_owned(), f64::midpoint(low, high).into());
    column.insert("std".to_owned(), ((high - low) / 12.0_f64.sqrt()).into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema() -> Schema {
        let column = |name: &str, kind| Column { name: name.to_owned(), kind };
        let values = |values: &[&str]| ColumnKind::Category {
            values: values.iter().map(|value| (*value).to_owned()).collect(),
        };
        TableSchema {
            label: column("diagnosis", values(&["benign", "malignant"])),
            columns: vec![
                column("crp", ColumnKind::Number { mean: 0.1 + 0.2, std: 1.5, unit: Some("mg/l".into()) }),
                column("town", values(&["Köln", "Malmö", "Genève"])),
                column("smoker", ColumnKind::YesNo {}),
            ],
        }
        .into()
    }

    #[test]
    fn a_schema_survives_run_files_and_models() {
        let schema = schema();
        assert_eq!(Schema::from_json(&schema.to_json()).unwrap(), schema);
        let text = schema.to_run_file();
        let read: toml::Table = text.parse().unwrap();
        assert_eq!(read["data"]["schema"].clone().try_into::<Schema>().unwrap(), schema, "{text}");
        let Content::Table(table) = schema.content() else { panic!("a table") };
        assert_eq!(table.dimension(), 1 + 3 + 1);
        assert_eq!(schema.classes(), ["benign", "malignant"]);
    }

    #[test]
    fn a_range_gives_a_number_its_scale() {
        let read = |scale: &str| {
            let text = format!(
                "{{\"version\":1,\"kind\":\"table\",\"label\":{{\"name\":\"ill\",\"kind\":\"yes-no\"}},\
                 \"columns\":[{{\"name\":\"age\",\"kind\":\"number\",{scale}}}]}}"
            );
            Schema::from_json(&text)
        };
        let Content::Table(table) = read("\"range\":[0,120]").unwrap().content else { panic!("a table") };
        let ColumnKind::Number { mean, std, .. } = table.columns[0].kind else { panic!("a number") };
        assert_eq!((mean, std), (60.0, 120.0 / 12.0_f64.sqrt()));
        for wrong in ["\"range\":[3,3]", "\"range\":[0]", "\"range\":[0,1],\"mean\":0.5"] {
            assert!(
                read(wrong).unwrap_err().to_string().contains("column `age`: expected `range"),
                "{wrong}"
            );
        }
    }

    #[test]
    fn what_cannot_be_used_is_refused_with_its_cause() {
        let good = schema().to_json();
        for (from, to, want) in [
            ("\"version\":1", "\"version\":2", "is version 2, this program knows 1: use a newer one"),
            ("\"table\"", "\"tabel\"", "table"),
            ("\"std\":1.5", "\"std\":-1.0", "`crp`: expected a finite"),
            ("\"smoker\"", "\"Town\"", "`Town`: there are two"),
            ("\"malignant\"", "\"Benign \"", "`diagnosis`: expected 1 to 10000 `values`, no two alike"),
        ] {
            let text = good.replacen(from, to, 1);
            assert_ne!(text, good);
            let error = Schema::from_json(&text).unwrap_err().to_string();
            assert!(error.contains(want), "{to}: {error}");
        }
        assert!(
            Schema::from_json(&good.replacen('{', "{\"later\":3,", 1)).is_ok(),
            "unknown keys are ignored"
        );
    }
}
