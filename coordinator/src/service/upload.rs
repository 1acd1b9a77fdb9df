//! Receives an update: asks the run whether it is wanted, allocates space, receives the chunks, validates the
//! values, passes them to the run and replies with the verdict. Each step can reject the update with a
//! specific reason.

use super::{CoordinatorService, masked, relay_sum, weights::receive_from_worker};
use crate::{
    access::{backlog::ReadBacklog, check_acts_for, revocation::check_not_revoked, transport::RemotePeer},
    aggregation::{
        aggregator::Contribution,
        inbox::UploadClaim,
        numerics::{PayloadStats, UploadRequirements, validate_header, validate_values},
        upload::{PartialUpload, ReceivedUpload, UploadReplies, ValidatedUpdate},
    },
    fleet::{RunHandle, command::ActorCommand},
    machine::{Event, UpdateRejection, UpdateStats, UploadDecision},
};
use identity::Role;
use proto::{
    chunk::TransferChecks,
    digest::Digest,
    limits,
    link::unless_stalled,
    messages::MessageStream,
    v1::{
        ErrorCode, Outcome, RejectReason, UploadHeader, UploadReady, UploadReply, UploadRequest,
        UploadVerdict, upload_reply::Body as Reply, upload_request::Body as UploadBody,
    },
};
use spec::plan::Target;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// How long it takes for a call that the worker cancelled to appear closed on this side.
const CLOSING: Duration = Duration::from_millis(100);

/// One upload call after its header.
pub(super) struct UploadStream<'a> {
    pub(super) header: &'a UploadHeader,
    inbound: MessageStream<UploadRequest>,
    replies: UploadReplies,
    /// The number of frames that have arrived.
    frames: &'a AtomicU64,
    backlog: &'a ReadBacklog,
}

/// The payload that a valid header announces.
pub(super) struct ExpectedPayload {
    pub(super) words: usize,
    pub(super) digest: Digest,
    /// The statistics to gather while it arrives.
    pub(super) survey: PayloadStats,
    /// Whether its next step cannot read it from a file.
    pub(super) needs_memory: bool,
}

/// Outcome of receiving a payload.
pub(super) enum ReceiveOutcome {
    Whole(ReceivedUpload),
    Refused(UpdateRejection),
    /// The round closed, or the update was otherwise decided, during the transfer.
    Decided(UploadDecision),
    /// The stream broke or was taken over and the partial upload is kept, or the disk failed and it is lost.
    Broken,
}

/// Serves one upload stream until its verdict is sent.
pub(super) async fn serve(
    service: &CoordinatorService,
    peer: &RemotePeer,
    inbound: MessageStream<UploadRequest>,
    replies: UploadReplies,
) {
    let frames = Arc::<AtomicU64>::default();
    let mut inbound = inbound.counting(Arc::clone(&frames));
    let header = match tokio::time::timeout(limits::STALL, inbound.message()).await {
        Ok(Ok(Some(UploadRequest { body: Some(UploadBody::Header(header)) }))) => header,
        Ok(Ok(_)) => {
            let status = ErrorCode::Malformed.status("the first message of an upload must be its header");
            let _ = replies.send(Err(status)).await;
            return;
        }
        // Return the error in case the client still listens. A decoding error has its own message.
        Ok(Err(status)) => return drop(replies.send(Err(status)).await),
        Err(_) => {
            let text = format!("no header within {} s", limits::STALL.as_secs());
            return drop(replies.send(Err(ErrorCode::Malformed.status(text))).await);
        }
    };
    let workers: Vec<&str> = match header.summed.as_slice() {
        [] => vec![header.worker.as_str()],
        summed => summed.iter().map(|update| update.worker.as_str()).collect(),
    };
    if let Err(why) = may_send(service, peer, &header, &workers) {
        let _ = replies.send(Err(ErrorCode::Forbidden.status(why))).await;
        return;
    }
    // Other clients may not expect an empty reply. The workers that negotiate checks ignore it.
    let echo = (inbound.checks() != TransferChecks::All).then(|| replies.clone());
    let stream = UploadStream { header: &header, inbound, replies, frames: &frames, backlog: &peer.backlog };
    tokio::select! {
        biased;
        () = handle_upload(service, stream) => {}
        () = record_activity(service, &workers, &frames, echo) => {}
    }
}

