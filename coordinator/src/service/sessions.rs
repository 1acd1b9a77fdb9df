//! Serves worker sessions and downloads. Uploads are handled in `upload`.

use super::{
    CoordinatorService,
    download::{self, VectorDownload},
    draining, peer_of,
    rollback::{ReportReceiver, check_for_rollback},
};
use crate::{
    access::{check_acts_for, revocation::check_not_revoked, transport::RemotePeer},
    fleet::{Session, WorkerOffers, command::ActorCommand},
    machine::{Event, HelperAnswer},
    relay::UpstreamSession,
    run::RunContext,
    store::{StoredRunState, charged_runs, tombstone},
};
use futures::Stream;
use proto::{
    digest::Digest,
    limits,
    v1::{
        self, AbandonReason, Chunk, CoordinatorMessage, DeclineReason, ErrorCode, HeardRun, RejectReason,
        RunState, WorkerMessage, coordinator_message::Body, worker_message::Body as WorkerBody,
    },
    version::{self, PROTOCOL_VERSION},
};
use spec::names::WorkerName;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Opens a session. The caller advances `last_seen` whenever a part of a message arrives.
pub(super) fn session(
    service: &CoordinatorService,
    request: Request<Streaming<WorkerMessage>>,
    last_seen: Arc<AtomicU64>,
) -> Result<Response<ReceiverStream<Result<CoordinatorMessage, Status>>>, Status> {
    if service.parts.stop.is_cancelled() {
        return Err(draining());
    }
    let peer = peer_of(&request)?;
    let (outbox, messages) = mpsc::channel(limits::SESSION_QUEUE);
    let serving = service.clone();
    let inbound = request.into_inner();
    service.tasks.spawn(async move { serve_session(&serving, peer, inbound, outbox, last_seen).await });
    Ok(Response::new(ReceiverStream::new(messages)))
}

/// Streams the chunks of a vector, starting at the requested offset.
pub(super) fn fetch(
    parts: &RunContext,
    request: &v1::FetchRequest,
) -> Result<impl Stream<Item = Result<Chunk, Status>> + Send + 'static, Status> {
    let digest = Digest::from_bytes(&request.digest)
        .map_err(|error| ErrorCode::Malformed.status(error.to_string()))?;
    let reader = parts
        .store
        .blobs()
        .reader(digest)
        .map_err(|error| ErrorCode::Store.status(error.to_string()))?
        .ok_or_else(|| {
            ErrorCode::NotFound.status(format!("no vector {digest}; a newer round may be open"))
        })?;
    let left = reader.length().saturating_sub(request.offset);
    let run = parts.fleet.run(&request.run).map(|run| run.shared);
    if let Some(run) = &run {
        run.bytes_down.fetch_add(left, Ordering::Relaxed);
    }
    Ok(download::chunks(digest, VectorDownload::new(reader, request.offset, run)))
}

async fn serve_session(
    service: &CoordinatorService,
    peer: RemotePeer,
    mut inbound: Streaming<WorkerMessage>,
    outbox: crate::fleet::Outbox,
    last_seen: Arc<AtomicU64>,
) {
    let to_message = |body: Body| CoordinatorMessage { body: Some(body) };
    let hello = match tokio::time::timeout(limits::SILENCE, inbound.message()).await {
        Ok(Ok(Some(WorkerMessage { body: Some(WorkerBody::Hello(hello)) }))) => hello,
        Ok(Ok(_)) => {
            let status = ErrorCode::Malformed.status("the first message of a session must be Hello");
            let _ = outbox.send(Err(status)).await;
            return;
        }
        Ok(Err(status)) => return drop(outbox.send(Err(status)).await),
        Err(_) => {
            let text = format!("no Hello within {} s", limits::SILENCE.as_secs());
            return drop(outbox.send(Err(ErrorCode::Malformed.status(text))).await);
        }
    };
    let (worker, session, joined) = match admit(service, &hello, &peer, &outbox, last_seen).await {
        Ok(greeted) => greeted,
        Err((code, detail)) => {
            tracing::warn!(worker = hello.worker, code = code.label(), detail, "a worker was refused");
            let refusal = v1::Refusal { code: code.into(), detail, protocol: PROTOCOL_VERSION };
            let _ = outbox.send(Ok(to_message(Body::Refusal(refusal)))).await;
            return;
        }
    };
    // A relay reports the history id of its upstream coordinator, which owns the runs.
    let history = joined.as_ref().map_or_else(|| service.parts.store.history(), |above| above.history);
    let welcome = v1::Welcome {
        heartbeat_ms: limits::HEARTBEAT.as_millis() as u32,
        silence_ms: limits::SILENCE.as_millis() as u32,
        history,
        incarnation: joined
            .as_ref()
            .map_or_else(|| service.parts.reconciler.incarnation(), |above| above.incarnation),
        epoch: joined.as_ref().map_or_else(|| service.parts.store.epoch(), |above| above.epoch),
        charged_runs: match &joined {
            Some(above) => above.charged_runs.clone(),
            None => charged_runs::read(&service.parts.store, &worker)
                .inspect_err(
                    |error| tracing::error!(worker, %error, "a worker's private runs cannot be read"),
                )
                .unwrap_or_default(),
        },
    };
    let _ = outbox.send(Ok(to_message(Body::Welcome(welcome)))).await;
    // The guard ends the upstream session together with this one.
    let _followed = service
        .relay
        .as_ref()
        .zip(joined)
        .map(|(relay, above)| relay.forward_session(&worker, &session, above));
    tracing::info!(worker, address = session.address, program = session.program, "connected");
    if service.relay.is_none() {
        notify_ended_runs(&service.parts, &worker, &hello.heard);
        request_final_models(&service.parts, &worker, &hello.heard).await;
        check_for_rollback(service, &worker, hello).await;
    }
    service.fleet().announce_session(&worker, &session).await;
    let why = listen(service, &worker, &session, &mut inbound).await;
    service.fleet().close_session(&worker, &session, why).await;
}

