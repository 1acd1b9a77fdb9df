//! `starling json-schema`: prints the JSON Schema of a run file or a configuration file.
//!
//! `schemars` derives the schemas from the types that parse the files. The copies in `docs/reference/schemas` are the
//! source of the reference pages.

mod aliases;
mod kinds;
mod normalise;
mod run_file;

use crate::{
    daemons::{coordinator::CoordinatorSettings, relay::RelaySettings},
    terminal::{exit::CommandError, output},
};
use normalise::{merge, normalise, referenced_name, remove};
use schemars::{JsonSchema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Value, json};
use spec::aliases::{CONFIGURATION, RUN_FILE};

/// Prints the JSON Schema of a run file or a configuration file, for editors.
///
/// Save the schema, and start the TOML file with the line `#:schema ./run.json`. An editor with a TOML language
/// server then completes keys, shows their documentation and marks unknown keys.
#[derive(Debug, clap::Args)]
pub(crate) struct JsonSchemaArgs {
    /// Kind of file
    kind: FileKind,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum FileKind {
    Run,
    Coordinator,
    Worker,
    Peer,
    Relay,
}

/// Runs `starling json-schema`.
pub(crate) fn main(args: &JsonSchemaArgs) -> Result<(), CommandError> {
    output::line(format!("{:#}", generate(args.kind)))
}

fn generate(kind: FileKind) -> Value {
    // TOML language servers do not support later drafts.
    let generator = &mut SchemaSettings::draft07().into_generator();
    let (title, mut root) = match kind {
        FileKind::Run => ("run file", run_file::schema(generator)),
        FileKind::Coordinator => ("coordinator configuration", server::<CoordinatorSettings>(generator)),
        FileKind::Worker => {
            ("worker configuration", extended::<::worker::Config, ::worker::config::AddedKeys>(generator))
        }
        FileKind::Peer => {
            ("peer configuration", extended::<::worker::peer::Config, ::worker::peer::AddedKeys>(generator))
        }
        FileKind::Relay => {
            let mut root = server::<RelaySettings>(generator);
            // A relay has no dashboard.
            remove(&mut root["properties"], "page");
            ("relay configuration", root)
        }
    };
    // A flag or an environment variable can supply a key that a configuration requires.
    if let Some(required) = remove(&mut root, "required") {
        root["x-required"] = required;
    }
    remove(&mut root, "description");
    root["$schema"] = json!(generator.settings().meta_schema);
    root["title"] = json!(format!("Starling {title}"));
    let mut schema = normalise(root, &generator.take_definitions(false));
    aliases::add_aliases(&mut schema, if matches!(kind, FileKind::Run) { RUN_FILE } else { CONFIGURATION });
    schema
}

/// Returns the schema of a file that holds the keys of `Process` and those of the coordinator's service.
fn server<Process: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    let mut root = inline::<Process>(generator);
    merge(&mut root, &extended::<::coordinator::Config, ::coordinator::AddedKeys>(generator));
    root
}

/// Returns the schema of a released type with the keys that were added since.
fn extended<Released: JsonSchema, Added: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    let mut root = inline::<Released>(generator);
    insert_added_keys::<Added>(&mut root, generator);
    root
}

/// Moves each field of `Added`, whose name is a dotted path, into its section if `root` has that section.
fn insert_added_keys<Added: JsonSchema>(root: &mut Value, generator: &mut SchemaGenerator) {
    let added = inline::<Added>(generator);
    let definitions = generator.definitions_mut();
    for (path, schema) in added["properties"].as_object().into_iter().flatten() {
        let Some((sections, key)) = path.rsplit_once('.') else {
            root["properties"][path] = schema.clone();
            continue;
        };
        let name = sections.split('.').try_fold(String::new(), |parent, section| {
            let section = &definitions.get(&parent).unwrap_or(root)["properties"][section];
            referenced_name(section).or_else(|| referenced_name(&section["anyOf"][0]))
        });
        if let Some(name) = name {
            definitions[&name]["properties"][key] = schema.clone();
        }
    }
}

/// Returns the schema of `T` itself, instead of a reference to it.
fn inline<T: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    T::json_schema(generator).to_value()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::config::ConfigLayers;
    use spec::added_keys::ExtendedConfig;

    #[derive(Debug, Default, PartialEq, serde::Deserialize, JsonSchema)]
    #[serde(default)]
    struct Added {
        retries: u32,
        #[serde(rename = "policy.max_runs")]
        max_runs: u32,
    }

    #[test]
    fn every_alias_is_in_a_schema() {
        let configurations = [FileKind::Worker, FileKind::Coordinator].map(|kind| generate(kind).to_string());
        for (aliases, schemas) in
            [(RUN_FILE, generate(FileKind::Run).to_string()), (CONFIGURATION, configurations.concat())]
        {
            for alias in aliases.all() {
                assert!(schemas.contains(&format!("\"x-alias\":\"{}\"", alias.released())), "{alias:?}");
            }
        }
    }

    #[test]
    fn one_field_adds_a_configuration_key_to_the_parser_and_the_schema() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |policy: &str| {
            std::fs::write(&file, format!("name = 'a'\n[policy]\nmax_runs = 2\n{policy}")).unwrap();
            ConfigLayers::read(file.path())?
                .flag("retries", Some(3))
                .extract::<ExtendedConfig<::worker::Config, Added>>()
        };
        let settings = read("min_records = 7").unwrap();
        assert_eq!(*settings.added_keys(), Added { retries: 3, max_runs: 2 });
        assert_eq!(settings.effective_policy().min_records, 7);
        let error = read("min_record = 7").unwrap_err().to_string();
        assert!(error.contains("`policy.min_record`: unknown key; did you mean `min_records`?"), "{error}");

        let generator = &mut SchemaGenerator::default();
        assert_eq!(
            extended::<::worker::Config, Added>(generator)["properties"]["retries"]["type"],
            "integer"
        );
        assert_eq!(generator.definitions()["SitePolicy"]["properties"]["max_runs"]["type"], "integer");
    }
}
