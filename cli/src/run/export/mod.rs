//! `starling run export`: the newest committed model, or an average of it, as a safetensors file.
//!
//! Every chunk and the whole are verified before the file appears; a broken transfer goes on where it
//! stopped. No engine is needed: the coordinator names the tensors.

mod file;

use crate::{
    client::Operator,
    describe::best_json,
    exit::{Code, Failure},
    output, table,
};
use proto::{
    chunk::Assembler,
    digest::Digest,
    limits,
    v1::{self, ExportHeader, VectorRef, export_message::Body},
};
use serde_json::json;
use std::{path::Path, time::Duration};

/// A transfer that broke is tried again after this.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// Tries one after the other that may move nothing.
pub(super) const TRIES: u32 = 10;

/// Model that was written.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Exported {
    run: String,
    round: Option<u64>,
    digest: Digest,
    parameters: usize,
    /// The average that it is; `None`: the model.
    average: Option<String>,
    /// Value that its round reached, if it is the best one.
    best: Option<v1::BestRound>,
}

impl Exported {
    /// Description for `--json`.
    pub(crate) fn json(&self, file: &Path) -> serde_json::Value {
        json!({
            "run": self.run, "round": self.round, "digest": self.digest, "parameters": self.parameters,
            "average": self.average, "best": self.best.as_ref().map(best_json), "file": file,
        })
    }

