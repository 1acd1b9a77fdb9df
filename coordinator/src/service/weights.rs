//! Receives a run's initial model: a header that lists its tensors, then the values. An interrupted transfer
//! can be resumed. Operators upload a model before they submit a run, and workers upload one on request.

use super::Service;
use crate::{
    machine::{Decision, Refusal},
    run::Command,
};
use futures::{Stream, StreamExt, stream};
use proto::{
    chunk::Assembler,
    digest::Digest,
    limits,
    messages::Messages,
    model::{FirstModel, announced},
    v1::{
        ErrorCode, Outcome, RejectReason, UploadHeader, UploadReady, UploadReply, UploadRequest,
        UploadVerdict, upload_reply::Body as Reply, upload_request::Body as Sent,
    },
};
use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, timeout},
};
use tonic::Status;

/// The number of models that may be received concurrently. Each can take a large part of the memory.
const PLACES: usize = 2;
/// How long unclaimed weights and partial uploads are kept.
const KEPT: Duration = Duration::from_mins(10);

pub(super) type Replies = mpsc::Sender<Result<UploadReply, Status>>;

/// Uploaded models that wait for their run, and partial uploads of models.
#[derive(Debug)]
pub(crate) struct Arrivals {
    places: Semaphore,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    whole: Vec<(Instant, Digest, FirstModel)>,
    broken: Vec<(Instant, Assembler)>,
}

impl Default for Arrivals {
    fn default() -> Self {
        Self { places: Semaphore::new(PLACES), waiting: Mutex::default() }
    }
}

impl Arrivals {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.whole.retain(|(since, ..)| since.elapsed() < KEPT);
        waiting.broken.retain(|(since, _)| since.elapsed() < KEPT);
        waiting
    }

    /// Removes and returns the uploaded model with this digest.
    pub(super) fn take(&self, digest: Digest) -> Option<FirstModel> {
        let whole = &mut self.waiting().whole;
        let at = whole.iter().position(|(_, held, _)| *held == digest)?;
        Some(whole.swap_remove(at).2)
    }

    fn holds(&self, digest: Digest) -> bool {
        self.waiting().whole.iter().any(|(_, held, _)| *held == digest)
    }

    fn keep(&self, digest: Digest, model: FirstModel) {
        let whole = &mut self.waiting().whole;
        whole.push((Instant::now(), digest, model));
        if whole.len() > PLACES {
            whole.remove(0);
        }
    }

    fn park(&self, assembler: Assembler) {
        let broken = &mut self.waiting().broken;
        broken.push((Instant::now(), assembler));
        if broken.len() > PLACES {
            broken.remove(0);
        }
    }

    /// Returns the partial upload with this digest, or an empty buffer of `length` elements.
    fn begun(&self, digest: Digest, length: usize) -> Assembler {
        let broken = &mut self.waiting().broken;
        let at = broken.iter().position(|(_, part)| part.announced() == digest);
        at.map_or_else(|| Assembler::growing(length, digest), |at| broken.swap_remove(at).1)
    }

    /// Receives a model after its header. Returns `None` if the stream broke, in which case the upload can be
    /// resumed.
    pub(super) async fn receive(
        &self,
        header: &UploadHeader,
        inbound: &mut (impl Stream<Item = Result<UploadRequest, Status>> + Unpin),
        replies: &Replies,
    ) -> Result<Option<FirstModel>, Refusal> {
        let shape = |detail: String| Refusal::new(RejectReason::Shape, detail);
        let (parts, length) = announced(header).map_err(|error| shape(error.to_string()))?;
        let digest = Digest::from_bytes(&header.digest)
            .map_err(|error| Refusal::new(RejectReason::Digest, error.to_string()))?;
        let _place = self.places.acquire().await.expect("the semaphore is never closed");
        let mut assembler = self.begun(digest, length);
        let ready = UploadReply { body: Some(Reply::Ready(UploadReady { offset: assembler.received() })) };
        if replies.send(Ok(ready)).await.is_err() {
            self.park(assembler);
            return Ok(None);
        }
        let mut since = Instant::now();
        let mut from = assembler.received();
        while !assembler.is_complete() {
            let Ok(Some(Ok(UploadRequest { body: Some(Sent::Chunk(chunk)) }))) =
                timeout(limits::STALL, inbound.next()).await
            else {
                self.park(assembler);
                return Ok(None);
            };
            assembler.push(&chunk).map_err(|error| Refusal::new(error.reason(), error.to_string()))?;
            if since.elapsed() >= limits::STALL {
                let moved = assembler.received() - from;
                if moved < limits::PACE_BYTES {
                    let detail = format!("{moved} bytes in {} s", since.elapsed().as_secs());
                    return Err(Refusal::new(RejectReason::TooSlow, detail));
                }
                (since, from) = (Instant::now(), assembler.received());
            }
        }
        let read = tokio::task::spawn_blocking(move || {
            let values =
                assembler.finish().map_err(|error| Refusal::new(error.reason(), error.to_string()))?;
            let model = FirstModel::read(parts, values).map_err(|error| shape(error.to_string()))?;
            check_finite(&model)?;
            Ok(model)
        });
        read.await
            .unwrap_or_else(|error| Err(Refusal::new(RejectReason::Unspecified, error.to_string())))
            .map(Some)
    }
}

