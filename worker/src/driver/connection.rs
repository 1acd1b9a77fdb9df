//! Opens and reads the session's gRPC stream, and converts outgoing messages to protobuf.

use super::{
    TaggedEvent,
    credentials::{ConnectionLoss, IdentityRejection},
    csv_headers::AnnouncedHeaders,
    deleted_runs::DeletionListener,
    fencing::LeaderFence,
    jobs::QueuedCheck,
    masked_scores::ScoreMasker,
    private_runs::PrivateRunLog,
    rollback_detection::RoundHistory,
};
use crate::{
    access::CoordinatorRoute,
    session::SessionEvent,
    transfer::{channel, hints::SessionHints},
};
use proto::{
    v1::{self, WorkerMessage, worker_message::Body},
    version::PROTOCOL_VERSION,
};
use site::{
    Config, consent,
    data_description::DescribableDatasets,
    disk,
    message::{self, CoordinatorCommand, OutgoingMessage},
    results::SiteResults,
    secure::has_keys,
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::{sync::mpsc, task::spawn_blocking};
use tokio_stream::wrappers::ReceiverStream;

/// What a connection needs for the messages that it answers without the session's state machine.
pub(super) struct DirectReplies {
    pub(super) config: Arc<Config>,
    pub(super) fence: Arc<LeaderFence>,
    pub(super) headers: Arc<AnnouncedHeaders>,
    pub(super) hints: SessionHints,
    pub(super) out: mpsc::WeakSender<WorkerMessage>,
    pub(super) score_masker: Option<ScoreMasker>,
    pub(super) checks: mpsc::Sender<QueuedCheck>,
    pub(super) deletions: DeletionListener,
    /// Set before the loss of the connection is reported, because that event holds only text.
    pub(super) rejection: Arc<std::sync::OnceLock<Option<IdentityRejection>>>,
    pub(super) catalogue: (Arc<super::catalogue::CataloguePublisher>, crate::transfer::SessionWatch),
}

/// Runs one connection until it ends, then reports the loss. Sets `is_arriving` whenever part of a message
/// arrives.
pub(super) async fn run_connection(
    route: CoordinatorRoute,
    queue: mpsc::Receiver<WorkerMessage>,
    replies: DirectReplies,
    events: mpsc::Sender<TaggedEvent>,
    round_history: Arc<RoundHistory>,
    is_arriving: Arc<AtomicBool>,
    id: u64,
) {
    let headers = Arc::clone(&replies.headers);
    let reported = Arc::clone(&replies.rejection);
    let (config, full_disk) = (Arc::clone(&replies.config), Arc::new(tokio::sync::Notify::new()));
    let declined = Arc::clone(&full_disk);
    let queue = tokio_stream::StreamExt::map(ReceiverStream::new(queue), move |message| {
        if matches!(&message.body, Some(Body::Decline(decline)) if disk::is_cause_of(decline)) {
            declined.notify_one();
        }
        message
    });
    let space = async {
        full_disk.notified().await;
        disk::wait_for_space(&config.state_dir).await;
    };
    let ConnectionLoss { why, rejection } = tokio::select! {
        biased;
        ended = read_session(&route, queue, replies, &events, &round_history, &is_arriving, id) => {
            ended.err().unwrap_or_else(|| "the coordinator closed the session".to_owned().into())
        }
        why = headers.wait_for_change() => why.into(),
        // The coordinator repeats declined jobs in a new session.
        () = space => "the disk may have space again; reconnecting to repeat the declined job".to_owned().into(),
    };
    let _ = reported.set(rejection);
    let _ = events.send((Some(id), SessionEvent::Lost(why))).await;
}

/// Makes the next search start at another address if a session ends or times out before its handshake completes. The
/// server may be a former leader, or a proxy that answers every call with an error.
struct HandshakeGuard<'a> {
    route: &'a CoordinatorRoute,
    is_complete: bool,
}

impl Drop for HandshakeGuard<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.route.connector().skip_last_leader();
        }
    }
}

/// Returns the runs that a message ends. A failed run is not among them, because it can be resumed.
fn ended_runs(message: &v1::CoordinatorMessage) -> Option<Vec<String>> {
    use v1::{AbandonReason, coordinator_message::Body};
    match message.body.as_ref()? {
        Body::Abandon(end) if matches!(end.reason(), AbandonReason::Finished | AbandonReason::Cancelled) => {
            Some(vec![end.run.clone()])
        }
        Body::Deleted(deleted) => Some(deleted.runs.clone()),
        _ => None,
    }
}