/// Registers a worker's session. A relay also opens the worker's upstream session.
async fn admit(
    service: &CoordinatorService,
    hello: &v1::Hello,
    peer: &RemotePeer,
    outbox: &crate::fleet::Outbox,
    last_seen: Arc<AtomicU64>,
) -> Result<(String, Session, Option<UpstreamSession>), (ErrorCode, String)> {
    let worker: WorkerName =
        hello.worker.parse().map_err(|e: spec::names::NameError| (ErrorCode::Name, e.to_string()))?;
    check_acts_for(peer, worker.as_str()).map_err(|why| (ErrorCode::Forbidden, why))?;
    check_not_revoked(&service.parts.access, peer, worker.as_str())?;
    // A relay leaves this to the coordinator, which lists the worker.
    if service.relay.is_none()
        && let Some(why) = version_mismatch(hello)
    {
        let program = hello.program.chars().take(64).collect();
        service
            .fleet()
            .announce_refusal(worker.as_str(), program, &why, service.parts.config.workers_max)
            .await;
        return Err((ErrorCode::Incompatible, why));
    }
    let (worker, session) = register_worker(&service.parts, worker, hello, peer, outbox, last_seen)?;
    let Some(relay) = &service.relay else { return Ok((worker, session, None)) };
    match relay.join(hello).await {
        Ok(joined) => Ok((worker, session, Some(joined))),
        Err(refusal) => {
            service.fleet().remove_session(&worker, session.number);
            Err(refusal)
        }
    }
}

/// Explains the refusal of a worker if it or its relay speaks another protocol version.
fn version_mismatch(hello: &v1::Hello) -> Option<String> {
    let (who, theirs) = match (hello.relay_protocol, version::announced(hello.protocol)) {
        (0 | PROTOCOL_VERSION, PROTOCOL_VERSION) => return None,
        (0 | PROTOCOL_VERSION, theirs) => ("worker", theirs),
        (theirs, _) => ("the relay of", theirs),
    };
    Some(version::mismatch(&format!("{who} `{}`", hello.worker), theirs, "the coordinator"))
}

fn register_worker(
    parts: &RunContext,
    worker: WorkerName,
    hello: &v1::Hello,
    peer: &RemotePeer,
    outbox: &crate::fleet::Outbox,
    last_seen: Arc<AtomicU64>,
) -> Result<(String, Session), (ErrorCode, String)> {
    if hello.datasets.len() > limits::DATASETS_MAX {
        let detail = format!("{} data sets, at most {} are kept", hello.datasets.len(), limits::DATASETS_MAX);
        return Err((ErrorCode::Limit, detail));
    }
    let session = Session {
        number: parts.fleet.next_session(),
        outbox: outbox.clone(),
        offers: WorkerOffers {
            datasets: hello.datasets.clone(),
            models: hello.models.iter().take(limits::DATASETS_MAX).cloned().collect(),
            settings: hello.settings.clone().unwrap_or_default(),
            is_relayed: hello.relay_protocol != 0,
            is_announced: true,
            described: hello.described.iter().take(limits::DATASETS_MAX).cloned().collect(),
            describable: hello.describable.iter().take(limits::DATASETS_MAX).cloned().collect(),
            share: hello.share,
        },
        program: hello.program.chars().take(64).collect(),
        address: peer.address.to_string(),
        last_seen,
        cancel: parts.stop.child_token(),
    };
    parts.fleet.register_session(worker.as_str(), session.clone(), parts.config.workers_max)?;
    // A revocation between the first check and the registration would have found no session to end.
    if check_not_revoked(&parts.access, peer, worker.as_str()).is_err() {
        session.cancel.cancel();
    }
    Ok((worker.into(), session))
}

