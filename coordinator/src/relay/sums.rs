//! Uploads a relay's sum. An interrupted transfer is resumed until the coordinator replies.

use super::upstream::UpstreamLink;
use algorithms::fold::Accumulator;
use bytes::Bytes;
use futures::{StreamExt, future, stream};
use proto::{
    chunk::chunks,
    digest::Digest,
    v1::{
        UploadHeader, UploadRequest, UploadVerdict, upload_reply::Body as Reply,
        upload_request::Body as UploadBody,
    },
};
use std::time::Duration;
use tokio::{sync::oneshot, time::sleep};
use tonic::Status;

/// The first delay between attempts. It doubles up to `RETRY_MAX`.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Exposes an accumulator's sum as bytes.
struct SumBytes(Accumulator);

impl AsRef<[u8]> for SumBytes {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(self.0.sum())
    }
}

/// Uploads a sum, retrying until there is a verdict. Drop the future to cancel the upload.
pub(super) async fn send_sum(
    link: &UpstreamLink,
    header: UploadHeader,
    accumulators: Vec<Accumulator>,
) -> UploadVerdict {
    let parts: Vec<Bytes> = accumulators.into_iter().map(|one| Bytes::from_owner(SumBytes(one))).collect();
    let hashed = parts.clone();
    let digest = tokio::task::spawn_blocking(move || {
        let mut hasher = blake3::Hasher::new();
        for part in &hashed {
            hasher.update(part);
        }
        Digest(*hasher.finalize().as_bytes())
    });
    let digest = digest.await.expect("hashing does not fail").0.to_vec();
    let header = UploadHeader { digest, ..header };
    let mut pause = RETRY_FIRST;
    loop {
        match offer_sum(link, &header, &parts).await {
            Ok(verdict) => return verdict,
            Err(status) => {
                let run = &header.run;
                let round = header.round;
                let why = status.message();
                tracing::warn!(run, round, why, "a sum did not arrive, offering it again");
            }
        }
        sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

async fn offer_sum(
    link: &UpstreamLink,
    header: &UploadHeader,
    parts: &[Bytes],
) -> Result<UploadVerdict, Status> {
    let (start, started) = oneshot::channel();
    let mut start = Some(start);
    let parts = parts.to_vec();
    let payload =
        stream::once(started).filter_map(|offset| future::ready(offset.ok())).flat_map(move |offset| {
            let chunk = |chunk| UploadRequest { body: Some(UploadBody::Chunk(chunk)) };
            stream::iter(chunks(parts.clone(), offset).map(chunk))
        });
    let first = UploadRequest { body: Some(UploadBody::Header(header.clone())) };
    let requests = stream::iter([first]).chain(payload);
    let mut replies = link.vectors()?.upload(requests).await?.into_inner();
    while let Some(reply) = replies.message().await? {
        match reply.body {
            Some(Reply::Verdict(verdict)) => return Ok(verdict),
            Some(Reply::Ready(ready)) => {
                if let Some(start) = start.take() {
                    let _ = start.send(ready.offset);
                }
            }
            None => {}
        }
    }
    Err(Status::unavailable("closed without a verdict"))
}
