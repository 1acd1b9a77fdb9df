//! Reads tables as saved by spreadsheets in any locale, pandas, R, databases and instruments.
//!
//! Reading has five steps:
//!
//! 1. `discovery` finds the files of a source.
//! 2. `formats` recognises each file's format and converts the file to text.
//! 3. `parsing` detects the separator and header, and parses the cells. `computed` then applies variable
//!    mappings, derived variables and filters.
//! 4. `typing` infers each column's type.
//! 5. `loading` converts the cells to the inputs that the run's schema specifies. For a federated analysis,
//!    `analysis` reads the columns on their original scale instead.
//!
//! `diagnostics` reports problems to the data owner.
//!
//! The format is detected from the content, never from the extension. An ambiguous file is rejected with the
//! configuration key that would resolve it.
//!
//! `loading::numeric` loads `kind = "csv"` sources. It shares the record parser in `parsing::chunks`, but
//! detects and infers nothing.

mod access;
mod analysis;
mod computed;
pub mod diagnostics;
pub(crate) mod discovery;
mod error;
mod formats;
pub(crate) mod left_out;
pub mod loading;
mod options;
mod parsing;
mod request;
mod typing;

pub use analysis::columns::{AnalysisTables, TableColumns};
pub use analysis::row_selection::{SelectedData, uses_built_in_site};
pub use analysis::survey_cells::SurveyCells;
pub use computed::{CohortRows, hidden_variables_warning, with_cohort};
pub use diagnostics::declarations::with_declarations;
pub use diagnostics::header_check::header_problems;
pub use diagnostics::owner_comparison::compare_with_run;
pub use diagnostics::problems::{
    TableProblem, check_declared_variables, declared_schema, with_declared_types,
};
pub use diagnostics::repeated_identifiers::{
    IdentifierColumn, doubtful_columns, find_identifiers, split_people_warning, unclustered_people_warning,
    unexplained_repeats, unnamed_person,
};
pub use discovery::listing::{has_several_sites, skipped_files};
pub use discovery::recognition::holds_json_records;
pub use error::TableReadError;
pub use left_out::{LeftOutRows, RowIdentities};
pub use loading::load::TableDescriptions;
pub use loading::numeric::csv_header_digest;
pub use loading::predictions::{InferenceTable, PredictionCell, RawTable};
pub use parsing::cell::{escape_formula, unescape_formula};
pub use parsing::parsed_table::ParsedTable;
pub use spec::PredictionTarget;
pub use typing::dates::{DateOrder, UNIT as DATE_UNIT};
pub use typing::inference::TypedTable;

pub(crate) use access::check_names;
pub(crate) use discovery::listing::{
    ENDINGS, SplitTables, fallback_files, files, has_table_extension, is_parquet, is_partitioned_table,
    is_text_table, may_skip_tables, stem,
};
pub(crate) use discovery::partitioned::partition_of;
pub(crate) use discovery::recognition::{FileHead, read_head};
pub(crate) use formats::content::{TableFormat, measure_converted};
pub(crate) use formats::decoding::decode;
pub(crate) use formats::numpy::has_test_arrays;
#[cfg(feature = "connectors")]
pub(crate) use formats::workbook::with_decimal_point;
pub(crate) use loading::load::{RowSelection, SourceTables};
pub(crate) use loading::numeric::{NumericCsv, csv_header};
pub(crate) use loading::provenance::load_unseen;
pub(crate) use loading::splits::load_splits;
pub(crate) use loading::tolerant::{file_labels, load as load_tolerant, positional_schema};
pub(crate) use typing::profile::ProfiledColumn;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::{
    DataSpec,
    schema::{ColumnSummary, TableDescription, normalise_name, normalise_value},
};
use std::{collections::BTreeMap, path::PathBuf};