/// Notifies a worker of runs that ended while it was disconnected, if it still holds masking keys for them.
fn notify_ended_runs(parts: &RunContext, worker: &str, observed: &[HeardRun]) {
    let history = parts.store.history();
    let has_keys = |observed: &&HeardRun| observed.has_keys && observed.history == history;
    for observed in observed.iter().filter(has_keys).take(limits::SESSION_QUEUE / 2) {
        let Some((reason, round)) = how_run_ended(parts, &observed.run) else { continue };
        let run = observed.run.clone();
        let abandon = Body::Abandon(v1::Abandon { run, round, reason: reason.into() });
        parts.fleet.send(worker, CoordinatorMessage { body: Some(abandon) });
    }
}

/// Returns why a run ended and its number of rounds, even if it was deleted. `None` if it is active or unknown.
fn how_run_ended(parts: &RunContext, id: &str) -> Option<(AbandonReason, u64)> {
    let Some(run) = parts.fleet.run_by_id(id) else {
        let deleted = tombstone(&parts.store, id).ok()??;
        let reason = match deleted.state {
            StoredRunState::Finished { .. } => AbandonReason::Finished,
            StoredRunState::Failed { .. } => AbandonReason::Failed,
            _ => AbandonReason::Cancelled,
        };
        return Some((reason, deleted.rounds));
    };
    let summary = run.summary.borrow();
    let reason = match summary.state() {
        RunState::Finished | RunState::Exhausted => AbandonReason::Finished,
        RunState::Cancelled => AbandonReason::Cancelled,
        // Sites keep the keys of a run that may continue after the next start.
        RunState::Failed if !run.shared.is_placeholder => AbandonReason::Failed,
        _ => return None,
    };
    Some((reason, summary.committed))
}

/// Asks the runs that ended while a worker was disconnected to send it their final models.
async fn request_final_models(parts: &RunContext, worker: &str, observed: &[HeardRun]) {
    let history = parts.store.history();
    let is_wanted = |observed: &&HeardRun| observed.wants_model && observed.history == history;
    // Each run sends two messages. The worker asks for any further runs in its next session.
    let ended: Vec<_> = (observed.iter().rev().filter(is_wanted))
        .filter_map(|observed| {
            parts.fleet.run_by_id(&observed.run).filter(crate::fleet::RunHandle::has_ended)
        })
        .filter(|run| {
            !run.shared.spec.pipeline().is_analysis() || spec::project::shares_result(&run.shared.spec)
        })
        .take(limits::SESSION_QUEUE / 8)
        .collect();
    for run in ended {
        run.send(ActorCommand::WantsModel { worker: worker.to_owned() }).await;
    }
}

/// Receives messages until the session ends, and returns the reason.
async fn listen(
    service: &CoordinatorService,
    worker: &str,
    session: &Session,
    inbound: &mut Streaming<WorkerMessage>,
) -> &'static str {
    let mut observed = session.last_seen.load(Ordering::Relaxed);
    let mut reports = ReportReceiver::default();
    loop {
        let silence = Duration::from_millis(service.fleet().idle_ms(session));
        let wait_limit =
            limits::SILENCE.saturating_sub(silence).clamp(limits::HEARTBEAT / 4, limits::HEARTBEAT * 3 / 2);
        let message = tokio::select! {
            biased;
            () = session.cancel.cancelled() => return "ended by the coordinator",
            message = tokio::time::timeout(wait_limit, inbound.message()) => message,
        };
        let incoming = match message {
            Err(_) if service.fleet().idle_ms(session) < limits::SILENCE.as_millis() as u64 => {
                let seen = session.last_seen.load(Ordering::Relaxed);
                if std::mem::replace(&mut observed, seen) != seen {
                    // The worker's heartbeats are queued behind an upload or a large message, but it expects their echo.
                    let beat = Body::Heartbeat(v1::Heartbeat::default());
                    let _ = session.outbox.try_send(Ok(CoordinatorMessage { body: Some(beat) }));
                }
                continue;
            }
            Err(_) => return "heartbeat timed out",
            Ok(Err(status)) => {
                tracing::debug!(worker, %status, "nothing more can be read");
                // Report a decoding error to the worker. On a broken connection, this has no effect.
                let _ = session.outbox.try_send(Err(status));
                return "the connection broke, or what it carried cannot be decoded";
            }
            Ok(Ok(None)) => return "the worker closed the session",
            Ok(Ok(Some(message))) => message.body,
        };
        observed = service.parts.clock.now();
        session.last_seen.store(observed, Ordering::Relaxed);
        match incoming {
            Some(WorkerBody::Heartbeat(beat)) => {
                let echo = CoordinatorMessage { body: Some(Body::Heartbeat(beat)) };
                // If the queue is full, its messages already show that the session is alive.
                let _ = session.outbox.try_send(Ok(echo));
            }
            Some(WorkerBody::Releases(report)) if service.relay.is_none() => {
                reports.receive(service, worker, report).await;
            }
            Some(incoming) => forward(service, worker, incoming).await,
            None => {}
        }
    }
}

