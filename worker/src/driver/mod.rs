//! Runs the session state machine with real sockets, timers and threads.
//!
//! One task drives the state machine, one holds the connection, and one for each lane executes jobs. All of them end with
//! the driver. The driver makes no protocol decisions, which belong to the state machine.

mod activity;
mod catalogue;
mod connection;
mod consent;
mod credentials;
mod csv_headers;
mod deleted_runs;
mod fencing;
mod health;
mod hook;
mod job_channel;
pub mod jobs;
mod masked_schema;
mod masked_scores;
mod private_runs;
mod progress;
mod relay_identity;
mod released_logs;
mod rollback_detection;
mod secure;
#[cfg(test)]
mod tests;

use crate::{
    session::{JobId, LogLevel, Session, SessionAction, SessionEvent, Time, TimerToken},
    transfer::{LiveSession, SessionWatch, channel, hints::SessionHints},
};
use site::{
    Config, Trainers, WorkerError,
    client_state::{ClientStateStore, StoredRunIndex},
    consent::ConsentWork,
    data_description::{DataDescriber, DescribableDatasets},
    message::CoordinatorCommand,
    privacy_account::PrivacyAccount,
    results::ResultRecorder,
};

use activity::ActivityCounters;
use credentials::Credentials;
use futures::future::BoxFuture;
use identity::Dial;
use jobs::{BlockingTrainer, JobRequest, JobRunner};
use proto::{
    limits::SESSION_QUEUE,
    v1::{self, WorkerMessage},
};
pub use relay_identity::maintain_relay_identity;
use rollback_detection::RoundHistory;
use secure::SecureWorkSender;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    task::{AbortHandle, JoinError, JoinSet, spawn_blocking},
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use training::{OfferedModel, Train};

/// Time that a stopping worker waits for the current training step and any write of client state.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Capacity of the queue of events for the state machine.
const EVENTS: usize = 64;
/// The most checks of run files that wait for the current job to end.
const CHECKS: usize = 16;

/// An event and the id of the connection that produced it, if any.
type TaggedEvent = (Option<u64>, SessionEvent);

/// Runs a worker with the built-in engine until `shutdown` completes.
///
/// # Errors
/// Fails if the configuration or the state directory is unusable, or if the coordinator and the worker are
/// incompatible. An unreachable coordinator is not an error, because the worker keeps retrying.
pub async fn run_with_engine(config: Config, shutdown: impl Future<Output = ()>) -> Result<(), WorkerError> {
    let starting = config.clone();
    let started = spawn_blocking(move || Trainers::start(&starting, None)).await;
    let trainers = started.map_err(|error| WorkerError::Internal(error.to_string()))??;
    run_worker(config, Box::new(trainers), Arc::new(identity::ProxyDialer::from_environment()), shutdown)
        .await
}

/// Runs a worker with any trainer until `shutdown` completes, opening its connections with `dial`.
///
/// # Errors
/// Same as [`run_with_engine`].
pub async fn run_worker(
    config: Config,
    trainer: Box<dyn Train>,
    dial: Arc<dyn Dial>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), WorkerError> {
    let stop = CancellationToken::new();
    let mut work = start(config, trainer, dial, stop.clone());
    tokio::select! {
        biased;
        () = shutdown => {}
        done = &mut work => return done,
    }
    stop.cancel();
    work.await
}

/// Boxes the worker's future, so that it is not compiled again for every caller.
fn start(
    config: Config,
    trainer: Box<dyn Train>,
    dial: Arc<dyn Dial>,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), WorkerError>> {
    Box::pin(run_until(config, trainer, dial, stop))
}

