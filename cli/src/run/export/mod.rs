//! `starling run export`: writes a run's result, its last model or a weight average as a safetensors or ONNX file.
//!
//! Each chunk and each whole vector is verified before the file is created, and an interrupted transfer
//! resumes where it stopped. The coordinator supplies the tensor names, so no engine is needed.

use crate::{
    client::{
        OperatorConnection,
        model_stream::{damaged, open},
    },
    describe::best_json,
    models::convert::write_model,
    table,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use proto::{
    chunk::ChunkAssembler,
    digest::Digest,
    limits,
    model_file::{self, ModelValues},
    v1::{self, ExportHeader, VectorRef, export_message::Body},
};
use serde_json::json;
use std::{path::Path, time::Duration};

/// Delay before retrying an interrupted transfer.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of consecutive attempts without progress.
pub(super) const TRIES: u32 = 10;

/// A description of an exported model.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ExportedModel {
    run: String,
    pub(crate) round: Option<u64>,
    digest: Digest,
    parameters: usize,
    /// The name of the weight average, or `None` for the model itself.
    average: Option<String>,
    /// The round's metric, if the best model was exported.
    pub(crate) best: Option<v1::BestRound>,
    /// Personal tensors that still have their initial values.
    untrained: Vec<String>,
}

impl ExportedModel {
    /// Returns the description for `--json`.
    pub(crate) fn json(&self, file: &Path) -> serde_json::Value {
        json!({
            "run": self.run, "round": self.round, "digest": self.digest, "parameters": self.parameters,
            "average": self.average, "best": self.best.as_ref().map(best_json), "file": file,
            "untrained": self.untrained,
        })
    }

    /// Returns a one-line description.
    pub(crate) fn text(&self, file: &Path) -> String {
        let after = self.round.map_or("initial model".to_owned(), |round| format!("after round {round}"));
        let average = self.average.as_ref().map(|name| format!("{name} average, "));
        let best = |best: &v1::BestRound| {
            if self.untrained.is_empty() {
                format!("the best of the run ({}), ", table::best(best.round, &best.metric, best.value))
            } else {
                "the shared part of the best round, ".to_owned()
            }
        };
        let what = average.or_else(|| self.best.as_ref().map(best)).unwrap_or_default();
        format!(
            "{}: {what}{} parameters of {}, {after}, digest {}",
            file.display(),
            self.parameters,
            self.run,
            self.digest
        )
    }
}

/// Selects which of a run's models to export.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExportSelection<'a> {
    /// The run's ID or name.
    pub(crate) run: &'a str,
    /// The name of a weight average to export instead of the model.
    pub(crate) average: Option<&'a str>,
    /// Whether to export the best round's model, and to fail if there is none.
    pub(crate) best: bool,
    /// Whether to export the last round's model instead of the run's result.
    pub(crate) last: bool,
    /// Whether to download the report of an analysis instead of a model.
    pub(crate) report: bool,
}

/// Downloads, verifies and writes the selected model. `notes` goes into the file's metadata.
pub(crate) async fn export(
    operator: &mut OperatorConnection,
    wanted: ExportSelection<'_>,
    to: &Path,
    replace: bool,
    notes: &[(&str, String)],
) -> Result<ExportedModel, CommandError> {
    let mut tries = 0;
    let whole = loop {
        match fetch_all_vectors(operator, wanted).await {
            // A newer model was committed between the downloads of two vectors, so start again.
            Err(failure) if failure.code == FailureCode::NotFound && tries < TRIES => tries += 1,
            whole => break whole?,
        }
    };
    let ModelVectors { header, weights, buffers, constants } = &whole;
    let (exported, _) = describe(header, weights.len())?;
    let values = ModelValues { weights, buffers, constants };
    let parts = model_file::encode(header, exported.digest, values, notes).map_err(damaged)?;
    write_model(to, replace, &parts.each_ref().map(|part| &part[..]))?;
    if let Some(warning) = model_file::untrained_warning(&header.untrained) {
        output::note(format!("warning: {warning}"));
    }
    Ok(exported)
}

/// All vectors of a model file.
struct ModelVectors {
    header: ExportHeader,
    weights: Vec<f32>,
    buffers: Vec<f32>,
    constants: Vec<f32>,
}

async fn fetch_all_vectors(
    operator: &mut OperatorConnection,
    wanted: ExportSelection<'_>,
) -> Result<ModelVectors, CommandError> {
    let (header, weights) = fetch(operator, wanted, None).await?;
    let mut other = async |vector: &Option<VectorRef>| match vector {
        Some(vector) => fetch(operator, wanted, Some(vector)).await.map(|(_, values)| values),
        None => Ok(Vec::new()),
    };
    let buffers = other(&header.buffers).await?;
    let constants = other(&header.constants).await?;
    Ok(ModelVectors { header, weights, buffers, constants })
}

