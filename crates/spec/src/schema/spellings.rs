//! How the data spell yes and no, so that predictions can be compared with the original column.

use super::{ColumnKind, ColumnSummary, Schema, SchemaContent, TableDescription, is_same_name, parse_bool};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key in the JSON of a schema or a model.
const KEY: &str = "spellings";

/// The words for no and yes of each yes/no column that can be predicted, such as `["False", "True"]`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Spellings(BTreeMap<String, [String; 2]>);

/// Spellings affect no model input, so schemas that differ only in them are interchangeable.
impl PartialEq for Spellings {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Spellings {
    /// Collects the spellings of the first table that reports both words of a column.
    pub fn from_tables<'a>(schema: &Schema, tables: impl Iterator<Item = &'a TableDescription>) -> Self {
        let tables: Vec<_> = tables.collect();
        let SchemaContent::Table(table) = schema.content() else { return Self::default() };
        let is_analysis = table.label.name == super::placeholder_label().name;
        let outcomes = if is_analysis { &table.columns[..] } else { std::slice::from_ref(&table.label) };
        let words = |summary: &ColumnSummary| {
            let word =
                |truth| summary.values().iter().find(|value| parse_bool(value) == Some(truth)).cloned();
            Some([word(false)?, word(true)?])
        };
        let spelled =
            outcomes.iter().filter(|column| column.kind == ColumnKind::YesNo {}).filter_map(|column| {
                let reports = tables.iter().flat_map(|table| table.columns.iter().chain([&table.label]));
                let found = reports
                    .filter(|report| is_same_name(&report.name, &column.name))
                    .find_map(|report| words(&report.told))?;
                (found != ["no", "yes"]).then(|| (column.name.clone(), found))
            });
        Self(spelled.collect())
    }

    /// Reads the spellings in the JSON of a model or of its schema.
    pub fn from_model(json: &str) -> Self {
        let stored = analyses::cohort::stored_entry(json, KEY);
        stored.and_then(|entry| serde_json::from_value(entry).ok()).unwrap_or_default()
    }

    /// Returns the classes of a column as the data spell them.
    pub fn apply(&self, column: &str, classes: Vec<String>) -> Vec<String> {
        let is_valid =
            |words: &&[String; 2]| words.each_ref().map(|word| parse_bool(word)) == [Some(false), Some(true)];
        self.0
            .get(column)
            .filter(is_valid)
            .filter(|_| classes == ["no", "yes"])
            .map_or(classes, |words| words.to_vec())
    }

    pub(crate) fn store_in(&self, json: &mut String) {
        if !self.is_empty() {
            *json = analyses::cohort::with_entry(json, KEY, &serde_json::json!(self));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Schema {
    /// Returns the schema with these spellings.
    #[must_use]
    pub fn with_spellings(self, spellings: Spellings) -> Self {
        Self { spellings, ..self }
    }

    /// Returns the schema as older releases write it, whose digests must stay the same.
    #[must_use]
    pub fn without_spellings(self) -> Self {
        self.with_spellings(Spellings::default())
    }

    /// Returns how the data spell yes and no.
    pub fn spellings(&self) -> &Spellings {
        &self.spellings
    }
}