async fn read_session(
    route: &CoordinatorRoute,
    queue: impl futures::Stream<Item = WorkerMessage> + Send + 'static,
    DirectReplies {
        config,
        fence,
        headers,
        hints,
        out,
        mut score_masker,
        checks,
        mut deletions,
        catalogue,
        ..
    }: DirectReplies,
    events: &mpsc::Sender<TaggedEvent>,
    round_history: &Arc<RoundHistory>,
    is_arriving: &Arc<AtomicBool>,
    id: u64,
) -> Result<(), ConnectionLoss> {
    let failed = ConnectionLoss::from_call;
    let mut fleet = channel::connect_session(route, Arc::clone(is_arriving))
        .await
        .map_err(ConnectionLoss::from_search)?;
    let mut handshake = HandshakeGuard { route, is_complete: false };
    let _ = events.send((Some(id), SessionEvent::Opened)).await;
    let mut messages = fleet.session(queue).await.map_err(failed)?.into_inner();
    // Dropping the set ends its task with the session.
    let mut publishing = tokio::task::JoinSet::new();
    while let Some(message) = messages.message().await.map_err(failed)? {
        if !handshake.is_complete {
            handshake.is_complete = fence.admit(&message).await?;
        }
        headers.admit(&message).await?;
        if let Some(v1::coordinator_message::Body::Welcome(_)) = &message.body
            && publishing.is_empty()
        {
            publishing.spawn(Arc::clone(&catalogue.0).serve(catalogue.1.clone()));
        }
        // The message is complete and now counts as a heartbeat itself.
        is_arriving.store(false, Ordering::Relaxed);
        if round_history.observe(&message) {
            let round_history = Arc::clone(round_history);
            spawn_blocking(move || round_history.save());
        }
        if round_history.adopt_moved_runs(&message) {
            return Err(
                "the coordinator had another address before; reconnecting to report its earlier runs"
                    .to_owned()
                    .into(),
            );
        }
        if let Some(proto::v1::coordinator_message::Body::Welcome(welcome)) = &message.body
            && !welcome.charged_runs.is_empty()
        {
            let (config, runs) = (config.clone(), welcome.charged_runs.clone());
            let recorded =
                spawn_blocking(move || site::ledger_loss::record_charged_runs(&config, &runs)).await;
            recorded.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        }
        if let Some(body) = message.body.as_ref().filter(|body| PrivateRunLog::is_relevant(body)).cloned() {
            // A private round must be on disk before its job starts.
            let round_history = Arc::clone(round_history);
            let reports = spawn_blocking(move || round_history.private_runs().observe(&body)).await;
            for report in reports.map_err(|error| error.to_string())? {
                if let Some(out) = out.upgrade() {
                    let _ = out.send(WorkerMessage { body: Some(Body::Releases(report)) }).await;
                }
            }
        }
        if let Some(runs) = ended_runs(&message).filter(|_| consent::is_required(&config)) {
            // This must precede the next offer, which may bring a new signature for an extension.
            let config = Arc::clone(&config);
            spawn_blocking(move || consent::record_end(&config, &runs))
                .await
                .map_err(|error| error.to_string())?;
        }
        if let (Some(v1::coordinator_message::Body::SumScores(request)), Some(masker)) =
            (&message.body, &mut score_masker)
        {
            masker.answer(request).await;
        }
        if let Some(v1::coordinator_message::Body::Hints(sent)) = &message.body {
            hints.add(sent.clone());
        }
        keep_additions(&config, &message).await?;
        if let Some(v1::coordinator_message::Body::Check(request)) = &message.body
            && checks.try_send(QueuedCheck::new(request.clone(), out.clone())).is_err()
        {
            tracing::warn!("ignoring a check of a run file, because too many are waiting");
        }
        for reply in deletions.observe(message.body.as_ref(), id) {
            if let Some(out) = out.upgrade() {
                let _ = out.send(reply).await;
            }
        }
        let command = match message::parse(message) {
            Ok(Some(command)) => command,
            // An ignored message still shows that the coordinator is alive.
            Ok(None) => CoordinatorCommand::Heartbeat,
            Err(error) => {
                tracing::warn!(%error, "ignoring an invalid message from the coordinator");
                CoordinatorCommand::Heartbeat
            }
        };
        let _ = events.send((Some(id), SessionEvent::Received(command))).await;
    }
    Ok(())
}

