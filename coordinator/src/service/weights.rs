//! Receives a run's initial model: a header that lists its tensors, then the values. An interrupted transfer
//! can be resumed. Operators upload a model before they submit a run, and workers upload one on request.

use super::CoordinatorService;
use crate::{
    fleet::command::ActorCommand,
    machine::{Event, UpdateRejection, UploadDecision},
    run::memory,
};
use futures::{Stream, StreamExt, stream};
use platform::sync::lock;
use proto::{
    chunk::ChunkAssembler,
    digest::Digest,
    limits,
    messages::MessageStream,
    model::{InitialModelData, announced_layout},
    v1::{
        ErrorCode, Outcome, RejectReason, UploadHeader, UploadReady, UploadReply, UploadRequest,
        UploadVerdict, upload_reply::Body as Reply, upload_request::Body as UploadBody,
    },
};
use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, timeout},
};
use tonic::Status;

/// The number of models that may be received concurrently. Each can take a large part of the memory.
const MAX_CONCURRENT_MODELS: usize = 2;
/// How long unclaimed weights and partial uploads are kept.
const RETENTION: Duration = Duration::from_mins(10);

pub(super) type Replies = mpsc::Sender<Result<UploadReply, Status>>;

/// Uploaded models that wait for their run, and partial uploads of models.
#[derive(Debug)]
pub(crate) struct InitialModelUploads {
    places: Semaphore,
    waiting: Mutex<UploadedModels>,
}

#[derive(Debug, Default)]
struct UploadedModels {
    whole: Vec<(Instant, Digest, InitialModelData)>,
    broken: Vec<(Instant, ChunkAssembler)>,
}

impl Default for InitialModelUploads {
    fn default() -> Self {
        Self { places: Semaphore::new(MAX_CONCURRENT_MODELS), waiting: Mutex::default() }
    }
}

impl InitialModelUploads {
    fn waiting(&self) -> MutexGuard<'_, UploadedModels> {
        let mut waiting = lock(&self.waiting);
        waiting.whole.retain(|(since, ..)| since.elapsed() < RETENTION);
        waiting.broken.retain(|(since, _)| since.elapsed() < RETENTION);
        waiting
    }

    /// Removes and returns the uploaded model with this digest.
    pub(super) fn take(&self, digest: Digest) -> Option<InitialModelData> {
        let whole = &mut self.waiting().whole;
        let at = whole.iter().position(|(_, held, _)| *held == digest)?;
        Some(whole.swap_remove(at).2)
    }

    fn holds(&self, digest: Digest) -> bool {
        self.waiting().whole.iter().any(|(_, held, _)| *held == digest)
    }

    fn keep(&self, digest: Digest, model: InitialModelData) {
        let whole = &mut self.waiting().whole;
        whole.push((Instant::now(), digest, model));
        if whole.len() > MAX_CONCURRENT_MODELS {
            whole.remove(0);
        }
    }

    fn park(&self, assembler: ChunkAssembler) {
        let broken = &mut self.waiting().broken;
        broken.push((Instant::now(), assembler));
        if broken.len() > MAX_CONCURRENT_MODELS {
            broken.remove(0);
        }
    }

    /// Returns the partial upload with this digest, or an empty buffer of `length` elements.
    fn resume_or_start(&self, digest: Digest, length: usize) -> ChunkAssembler {
        let broken = &mut self.waiting().broken;
        let at = broken.iter().position(|(_, part)| part.announced() == digest);
        at.map_or_else(|| ChunkAssembler::growing(length, digest), |at| broken.swap_remove(at).1)
    }

    /// Receives a model after its header. Returns `None` if the stream broke, in which case the upload can be
    /// resumed.
    pub(super) async fn receive(
        &self,
        header: &UploadHeader,
        inbound: &mut (impl Stream<Item = Result<UploadRequest, Status>> + Unpin),
        replies: &Replies,
    ) -> Result<Option<InitialModelData>, UpdateRejection> {
        let shape = |detail: String| UpdateRejection::new(RejectReason::Shape, detail);
        let (parts, length) = announced_layout(header).map_err(|error| shape(error.to_string()))?;
        memory::check_vector(length).map_err(|error| shape(error.to_string()))?;
        let digest = Digest::from_bytes(&header.digest)
            .map_err(|error| UpdateRejection::new(RejectReason::Digest, error.to_string()))?;
        let _place = self.places.acquire().await.expect("the semaphore is never closed");
        let mut assembler = self.resume_or_start(digest, length);
        let ready = UploadReply { body: Some(Reply::Ready(UploadReady { offset: assembler.received() })) };
        if replies.send(Ok(ready)).await.is_err() {
            self.park(assembler);
            return Ok(None);
        }
        let mut since = Instant::now();
        let mut from = assembler.received();
        while !assembler.is_complete() {
            let Ok(Some(Ok(UploadRequest { body: Some(UploadBody::Chunk(chunk)) }))) =
                timeout(limits::STALL, inbound.next()).await
            else {
                self.park(assembler);
                return Ok(None);
            };
            assembler
                .push(&chunk)
                .map_err(|error| UpdateRejection::new(error.reason(), error.to_string()))?;
            if since.elapsed() >= limits::STALL {
                let moved = assembler.received() - from;
                if moved < limits::PACE_BYTES {
                    let detail = format!("{moved} bytes in {} s", since.elapsed().as_secs());
                    return Err(UpdateRejection::new(RejectReason::TooSlow, detail));
                }
                (since, from) = (Instant::now(), assembler.received());
            }
        }
        let read = tokio::task::spawn_blocking(move || {
            let values = assembler
                .finish()
                .map_err(|error| UpdateRejection::new(error.reason(), error.to_string()))?;
            let model = InitialModelData::read(parts, values).map_err(|error| shape(error.to_string()))?;
            check_finite(&model)?;
            Ok(model)
        });
        read.await
            .unwrap_or_else(|error| Err(UpdateRejection::new(RejectReason::Unspecified, error.to_string())))
            .map(Some)
    }
}

