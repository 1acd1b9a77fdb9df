//! Uploads initial weights to a coordinator before the run that uses them is submitted. An interrupted upload
//! resumes where it stopped.

use super::export::{PAUSE, TRIES};
use crate::client::OperatorConnection;
use algorithms::Vectors;
use causes::{CommandError, FailureCode};
use futures::{StreamExt, future, stream};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use proto::{
    chunk::{bytes_of, chunks},
    limits::STALL,
    model::InitialModelData,
    v1::{
        Outcome, UploadHeader, UploadReply, UploadRequest, upload_reply::Body as Reply,
        upload_request::Body as UploadBody,
    },
};
use std::{io::IsTerminal, time::Duration};
use tokio::{sync::oneshot, time::timeout};
use tonic::Streaming;

/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Uploads a model and returns the digest by which a submission refers to it.
pub(super) async fn upload_weights(
    operator: &mut OperatorConnection,
    model: InitialModelData,
    show: bool,
) -> Result<Vec<u8>, CommandError> {
    let (header, vectors) = model.offer();
    let bytes = header.vectors.iter().map(|vector| vector.length * 4).sum();
    let bar = bar(bytes, show);
    let mut sent = 0;
    let mut fruitless = 0;
    while let Err(failure) = attempt(operator, &header, &vectors, &bar).await {
        fruitless = if bar.position() > sent { 0 } else { fruitless + 1 };
        sent = bar.position();
        // Only retry once data has been sent. Before that, the address is probably wrong.
        if failure.code != FailureCode::Unavailable || sent == 0 || fruitless == TRIES {
            return Err(failure);
        }
        tokio::time::sleep(PAUSE).await;
    }
    bar.finish_and_clear();
    Ok(header.digest)
}

fn bar(bytes: u64, show: bool) -> ProgressBar {
    let visible = show && std::io::stderr().is_terminal();
    let target = if visible { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
    let style = ProgressStyle::with_template("weights {bar:30} {bytes}/{total_bytes}  {bytes_per_sec}");
    let bar = ProgressBar::with_draw_target(Some(bytes), target);
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Makes one attempt to upload the remaining data.
async fn attempt(
    operator: &mut OperatorConnection,
    header: &UploadHeader,
    vectors: &Vectors,
    bar: &ProgressBar,
) -> Result<(), CommandError> {
    let (start, started) = oneshot::channel();
    let parts: Vec<_> = vectors.values().map(bytes_of).collect();
    let moved = bar.clone();
    let payload =
        stream::once(started).filter_map(|offset| future::ready(offset.ok())).flat_map(move |offset| {
            let moved = moved.clone();
            stream::iter(chunks(parts.clone(), offset).map(move |chunk| {
                moved.set_position(chunk.offset + chunk.data.len() as u64);
                UploadRequest { body: Some(UploadBody::Chunk(chunk)) }
            }))
        });
    let header = UploadRequest { body: Some(UploadBody::Header(header.clone())) };
    let requests = stream::iter([header]).chain(payload);
    let mut replies = match operator.client.offer_weights(requests).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return Err(operator.failure(&status)),
    };
    let mut start = Some(start);
    loop {
        match reply(operator, &mut replies, bar).await?.body {
            Some(Reply::Ready(ready)) => {
                if let Some(start) = start.take() {
                    // If the connection has closed, the next reply reports it.
                    let _ = start.send(ready.offset);
                }
            }
            Some(Reply::Verdict(verdict)) if verdict.outcome() == Outcome::Rejected => {
                let text = format!("the coordinator refuses the weights: {}", verdict.detail);
                return Err(CommandError::new(FailureCode::Data, text));
            }
            Some(Reply::Verdict(_)) => return Ok(()),
            None => {}
        }
    }
}

/// Waits for the next reply, and fails if the upload stalls.
async fn reply(
    operator: &OperatorConnection,
    replies: &mut Streaming<UploadReply>,
    bar: &ProgressBar,
) -> Result<UploadReply, CommandError> {
    let mut seen = bar.position();
    let mut still = Duration::ZERO;
    while still < STALL {
        if let Ok(reply) = timeout(POLL_INTERVAL, replies.message()).await {
            let closed = || {
                CommandError::new(
                    FailureCode::Unavailable,
                    "the connection closed before the weights were uploaded",
                )
            };
            return reply.map_err(|status| operator.failure(&status))?.ok_or_else(closed);
        }
        still = if bar.position() == seen { still + POLL_INTERVAL } else { Duration::ZERO };
        seen = bar.position();
    }
    Err(CommandError::new(
        FailureCode::Unavailable,
        format!("the upload of the weights made no progress for {} s", STALL.as_secs()),
    ))
}
