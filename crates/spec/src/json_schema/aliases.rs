//! Adds the standard names of keys and kinds to a finished schema.
//!
//! The standard name gets the documentation and names the released one in `x-alias`. The released name stays valid.

use super::{ALIAS_DESCRIPTION, normalise::referenced_name};
use crate::aliases::{Alias, Aliases};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Adds each alias to the tables that have its released name.
pub(super) fn add_aliases(root: &mut Value, aliases: Aliases) {
    for alias in aliases.all() {
        let mut tables = BTreeSet::new();
        find_tables(root, "", &alias.section().collect::<Vec<_>>(), &mut tables);
        for pointer in tables {
            let table = root.pointer_mut(&pointer).expect("a table that was just found");
            if alias.is_kind() { add_kind(table, alias) } else { add_key(table, alias) }
        }
    }
}

/// Collects the JSON pointer of every schema that describes the table at `path` below `pointer`.
fn find_tables(root: &Value, pointer: &str, path: &[&str], found: &mut BTreeSet<String>) {
    let Some(schema) = root.pointer(pointer).filter(|schema| schema.is_object()) else { return };
    if let Some(name) = referenced_name(schema) {
        find_tables(root, &format!("/definitions/{name}"), path, found);
    }
    for keyword in ["oneOf", "anyOf"] {
        for index in 0..schema[keyword].as_array().map_or(0, Vec::len) {
            find_tables(root, &format!("{pointer}/{keyword}/{index}"), path, found);
        }
    }
    match path {
        [] => found.extend([pointer.to_owned()]),
        ["*", rest @ ..] => find_tables(root, &format!("{pointer}/additionalProperties"), rest, found),
        [key, rest @ ..] => find_tables(root, &format!("{pointer}/properties/{key}"), rest, found),
    }
}

fn add_key(table: &mut Value, alias: &Alias) {
    let (released, standard) = (alias.released(), alias.standard());
    let Some(mut property) = table["properties"].get(released).cloned() else { return };
    // A kind lists the shared keys of its table as `true`. A table that two paths lead to already has the alias.
    if property.is_object() && table["properties"].get(standard).is_none() {
        property["x-alias"] = json!(released);
        table["properties"][released]["description"] = json!(format!("{ALIAS_DESCRIPTION} `{standard}`."));
        table["dependencies"][standard] = json!({ "not": { "required": [released] } });
        table["properties"][standard] = property;
    } else if property.is_boolean() {
        table["properties"][standard] = property;
    }
}

/// Repeats a kind under its standard name. The entry with the released name gets `x-alias-of`.
fn add_kind(table: &mut Value, alias: &Alias) {
    let (released, standard) = (alias.released(), alias.standard());
    let Some(kinds) = table.get_mut("oneOf").and_then(Value::as_array_mut) else { return };
    let Some(index) = kinds.iter().position(|kind| kind["properties"]["kind"]["const"] == released) else {
        return;
    };
    let mut kind = kinds[index].clone();
    kind["properties"]["kind"]["const"] = json!(standard);
    kind["x-alias"] = json!(released);
    kinds[index]["x-alias-of"] = json!(standard);
    kinds.insert(index, kind);
}