    /// Description for people.
    pub(crate) fn text(&self, file: &Path) -> String {
        let after = self.round.map_or("initial model".to_owned(), |round| format!("after round {round}"));
        let average = self.average.as_ref().map(|name| format!("{name} average, "));
        let best = |best: &v1::BestRound| {
            format!("the best of the run ({}), ", table::best(best.round, &best.metric, best.value))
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

/// Model to export.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted<'a> {
    /// The run.
    pub(crate) run: &'a str,
    /// One of its averages instead of the model.
    pub(crate) average: Option<&'a str>,
    /// The model of its best round instead of the newest.
    pub(crate) best: bool,
}

/// Fetches, verifies and writes a run's newest model, or an average of it.
pub(crate) async fn export(
    operator: &mut Operator,
    wanted: Wanted<'_>,
    to: &Path,
    replace: bool,
) -> Result<Exported, Failure> {
    let mut tries = 0;
    let whole = loop {
        match whole(operator, wanted).await {
            // A newer model was committed between two of its vectors.
            Err(failure) if failure.code == Code::NotFound && tries < TRIES => tries += 1,
            whole => break whole?,
        }
    };
    let (exported, head) = describe(&whole.header, whole.weights.len())?;
    let [wide, narrow] = file::constants(&whole.header, &whole.constants).map_err(damaged)?;
    let weights = bytemuck::cast_slice(&whole.weights);
    let buffers = bytemuck::cast_slice(&whole.buffers);
    output::write_file(to, replace, &[&head, wide, weights, buffers, narrow])?;
    Ok(exported)
}

/// Every vector of a model's file.
struct Whole {
    header: ExportHeader,
    weights: Vec<f32>,
    buffers: Vec<f32>,
    constants: Vec<f32>,
}

async fn whole(operator: &mut Operator, wanted: Wanted<'_>) -> Result<Whole, Failure> {
    let (header, weights) = fetch(operator, wanted, None).await?;
    let mut other = async |vector: &Option<VectorRef>| match vector {
        Some(vector) => fetch(operator, wanted, Some(vector)).await.map(|(_, values)| values),
        None => Ok(Vec::new()),
    };
    let buffers = other(&header.buffers).await?;
    let constants = other(&header.constants).await?;
    Ok(Whole { header, weights, buffers, constants })
}

pub(crate) fn damaged(text: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Data, format!("the model arrived damaged: {text}"))
}

/// Header and values that have arrived.
type Arriving = Option<(ExportHeader, Assembler)>;

/// The header and the verified vector: the model, or another one that its header named.
async fn fetch(
    operator: &mut Operator,
    wanted: Wanted<'_>,
    other: Option<&VectorRef>,
) -> Result<(ExportHeader, Vec<f32>), Failure> {
    let mut arriving: Arriving = None;
    let mut received = 0;
    let mut fruitless = 0;
    while let Err(failure) = receive(operator, wanted, other, &mut arriving).await {
        let now = arriving.as_ref().map_or(0, |(_, assembler)| assembler.received());
        fruitless = if now > received { 0 } else { fruitless + 1 };
        received = now;
        // The first byte tells a wrong address from an interruption.
        if failure.code != Code::Unavailable || arriving.is_none() || fruitless == TRIES {
            return Err(failure);
        }
        tokio::time::sleep(PAUSE).await;
    }
    let (header, assembler) = arriving.ok_or_else(|| damaged("the stream was empty"))?;
    Ok((header, assembler.finish().map_err(damaged)?))
}

/// One try: all that is missing.
async fn receive(
    operator: &mut Operator,
    Wanted { run, average, best }: Wanted<'_>,
    other: Option<&VectorRef>,
    arriving: &mut Arriving,
) -> Result<(), Failure> {
    let (digest, offset) = arriving
        .as_ref()
        .map_or((Vec::new(), 0), |(_, assembler)| (assembler.announced().0.to_vec(), assembler.received()));
    let average = average.unwrap_or_default().to_owned();
    let vector = other.map(|other| other.digest.clone()).unwrap_or_default();
    let run_id = run.to_owned();
    let asked = average.clone();
    let request = v1::ExportRequest { run: run_id, digest, offset, average: asked, vector, best };
    let mut stream = match operator.client.export_run(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return Err(operator.run_failure(run, &status).await),
    };
    let mut opened = false;
    loop {
        let next = tokio::time::timeout(limits::STALL, stream.message()).await;
        let message = next.map_err(|_| {
            let text = format!("no byte of the model arrived for {} s", limits::STALL.as_secs());
            Failure::new(Code::Unavailable, text)
        })?;
        let message = match message {
            Ok(Some(message)) => message,
            Ok(None) => return Ok(()),
            Err(status) => return Err(operator.run_failure(run, &status).await),
        };
        match (message.body, &mut *arriving) {
            (Some(Body::Header(header)), known) if !opened => {
                opened = true;
                if header.average != average {
                    return Err(Failure::new(Code::NotFound, "this coordinator knows no averages of models"));
                }
                if best && header.best.is_none() {
                    return Err(Failure::new(Code::NotFound, "this coordinator knows no best rounds"));
                }
                let (header, assembler) = match other {
                    None => open(header)?,
                    Some(other) => open_other(header, other)?,
                };
                let same = known.as_ref().is_some_and(|(_, old)| old.announced() == assembler.announced());
                // A newer model was committed meanwhile: it comes from its start.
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

/// Checks that the announced tensors fill the announced vector.
pub(crate) fn open(header: ExportHeader) -> Result<(ExportHeader, Assembler), Failure> {
    let model = header.model.as_ref().ok_or_else(|| damaged("the header names no model"))?;
    let digest = Digest::from_bytes(&model.digest).map_err(damaged)?;
    let scalars = header.tensors.iter().try_fold(0_u64, |sum, tensor| {
        let size = tensor.shape.iter().try_fold(1_u64, |product, &extent| product.checked_mul(extent));
        size.and_then(|size| sum.checked_add(size))
    });
    if scalars != Some(model.length) || model.length > limits::PARAMETERS_MAX {
        let text = format!("{} scalars are announced, the tensors hold {scalars:?}", model.length);
        return Err(damaged(text));
    }
    let length = usize::try_from(model.length).map_err(damaged)?;
    Ok((header, Assembler::new(length, digest)))
}

/// Checks that what follows is the vector that was asked for.
fn open_other(header: ExportHeader, other: &VectorRef) -> Result<(ExportHeader, Assembler), Failure> {
    if header.model.as_ref() != Some(other) || other.length > limits::PARAMETERS_MAX {
        return Err(damaged(format!("another vector came instead of `{}`", other.name)));
    }
    let digest = Digest::from_bytes(&other.digest).map_err(damaged)?;
    Ok((header, Assembler::growing(other.length as usize, digest)))
}

/// Describes what is exported, and writes the head of its file.
pub(crate) fn describe(header: &ExportHeader, parameters: usize) -> Result<(Exported, Vec<u8>), Failure> {
    let bytes = header.model.as_ref().map(|model| model.digest.as_slice()).unwrap_or_default();
    let digest = Digest::from_bytes(bytes).map_err(damaged)?;
    let average = Some(header.average.clone()).filter(|name| !name.is_empty());
    let head = file::head(header, digest).map_err(damaged)?;
    let run = header.run.clone();
    let round = header.round;
    let best = header.best.clone();
    Ok((Exported { run, round, digest, parameters, average, best }, head))
}

#[cfg(test)]
mod tests;
