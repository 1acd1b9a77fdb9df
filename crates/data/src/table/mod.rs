//! Tables as people save them: by spreadsheets of any country, pandas, R, databases and instruments.
//!
//! `text`, `book` and `parquet` make text of a file, `layout` finds the table in it, `rows` reads the cells, `columns` judges what
//! each column holds, and `fit` gives a model the inputs that the run's schema wants. Content decides, never a file's
//! ending; where it is ambiguous, the file is refused with the key that decides.

mod access;
mod book;
mod cell;
mod columns;
mod dates;
mod encode;
mod fit;
mod header;
mod label;
mod layout;
mod listing;
mod load;
mod origin;
mod packed;
mod parquet;
mod parts;
mod records;
mod refusal;
mod repeats;
mod rows;
mod score;
mod sheet;
mod tabs;
mod text;
mod tolerant;

pub use cell::{guard, unguard};
pub use columns::Judged;
pub use dates::DateOrder;
pub use load::Described;
pub use refusal::Refusal;
pub use score::{NewRows, Scored};
pub use sheet::Sheet;
pub use spec::Predicts;

pub(crate) use access::check_names;
pub(crate) use listing::{ENDINGS, SplitTables, files, is_parquet, stem};
pub(crate) use load::{Rows, Tables};
pub(crate) use tabs::is_table;
pub(crate) use text::decode;
pub(crate) use tolerant::{file_labels, load as load_tolerant, positional_schema};

use serde::{Deserialize, Serialize};
use spec::{
    DataSpec,
    schema::{ColumnFacts, Description, fold, fold_name},
};
use std::{collections::BTreeMap, path::PathBuf};

/// Decisions of a table's owner; all else is read off the table.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableKeys {
    /// The column to predict; default: the one that is called like one (`diagnosis`, `label`, …), or the last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// A column that names the natural client of each row; it is no input.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Columns that no run may use: not as inputs, and as the label only if `label` names them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leave_out: Vec<String>,
    /// The only columns that are inputs.
    #[serde(default, rename = "use", skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    /// Names in the run's schema for columns of this table: `{ crp = "CRP (mg/l)" }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub columns: BTreeMap<String, String>,
    /// Names in the run's schema for classes of this table: `{ malignant = "bösartig" }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub classes: BTreeMap<String, String>,
    /// Whether the first line names the columns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<bool>,
    /// The text's encoding, e.g. `windows-1250`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// Separator of the cells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub separator: Option<char>,
    /// The decimal mark, `.` or `,`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decimal: Option<char>,
    /// Order in dates such as 03/04/2024, of a column that `use` names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dates: Option<DateOrder>,
    /// Cells that count as empty, beside the usual ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
    /// Whether whole numbers in the column to predict are classes or a quantity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicts: Option<Predicts>,
    /// The sheet of a workbook; default: the first that holds a table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sheet: Option<String>,
}

impl TableKeys {
    /// The column of this table that `columns` assigns to a name in a run's schema.
    fn alias_target(&self, name: &str) -> Option<&str> {
        let alias = self.columns.iter().find(|(alias, _)| fold_name(alias) == fold_name(name));
        alias.map(|(_, local)| local.as_str())
    }

    /// This table's name for a column of a run's schema.
    fn local_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.alias_target(name).unwrap_or(name)
    }

    /// Whether `leave_out` names a column of this table, in any spelling.
    fn leaves_out(&self, name: &str) -> bool {
        self.leave_out.iter().any(|excluded| fold_name(excluded) == fold_name(name))
    }

    /// Tells columns and classes by the names that the owner has given them for runs.
    fn translated(&self, mut told: Description) -> Description {
        for column in told.columns.iter_mut().chain([&mut told.label]) {
            let known = self.columns.iter().find(|(_, own)| fold_name(own) == fold_name(&column.name));
            if let Some((name, _)) = known {
                column.name.clone_from(name);
            }
        }
        if let ColumnFacts::Category { values } = &mut told.label.told {
            for value in values {
                if let Some((class, _)) = self.classes.iter().find(|(_, own)| fold(own) == fold(value)) {
                    value.clone_from(class);
                }
            }
        }
        told
    }
}

/// Place of a table, and its owner's decisions about it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Written")]
pub struct TableSource {
    /// The file, or a folder with a table for each natural client or with those of each split.
    pub path: PathBuf,
    /// The table that is held out; default: every tenth row of `path`, which training then leaves out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test: Option<PathBuf>,
    /// The owner's decisions.
    #[serde(flatten)]
    pub keys: TableKeys,
}

impl TableSource {
    /// The source as a run reads it, whose word on the column to predict holds at every site.
    pub(crate) fn read_for(&self, run: &DataSpec) -> Self {
        let keys = TableKeys { predicts: run.predicts.or(self.keys.predicts), ..self.keys.clone() };
        Self { keys, ..self.clone() }
    }
}

/// The table of a configuration; a flattened structure would let unknown keys pass.
#[derive(Deserialize)]
struct Written {
    path: PathBuf,
    test: Option<PathBuf>,
    #[serde(flatten)]
    keys: serde_json::Map<String, serde_json::Value>,
}

impl TryFrom<Written> for TableSource {
    type Error = serde_json::Error;

    fn try_from(written: Written) -> Result<Self, Self::Error> {
        let Written { path, test, keys } = written;
        Ok(Self { path, test, keys: serde_json::from_value(keys.into())? })
    }
}
