//! Commands for fine-tuned pretrained models, which `starling-pretrained` carries out.

mod export;
mod generate;
mod import;
mod preview;

pub(crate) use export::{AdapterArgs, ConversionArgs, Format, adapter};
pub(crate) use generate::{AnswerArgs, GenerateArgs, generate};
pub(crate) use preview::{PreviewArgs, preview};

use crate::{inputs::read_options::ReadOptionArgs, terminal::output};
use causes::{CommandError, FailureCode};
use engine::cuda::DeviceSelection;
use serde_json::Value;
use site::pretrained::PretrainedConfig;
use spec::pretrained::{
    BaseModelSources, FineTunedNetwork,
    protocol::{Action, ComputePrecision, FAILURE_FILE, Request},
};
use std::{path::PathBuf, process::Command};
use training::objective::{find_pretrained_binary, request_command};

/// Flags of the commands that load a base model.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct BaseModelArgs {
    /// Folder with the base of a pretrained model [default: the Hugging Face cache or hub]
    #[arg(long, value_name = "DIR")]
    base: Option<PathBuf>,
    /// A site's `[pretrained]` section, which then decides where the base may come from.
    #[arg(skip)]
    site: Option<PretrainedConfig>,
}

impl BaseModelArgs {
    /// Looks for base models only where a site's configuration allows.
    pub(crate) fn for_site(config: Option<&PretrainedConfig>) -> Self {
        Self { base: None, site: Some(config.cloned().unwrap_or_default()) }
    }

    fn command(&self, action: Action, threads: usize) -> Result<Command, CommandError> {
        let sources = self
            .site
            .as_ref()
            .map_or_else(|| BaseModelSources::unrestricted(self.base.clone()), PretrainedConfig::sources);
        let request = Request {
            action,
            sources,
            device: DeviceSelection::Auto.to_string(),
            threads,
            precision: ComputePrecision::F32,
        };
        let words =
            request_command(&request).map_err(|error| CommandError::new(FailureCode::NotFound, error))?;
        let mut command = Command::new(&words.command[0]);
        command.args(&words.command[1..]);
        Ok(command)
    }

    /// Replaces this process with `starling-pretrained`, whose output and exit code become the command's.
    pub(crate) fn hand_over(&self, action: Action, threads: usize) -> Result<(), CommandError> {
        Err(cannot_start(&platform::process::replace_with(&mut self.command(action, threads)?)))
    }

    /// Rejects the flags for a model that has no base.
    pub(crate) fn refuse(&self) -> Result<(), CommandError> {
        let text = "--base applies only to a model with `kind = \"pretrained\"`; leave the flag out";
        if self.base.is_some() { Err(CommandError::usage(text)) } else { Ok(()) }
    }

    /// Rejects the flags in a command that uses them only to import an adapter.
    pub(crate) fn refuse_without_weights(&self) -> Result<(), CommandError> {
        let text = "--base applies only to the adapter that --weights gives; leave the flag out";
        if self.base.is_some() { Err(CommandError::usage(text)) } else { Ok(()) }
    }

    fn run(&self, action: Action) -> Result<(), CommandError> {
        Self::wait_for(&mut self.command(action, 0)?)
    }

    /// Waits for `starling-pretrained`. Its notes are shown as they arrive, and its error becomes the command's.
    fn wait_for(command: &mut Command) -> Result<(), CommandError> {
        let scratch = tempfile::tempdir().map_err(CommandError::internal)?;
        let file = scratch.path().join("failure");
        let status = command.env(FAILURE_FILE, &file).status().map_err(|error| cannot_start(&error))?;
        if status.success() {
            return Ok(());
        }
        let known = [
            FailureCode::Usage,
            FailureCode::Data,
            FailureCode::NotFound,
            FailureCode::Unavailable,
            FailureCode::Create,
        ];
        let code = known.into_iter().find(|code| status.code() == Some(*code as i32));
        let text = std::fs::read_to_string(file)
            .unwrap_or_else(|_| format!("`starling-pretrained` ended with {status}"));
        Err(CommandError::new(code.unwrap_or(FailureCode::Failed), text.trim()))
    }
}

/// Checks the syntax of a run's own chat template, if `starling-pretrained` is installed.
pub(crate) fn check_template(run: &spec::RunSpec) -> Result<(), CommandError> {
    let Some(template) = FineTunedNetwork::from_spec(run).and_then(|model| model.pretrained.chat_template)
    else {
        return Ok(());
    };
    let Ok(binary) = find_pretrained_binary() else {
        output::note(
            "note: `model.chat_template` was not checked, because `starling-pretrained` is not installed",
        );
        return Ok(());
    };
    BaseModelArgs::wait_for(Command::new(binary).arg("--check-template").arg(template))
}

fn cannot_start(error: &std::io::Error) -> CommandError {
    CommandError::new(FailureCode::Failed, format!("`starling-pretrained` cannot be started: {error}"))
}

/// Returns the `--read` options in the form of a request.
pub(crate) fn read_options(reading: &ReadOptionArgs) -> Result<Value, CommandError> {
    serde_json::to_value(reading.keys()?).map_err(CommandError::internal)
}