async fn run_until(
    settings: Config,
    trainer: Box<dyn Train>,
    dial: Arc<dyn Dial>,
    stop: CancellationToken,
) -> Result<(), WorkerError> {
    settings.check()?;
    let config = Config::clone(&settings)
        .bind_models(&trainer.offers().into_iter().map(|offer| offer.name).collect::<Vec<_>>())?
        .with_unnamed_people();
    let states = ClientStateStore::open(&config.state_dir, &config.name)?;
    site::people::record(&config.state_dir, &config.datasets)?;
    let account = jobs::SharedAccount::new(PrivacyAccount::open(&config)?);
    let (line, listening) = watch::channel(None);
    let secure = secure::open(&config, &SessionWatch(listening.clone()))?;
    let activity = Arc::new(ActivityCounters::new(&config));
    let _health = match config.health {
        Some(address) => Some(health::serve(address, listening.clone(), Arc::clone(&activity)).await?),
        None => None,
    };
    let credentials = tokio::select! {
        biased;
        () = stop.cancelled() => return Ok(()),
        joined = Credentials::obtain(identity::Role::Worker, &config, dial) => joined?,
    };
    activity.set_certificate(credentials.certificate.clone());
    let round_history = Arc::new(RoundHistory::open(&config.state_dir, &config.coordinator));
    let config = Arc::new(config);
    let (events, inbox) = mpsc::channel(EVENTS);
    let mut tasks = JoinSet::new();
    let offer = |offer: OfferedModel| v1::ModelOffer { name: offer.name, can: offer.can };
    let models = trainer.offers().into_iter().map(offer).collect();
    let reading = site::snapshots::redirected(&config);
    let descriptions = DataDescriber::new(&reading);
    // Listing the data sets reads text files, so it runs on a blocking thread.
    let asked = descriptions.clone();
    let described = spawn_blocking(move || asked.names()).await;
    let described = described.map_err(|error| WorkerError::Internal(error.to_string()))?;
    let (masking, secure) = secure.map_or((None, None), |(masking, orders, desk)| {
        tasks.spawn(desk.serve(Arc::clone(&round_history)));
        (Some(masking), Some(orders))
    });
    let session = Session::new(&config.name).until_done(config.until_done).masking(masking.is_some());
    let hook = hook::RunHook::new(&settings);
    let consent = consent::start(&config, hook.clone(), &events, &mut tasks);
    let session = session.requiring_consent(consent.is_some()).with_analysis_lane();
    let lend = |trainer, states| {
        let [first, second] = [(); 2].map(|()| Arc::clone(&round_history));
        let results = ResultRecorder::new(&config, move || first.history());
        let tables = jobs::AnalysedTables::new(&reading, move || second.history());
        BlockingTrainer::new(trainer, states, account.clone(), results, tables)
    };
    let stored_runs = states.index(&round_history.observed_runs());
    let analyses = lend(Box::new(jobs::NoModel), states.for_other_runs(&config.state_dir)?);
    let trainer = lend(trainer, states);
    let channel = job_channel::JobChannel::new(SessionWatch(listening));
    let score_masker =
        masking.clone().map(|masking| masked_scores::ScoreMasker { masking, line: channel.clone() });
    let history = Arc::clone(&round_history);
    let snapshots = site::snapshots::SnapshotStore::new(&config, move || history.history());
    let mut jobs = JobRunner::new(&config, channel, trainer, descriptions, masking, Arc::clone(&snapshots));
    jobs.hook = hook;
    let catalogue = catalogue::CataloguePublisher::new(Arc::clone(&config), jobs.gateway.clone());
    if site::config::policy::code::CodePolicy::from_config(&config).is_some() {
        tasks.spawn(released_logs::serve(jobs.gateway.clone(), SessionWatch(line.subscribe())));
    }
    let (checks, queued_checks) = mpsc::channel(CHECKS);
    let [(main_orders, received), (analysis_orders, questions)] = [(); 2].map(|()| mpsc::channel(1));
    tasks.spawn(jobs.for_analyses(&config, analyses).serve(questions, mpsc::channel(1).1, events.clone()));
    tasks.spawn(snapshots.sweep_during(jobs.serve(received, queued_checks, events.clone())));
    let mut driver = SessionDriver {
        fence: fencing::LeaderFence::new(&config.state_dir),
        config,
        models,
        described,
        credentials,
        session,
        activity,
        round_history,
        stored_runs,
        line,
        events,
        orders: [main_orders, analysis_orders],
        catalogue,
        checks,
        secure,
        score_masker,
        consent,
        tasks,
        connection: None,
        opened: 0,
        jobs: [None, None],
        timers: BTreeSet::new(),
        frames: 0,
        own: VecDeque::from([SessionEvent::Start]),
        began: Instant::now(),
    };
    let result = driver.drive(inbox, &stop).await;
    driver.finish().await;
    result
}

struct SessionConnection {
    id: u64,
    out: mpsc::Sender<WorkerMessage>,
    task: AbortHandle,
    headers: Arc<csv_headers::AnnouncedHeaders>,
    hints: SessionHints,
    /// Whether part of a message has arrived since the last timer fired.
    is_arriving: Arc<AtomicBool>,
    /// The rejection with which the connection has ended, if any.
    rejection: Arc<std::sync::OnceLock<Option<credentials::IdentityRejection>>>,
}

