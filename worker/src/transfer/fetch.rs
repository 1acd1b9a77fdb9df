//! Resumable vector downloads.
//!
//! The digest is always verified, because masking groups and signatures refer to a model by its digest. Chunk checksums
//! are verified only after a download has failed that check, so that a link that corrupts data still makes progress.

use super::{AttemptError, LiveSession, SessionWatch, TransferBackoff, TransferError};
use algorithms::seed;
use proto::{
    chunk::{ChunkAssembler, ChunkError, TransferChecks},
    digest::Digest,
    limits::STALL,
    link::unless_stalled,
    v1::{Chunk, FetchRequest},
};
use tokio::time::sleep;

/// Maximum number of complete downloads of a vector whose digest is wrong. From the second on, each chunk
/// passed its checksum, so the fault is the sender's.
const WHOLE_TRIES: u32 = 3;

/// Downloads a run's vector by digest into `room`, which must have the vector's length. Calls `report` with
/// the bytes received.
///
/// # Errors
/// Fails if the coordinator does not have the vector or sends a different one.
pub async fn fetch(
    line: &mut SessionWatch,
    run: &str,
    digest: Digest,
    room: Vec<f32>,
    report: &mut (dyn FnMut(u64) + Send),
) -> Result<Vec<f32>, TransferError> {
    let mut damaged = 0;
    let length = room.len();
    let mut assembler = ChunkAssembler::filling(room, digest);
    loop {
        let checks = if damaged == 0 { TransferChecks::Digest } else { TransferChecks::All };
        receive(line, run, digest, length as u64 * 4, &mut |chunk| {
            assembler.push_with(chunk, checks)?;
            report(assembler.received());
            Ok(())
        })
        .await?;
        let error = match assembler.finish() {
            Ok(vector) => return Ok(vector),
            Err(error) => error,
        };
        damaged += 1;
        if damaged == WHOLE_TRIES {
            return Err(TransferError::Damaged(format!("vector {digest}: {error}")));
        }
        tracing::warn!(%digest, %error, "the downloaded vector does not match its digest; fetching it again");
        assembler = ChunkAssembler::new(length, digest);
    }
}

/// Checks and consumes the next chunk. A chunk that it rejects is requested again.
type ChunkSink<'a> = &'a mut (dyn FnMut(&Chunk) -> Result<(), ChunkError> + Send);

/// Passes the `bytes` bytes of a stored vector to `sink`, resuming after each interruption.
pub(super) async fn receive(
    line: &mut SessionWatch,
    run: &str,
    digest: Digest,
    bytes: u64,
    sink: ChunkSink<'_>,
) -> Result<(), TransferError> {
    let mut backoff = TransferBackoff::new(seed::hash_name(&digest.to_string()));
    let mut request = FetchRequest { digest: digest.0.to_vec(), offset: 0, run: run.to_owned() };
    while request.offset < bytes {
        let live = line.live().await?;
        let tried = tokio::select! {
            biased;
            tried = attempt(live, &mut request, bytes, sink) => tried,
            () = line.session_ended() => Err(AttemptError::Again("the session was lost".into())),
        };
        match tried {
            Ok(()) => {}
            Err(AttemptError::Refused(why)) => return Err(TransferError::Refused(why)),
            Err(AttemptError::Again(why)) => {
                tracing::warn!(%digest, received = request.offset, why, "fetch interrupted, resuming");
                sleep(backoff.next_delay(request.offset)).await;
            }
        }
    }
    Ok(())
}

/// Receives from the request's offset, and advances that offset.
async fn attempt(
    mut live: LiveSession,
    request: &mut FetchRequest,
    bytes: u64,
    sink: ChunkSink<'_>,
) -> Result<(), AttemptError> {
    if let Some(data) = live.vectors.hints.take_vector(&request.digest)
        && (request.offset, data.len() as u64) == (0, bytes)
        && sink(&proto::chunk::chunk(0, data)).is_ok()
    {
        request.offset = bytes;
        return Ok(());
    }
    let client = live.vectors.clone();
    let frames = || client.frames();
    let mut chunks =
        unless_stalled(live.vectors.fetch(request.clone()), frames).await.ok_or_else(stalled)??;
    while let Some(chunk) = unless_stalled(chunks.message(), frames).await.ok_or_else(stalled)?? {
        sink(&chunk).map_err(|error| AttemptError::Again(error.to_string()))?;
        request.offset += chunk.data.len() as u64;
    }
    if request.offset == bytes { Ok(()) } else { Err(AttemptError::Again("the stream ended early".into())) }
}

fn stalled() -> AttemptError {
    AttemptError::Again(format!("no data received for {} s", STALL.as_secs()))
}
