//! The schema of a run's data: the order, types and scaling of its columns.
//!
//! A run has one schema, which is stored with its model. Every site and every later input file therefore
//! produces the same model inputs, regardless of column order, spelling or CSV dialect. Users write the
//! schema as `[data.schema]` in the run file, or generate it with `starling schema`. Records, messages and
//! model files store it as JSON.

mod column_merge;
mod conflict;
pub mod continuation;
mod exact_sums;
pub mod expression_inputs;
mod images;
pub mod masked;
pub mod merge;
pub mod negotiation;
pub mod normalise;
pub mod profiles;
pub mod public_scale;
pub mod remark;
mod requirements;
mod site;
mod site_differences;
pub mod spellings;
mod table_description;
mod text;
pub mod variables;

pub use conflict::{SchemaConflict, SchemaConflicts};
pub use exact_sums::Moments;
pub use expression_inputs::InputReport;
pub use images::{ImageDescription, ImageFit, ImageSchema, ImageSize};
pub use negotiation::{NegotiatedSchema, negotiate_table_schema};
pub use normalise::{
    binary_code, find_name, is_same_name, is_zero_and_one, normalise_name, normalise_value, parse_bool,
};
pub use public_scale::template;
pub use remark::{ColumnFinding, ColumnRemark, ColumnReport};
pub use site::{SiteDescription, negotiate_schema};
pub use site_differences::SITE_DIFFERENCE;
use spellings::Spellings;
pub use table_description::{ColumnSummary, MIN_REPORTED_ROWS, ReportedColumn, TableDescription};
pub use text::{ALPHABET_MAX, TextDescription, TextSchema, negotiate_text_schema, to_nfc};
pub use variables::{DeclaredVariable, DeclaredVariables};

pub(crate) use public_scale::looks_measured;

use images::negotiate_image_schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The schema version that this build writes, and the newest that it reads.
pub const VERSION: u32 = 1;
/// Maximum number of columns in a table.
pub const COLUMNS_MAX: usize = 10_000;
/// Maximum number of values in a categorical column, and of classes in a label.
pub const VALUES_MAX: usize = 10_000;
/// The categorical value that stands for all values which a schema does not list.
pub const POOLED_VALUE: &str = "(rare values)";

/// The error returned for an invalid schema or site description.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SchemaError {
    /// The text cannot be parsed as a supported schema.
    #[error("{0}")]
    Text(String),
    /// The schema was written by a newer release.
    #[error("the data schema is version {0}, but this release supports {VERSION}: use a newer release")]
    Version(u32),
    /// The schema is inconsistent or has unknown keys.
    #[error("data schema: {0}")]
    Content(String),
    /// A site's image format is invalid.
    #[error("{0}")]
    Images(String),
    /// The number of pixel sums does not match the number of channels.
    #[error("expected one sum for each channel")]
    Sums,
    /// The table has too many columns or categorical values.
    #[error("expected at most {COLUMNS_MAX} columns and values")]
    Size,
    /// The alphabet has too many characters.
    #[error("expected at most {ALPHABET_MAX} characters")]
    Characters,
}

/// Schema of a run's data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "VersionedSchema")]
#[schemars(!try_from)]
pub struct Schema {
    /// Version of the schema format, currently 1. It increases with changes that older releases must not
    /// ignore.
    version: u32,
    /// Description of the data.
    #[serde(flatten)]
    content: SchemaContent,
    /// How predictions spell no and yes, by column, as in `{ relapse = ["False", "True"] }`. Default: `no` and `yes`.
    #[serde(default, skip_serializing_if = "Spellings::is_empty")]
    spellings: Spellings,
    /// The columns that are categories only because one analysis of the run needs codes. The others read them as numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    also_numeric: Vec<String>,
}

/// Description of a table, image or text dataset, selected by `kind`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum SchemaContent {
    /// Tabular data.
    Table(TableSchema),
    /// Images with one label each.
    Images(ImageSchema),
    /// Text for next-character prediction.
    Text(TextSchema),
}

/// The label and feature columns of a table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TableSchema {
    /// The column to predict.
    pub label: Column,
    /// The feature columns, in the order of the model's inputs.
    pub columns: Vec<Column>,
}

/// Returns the label of a table that has none, as in an analysis. No site reads this column.
pub fn placeholder_label() -> ReportedColumn {
    let told = ColumnSummary::YesNo { values: Vec::new(), moments: Moments::default() };
    ReportedColumn { name: "(no label)".to_owned(), told }
}

