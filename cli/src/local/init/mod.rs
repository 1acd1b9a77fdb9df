//! `starling init`: writes a run file, a federation or a site configuration.

mod declarations;
mod federation;
mod inspect;
mod peer_run;
mod pretrained;
mod private_run;
mod questions;
mod run;
mod site;
mod texts;

use crate::{
    inputs::{read_options::ReadOptionArgs, site_file::entry},
    terminal::{
        output,
        shell::{flag, path_argument},
    },
};
use causes::CommandError;
use data::notes::{format_notes, summary_line};
use inspect::Inspection;
pub(crate) use run::generated_run;
use serde_json::json;
use spec::names::RunId;
use std::path::{Path, PathBuf};

/// Writes a run file, a federation with invitations, or a site configuration.
#[derive(Debug, clap::Args)]
pub(crate) struct InitArgs {
    #[command(subcommand)]
    what: InitCommand,
}

#[derive(Debug, clap::Subcommand)]
enum InitCommand {
    Run(run::InitRunArgs),
    Federation(federation::InitFederationArgs),
    Site(site::InitSiteArgs),
}

/// The arguments of the subcommands that read data.
#[derive(Debug, clap::Args)]
struct SharedArgs {
    /// Table, image folder, text file or any other data set that `starling data` reads
    data: PathBuf,
    /// Column of a table to predict [default: one with a name such as `label`, or else the last one]
    #[arg(long, aliases = ["label", "outcome"], value_name = "COLUMN")]
    target: Option<String>,
    /// Name of the data set, which must be the same in the run file and at every site [default: the name of the file,
    /// or for a run file the name in the invitation that you signed in with]
    #[arg(long, value_name = "NAME")]
    dataset: Option<RunId>,
    /// Hugging Face model that classifies the images, or a table's texts [default: facebook/dinov2-small, or
    /// sentence-transformers/all-MiniLM-L6-v2]
    #[arg(long, value_name = "NAME")]
    base: Option<String>,
    #[command(flatten)]
    reading: ReadOptionArgs,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// A file to write, and what to tell the user about it.
struct Draft {
    text: String,
    /// Whether the text has a secret.
    is_secret: bool,
    notes: Vec<String>,
    /// The next steps, each as a description and a command.
    next: Vec<(&'static str, String)>,
}

/// Runs `starling init`.
pub(crate) fn main(args: &InitArgs) -> Result<(), CommandError> {
    match &args.what {
        InitCommand::Run(args) => run::main(args),
        InitCommand::Federation(args) => federation::main(args),
        InitCommand::Site(args) => site::main(args),
    }
}

impl SharedArgs {
    /// Fails before the data are read if `out` may not be written.
    fn check_output(&self, out: &Path) -> Result<(), CommandError> {
        if out.canonicalize().is_ok_and(|out| self.data.canonicalize().is_ok_and(|data| data == out)) {
            return Err(CommandError::usage(format!(
                "--out {} is the data file; choose another name",
                out.display()
            )));
        }
        output::refuse_existing(out, self.force)
    }

    /// Writes the file, and prints what was found and what to do next.
    fn finish(&self, out: &Path, data: &Inspection, draft: &Draft) -> Result<(), CommandError> {
        if draft.is_secret {
            output::write_secret(out, &draft.text)?;
        } else {
            output::write_file(out, self.force, &[draft.text.as_bytes()])?;
        }
        let notes = [causes::Note::render_all(&data.notes).as_slice(), &draft.notes].concat();
        if self.json {
            return output::line(json!({
                "file": out.to_string_lossy(), "dataset": data.name, "task": data.task(), "target": data.target,
                "identifiers": data.identifiers, "summary": summary_line(&data.summary), "notes": notes,
                "next": draft.next.iter().map(|(_, command)| command).collect::<Vec<_>>(),
            }));
        }
        let read = format_notes(&[data.summary.as_slice(), &data.notes].concat());
        let mut lines = vec![format!("{}: {read}", data.name)];
        lines.extend(draft.notes.iter().map(|note| spec::escape_control_characters(note)));
        let task = if data.is_target_open { String::new() } else { format!(" ({})", data.task()) };
        lines.push(format!("wrote {}{task}", out.display()));
        lines.extend(draft.next.iter().map(|(purpose, command)| format!("\n{purpose}:\n  {command}")));
        output::line(lines.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_survives_as_toml() {
        for text in [r"C:\new\table.csv", r"C:\O'Neil\u0041", "a \"b\"\n[policy]", "'''\u{1b}"] {
            let table: toml::Table = entry("path", text).parse().unwrap();
            assert_eq!(table, toml::Table::from_iter([("path".to_owned(), text.into())]));
        }
    }
}