/// Checks that the caller may send these workers' updates. Only a relay may send a sum, because it alone has
/// validated the single updates.
fn may_send(
    service: &CoordinatorService,
    peer: &RemotePeer,
    header: &UploadHeader,
    workers: &[&str],
) -> Result<(), String> {
    let is_relay = peer.identity.as_ref().is_none_or(|identity| identity.role == Role::Relay);
    if !header.summed.is_empty() && (!is_relay || service.relay.is_some()) {
        return Err("only a relay may send a sum of updates, and only to a coordinator".to_owned());
    }
    // A sum also has the updates of other sites, and was made before the revocation.
    if let ([worker], true) = (workers, header.summed.is_empty()) {
        check_not_revoked(&service.parts.access, peer, worker).map_err(|(_, why)| why)?;
    }
    workers.iter().try_for_each(|worker| check_acts_for(peer, worker))
}

/// Treats arriving frames as heartbeats of these workers, whose real heartbeats queue behind the upload on a
/// slow connection. Empty replies to `echo` keep the sender from sending a ping, which would time out in the same
/// queue. Never returns.
async fn record_activity(
    service: &CoordinatorService,
    workers: &[&str],
    frames: &AtomicU64,
    echo: Option<UploadReplies>,
) {
    let (mut seen, mut echoed) = (0, Instant::now());
    loop {
        let now = frames.load(Ordering::Relaxed);
        if std::mem::replace(&mut seen, now) != now {
            for worker in workers {
                service.fleet().record_activity(worker);
            }
            if let Some(echo) = echo.as_ref().filter(|_| echoed.elapsed() >= limits::HEARTBEAT) {
                let _ = echo.try_send(Ok(UploadReply { body: None }));
                echoed = Instant::now();
            }
        }
        tokio::time::sleep(limits::HEARTBEAT / 4).await;
    }
}

/// Receives an upload after its header, and sends the verdict.
async fn handle_upload(service: &CoordinatorService, mut stream: UploadStream<'_>) {
    let header = stream.header;
    if let Some(relay) = &service.relay
        && !relay.sums_locally(header).await
    {
        return relay.forward_upload(header, stream.inbound, stream.replies).await;
    }
    if header.model.is_some() {
        return receive_from_worker(service, header, stream.inbound, stream.replies).await;
    }
    let decision = match service.fleet().run(&header.run) {
        None => Some(UploadDecision::reject(RejectReason::UnknownRun, "no such run on this coordinator")),
        Some(run) => {
            let stop = service.parts.stop.clone();
            let decision = tokio::select! {
                biased;
                () = stop.cancelled() => None,
                decision = async {
                    if header.summed.is_empty() {
                        receive_update(&run, &mut stream).await
                    } else {
                        relay_sum::receive_sum(&run, &mut stream).await
                    }
                } => decision,
            };
            // Without a verdict, the worker would retry for ever and do no other job.
            decision.or_else(|| Some(UploadDecision::reject(RejectReason::StaleRound, run.crash_reason()?)))
        }
    };
    if let Some(decision) = decision {
        let verdict = verdict(decision);
        let _ = stream.replies.send(Ok(UploadReply { body: Some(Reply::Verdict(verdict)) })).await;
    }
}

