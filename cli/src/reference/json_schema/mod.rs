//! `starling json-schema`: prints the JSON Schema of a run file or a configuration file.
//!
//! `schemars` derives the schemas from the types that parse the files. The copies in `docs/reference/schemas` are the
//! source of the reference pages.

#[cfg(test)]
mod tests;

use crate::{
    daemons::{coordinator::CoordinatorSettings, relay::RelaySettings},
    terminal::output,
};
use causes::CommandError;
use serde_json::Value;
use spec::{
    all_keys::AllKeys,
    json_schema::{configuration_schema, run_file_schema},
};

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
    type Server<Process> = AllKeys<::coordinator::Config, Process>;
    match kind {
        FileKind::Run => run_file_schema::<::peer::MemberList>(),
        FileKind::Coordinator => {
            configuration_schema::<Server<CoordinatorSettings>>("coordinator configuration", &[])
        }
        FileKind::Worker => configuration_schema::<::site::Config>("worker configuration", &[]),
        FileKind::Peer => configuration_schema::<::peer::Config>("peer configuration", &[]),
        // A relay has no dashboard.
        FileKind::Relay => configuration_schema::<Server<RelaySettings>>("relay configuration", &["page"]),
    }
}