/// A named column of a table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Column {
    /// Column name. Matching ignores differences in case, spacing and punctuation.
    pub name: String,
    /// Type of the column's values.
    #[serde(flatten)]
    pub kind: ColumnKind,
}

/// The type of a column, which determines how its values are encoded as model inputs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ColumnKind {
    /// A numeric column. The input is (x − `mean`) / `std`, or 0 for a missing value.
    Number {
        /// Mean over all sites.
        mean: f64,
        /// Standard deviation over all sites. A value of 0 is treated as 1.
        std: f64,
        /// Unit of measurement, if a site reported one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unit: Option<String>,
    },
    /// A boolean column. The input is 1 for yes, 0 for no and 0.5 for a missing value. As a label, no is
    /// class 0 and yes is class 1.
    YesNo {},
    /// A categorical column, one-hot encoded. A missing value gives all zeros. So does an unknown
    /// value, unless `values` includes `(rare values)`, which then stands for it. As a label, the first value is class 0.
    Category {
        /// The possible values, in encoding order.
        values: Vec<String>,
    },
}

/// Scaling of a regression target. Models are trained on (x − `mean`) / `std`.
#[derive(Debug, Clone, PartialEq)]
pub struct TargetScale {
    /// Mean over all sites.
    pub mean: f64,
    /// Standard deviation over all sites; above 0.
    pub std: f64,
    /// Unit of measurement, if a site reported one.
    pub unit: Option<String>,
}

impl ColumnKind {
    /// Returns the number of model inputs that encode this column.
    pub fn inputs(&self) -> usize {
        match self {
            Self::Number { .. } | Self::YesNo {} => 1,
            Self::Category { values } => values.len(),
        }
    }
}

impl TableSchema {
    /// Returns the length of the model's input vector.
    pub fn dimension(&self) -> usize {
        self.columns.iter().map(|column| column.kind.inputs()).sum()
    }

    /// Returns the scaling of the regression target, or `None` for classification.
    pub fn quantity(&self) -> Option<TargetScale> {
        let ColumnKind::Number { mean, std, unit } = &self.label.kind else { return None };
        let std = if *std > 0.0 { *std } else { 1.0 };
        Some(TargetScale { mean: *mean, std, unit: unit.clone() })
    }

    /// Returns the class names, or an empty vector for regression.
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
            if !names.insert(name.trim()) {
                return wrong("the name occurs twice");
            }
            match kind {
                ColumnKind::Number { mean, std, .. }
                    if !(mean.is_finite() && (0.0..f64::MAX).contains(std)) =>
                {
                    return wrong("expected a finite `mean` and a `std` of at least 0");
                }
                ColumnKind::Category { values }
                    if !are_distinct(values) || !(1..=VALUES_MAX).contains(&values.len()) =>
                {
                    return wrong(&format!("expected 1 to {VALUES_MAX} `values`, all distinct"));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn are_distinct(values: &[String]) -> bool {
    values.iter().map(|value| value.trim()).collect::<BTreeSet<_>>().len() == values.len()
}

/// Returns the mean and the standard deviation of the uniform distribution on a range.
pub(crate) fn uniform_scale([low, high]: [f64; 2]) -> (f64, f64) {
    (f64::midpoint(low, high), (high - low) / 12.0_f64.sqrt())
}

impl From<ImageSchema> for Schema {
    fn from(images: ImageSchema) -> Self {
        Self::from_content(SchemaContent::Images(images))
    }
}

impl From<TableSchema> for Schema {
    fn from(table: TableSchema) -> Self {
        Self::from_content(SchemaContent::Table(table))
    }
}

impl From<TextSchema> for Schema {
    fn from(text: TextSchema) -> Self {
        Self::from_content(SchemaContent::Text(text))
    }
}

impl Schema {
    fn from_content(content: SchemaContent) -> Self {
        Self { version: VERSION, content, spellings: Spellings::default(), also_numeric: Vec::new() }
    }

    /// Returns the categorical columns that some analyses of the run read as numbers.
    pub fn also_numeric(&self) -> &[String] {
        &self.also_numeric
    }

    /// Returns the table, image or text schema.
    pub fn content(&self) -> &SchemaContent {
        &self.content
    }

    /// Returns the class names, or an empty vector for regression and text.
    pub fn classes(&self) -> Vec<String> {
        match &self.content {
            SchemaContent::Table(table) => table.classes(),
            SchemaContent::Images(images) => images.classes.clone(),
            SchemaContent::Text(_) => Vec::new(),
        }
    }

    /// Returns the scaling of the regression target, or `None` for classification.
    pub fn quantity(&self) -> Option<TargetScale> {
        match &self.content {
            SchemaContent::Table(table) => table.quantity(),
            SchemaContent::Images(_) | SchemaContent::Text(_) => None,
        }
    }

    /// Serialises the schema to the JSON stored in records and model files.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("names and finite numbers only")
    }

    /// Returns the name of the prediction target, such as a table's label column. The name is empty for
    /// images.
    pub fn predicts(&self) -> &str {
        match &self.content {
            SchemaContent::Table(table) => &table.label.name,
            SchemaContent::Images(_) => "",
            SchemaContent::Text(_) => "next character",
        }
    }

    /// Returns the number of feature columns, or 0 for images and text.
    pub fn columns(&self) -> usize {
        match &self.content {
            SchemaContent::Table(table) => table.columns.len(),
            SchemaContent::Images(_) | SchemaContent::Text(_) => 0,
        }
    }

    /// Returns the length of the model's input vector, or the vocabulary size for text.
    pub fn inputs(&self) -> usize {
        match &self.content {
            SchemaContent::Table(table) => table.dimension(),
            SchemaContent::Images(images) => images.channels * images.height * images.width,
            SchemaContent::Text(text) => text.vocabulary(),
        }
    }

    /// Parses the output of [`Self::to_json`].
    ///
    /// # Errors
    /// Fails if the schema is invalid or was written by a newer release.
    pub fn from_json(text: &str) -> Result<Self, SchemaError> {
        serde_json::from_str(text).map_err(|error| SchemaError::Text(error.to_string()))
    }

    /// Formats the schema as the `[data.schema]` section of a run file.
    pub fn to_run_file(&self) -> String {
        #[derive(Serialize)]
        struct Data<'a> {
            schema: &'a Schema,
        }
        #[derive(Serialize)]
        struct File<'a> {
            data: Data<'a>,
        }
        if let SchemaContent::Text(text) = &self.content {
            return text.to_run_file(self.version);
        }
        toml::to_string(&File { data: Data { schema: self } }).expect("names and finite numbers only")
    }
}