/// Receives an update for a known run and returns the decision, or `None` if the stream broke first.
async fn receive_update(run: &RunHandle, stream: &mut UploadStream<'_>) -> Option<UploadDecision> {
    let header = stream.header;
    let worker = header.worker.clone();
    let round = header.round;
    let offer = offer(run, header).await?;
    if offer != UploadDecision::Accept {
        if let UploadDecision::Reject(refusal) = offer {
            return reject(run, header, refusal).await;
        }
        return Some(offer);
    }
    let shared = &run.shared;
    if shared.plan.pipeline().is_masked() {
        return masked::receive_masked(run, stream).await;
    }
    if shared.plan.pipeline().is_analysis() {
        return relay_sum::receive_answer(run, stream).await;
    }
    let form = UploadRequirements {
        shapes: &shared.upload,
        folds: &shared.folds,
        max_norm: shared.spec.vetting.max_norm,
        lr: shared.spec.lr(round),
        element: shared.element(),
    };
    let validated = match validate_header(header, &UploadRequirements { shapes: &shared.wire, ..form }) {
        Ok(validated) => shared.spec.aggregation_metadata(validated),
        Err(refusal) => return reject(run, header, refusal).await,
    };
    let digest = match Digest::from_bytes(&header.digest) {
        Ok(digest) => digest,
        Err(error) => {
            return reject(run, header, UpdateRejection::new(RejectReason::Digest, error.to_string())).await;
        }
    };
    let (words, survey, needs_memory) = (shared.wire_words(), shared.wire_survey(), shared.packing.is_some());
    match receive(run, stream, ExpectedPayload { words, digest, survey, needs_memory }).await {
        ReceiveOutcome::Broken => None,
        ReceiveOutcome::Refused(refusal) => reject(run, header, refusal).await,
        ReceiveOutcome::Decided(decision) => Some(decision),
        ReceiveOutcome::Whole(ReceivedUpload { payload, survey, slot }) => {
            let read = shared.decompress(payload, survey).await.and_then(|(payload, survey)| {
                let magnitude =
                    validate_values(&survey, &form, &validated, |range| payload.find_non_finite(range))?;
                let train_loss = Some(header.train_loss).filter(|loss| loss.is_finite());
                Ok(ValidatedUpdate {
                    worker,
                    round,
                    stats: UpdateStats { examples: header.examples, train_loss, seconds: header.seconds },
                    metadata: validated,
                    is_empty: survey.changes_no_weight(form.shapes),
                    magnitude,
                    payload,
                })
            });
            let decision = match read {
                Ok(update) => {
                    let upload = Box::new(Contribution::Update(update));
                    run.ask(|reply| ActorCommand::Deliver { upload, reply }).await
                }
                Err(refusal) => reject(run, header, refusal).await,
            };
            drop(slot);
            decision
        }
    }
}

async fn offer(run: &RunHandle, header: &UploadHeader) -> Option<UploadDecision> {
    let (worker, round) = (header.worker.clone(), header.round);
    run.ask(|reply| ActorCommand::Offer { worker, round, reply }).await
}

/// Returns the run's decision if it no longer wants an update.
async fn decided_meanwhile(run: &RunHandle, header: &UploadHeader) -> Option<ReceiveOutcome> {
    offer(run, header)
        .await
        .filter(|decision| *decision != UploadDecision::Accept)
        .map(ReceiveOutcome::Decided)
}

/// Receives a payload, or the rest of it, and then waits for a slot.
pub(super) async fn receive(
    run: &RunHandle,
    stream: &mut UploadStream<'_>,
    expected: ExpectedPayload,
) -> ReceiveOutcome {
    let ExpectedPayload { words, digest, survey, needs_memory } = expected;
    let (header, shared, inbox) = (stream.header, &run.shared, &run.shared.inbox);
    let mut claim = inbox.claim(&header.worker).await;
    if claim.has_taken_over
        && let Some(decided) = decided_meanwhile(run, header).await
    {
        return decided;
    }
    let mut incoming = if let Some(resumed) = claim.resume(header.round, digest) {
        resumed
    } else {
        let allocating = inbox.allocate(words, digest, survey, &shared.buffers);
        let Some(allocated) = claim.stop.run_until_cancelled(allocating).await else {
            return ReceiveOutcome::Broken;
        };
        allocated
    };
    match receive_chunks(run, stream, &claim, &mut incoming).await {
        Ok(()) => {}
        Err(TransferFailure::Invalid(refusal)) => return ReceiveOutcome::Refused(refusal),
        Err(TransferFailure::Disk(error)) => {
            // The worker uploads it again.
            inbox.note_disk_failure(&error);
            return ReceiveOutcome::Broken;
        }
        Err(TransferFailure::Interrupted) => {
            shared.broken_up.fetch_add(1, Ordering::Relaxed);
            let is_stopped = claim.stop.is_cancelled();
            // After the end of the run, nothing would free a partial upload.
            if !run.has_ended() {
                claim.keep(header.round, incoming);
            }
            let decided = if is_stopped { decided_meanwhile(run, header).await } else { None };
            return decided.unwrap_or(ReceiveOutcome::Broken);
        }
    }
    let (payload, survey) = match incoming.finish() {
        Ok(finished) => finished,
        Err(error) => {
            return ReceiveOutcome::Refused(UpdateRejection::new(error.reason(), error.to_string()));
        }
    };
    let slot = (claim, inbox.slot().await);
    // A relay could not rebuild its sum after a failed read.
    let is_loaded = needs_memory || shared.plan.target() == Target::Relay;
    match if is_loaded { payload.load().await } else { Ok(payload) } {
        Ok(payload) => ReceiveOutcome::Whole(ReceivedUpload { payload, survey, slot }),
        Err(error) => {
            inbox.note_disk_failure(&error);
            ReceiveOutcome::Broken
        }
    }
}