/// Options that control how a table is read. Anything not set is detected from the file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, remote = "Self")]
#[schemars(!remote)]
pub struct TableOptions {
    /// The column to predict. Default: the column with a conventional name (`diagnosis`, `label`, …), or else
    /// the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// A column that identifies each row's natural client. It is not used as an input.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Columns that no run may use as inputs. They can be the label only if `label` names them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leave_out: Vec<String>,
    /// The only columns that runs may use, apart from the one that `label` names. Default: all usable columns.
    #[serde(default, rename = "use", skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    /// Sets the types of columns, as in `{ zip = "category" }`: `category`, `number`, `date` or `text`. A `text`
    /// column is not an input. The run's schema takes precedence. Default: inferred from the cells.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, ColumnType>,
    /// Maps column names in the run's schema to this table's names, as in `{ crp = "CRP (mg/l)" }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub columns: BTreeMap<String, String>,
    /// Maps class names in the run's schema to this table's names, as in `{ malignant = "bösartig" }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub classes: BTreeMap<String, String>,
    /// Whether the first line names the columns. Default: detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<bool>,
    /// The text encoding, such as `windows-1250`. Default: detected among UTF-8, UTF-16 and Windows-1252.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// The cell separator: a comma, semicolon, tab, vertical bar or space. Default: detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub separator: Option<char>,
    /// The decimal mark, `.` or `,`. Default: detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decimal: Option<char>,
    /// How to read dates such as 03/04/2024: `day-first` or `month-first`. It applies to date columns listed
    /// in `use` or `types`. Default: detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dates: Option<DateOrder>,
    /// Extra cell values to treat as missing, in addition to the usual ones such as `NA`. A number such as
    /// `"-999"` also matches `-999.0`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
    /// Cell values that are classes or categories although they usually mark a missing value, such as `NA` for North
    /// America.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_missing: Vec<String>,
    /// Whether an integer label column holds `classes` or a `number` for regression. Default: inferred from
    /// its values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicts: Option<PredictionTarget>,
    /// The name of the sheet to read from a workbook, or of the file to read from a ZIP archive. Default: the
    /// first visible sheet that holds a table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sheet: Option<String>,
    /// The owner's mappings to the variables of a study.
    #[serde(skip)]
    #[schemars(!skip, flatten, with = "options::OtherKeys", description = "")]
    pub mappings: options::TableMappings,
    /// The query and its connection, if the table comes from a database.
    #[serde(skip)]
    pub database: crate::database::DatabaseKeys,
    /// What the run or the model for which the table is read adds.
    #[serde(skip)]
    pub run: options::RunOptions,
}

/// The type of a column, as the data owner sets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", try_from = "String")]
#[non_exhaustive]
#[schemars(!try_from)]
pub enum ColumnType {
    /// Names or codes, even if they look like numbers.
    Category,
    /// Quantities, even if they have leading zeros or an unknown unit.
    Number,
    /// Dates, which become days since 1970.
    Date,
    /// Free text, which is not an input.
    Text,
    /// The identifier of each row's person. Configuration files set it with the key `person`.
    #[schemars(skip)]
    Person,
}

impl TryFrom<String> for ColumnType {
    type Error = String;

    /// Parses the name of a type. The error prefers to suggest a name that `name` abbreviates, because `cat` is closer to
    /// `date` than to `category` by edit distance.
    fn try_from(name: String) -> Result<Self, String> {
        let types = [
            ("category", Self::Category),
            ("number", Self::Number),
            ("date", Self::Date),
            ("text", Self::Text),
        ];
        if let Some((_, kind)) = types.iter().find(|(known, _)| *known == name) {
            return Ok(*kind);
        }
        let names = types.map(|(known, _)| known);
        let given = name.to_lowercase();
        let completion = names.into_iter().find(|known| !given.is_empty() && known.starts_with(&given));
        let near = completion.or_else(|| spec::nearest::nearest(&given, names));
        let suggestion = near.map_or_else(String::new, |near| format!(" (did you mean `{near}`?)"));
        Err(format!("unknown column type `{name}`, expected one of `{}`{suggestion}", names.join("`, `")))
    }
}

impl ColumnType {
    /// Formats the setting that gives a column this type, for messages.
    fn setting(self, column: &str) -> String {
        let is_bare =
            !column.is_empty() && column.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
        let key = if is_bare { column.to_owned() } else { serde_json::json!(column).to_string() };
        format!("`types = {{ {key} = {} }}`", serde_json::json!(self))
    }
}

