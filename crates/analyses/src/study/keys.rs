//! Parses the keys of one analysis into several structs, and names the key in every error.

use schemars::{JsonSchema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::{AnalysisError, settings::quoted_list};

/// The keys of one analysis that are not parsed yet, without `kind`.
#[derive(Debug, Clone)]
pub(crate) struct Keys {
    remaining: Map<String, Value>,
    /// The keys that earlier calls accepted, for the message about an unknown one.
    known: Vec<String>,
}

impl Keys {
    pub(crate) fn new(keys: Map<String, Value>) -> Self {
        Self { remaining: keys, known: Vec::new() }
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.remaining.contains_key(key)
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Value> {
        self.remaining.remove(key)
    }

    /// Sets a key that follows from another, such as the outcome of a formula.
    pub(crate) fn insert(&mut self, key: &str, value: impl Into<Value>) {
        self.remaining.insert(key.to_owned(), value.into());
    }

    /// Parses and removes the keys that are fields of `T`.
    pub(crate) fn take<T: DeserializeOwned + JsonSchema>(&mut self) -> Result<T, AnalysisError> {
        parse(&self.remove_fields(T::json_schema))
    }

    /// Parses the remaining keys, and fails if one is not a field of `T`.
    pub(crate) fn finish<T: DeserializeOwned + JsonSchema>(mut self) -> Result<T, AnalysisError> {
        let fields = self.remove_fields(T::json_schema);
        if let Some(unknown) = self.remaining.keys().next() {
            self.known.sort_by_key(|known| strsim::damerau_levenshtein(known, unknown));
            let problem = format!("unknown field `{unknown}`, expected one of {}", quoted_list(&self.known));
            return Err(AnalysisError::setting("", problem));
        }
        parse(&fields)
    }

    fn remove_fields(&mut self, schema: fn(&mut SchemaGenerator) -> schemars::Schema) -> Map<String, Value> {
        let schema = schema(&mut SchemaGenerator::default());
        let names = || schema.get("properties").and_then(Value::as_object).into_iter().flat_map(Map::keys);
        self.known.extend(names().cloned());
        names().filter_map(|name| self.remaining.remove_entry(name)).collect()
    }
}

fn parse<T: DeserializeOwned>(keys: &Map<String, Value>) -> Result<T, AnalysisError> {
    T::deserialize(keys).map_err(|error| {
        let problem = error.to_string();
        // serde does not name the key of an invalid value. It is the one that gives the same error alone.
        let fails_alone = |&(key, value): &(&String, &Value)| {
            let alone = Map::from_iter([(key.clone(), value.clone())]);
            T::deserialize(&alone).is_err_and(|other| other.to_string() == problem)
        };
        // Allowed text match: serde reports the kind of error only as text.
        match keys.iter().find(fails_alone).filter(|_| !problem.starts_with("missing field")) {
            Some((key, _)) => AnalysisError::setting("", format!("`{key}`: {problem}")),
            None => AnalysisError::setting("", problem),
        }
    })
}