enum TransferFailure {
    Invalid(UpdateRejection),
    Disk(std::io::Error),
    /// The stream has broken, stalled or lost its claim.
    Interrupted,
}

/// Asks for the missing chunks, and appends them until the payload or the stream ends.
async fn receive_chunks(
    run: &RunHandle,
    stream: &mut UploadStream<'_>,
    claim: &UploadClaim,
    incoming: &mut PartialUpload,
) -> Result<(), TransferFailure> {
    let UploadStream { inbound, replies, frames, backlog, .. } = stream;
    let ready = UploadReply { body: Some(Reply::Ready(UploadReady { offset: incoming.received() })) };
    let Some(Ok(())) = claim.stop.run_until_cancelled(replies.send(Ok(ready))).await else {
        return Err(TransferFailure::Interrupted);
    };
    let pipeline = run.shared.plan.pipeline();
    let checks = match inbound.checks() {
        // These values cannot be validated, so only the digest reveals damage in the worker's memory.
        TransferChecks::Tls if pipeline.is_masked() || pipeline.is_analysis() => TransferChecks::Digest,
        checks => checks,
    };
    let backlog = backlog.limit();
    // An upload that has not waited for `Ready` repeats what an interrupted attempt has left.
    let mut repeated = 0..incoming.received();
    while !incoming.is_complete() {
        let arriving = unless_stalled(backlog.receive(inbound.message()), || frames.load(Ordering::Relaxed));
        let chunk = match claim.stop.run_until_cancelled(arriving).await.flatten() {
            Some(Ok(Some(UploadRequest { body: Some(UploadBody::Chunk(chunk)) }))) => chunk,
            Some(Ok(Some(_))) => {
                let refusal = UpdateRejection::new(RejectReason::Chunk, "expected a chunk");
                return Err(TransferFailure::Invalid(refusal));
            }
            // A cancelled call ends like a finished one, except that the reply channel closes.
            Some(Ok(None)) if tokio::time::timeout(CLOSING, replies.closed()).await.is_err() => break,
            Some(Ok(None) | Err(_)) | None => return Err(TransferFailure::Interrupted),
        };
        run.shared.bytes_up.fetch_add(chunk.data.len() as u64, Ordering::Relaxed);
        let end = chunk.offset.saturating_add(chunk.data.len() as u64);
        if chunk.offset == repeated.start && !chunk.data.is_empty() && end <= repeated.end {
            repeated.start = end;
        } else if let Err(error) = incoming.push(&chunk, checks) {
            return Err(TransferFailure::Invalid(UpdateRejection::new(error.reason(), error.to_string())));
        }
        drop(chunk);
        incoming.flush_to_disk().await.map_err(TransferFailure::Disk)?;
    }
    Ok(())
}

pub(super) async fn reject(
    run: &RunHandle,
    header: &UploadHeader,
    refusal: UpdateRejection,
) -> Option<UploadDecision> {
    let UpdateRejection { reason, detail } = refusal;
    let event = Event::Rejected { worker: header.worker.clone(), round: header.round, reason, detail };
    run.ask(|reply| ActorCommand::Refuse { event, reply }).await
}

fn verdict(decision: UploadDecision) -> UploadVerdict {
    match decision {
        UploadDecision::Accept => {
            UploadVerdict { outcome: Outcome::Applied.into(), ..UploadVerdict::default() }
        }
        UploadDecision::Duplicate => {
            UploadVerdict { outcome: Outcome::Duplicate.into(), ..UploadVerdict::default() }
        }
        UploadDecision::Reject(UpdateRejection { reason, detail }) => {
            UploadVerdict { outcome: Outcome::Rejected.into(), reason: reason.into(), detail }
        }
    }
}
