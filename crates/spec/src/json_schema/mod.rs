//! The JSON Schemas of run files and configuration files, which `schemars` derives from the types that parse them.
//!
//! Editors and the reference pages use them, and [`crate::key_faults`] locates errors with them.

mod aliases;
mod kinds;
mod normalise;
mod run_file;

use crate::aliases::{Aliases, CONFIGURATION, RUN_FILE};
use normalise::{normalise, remove};
use schemars::{JsonSchema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Value, json};
use std::{
    any::TypeId,
    collections::BTreeMap,
    sync::{Mutex, OnceLock},
};

/// How the description of a key's second name starts.
pub(crate) const ALIAS_DESCRIPTION: &str = "Another name for";

/// Returns the schema of a run file. `Members` has the keys that only peers read.
pub fn run_file_schema<Members: JsonSchema>() -> Value {
    generate("run file", RUN_FILE, run_file::schema::<Members>)
}

/// Returns the schema of the configuration that `File` parses, without the keys in `refused`.
pub fn configuration_schema<File: JsonSchema>(title: &str, refused: &[&str]) -> Value {
    generate(title, CONFIGURATION, |generator| {
        let mut root = inline::<File>(generator);
        for key in refused {
            remove(&mut root["properties"], key);
        }
        root
    })
}

/// Like [`configuration_schema`], but computed once for each type.
pub fn configuration_keys<File: JsonSchema + 'static>() -> &'static Value {
    static SCHEMAS: Mutex<BTreeMap<TypeId, &Value>> = Mutex::new(BTreeMap::new());
    let mut schemas = SCHEMAS.lock().expect("deriving a schema does not panic");
    let generate = || &*Box::leak(Box::new(configuration_schema::<File>("configuration", &[])));
    schemas.entry(TypeId::of::<File>()).or_insert_with(generate)
}

/// Returns the schema of a run file, with any content for `[[member]]`.
pub(crate) fn run_file_keys() -> &'static Value {
    #[derive(JsonSchema)]
    #[expect(dead_code, reason = "it only describes the file")]
    struct Members {
        member: Option<Vec<Value>>,
    }
    static SCHEMA: OnceLock<Value> = OnceLock::new();
    SCHEMA.get_or_init(run_file_schema::<Members>)
}

fn generate(title: &str, aliases: Aliases, root: impl FnOnce(&mut SchemaGenerator) -> Value) -> Value {
    // TOML language servers do not support later drafts.
    let generator = &mut SchemaSettings::draft07().into_generator();
    let mut root = root(generator);
    // A flag or an environment variable can supply a key that a configuration requires.
    if let Some(required) = remove(&mut root, "required") {
        root["x-required"] = required;
    }
    remove(&mut root, "description");
    root["$schema"] = json!(generator.settings().meta_schema);
    root["title"] = json!(format!("Starling {title}"));
    let mut schema = normalise(root, &generator.take_definitions(false));
    aliases::add_aliases(&mut schema, aliases);
    schema
}

/// Returns the schema of `T` itself, instead of a reference to it.
fn inline<T: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    T::json_schema(generator).to_value()
}
