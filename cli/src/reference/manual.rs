//! `starling completions` and `starling man`: generate shell completions and manual pages from the clap
//! definitions.

use crate::terminal::output;
use causes::{CommandError, FailureCode};
use clap::Command;
use clap_complete::Shell;
use std::path::PathBuf;

/// Prints a shell completion script.
#[derive(Debug, clap::Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for
    shell: Shell,
}

/// Writes a manual page for each command.
///
/// View the main page with `man -l DIR/starling.1`.
#[derive(Debug, clap::Args)]
pub(crate) struct ManArgs {
    /// Output folder, created if it does not exist
    dir: PathBuf,
}

/// Prints the completion script for `program`.
pub(crate) fn complete(args: &CompletionsArgs, mut program: Command) -> Result<(), CommandError> {
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut program, "starling", &mut text);
    output::line(String::from_utf8_lossy(&text).trim_end())
}

/// Writes the manual pages for `program`.
pub(crate) fn write_pages(args: &ManArgs, program: Command) -> Result<(), CommandError> {
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(program, &args.dir))
        .map_err(|error| CommandError::new(FailureCode::Create, format!("{}: {error}", args.dir.display())))
}
