//! `starling convert`, and the choice of a model file's format by its extension in every export.

use crate::{
    inputs::{scoring::warn_if_untrained, weights::read_model_bytes},
    terminal::output,
};
use analyses::Report;
use causes::CommandError;
use owner_console::report_file::ReportFile;
use prediction::{onnx, table_model::TableModel};
use serde_json::json;
use std::path::{Path, PathBuf};

/// Converts the file of a model for tables to ONNX.
///
/// The model may be a linear model, a network, a regression or trees. The graph includes the preprocessing. It has one
/// input for each column, and the outputs `prediction` and `p(CLASS)`. `run export`, `worker export` and `peer export`
/// write the same file if --to ends in .onnx.
///
/// JSON fields: file.
#[derive(Debug, clap::Args)]
pub(crate) struct ConvertArgs {
    /// Model file from `run export`, `worker export` or `simulate`
    model: PathBuf,
    /// Output file, which must end in .onnx
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling convert`.
pub(crate) fn main(args: &ConvertArgs) -> Result<(), CommandError> {
    let (model, to) = (args.model.display(), args.to.display());
    if !is_onnx(&args.to) {
        return Err(CommandError::usage(format!(
            "{to}: a model is converted only to ONNX; end the name in .onnx"
        )));
    }
    output::refuse_existing(&args.to, args.force)?;
    let bytes = read_model_bytes(&args.model)?;
    write_model(&args.to, args.force, &[&bytes])?;
    warn_if_untrained(&bytes);
    output::line(if args.json {
        json!({ "file": args.to }).to_string()
    } else {
        format!("{to}: ONNX model of {model}")
    })
}

/// Returns whether a file's extension asks for ONNX.
pub(crate) fn is_onnx(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("onnx"))
}

/// Writes the model file that consists of `parts`, or its conversion if `to` ends in `.onnx`.
pub(crate) fn write_model(to: &Path, replace: bool, parts: &[&[u8]]) -> Result<(), CommandError> {
    if !is_onnx(to) {
        return output::write_file(to, replace, parts);
    }
    let converted = TableModel::parse(&parts.concat()).and_then(|model| onnx::encode(&model));
    let converted = converted
        .map_err(|problem| CommandError::data(format!("cannot convert the model to ONNX: {problem}")))?;
    output::write_file(to, replace, &[&converted])
}

/// Writes one part of a report.
pub(crate) fn write_report(
    file: ReportFile<'_>,
    report: &Report,
    to: &Path,
    replace: bool,
) -> Result<(), CommandError> {
    write_model(to, replace, &[file.render(report)?.as_bytes()])?;
    if file == ReportFile::Model {
        output::warn_on_extension_mismatch(to, "JSON", &["safetensors", "ubj", "pt", "pkl", "csv", "svg"]);
    }
    Ok(())
}