fn check_finite(model: &FirstModel) -> Result<(), Refusal> {
    let parts = [(&model.parts.tensors, &model.weights), (&model.parts.buffers, &model.buffers)];
    for (tensors, values) in parts {
        let mut rest = values.as_slice();
        for (name, shape) in tensors {
            let (tensor, after) = rest.split_at(shape.iter().product());
            if !tensor.iter().all(|value| value.is_finite()) {
                let detail = format!("tensor `{name}` has a value that is infinite or not a number");
                return Err(Refusal::new(RejectReason::NotFinite, detail));
            }
            rest = after;
        }
    }
    Ok(())
}

/// Builds the final reply of an upload.
pub(super) fn verdict(outcome: Result<Outcome, Refusal>) -> UploadReply {
    let verdict = match outcome {
        Ok(outcome) => UploadVerdict { outcome: outcome.into(), ..UploadVerdict::default() },
        Err(Refusal { reason, detail }) => {
            UploadVerdict { outcome: Outcome::Rejected.into(), reason: reason.into(), detail }
        }
    };
    UploadReply { body: Some(Reply::Verdict(verdict)) }
}

/// Serves an operator's upload of initial weights.
pub(super) async fn take_offer(
    service: &Service,
    mut inbound: impl Stream<Item = Result<UploadRequest, Status>> + Unpin,
    replies: Replies,
) {
    let first = timeout(limits::STALL, inbound.next()).await;
    if let Ok(Some(Err(status))) = first {
        return drop(replies.send(Err(status)).await);
    }
    let Ok(Some(Ok(UploadRequest { body: Some(Sent::Header(header)) }))) = first else {
        let status = ErrorCode::Malformed.status("the first message of an offer must be its header");
        return drop(replies.send(Err(status)).await);
    };
    let digest = Digest::from_bytes(&header.digest).ok();
    let outcome = if digest.is_some_and(|digest| service.arrivals.holds(digest)) {
        Ok(Outcome::Duplicate)
    } else {
        match service.arrivals.receive(&header, &mut inbound, &replies).await {
            Ok(None) => return,
            Ok(Some(model)) => {
                service.arrivals.keep(digest.expect("it was read before"), model);
                drop_later(service);
                Ok(Outcome::Applied)
            }
            Err(refusal) => Err(refusal),
        }
    };
    let _ = replies.send(Ok(verdict(outcome))).await;
}

/// Serves the upload of a worker that was asked for a run's initial model.
pub(super) async fn take_first(
    service: &Service,
    header: &UploadHeader,
    inbound: Messages<UploadRequest>,
    replies: Replies,
) {
    let next = async |mut inbound: Messages<UploadRequest>| {
        let message = inbound.message().await.transpose()?;
        Some((message, inbound))
    };
    let mut inbound = pin!(stream::unfold(inbound, next));
    let stop = service.parts.stop.clone();
    let outcome = tokio::select! {
        biased;
        () = stop.cancelled() => None,
        outcome = first_of(service, header, &mut inbound, &replies) => outcome,
    };
    if let Some(outcome) = outcome {
        let _ = replies.send(Ok(verdict(outcome))).await;
    }
}

/// Receives a worker's initial model. Returns `None` if the stream or the store failed, and the worker then
/// retries.
async fn first_of(
    service: &Service,
    header: &UploadHeader,
    inbound: &mut (impl Stream<Item = Result<UploadRequest, Status>> + Unpin),
    replies: &Replies,
) -> Option<Result<Outcome, Refusal>> {
    let Some(run) = service.fleet().run(&header.run) else {
        return Some(Err(Refusal::new(RejectReason::UnknownRun, "no such run on this coordinator")));
    };
    if run.shared.has_model() {
        return Some(Ok(Outcome::Duplicate));
    }
    let worker = header.worker.clone();
    let asked = run.ask(|reply| Command::Offer { worker, round: 0, reply }).await?;
    if let Decision::Reject(refusal) = asked {
        return Some(Err(refusal));
    }
    let model = match service.arrivals.receive(header, inbound, replies).await {
        Ok(model) => Box::new(model?),
        Err(refusal) => return Some(Err(refusal)),
    };
    let worker = header.worker.clone();
    match run.ask(|reply| Command::Begin { worker, model, reply }).await? {
        Decision::Accept => Some(Ok(Outcome::Applied)),
        Decision::Duplicate => Some(Ok(Outcome::Duplicate)),
        Decision::Reject(refusal) => Some(Err(refusal)),
    }
}

/// Schedules the removal of expired uploads.
fn drop_later(service: &Service) {
    let stop = service.parts.stop.clone();
    let arrivals = Arc::clone(&service.arrivals);
    service.tasks.spawn(async move {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = tokio::time::sleep(KEPT) => drop(arrivals.waiting()),
        }
    });
}
