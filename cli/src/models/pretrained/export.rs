//! `starling adapter`, and the conversions of `run export`: PEFT adapters, merged weights and GGUF.

use super::BaseModelArgs;
use crate::{inputs::weights::read_model_bytes, terminal::output};
use causes::CommandError;
use prediction::network::is_pretrained_file;
use serde_json::json;
use spec::pretrained::protocol::{Action, ExportFormat};
use std::path::{Path, PathBuf};

/// The form in which a fine-tuned model is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// A folder with the adapter alone, for PEFT
    Peft,
    /// A folder with the adapter merged into its base, for transformers
    Merged,
    /// One file with the merged weights of a Llama or Qwen model, for llama.cpp
    Gguf,
}

/// Flags of the commands that convert a fine-tuned model.
#[derive(Debug, clap::Args)]
pub(crate) struct ConversionArgs {
    #[command(flatten)]
    base: BaseModelArgs,
    /// Type of merged weights; the last is only for GGUF [default: f32, or f16 for GGUF]
    #[arg(long, value_name = "TYPE", value_parser = ["f32", "f16", "bf16", "q8_0"])]
    dtype: Option<String>,
}

impl ConversionArgs {
    /// Refuses flags that the output does not use, and an existing output that may not be replaced.
    pub(crate) fn check(
        &self,
        target: Option<(Format, &PathBuf)>,
        replace: bool,
    ) -> Result<(), CommandError> {
        let files = match target {
            None | Some((Format::Peft, _)) if self.dtype.is_some() => {
                return Err(CommandError::usage(
                    "--dtype applies only to merged weights and GGUF; leave the flag out",
                ));
            }
            None => Vec::new(),
            Some((Format::Peft, out)) => {
                vec![out.join("adapter_config.json"), out.join("adapter_model.safetensors")]
            }
            Some((Format::Merged, out)) => vec![out.join("config.json"), out.join("model.safetensors")],
            Some((Format::Gguf, out)) => vec![out.clone()],
        };
        files.iter().try_for_each(|file| output::refuse_existing(file, replace))
    }

    /// Converts the model in `file`.
    pub(crate) fn write(&self, file: &Path, format: Format, out: &Path) -> Result<(), CommandError> {
        if !is_pretrained_file(&read_model_bytes(file)?) {
            return Err(CommandError::usage(
                "this is not a fine-tuned pretrained model; only a run with `kind = \"pretrained\"` has a PEFT adapter",
            ));
        }
        let format = match format {
            Format::Peft => ExportFormat::Peft,
            Format::Merged => ExportFormat::Merged,
            Format::Gguf => ExportFormat::Gguf,
        };
        self.base.run(Action::Export {
            model: file.to_owned(),
            out: out.to_owned(),
            format,
            dtype: self.dtype.clone(),
        })
    }
}

/// Converts the file of a fine-tuned pretrained model into a PEFT adapter, merged weights or GGUF.
///
/// Use it for a model from `simulate`, `worker export` or `peer export`. `run export` does the same in one step, with
/// --peft, --merged or --gguf. Only merged weights and GGUF need the base model.
///
/// JSON fields: folder, or file for GGUF.
#[derive(Debug, clap::Args)]
pub(crate) struct AdapterArgs {
    /// Model file of a run with `kind = "pretrained"`
    model: PathBuf,
    /// Output folder, or the file for GGUF
    #[arg(long, value_name = "PATH")]
    out: PathBuf,
    /// What to write
    #[arg(long, value_enum, default_value_t = Format::Peft)]
    format: Format,
    #[command(flatten)]
    conversion: ConversionArgs,
    /// Overwrites an existing output
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling adapter`.
pub(crate) fn adapter(args: &AdapterArgs) -> Result<(), CommandError> {
    args.conversion.check(Some((args.format, &args.out)), args.force)?;
    args.conversion.write(&args.model, args.format, &args.out)?;
    let (key, what) = match args.format {
        Format::Peft => ("folder", "PEFT adapter"),
        Format::Merged => ("folder", "merged weights"),
        Format::Gguf => ("file", "GGUF model"),
    };
    if args.json {
        return output::line(json!({ key: args.out }));
    }
    output::line(format!("{}: {what} of {}", args.out.display(), args.model.display()))
}