async fn forward(service: &CoordinatorService, worker: &str, incoming: WorkerBody) {
    if let Some(relay) = &service.relay {
        return relay.forward(worker, incoming).await;
    }
    let worker = worker.to_owned();
    let ahead = last_round_ahead(&incoming).map(|last| Event::Ahead { worker: worker.clone(), last });
    let (run, command) = match incoming {
        WorkerBody::Progress(progress) => (progress.run.clone(), ActorCommand::Progress { worker, progress }),
        WorkerBody::Decline(decline) => {
            let round = decline.round;
            let detail: String = decline.detail.chars().take(512).collect();
            let cause = decline.parsed_cause();
            let event = match decline.rejected() {
                RejectReason::Unspecified if decline.can_settle => {
                    Event::Objects { worker, round, detail, cause }
                }
                RejectReason::Unspecified => {
                    Event::Declined { worker, round, reason: decline.reason(), detail, cause }
                }
                // A relay validated and rejected the update on this coordinator's behalf.
                reason => Event::Rejected { worker, round, reason, detail },
            };
            (decline.run, ActorCommand::Declined(event))
        }
        WorkerBody::Confirmation(v1::Confirmation { run, round, limit }) => {
            (run, ActorCommand::Confirmed { worker, round, limit })
        }
        WorkerBody::Evaluation(report) => (report.run.clone(), super::evaluation::command(worker, report)),
        WorkerBody::Description(description) => {
            (description.run, ActorCommand::Machine(Event::Described { worker, text: description.sites }))
        }
        WorkerBody::Answer(answer) => (answer.run.clone(), ActorCommand::OfferAnswered { worker, answer }),
        WorkerBody::Introduction(incoming) => {
            (incoming.run.clone(), ActorCommand::Introduced { worker, introduction: Box::new(incoming) })
        }
        WorkerBody::Vote(v1::Vote { run, round, signature, objection, .. }) => {
            let answer = HelperAnswer::Vote(signature);
            (run, helper_command(worker, round, answer, &objection))
        }
        WorkerBody::Shares(v1::Shares { run, round, shares, objection, .. }) => {
            let answer = HelperAnswer::Shares(shares);
            (run, helper_command(worker, round, answer, &objection))
        }
        WorkerBody::Records(report) => (
            report.run.clone(),
            ActorCommand::Facts { worker, facts: Box::new(summary::SiteFacts::from_message(&report)) },
        ),
        WorkerBody::InstalledCode(code) if !spec::code::is_digest(&code.digest) => return,
        WorkerBody::InstalledCode(code) => {
            (code.run, ActorCommand::InstalledCode(v1::SiteText { site: worker, text: code.digest }))
        }
        WorkerBody::Log(log) => return super::code::receive_log(service, worker, log).await,
        WorkerBody::Stored(runs) => return super::deleted_runs::report(&service.parts, worker, runs).await,
        WorkerBody::Catalogue(update) => {
            return super::catalogue::receive(&service.parts, worker, update.entries).await;
        }
        WorkerBody::Check(reply) => return service.checks.receive(worker, reply),
        WorkerBody::Hello(_) | WorkerBody::Heartbeat(_) | WorkerBody::Releases(_) => {
            return;
        }
    };
    if let Some(run) = service.fleet().run(&run) {
        run.send(command).await;
        if let Some(event) = ahead {
            run.send(ActorCommand::Machine(event)).await;
        }
    }
}

/// Returns the last secure round in which a worker took part, if that is why it declines a request.
fn last_round_ahead(incoming: &WorkerBody) -> Option<u64> {
    let (last, first) = match incoming {
        WorkerBody::Decline(incoming) if incoming.reason() == DeclineReason::Secure => {
            (incoming.last, incoming.round)
        }
        // A helper has legitimately taken part in the round that it answers for.
        WorkerBody::Vote(v1::Vote { round, last, .. })
        | WorkerBody::Shares(v1::Shares { round, last, .. }) => (*last, round.saturating_add(1)),
        _ => return None,
    };
    last.filter(|last| *last >= first)
}

/// Converts a helper's vote, shares or objection to a command for the run.
fn helper_command(worker: String, round: u64, answer: HelperAnswer, objection: &str) -> ActorCommand {
    let objection: String = objection.chars().take(512).collect();
    let answer = if objection.is_empty() { answer } else { HelperAnswer::Objection(objection) };
    ActorCommand::Machine(Event::Answered { worker, round, answer })
}