struct SessionDriver {
    config: Arc<Config>,
    /// Custom models that each hello message offers.
    models: Vec<v1::ModelOffer>,
    /// Data sets for which the worker can send a description during schema negotiation.
    described: DescribableDatasets,
    credentials: Credentials,
    fence: Arc<fencing::LeaderFence>,
    session: Session,
    activity: Arc<ActivityCounters>,
    /// Record of committed rounds, which lets the coordinator detect a rollback.
    round_history: Arc<RoundHistory>,
    stored_runs: StoredRunIndex,
    line: watch::Sender<Option<LiveSession>>,
    events: mpsc::Sender<TaggedEvent>,
    /// The queues of the main lane and of the lane for analyses.
    orders: [mpsc::Sender<JobRequest>; 2],
    catalogue: Arc<catalogue::CataloguePublisher>,
    checks: mpsc::Sender<jobs::QueuedCheck>,
    /// Queue for secure aggregation work. `None` if the worker cannot mask.
    secure: Option<SecureWorkSender>,
    score_masker: Option<masked_scores::ScoreMasker>,
    /// Queue for consent work. `None` if the owner requires neither approval nor a signature.
    consent: Option<mpsc::Sender<ConsentWork>>,
    tasks: JoinSet<()>,
    connection: Option<SessionConnection>,
    /// Number of connections opened so far.
    opened: u64,
    /// The latest job of each lane.
    jobs: [Option<(JobId, CancellationToken)>; 2],
    timers: BTreeSet<(Time, TimerToken)>,
    /// Number of vector frames that had arrived when the last timer fired.
    frames: u64,
    /// Events that resulted directly from actions and are waiting to be handled.
    own: VecDeque<SessionEvent>,
    began: Instant,
}

impl SessionDriver {
    async fn drive(
        &mut self,
        mut inbox: mpsc::Receiver<TaggedEvent>,
        stop: &CancellationToken,
    ) -> Result<(), WorkerError> {
        loop {
            while let Some(event) = self.own.pop_front() {
                for action in self.session.handle(event, self.began.elapsed()) {
                    if let SessionAction::Exit(result) = action {
                        let coordinator = self.config.coordinator.clone();
                        return result.map_err(|why| WorkerError::Refused { coordinator, detail: why.0 });
                    }
                    self.perform(action);
                }
            }
            site::trainers::check_gpu()?;
            let timer = self.timers.first().copied();
            let due = self.began + timer.map_or(Duration::ZERO, |(at, _)| at);
            // Handle messages before timers, so that a queued heartbeat prevents a timeout.
            let event = tokio::select! {
                biased;
                () = stop.cancelled() => SessionEvent::Stop,
                Some((from, event)) = inbox.recv() => {
                    if from.is_some() && from != self.connection.as_ref().map(|connection| connection.id) {
                        continue;
                    }
                    event
                }
                () = sleep_until(due), if timer.is_some() => match self.timers.pop_first() {
                    Some((_, token)) => {
                        self.count_traffic_as_heartbeat();
                        SessionEvent::Fired(token)
                    }
                    None => continue,
                },
                Some(ended) = self.tasks.join_next() => {
                    check_task_result(ended)?;
                    continue;
                }
            };
            let event = stop.run_until_cancelled(self.recover_identity(event)).await.transpose()?;
            self.own.push_back(event.unwrap_or(SessionEvent::Stop));
        }
    }

    /// Replaces the certificate if `event` shows that the coordinator rejects it. Returns the event to handle.
    async fn recover_identity(&mut self, event: SessionEvent) -> Result<SessionEvent, WorkerError> {
        let reported = self.connection.as_ref().and_then(|connection| connection.rejection.get()?.clone());
        let Some(rejection) = self.credentials.detect_rejection(&self.config, &event, reported).await else {
            return Ok(event);
        };
        let why = self.credentials.recover(&self.config, rejection, self.opened).await?;
        self.activity.set_certificate(self.credentials.certificate.clone());
        Ok(SessionEvent::Lost(why))
    }

    /// Treats incoming vector data or part of a long message as a heartbeat. On a slow link, the real
    /// heartbeats are queued behind that data.
    fn count_traffic_as_heartbeat(&mut self) {
        let frames = self.line.borrow().as_ref().map_or(0, |live| live.vectors.frames());
        let has_vectors = std::mem::replace(&mut self.frames, frames) < frames;
        let connection = self.connection.as_ref();
        let has_message =
            connection.is_some_and(|connection| connection.is_arriving.swap(false, Ordering::Relaxed));
        if (has_vectors || has_message) && self.session.is_connected() {
            self.own.push_back(SessionEvent::Received(CoordinatorCommand::Heartbeat));
        }
    }

