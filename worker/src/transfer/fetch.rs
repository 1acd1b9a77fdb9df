//! Resumable vector downloads.

use super::{AttemptError, LiveSession, SessionWatch, TransferBackoff, TransferError};
use algorithms::seed;
use proto::{chunk::ChunkAssembler, digest::Digest, limits::STALL, v1::FetchRequest};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Maximum number of complete downloads of a vector whose digest is wrong. Each chunk passed its checksum, so
/// the fault is the sender's.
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
    let mut backoff = TransferBackoff::new(seed::hash_name(&digest.to_string()));
    let mut damaged = 0;
    let length = room.len();
    let mut assembler = ChunkAssembler::filling(room, digest);
    loop {
        let live = line.live().await?;
        let tried = tokio::select! {
            biased;
            tried = attempt(live, run, &mut assembler, report) => tried,
            () = line.session_ended() => Err(AttemptError::Again("the session was lost".into())),
        };
        let received = assembler.received();
        match tried {
            Ok(()) => match assembler.finish() {
                Ok(vector) => return Ok(vector),
                Err(error) => {
                    damaged += 1;
                    if damaged == WHOLE_TRIES {
                        return Err(TransferError::Damaged(format!("vector {digest}: {error}")));
                    }
                    tracing::warn!(%digest, %error, "the downloaded vector does not match its digest; fetching it again");
                    assembler = ChunkAssembler::new(length, digest);
                }
            },
            Err(AttemptError::Refused(why)) => return Err(TransferError::Refused(why)),
            Err(AttemptError::Again(why)) => {
                tracing::warn!(%digest, received, why, "fetch interrupted, resuming");
                sleep(backoff.next_delay(received)).await;
            }
        }
    }
}

async fn attempt(
    mut live: LiveSession,
    run: &str,
    assembler: &mut ChunkAssembler,
    report: &mut (dyn FnMut(u64) + Send),
) -> Result<(), AttemptError> {
    if assembler.is_complete() {
        return Ok(());
    }
    let request = FetchRequest {
        digest: assembler.announced().0.to_vec(),
        offset: assembler.received(),
        run: run.to_owned(),
    };
    let mut chunks = timeout(STALL, live.vectors.fetch(request)).await.map_err(|_| stalled(STALL))??;
    while let Some(chunk) = timeout(STALL, chunks.message()).await.map_err(|_| stalled(STALL))?? {
        assembler.push(&chunk).map_err(|error| AttemptError::Again(error.to_string()))?;
        report(assembler.received());
    }
    if assembler.is_complete() { Ok(()) } else { Err(AttemptError::Again("the stream ended early".into())) }
}

fn stalled(after: Duration) -> AttemptError {
    AttemptError::Again(format!("no data received for {} s", after.as_secs()))
}