/// A partial download: the header and the values received so far.
type PartialDownload = Option<(ExportHeader, ChunkAssembler)>;

/// Downloads and verifies the weights, or the vector `other` that the header names. Returns the header too.
pub(super) async fn fetch(
    operator: &mut OperatorConnection,
    wanted: ExportSelection<'_>,
    other: Option<&VectorRef>,
) -> Result<(ExportHeader, Vec<f32>), CommandError> {
    let mut arriving: PartialDownload = None;
    let mut received = 0;
    let mut fruitless = 0;
    while let Err(failure) = receive(operator, wanted, other, &mut arriving).await {
        let now = arriving.as_ref().map_or(0, |(_, assembler)| assembler.received());
        fruitless = if now > received { 0 } else { fruitless + 1 };
        received = now;
        // Only retry once data has arrived. Before that, the address is probably wrong.
        if failure.code != FailureCode::Unavailable || arriving.is_none() || fruitless == TRIES {
            return Err(failure);
        }
        tokio::time::sleep(PAUSE).await;
    }
    let (header, assembler) = arriving.ok_or_else(|| damaged("the stream was empty"))?;
    Ok((header, assembler.finish().map_err(damaged)?))
}

/// Makes one attempt to download the remaining data.
async fn receive(
    operator: &mut OperatorConnection,
    ExportSelection { run, average, best, last, report }: ExportSelection<'_>,
    other: Option<&VectorRef>,
    arriving: &mut PartialDownload,
) -> Result<(), CommandError> {
    let (digest, offset) = arriving
        .as_ref()
        .map_or((Vec::new(), 0), |(_, assembler)| (assembler.announced().0.to_vec(), assembler.received()));
    let average = average.unwrap_or_default().to_owned();
    let vector = other.map_or_default(|other| other.digest.clone());
    let run_id = run.to_owned();
    let request = v1::ExportRequest { run: run_id, digest, offset, average, vector, best, last, report };
    let mut stream = match operator.client.export_run(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return Err(operator.run_failure(run, &status).await),
    };
    let mut opened = false;
    loop {
        let next = tokio::time::timeout(limits::STALL, stream.message()).await;
        let message = next.map_err(|_| {
            let text = format!("the model download made no progress for {} s", limits::STALL.as_secs());
            CommandError::new(FailureCode::Unavailable, text)
        })?;
        let message = match message {
            Ok(Some(message)) => message,
            Ok(None) => return Ok(()),
            Err(status) => return Err(operator.run_failure(run, &status).await),
        };
        match (message.body, &mut *arriving) {
            (Some(Body::Header(header)), known) if !opened => {
                opened = true;
                let (header, assembler) = match other {
                    None => open(header)?,
                    Some(other) => open_other(header, other)?,
                };
                let same = known.as_ref().is_some_and(|(_, old)| old.announced() == assembler.announced());
                // If a newer model was committed in the meantime, the download restarts from the beginning.
                if !same {
                    *known = Some((header, assembler));
                }
            }
            (Some(Body::Chunk(chunk)), Some((_, assembler))) if opened => {
                assembler.push(&chunk).map_err(damaged)?;
            }
            _ => return Err(damaged("expected one header, then chunks")),
        }
    }
}

/// Validates that the header announces the requested vector, and starts assembling it.
fn open_other(
    header: ExportHeader,
    other: &VectorRef,
) -> Result<(ExportHeader, ChunkAssembler), CommandError> {
    if header.model.as_ref() != Some(other) || other.length > limits::PARAMETERS_MAX {
        return Err(damaged(format!("received another vector instead of `{}`", other.name)));
    }
    let digest = Digest::from_bytes(&other.digest).map_err(damaged)?;
    Ok((header, ChunkAssembler::growing(other.length as usize, digest)))
}

/// Returns the description of an export and the header of its file.
pub(crate) fn describe(
    header: &ExportHeader,
    parameters: usize,
) -> Result<(ExportedModel, Vec<u8>), CommandError> {
    let bytes = header.model.as_ref().map_or_default(|model| model.digest.as_slice());
    let digest = Digest::from_bytes(bytes).map_err(damaged)?;
    let average = Some(header.average.clone()).filter(|name| !name.is_empty());
    let head = model_file::head(header, digest, &[]).map_err(damaged)?;
    let run = header.run.clone();
    let round = header.round;
    let best = header.best.clone();
    Ok((
        ExportedModel { run, round, digest, parameters, average, best, untrained: header.untrained.clone() },
        head,
    ))
}

#[cfg(test)]
mod tests;