    fn perform(&mut self, action: SessionAction) {
        self.activity.record(&action);
        match action {
            SessionAction::Connect => self.connect(),
            SessionAction::Disconnect => {
                self.line.send_replace(None);
                if let Some(connection) = self.connection.take() {
                    connection.task.abort();
                }
            }
            SessionAction::Up => self.publish_connection(),
            SessionAction::Send(outgoing) => {
                let Some(connection) = &self.connection else { return };
                let message = connection::to_worker_message(
                    &outgoing,
                    &self.config,
                    &self.models,
                    &self.described,
                    &connection.headers,
                    &self.round_history,
                );
                if connection.out.try_send(message).is_err() {
                    self.own
                        .push_back(SessionEvent::Lost("the connection no longer accepts messages".into()));
                }
            }
            SessionAction::Arm { token, at } => {
                self.timers.insert((at, token));
            }
            SessionAction::Begin(id, work) => {
                let cancel = CancellationToken::new();
                let lane = usize::from(id.is_in_analysis_lane());
                self.jobs[lane] = Some((id, cancel.clone()));
                if self.orders[lane].try_send(JobRequest { id, work, cancel }).is_err() {
                    tracing::error!("a second job was started before the first had ended");
                }
            }
            SessionAction::Cancel(id) => {
                if let Some((_, cancel)) = self.jobs.iter().flatten().find(|(running, _)| *running == id) {
                    cancel.cancel();
                }
            }
            SessionAction::Secure(work) => {
                if let Some(secure) = &self.secure {
                    secure.submit(work);
                }
            }
            SessionAction::Consent(work) => {
                if self.consent.as_ref().is_some_and(|consent| consent.try_send(work).is_err()) {
                    self.own.push_back(SessionEvent::Lost(
                        "the coordinator offers runs faster than they can be stored".into(),
                    ));
                }
            }
            SessionAction::Log(LogLevel::Info, text) => {
                tracing::info!(coordinator = self.config.coordinator, "{text}");
            }
            SessionAction::Log(LogLevel::Warn, text) => {
                tracing::warn!(coordinator = self.config.coordinator, "{text}");
            }
            SessionAction::Exit(_) => {}
        }
    }

    fn connect(&mut self) {
        self.opened += 1;
        let id = self.opened;
        let (out, queue) = mpsc::channel(SESSION_QUEUE);
        let (is_arriving, rejection) = (Arc::<AtomicBool>::default(), Arc::default());
        let headers = Arc::new(csv_headers::AnnouncedHeaders::new(&self.config));
        let hints = SessionHints::default();
        let task = self.tasks.spawn(connection::run_connection(
            self.credentials.route.clone(),
            queue,
            connection::DirectReplies {
                config: Arc::clone(&self.config),
                fence: Arc::clone(&self.fence),
                headers: Arc::clone(&headers),
                hints: hints.clone(),
                out: out.downgrade(),
                rejection: Arc::clone(&rejection),
                score_masker: self.score_masker.clone(),
                checks: self.checks.clone(),
                catalogue: (Arc::clone(&self.catalogue), SessionWatch(self.line.subscribe())),
                deletions: deleted_runs::DeletionListener::new(self.stored_runs.clone(), self.events.clone()),
            },
            self.events.clone(),
            Arc::clone(&self.round_history),
            Arc::clone(&is_arriving),
            id,
        ));
        self.connection = Some(SessionConnection { id, out, task, headers, hints, is_arriving, rejection });
    }

    fn publish_connection(&mut self) {
        let Some(connection) = &self.connection else { return };
        if self.fence.has_lease() {
            self.session.expect_standby();
        }
        match channel::vector_client(&self.credentials.route, connection.hints.clone()) {
            Ok(vectors) => {
                self.line.send_replace(Some(LiveSession { vectors, out: connection.out.clone() }));
            }
            Err(error) => self.own.push_back(SessionEvent::Lost(error.to_string())),
        }
    }

    /// Waits for the running job to finish. It has been cancelled or is writing client state.
    async fn finish(self) {
        for (_, cancel) in self.jobs.iter().flatten() {
            cancel.cancel();
        }
        let Self { orders, secure, consent, events, line, mut tasks, round_history, .. } = self;
        tasks.spawn_blocking(move || round_history.save());
        drop((orders, secure, consent, events, line));
        let all = async { while tasks.join_next().await.is_some() {} };
        if timeout(SHUTDOWN_TIMEOUT, all).await.is_err() {
            tracing::warn!("a training step did not end within {} s", SHUTDOWN_TIMEOUT.as_secs());
        }
    }
}

/// Converts a task's panic into an error. Normal completion and abortion are expected.
fn check_task_result(ended: Result<(), JoinError>) -> Result<(), WorkerError> {
    match ended {
        Err(error) if error.is_panic() => Err(WorkerError::Internal(error.to_string())),
        _ => Ok(()),
    }
}