/// Stores the parts of a message that the site keeps. They must be on disk before the
/// message, or the offer that follows it, is answered.
async fn keep_additions(config: &Arc<Config>, message: &v1::CoordinatorMessage) -> Result<(), String> {
    use v1::coordinator_message::Body::{Code, FinalModel, Offer};
    let Some(body @ (Code(_) | FinalModel(_) | Offer(_))) = &message.body else { return Ok(()) };
    let (config, body) = (Arc::clone(config), body.clone());
    let keep = move || match body {
        Code(code) => site::code::receive(&config, &code.archive),
        FinalModel(model) => {
            if let (Ok(run), Some(summary)) =
                (model.run.parse(), summary::ResultSummary::from_json(&model.summary))
            {
                SiteResults::new(&config.state_dir).keep_summary(&run, &summary);
            }
        }
        Offer(offer) if consent::is_required(&config) => {
            if let Ok(run) = offer.run.parse() {
                consent::record_claims(&config, &run, offer.claims);
            }
        }
        _ => {}
    };
    spawn_blocking(keep).await.map_err(|error| error.to_string())
}

/// Converts an outgoing session message to protobuf.
pub(super) fn to_worker_message(
    outgoing: &OutgoingMessage,
    config: &Config,
    models: &[v1::ModelOffer],
    described: &DescribableDatasets,
    headers: &AnnouncedHeaders,
    round_history: &RoundHistory,
) -> WorkerMessage {
    let body = match outgoing {
        OutgoingMessage::Hello => Body::Hello(v1::Hello {
            protocol: PROTOCOL_VERSION,
            relay_protocol: 0,
            settings: Some(site_settings(config, headers)),
            worker: config.name.to_string(),
            program: format!("starling {}", proto::build_info::version()),
            datasets: config.datasets.keys().cloned().collect(),
            models: models.to_vec(),
            described: described.needy.clone(),
            describable: described.others.clone(),
            heard: observed_runs(config, round_history),
            share: config.share.map(|share| v1::DataShard { index: share.index as u64, of: share.of as u64 }),
        }),
        OutgoingMessage::Heartbeat { sequence } => Body::Heartbeat(v1::Heartbeat { sequence: *sequence }),
        OutgoingMessage::Answer(answer) => Body::Answer(answer.clone()),
        OutgoingMessage::Decline { run, round, reason, detail } => {
            let message = causes::PublicMessage::new(proto::cause::general_code(*reason), detail);
            Body::Decline(v1::Decline::new(run.as_str(), *round, *reason, message))
        }
    };
    WorkerMessage { body: Some(body) }
}

/// Lists the rounds seen in each run, whether this worker holds keys that it deletes when the run ends,
/// and whether it lacks the final model.
fn observed_runs(config: &Config, round_history: &RoundHistory) -> Vec<v1::HeardRun> {
    let mut observed = round_history.observed_runs();
    if config.secure.is_some() {
        for observed in &mut observed {
            observed.has_keys = has_keys(&config.state_dir, &observed.run);
        }
    }
    if config.keeps_results() {
        let results = SiteResults::new(&config.state_dir);
        for observed in &mut observed {
            observed.wants_model = results.lacks_model(&observed.run, observed.history);
        }
    }
    observed
}

fn site_settings(config: &Config, headers: &AnnouncedHeaders) -> v1::SiteSettings {
    let (policy, code_data) = (config.policy.clone(), site::code::readable_data(config));
    v1::SiteSettings {
        can_mask: config.secure.is_some(),
        needs_offers: consent::is_required(config),
        keeps_models: config.keeps_results(),
        pools_counts: policy.counts.is_pooled(),
        pools_differences: policy.counts == analyses::disclosure::CountScope::PooledAcrossRuns,
        sends_profiles: site::facts::sends_profiles(config),
        runs_code: code_data.is_some(),
        code_data: code_data.unwrap_or_default(),
        budgets: config.budgets.keys().cloned().collect(),
        csv_headers: headers.digests.clone(),
    }
}