impl TableOptions {
    /// Whether a cell is a missing value, by convention or because `missing_values` lists it.
    fn is_missing(&self, cell: &str) -> bool {
        parsing::cell::is_missing(cell) || self.is_listed_in_gaps(cell)
    }

    fn is_listed_in_gaps(&self, cell: &str) -> bool {
        self.gaps.iter().any(|marker| marker == cell)
    }

    /// The entries of `missing_values` that are numbers, with either decimal mark.
    fn missing_numbers(&self) -> Vec<(f64, &str)> {
        let number = |marker: &str| b".,".iter().find_map(|mark| parsing::rows::plain_number(marker, *mark));
        self.gaps.iter().filter_map(|marker| Some((number(marker)?.0, marker.as_str()))).collect()
    }

    /// Returns the local column that `columns` maps a schema name to, if any.
    fn alias_target(&self, name: &str) -> Option<&str> {
        let alias = spec::schema::find_name(self.columns.keys().map(String::as_str), name)?;
        self.columns.values().nth(alias).map(String::as_str)
    }

    /// This table's name for a column of a run's schema.
    fn local_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.alias_target(name).unwrap_or(name)
    }

    /// Whether `exclude` names a column of this table or its list, in any spelling.
    fn leaves_out(&self, name: &str) -> bool {
        self.leave_out.iter().any(|excluded| {
            normalise_name(excluded) == normalise_name(name)
                || formats::converted::is_element_of(name, excluded)
        })
    }

    /// Whether `use` is unset, or names a column of this table or its list.
    fn uses(&self, name: &str) -> bool {
        let names_it = |used: &String| {
            normalise_name(used) == normalise_name(name) || formats::converted::is_element_of(name, used)
        };
        // A preset lists every column of a wide table, and normalising all pairs of names would be slow.
        self.only.is_empty() || self.only.iter().any(|used| used == name) || self.only.iter().any(names_it)
    }

    /// Replaces local class names in a description with their configured schema names.
    fn with_schema_classes(&self, mut description: TableDescription) -> TableDescription {
        if let ColumnSummary::Category { values } = &mut description.label.told {
            for value in values {
                if let Some((class, _)) =
                    self.classes.iter().find(|(_, own)| normalise_value(own) == normalise_value(value))
                {
                    value.clone_from(class);
                }
            }
        }
        description
    }
}

/// The location of a table and the options for reading it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "RawTableSource")]
#[schemars(!try_from)]
pub struct TableSource {
    /// The table file, or a folder with one table per natural client or per split.
    #[schemars(extend("format" = "path"))]
    pub path: PathBuf,
    /// The test table. Default: a tenth of the rows of `path` is held out from training.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub test: Option<PathBuf>,
    /// The options for reading the table.
    #[serde(flatten)]
    pub keys: TableOptions,
}

impl TableSource {
    /// Returns the source with the run's `predicts` applied, which overrides the local setting.
    pub(crate) fn for_run(&self, run: &DataSpec) -> Self {
        let keys = TableOptions { predicts: run.predicts.or(self.keys.predicts), ..self.keys.clone() };
        Self { keys, ..self.clone() }
    }
}

/// The serialised form of `TableSource`. Flattening `TableOptions` directly would accept unknown keys.
#[derive(Deserialize)]
struct RawTableSource {
    path: Option<PathBuf>,
    test: Option<PathBuf>,
    #[serde(flatten)]
    keys: serde_json::Map<String, serde_json::Value>,
}

impl TryFrom<RawTableSource> for TableSource {
    type Error = serde_json::Error;

    fn try_from(written: RawTableSource) -> Result<Self, Self::Error> {
        let RawTableSource { path, test, keys } = written;
        let options = <TableOptions as Deserialize>::deserialize(&keys)?;
        let paths = options.database.resolve_paths(path, test, &|key| keys.contains_key(key));
        let (path, test) = paths.map_err(serde::de::Error::custom)?;
        Ok(Self { path, test, keys: options })
    }
}
