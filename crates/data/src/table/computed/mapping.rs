//! The `variables` key, with which a site maps its columns to the variables of a study.

use crate::table::parsing::rows::plain_number;
use expressions::Value;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::schema::normalise_value;
use std::collections::BTreeMap;

pub(crate) type VariableMappings = BTreeMap<String, VariableMapping>;

/// How one variable is computed from this site's columns.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct VariableMapping {
    /// A column, or an expression such as `bili_umol / 17.1`. Default: the column with the variable's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) from: Option<String>,
    /// The local codes of each value, as in `{ alive = [1], dead = [2, 3] }`. Any other code is an error. Default: no
    /// recoding.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) values: BTreeMap<String, Vec<LocalCode>>,
    /// Codes that mean a missing value in the columns that `from` reads, before any conversion.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) missing: Vec<LocalCode>,
    /// The unit of the result, which is compared with that of the run and of other sites. Default: none, or that of a
    /// column which is only renamed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unit: Option<String>,
}

/// The options of one table in a folder.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SiteOptions {
    /// Mappings for this table. They take precedence over those for all tables.
    pub(super) variables: VariableMappings,
}

/// The content of a cell.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a number or a string")]
pub(super) enum LocalCode {
    /// A number, in any notation.
    Number(serde_json::Number),
    /// Text. An empty string stands for an empty cell.
    Text(String),
}

/// Reads a configured text as the reader would read such a cell.
fn as_cell(text: &str) -> Value<'_> {
    plain_number(text, b'.').map_or(Value::Text(text), |(number, _)| Value::Code(number, text))
}

impl LocalCode {
    fn as_cell(&self) -> Value<'_> {
        match self {
            Self::Number(number) => number.as_f64().map_or(Value::Null, Value::Number),
            Self::Text(text) => as_cell(text),
        }
    }

    fn matches(&self, cell: Value<'_>, is_exact: bool) -> bool {
        let cell = if let Value::Text(text) = cell { as_cell(text) } else { cell };
        match (self.as_cell(), cell.text()) {
            (Value::Text(code), Some(text)) => {
                code == text
                    || !is_exact && !code.is_empty() && normalise_value(code) == normalise_value(text)
            }
            // Quoted codes such as "250.1" and "250.10" differ, unless the mapping lists only one.
            (Value::Code(_, code), Some(text)) if is_exact => code == text,
            (code, _) => code.number() == cell.number(),
        }
    }
}

impl VariableMapping {
    pub(super) fn is_missing(&self, cell: Value<'_>) -> bool {
        self.missing.iter().any(|code| code.matches(cell, false)) && self.listing(cell, true).next().is_none()
    }

    /// Returns the value that lists a cell. Case is ignored unless that is ambiguous.
    pub(super) fn recode(&self, cell: Value<'_>) -> Option<Value<'_>> {
        let only_similar = || {
            let mut similar = self.listing(cell, false);
            similar.next().filter(|_| similar.next().is_none())
        };
        self.listing(cell, true).next().or_else(only_similar).map(as_cell)
    }

    fn listing<'a>(&'a self, cell: Value<'_>, is_exact: bool) -> impl Iterator<Item = &'a str> {
        let lists = move |codes: &[LocalCode]| codes.iter().any(|code| code.matches(cell, is_exact));
        self.values.iter().filter(move |(_, codes)| lists(codes)).map(|(value, _)| value.as_str())
    }

    /// Returns a code that has two meanings.
    pub(super) fn ambiguous_code(&self) -> Option<&LocalCode> {
        let meanings = |code: &LocalCode| self.listing(code.as_cell(), true).count();
        let twice = self.values.values().flatten().find(|code| meanings(code) > 1);
        twice.or_else(|| self.missing.iter().find(|code| meanings(code) > 0))
    }
}

/// Returns whether the mapping of a variable lists a code such as `"250.10"`, whose spelling matters.
pub(in crate::table) fn lists_spellings(keys: &crate::table::TableOptions, name: &str) -> bool {
    let added = &keys.mappings;
    let mappings = added
        .sites
        .values()
        .map(|site| &site.variables)
        .chain([&added.variables])
        .filter_map(|all| all.get(name));
    let mut codes = mappings.flat_map(|mapping| mapping.values.values().flatten());
    codes.any(
        |code| matches!(code, LocalCode::Text(text) if crate::table::parsing::exact_text::is_respelled(text)),
    )
}