fn check_finite(model: &InitialModelData) -> Result<(), UpdateRejection> {
    let parts = [(&model.parts.tensors, &model.weights), (&model.parts.buffers, &model.buffers)];
    for (tensors, values) in parts {
        let mut rest = values.as_slice();
        for (name, shape) in tensors {
            let (tensor, after) = rest.split_at(shape.iter().product());
            if !tensor.iter().all(|value| value.is_finite()) {
                let detail = format!("tensor `{name}` has a value that is infinite or not a number");
                return Err(UpdateRejection::new(RejectReason::NotFinite, detail));
            }
            rest = after;
        }
    }
    Ok(())
}

/// Builds the final reply of an upload.
pub(super) fn verdict(outcome: Result<Outcome, UpdateRejection>) -> UploadReply {
    let verdict = match outcome {
        Ok(outcome) => UploadVerdict { outcome: outcome.into(), ..UploadVerdict::default() },
        Err(UpdateRejection { reason, detail }) => {
            UploadVerdict { outcome: Outcome::Rejected.into(), reason: reason.into(), detail }
        }
    };
    UploadReply { body: Some(Reply::Verdict(verdict)) }
}

/// Serves an operator's upload of initial weights.
pub(super) async fn receive_from_operator(
    service: &CoordinatorService,
    mut inbound: impl Stream<Item = Result<UploadRequest, Status>> + Unpin,
    replies: Replies,
) {
    let first = timeout(limits::STALL, inbound.next()).await;
    if let Ok(Some(Err(status))) = first {
        return drop(replies.send(Err(status)).await);
    }
    let Ok(Some(Ok(UploadRequest { body: Some(UploadBody::Header(header)) }))) = first else {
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
                service.arrivals.keep(digest.expect("the digest was already parsed"), model);
                drop_later(service);
                Ok(Outcome::Applied)
            }
            Err(refusal) => Err(refusal),
        }
    };
    let _ = replies.send(Ok(verdict(outcome))).await;
}

/// Serves the upload of a worker that was asked for a run's initial model.
pub(super) async fn receive_from_worker(
    service: &CoordinatorService,
    header: &UploadHeader,
    inbound: MessageStream<UploadRequest>,
    replies: Replies,
) {
    let next = async |mut inbound: MessageStream<UploadRequest>| {
        let message = inbound.message().await.transpose()?;
        Some((message, inbound))
    };
    let mut inbound = pin!(stream::unfold(inbound, next));
    let stop = service.parts.stop.clone();
    let outcome = tokio::select! {
        biased;
        () = stop.cancelled() => None,
        outcome = receive_initial_model(service, header, &mut inbound, &replies) => outcome,
    };
    if let Some(outcome) = outcome {
        let _ = replies.send(Ok(verdict(outcome))).await;
    }
}

/// Receives a worker's initial model. Returns `None` if the stream or the store failed, and the worker then
/// retries.
async fn receive_initial_model(
    service: &CoordinatorService,
    header: &UploadHeader,
    inbound: &mut (impl Stream<Item = Result<UploadRequest, Status>> + Unpin),
    replies: &Replies,
) -> Option<Result<Outcome, UpdateRejection>> {
    let Some(run) = service.fleet().run(&header.run) else {
        return Some(Err(UpdateRejection::new(RejectReason::UnknownRun, "no such run on this coordinator")));
    };
    if run.shared.has_model() {
        return Some(Ok(Outcome::Duplicate));
    }
    let worker = header.worker.clone();
    let asked = run.ask(|reply| ActorCommand::Offer { worker, round: 0, reply }).await?;
    if let UploadDecision::Reject(refusal) = asked {
        return Some(Err(refusal));
    }
    let length = announced_layout(header).map_or(0, |(_, length)| length);
    if let Err(error) = memory::check_memory(length, &run.shared.spec, &service.parts) {
        // All workers have the same model, so asking another would not help.
        let rejection = UpdateRejection::new(RejectReason::Shape, error.to_string());
        run.send(ActorCommand::Machine(Event::Failed { reason: error.into() })).await;
        return Some(Err(rejection));
    }
    let model = match service.arrivals.receive(header, inbound, replies).await {
        Ok(model) => Box::new(model?),
        Err(refusal) => return Some(Err(refusal)),
    };
    let worker = header.worker.clone();
    match run.ask(|reply| ActorCommand::Begin { worker, model, reply }).await? {
        UploadDecision::Accept => Some(Ok(Outcome::Applied)),
        UploadDecision::Duplicate => Some(Ok(Outcome::Duplicate)),
        UploadDecision::Reject(refusal) => Some(Err(refusal)),
    }
}

/// Schedules the removal of expired uploads.
fn drop_later(service: &CoordinatorService) {
    let stop = service.parts.stop.clone();
    let arrivals = Arc::clone(&service.arrivals);
    service.tasks.spawn(async move {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = tokio::time::sleep(RETENTION) => drop(arrivals.waiting()),
        }
    });
}
