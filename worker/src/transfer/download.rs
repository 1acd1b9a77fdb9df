//! Downloads a vector in its compressed form where possible, and otherwise as plain `f32`.
//!
//! Each chunk is decoded as it arrives, and a difference is added to the previous model in place. The result is
//! checked against the digest of the plain vector, so the encoding's own digest and checksums need not be computed.

use super::{
    SessionWatch, TransferError, VectorCache,
    fetch::{fetch, receive},
};
use algorithms::compress::DownloadDecoder;
use proto::{
    chunk::{TransferChecks, check_chunk_with},
    digest::Digest,
    download::ModelEncoding,
};
use site::message::RemoteVector;
use spec::names::RunId;

/// Downloads a vector whose length has been validated. Calls `report` with the bytes received and expected.
///
/// # Errors
/// Fails if the coordinator does not have the vector or sends a different one.
pub(crate) async fn download(
    line: &mut SessionWatch,
    cache: &mut VectorCache,
    run: &RunId,
    wanted: &RemoteVector,
    report: &mut (dyn FnMut(u64, u64) + Send),
) -> Result<Vec<f32>, TransferError> {
    let length = wanted.length as usize;
    if let Some(encoding) = &wanted.encoded {
        let start = match &encoding.base {
            Some(base) => cache.take(run, base).filter(|base| base.len() == length),
            None => Some(cache.take_buffer(length)),
        };
        if let Some(start) = start {
            match fetch_encoded(line, run, encoding, start, wanted.digest, report).await {
                Err(error @ (TransferError::Refused(_) | TransferError::Damaged(_))) => {
                    tracing::warn!(%run, %error, "the compressed download failed; fetching the plain model");
                }
                done => return done,
            }
        }
    }
    let room = cache.take_buffer(length);
    fetch(line, run.as_str(), wanted.digest, room, &mut |done| report(done, wanted.length * 4)).await
}

async fn fetch_encoded(
    line: &mut SessionWatch,
    run: &RunId,
    encoding: &ModelEncoding,
    start: Vec<f32>,
    expected: Digest,
    report: &mut (dyn FnMut(u64, u64) + Send),
) -> Result<Vec<f32>, TransferError> {
    let bytes = encoding.format.words(start.len()) as u64 * 4;
    let mut decoder = DownloadDecoder::new(encoding.format, start);
    let mut hasher = Box::new(blake3::Hasher::new());
    let mut received = 0;
    receive(line, run.as_str(), encoding.digest, bytes, &mut |chunk| {
        received = check_chunk_with(chunk, received, bytes, TransferChecks::Digest)?;
        hasher.update(bytemuck::cast_slice(decoder.push(&chunk.data)));
        report(received, bytes);
        Ok(())
    })
    .await?;
    let digest = Digest(*hasher.finalize().as_bytes());
    if digest != expected {
        return Err(TransferError::Damaged(format!("it decodes to the model {digest}, expected {expected}")));
    }
    Ok(decoder.into_model())
}