/// A partly parsed schema, used to check the version before the content.
#[derive(Deserialize)]
struct VersionedSchema {
    version: u32,
    #[serde(default)]
    spellings: Spellings,
    #[serde(default)]
    also_numeric: Vec<String>,
    #[serde(flatten)]
    content: serde_json::Map<String, serde_json::Value>,
}

impl TryFrom<VersionedSchema> for Schema {
    type Error = SchemaError;

    fn try_from(read: VersionedSchema) -> Result<Self, SchemaError> {
        let version = read.version;
        if version > VERSION {
            return Err(SchemaError::Version(version));
        }
        let mut written = read.content;
        let columns = written.get_mut("columns").and_then(serde_json::Value::as_array_mut);
        columns.into_iter().flatten().try_for_each(scale_by_range)?;
        written.get_mut("label").map_or(Ok(()), scale_by_range)?;
        let mut content: SchemaContent = serde_json::from_value(written.into())
            .map_err(|error| SchemaError::Content(crate::nearest::explain(&error.to_string())))?;
        if let SchemaContent::Text(text) = &mut content {
            // Texts never contain carriage returns, but an editor may have added them to the run file as line
            // endings.
            text.alphabet.retain(|character| character != '\r');
        }
        let checked = match &content {
            SchemaContent::Table(table) => table.check(),
            SchemaContent::Images(images) => images.check(),
            SchemaContent::Text(text) => text.check(),
        };
        checked.map_err(SchemaError::Content)?;
        Ok(Self { version, content, spellings: read.spellings, also_numeric: read.also_numeric })
    }
}

/// Replaces a numeric column's `range` with the mean and standard deviation of the uniform distribution on
/// that range. This gives a scale without looking at the data.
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
    let (mean, std) = uniform_scale([low, high]);
    column.insert("mean".to_owned(), mean.into());
    column.insert("std".to_owned(), std.into());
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
        let SchemaContent::Table(table) = schema.content() else { panic!("a table") };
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
        let SchemaContent::Table(table) = read("\"range\":[0,120]").unwrap().content else {
            panic!("a table")
        };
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
            (
                "\"version\":1",
                "\"version\":2",
                "is version 2, but this release supports 1: use a newer release",
            ),
            ("\"table\"", "\"tabel\"", "table"),
            ("\"std\":1.5", "\"std\":-1.0", "`crp`: expected a finite"),
            ("\"smoker\"", "\"town\"", "`town`: the name occurs twice"),
            ("\"malignant\"", "\"benign \"", "`diagnosis`: expected 1 to 10000 `values`, all distinct"),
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
