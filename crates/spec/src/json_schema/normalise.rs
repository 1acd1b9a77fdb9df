//! Adapts derived schemas to TOML and to editors.
//!
//! In the result, nothing is nullable and every table rejects unknown keys. A table with a `kind` documents its shared
//! keys under `properties`, and has one entry in `oneOf` for each kind or group of kinds.

use super::ALIAS_DESCRIPTION;
use schemars::{Schema, transform::transform_subschemas};
use serde_json::{Map, Value, json};

type Definitions = Map<String, Value>;

/// Returns the finished schema, with the definitions that it refers to.
pub(super) fn normalise(mut root: Value, derived: &Definitions) -> Value {
    let mut normaliser = Normaliser { derived, used: Definitions::new() };
    normaliser.visit(&mut root);
    root["definitions"] = normaliser.used.into();
    root
}

/// Adds the keywords and properties of `other` that `schema` lacks, and requires the keys that either requires.
pub(super) fn merge(schema: &mut Value, other: &Value) {
    for (keyword, value) in other.as_object().into_iter().flatten() {
        match (&mut schema[keyword], value) {
            (absent @ Value::Null, _) => *absent = value.clone(),
            (Value::Array(keys), Value::Array(more)) if keyword == "required" => keys.extend_from_slice(more),
            (Value::Object(keys), Value::Object(more)) if keyword == "properties" => {
                for (key, property) in more {
                    keys.entry(key).or_insert_with(|| property.clone());
                }
            }
            _ => {}
        }
    }
}

pub(super) fn remove(object: &mut Value, key: &str) -> Option<Value> {
    object.as_object_mut()?.remove(key)
}

/// Returns the names of a table's keys.
pub(super) fn key_names(table: &Value) -> Vec<String> {
    table["properties"].as_object().into_iter().flat_map(Map::keys).cloned().collect()
}

struct Normaliser<'a> {
    derived: &'a Definitions,
    used: Definitions,
}

impl Normaliser<'_> {
    fn visit(&mut self, schema: &mut Value) {
        if !schema.is_object() {
            return;
        }
        remove_null(schema);
        if schema.get("properties").is_some() {
            self.close_table(schema);
        }
        tidy_annotations(schema);
        // This is how draft 7 describes a tuple.
        if let Some(items) = remove(schema, "prefixItems") {
            schema["items"] = items;
        }
        if let Ok(schema) = <&mut Schema>::try_from(&mut *schema) {
            let mut visit_child = |child: &mut Schema| {
                if let Some(child) = child.pointer_mut("") {
                    self.visit(child);
                }
            };
            transform_subschemas(&mut visit_child, schema);
        }
        if let Some(name) = referenced_name(schema).filter(|name| !self.used.contains_key(name)) {
            // The placeholder ends the recursion of a type that contains itself.
            self.used.insert(name.clone(), Value::Null);
            let mut definition = self.derived[&name].clone();
            self.visit(&mut definition);
            self.used.insert(name, definition);
        }
    }

    /// Makes a table reject unknown keys. `additionalProperties` sees only the `properties` next to it, so each kind
    /// must also list the shared keys.
    fn close_table(&self, table: &mut Value) {
        if let Some(name) = referenced_name(table) {
            remove(table, "$ref");
            merge(table, &self.derived[&name]);
        }
        remove(table, "unevaluatedProperties");
        for key in key_names(table) {
            let mut property = table["properties"][&key].clone();
            if let Some(Value::String(alias)) = remove(&mut property, "x-alias") {
                property["description"] = json!(format!("{ALIAS_DESCRIPTION} `{key}`."));
                table["properties"][alias] = property;
            }
        }
        let Some(Value::Array(mut kinds)) = remove(table, "oneOf").or_else(|| remove(table, "anyOf")) else {
            merge(table, &json!({ "additionalProperties": false }));
            return;
        };
        let shared: Value = key_names(table).into_iter().map(|key| (key, true)).collect();
        for kind in &mut kinds {
            merge(kind, &json!({ "properties": shared }));
        }
        remove(table, "additionalProperties");
        table["oneOf"] = kinds.into();
    }
}

pub(super) fn referenced_name(schema: &Value) -> Option<String> {
    Some(schema["$ref"].as_str()?.rsplit('/').next()?.to_owned())
}

/// TOML has no null, so an optional key is either absent or has a value.
fn remove_null(schema: &mut Value) {
    if let Some([only, null]) = schema["type"].as_array().map(Vec::as_slice)
        && null == "null"
    {
        schema["type"] = only.clone();
    }
    if let Some([only, null]) = schema["anyOf"].as_array().cloned().as_deref()
        && null["type"] == "null"
    {
        remove(schema, "anyOf");
        merge(schema, only);
    }
}

fn tidy_annotations(schema: &mut Value) {
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text =
            text.split("\n\n").map(|paragraph| paragraph.replace('\n', " ")).collect::<Vec<_>>().join("\n\n");
    }
    match remove(schema, "default") {
        None | Some(Value::Null) => {}
        // The keys of a table have their own defaults.
        Some(Value::Object(table)) if !table.contains_key("kind") => {}
        // Widening an `f32` turns 0.1 into 0.10000000149.
        Some(number) if schema["format"] == "float" => {
            let shortest = number.as_f64().and_then(|wide| (wide as f32).to_string().parse::<f64>().ok());
            schema["default"] = json!(shortest);
        }
        Some(value) => schema["default"] = value,
    }
    // Formats such as `uint32` are not standard, and some validators warn about them.
    if schema["type"] == "integer" || schema["type"] == "number" {
        remove(schema, "format");
    }
}
