//! A peer in a run with a coordinator's algorithm, whose members agree on one exact sum in every round.
//!
//! This is the driver of `gossip::sum`. Statuses are sent in notices, and vectors by `transfer`. `rounds` and `progress`
//! have the arithmetic and the decisions, and `site_jobs` has this site's work.

mod frame;
mod progress;
mod reporting;
mod restarts;
mod rounds;
mod setup;
mod site_jobs;
mod storage;
mod transfer;

pub(crate) use setup::SumNotice;
pub(crate) use transfer::{ChunkStream, SumOffers, serve};

use super::{
    PeerExit,
    clock::PeerClock,
    final_model,
    host::{ActiveRun, PeerHost},
    net::ConnectionKind,
    notices::TICK,
    revocation::RevocationLists,
    runs::{RunResources, unusable},
    schema_negotiation::AgreedSchema,
    serve::{NodeInput, NodeRequest},
    site_trainer::SiteJobs,
    stall_watch::{StallWatch, training_timeout},
    status::export_header,
    store::SUM_MAGIC,
    wire_format::WireFormat,
};
use frame::SumPayload;
use gossip::sum::{Fetch, Names, Offer, Payload, SumEvent, SumMachine, Unsaved};
use proto::{limits::CALL, v1};
use reporting::MetricsLog;
use restarts::Restarts;
use rounds::SumRounds;
use setup::ModelIdentity;
use site::WorkerError;
use site_jobs::{SiteContext, SiteWork};
use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    task::spawn_blocking,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use training::InitialModel;

/// The file in the run's folder with the highest ballot that this peer has promised.
const PROMISE: &str = "promise.json";
/// The file in the run's folder with the last update of a private run.
const UPDATE: &str = "update";
/// Pause before a failed download is repeated.
const RETRY: Duration = Duration::from_millis(200);
/// Pause before a round with too few updates is repeated.
const REPEAT: Duration = Duration::from_secs(1);
/// Time for the last total and the last notice to reach the others after this peer has left.
const FAREWELL: Duration = Duration::from_secs(1);
/// Time after which a leaving peer exits although the others have no quorum to remove it.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time without a view after which the run seems to need the members that keep restarting.
const READMIT: Duration = Duration::from_secs(5);

/// A request to a member.
type Wanted = (String, Fetch);
type Download = (Wanted, Result<Option<SumPayload>, String>);

/// One member of a run with exact sums.
pub(crate) struct SumNode<'a> {
    host: &'a PeerHost,
    active: &'a ActiveRun,
    site: Arc<SiteJobs>,
    machine: SumMachine<SumRounds>,
    rounds: SumRounds,
    identity: ModelIdentity,
    clock: PeerClock,
    work: SiteWork,
    state_file: PathBuf,
    offers: watch::Sender<Vec<Offer<SumPayload>>>,
    downloads: BTreeMap<Wanted, AbortOnDropHandle<()>>,
    downloaded: (mpsc::UnboundedSender<Download>, mpsc::UnboundedReceiver<Download>),
    revocations: RevocationLists,
    metrics: MetricsLog,
    /// The other members that answered at the last check.
    reached: Names,
    restarts: Restarts,
    /// The last time at which this peer had a view.
    in_view: Instant,
    /// The time before which this peer does not contribute.
    not_before: Instant,
    /// While this peer is leaving, the last time at which it had a view.
    leaving: Option<Instant>,
    /// The number of the last ballot whose view was logged.
    logged_view: u64,
}

impl<'a> SumNode<'a> {
    /// Prepares the run from this site's open model, or resumes it from the stored state.
    pub(crate) fn open(
        host: &'a PeerHost,
        active: &'a ActiveRun,
        resources: &RunResources,
        site: Arc<SiteJobs>,
        opened: InitialModel,
    ) -> Result<Self, WorkerError> {
        let (run, spec) = (&active.run, Arc::clone(&site.spec));
        let tensor =
            |(name, shape): &(String, Vec<u64>)| v1::Tensor { name: name.clone(), shape: shape.clone() };
        let tensors: Vec<_> = opened.tensors.iter().chain(&opened.buffers).map(tensor).collect();
        let base = if spec::pretrained::is_pretrained(&spec) { opened.frozen.clone() } else { Vec::new() };
        let (rounds, initial) = setup::rounds(&site, opened)?;
        let model = initial.model();
        let identity = ModelIdentity::new(&tensors, &model, &base);
        let _ = active.shared.form.set(WireFormat::uncompressed(model.len()));
        let _ = active.header.set(export_header(&spec.name, &spec, &tensors, &base, spec.rounds));
        let state_file = resources.store.path("state");
        let stored = storage::load(&state_file, &state_prefix(active), &rounds).map_err(|why| {
            unusable(&state_file, format!("{why}; remove it to copy the state from another member"))
        })?;
        let replica = if let Some(Payload::Replica(replica)) = stored { Some(replica) } else { None };
        let progress = replica.as_ref().map(|replica| replica.state.progress.as_ref());
        let metrics = MetricsLog::new(resources.store.path("metrics.jsonl"), progress);
        let config =
            spec::peer_sum::sum_config(&spec, rounds.update_length()).map_err(WorkerError::RunKey)?;
        if config.graph.topology.names().is_some_and(|names| !names.contains(&host.name)) {
            return Err(WorkerError::Run(format!(
                "`topology.edges` does not name this peer, `{}`",
                host.name
            )));
        }
        let (clock, stored) = (
            PeerClock::new(resources.wall, resources.started),
            (run.read(PROMISE)?.unwrap_or_default(), replica),
        );
        let machine =
            SumMachine::new(host.name.clone(), config, rounds.clone(), initial, stored, clock.now());
        let limit = run.site.policy.round_seconds.map(|seconds| Duration::from_secs(seconds.get()));
        let context = SiteContext {
            name: host.name.clone(),
            site: Arc::clone(&site),
            rounds: rounds.clone(),
            update_file: run.folder.join(UPDATE),
            pace: resources.pace,
        };
        let (offers, served) = watch::channel(Vec::new());
        let _ = active.shared.sum.set(SumOffers::new(served));
        Ok(Self {
            work: SiteWork::new(context, StallWatch::new(training_timeout(&spec), limit)),
            revocations: host.read_revocations()?,
            downloads: BTreeMap::new(),
            downloaded: mpsc::unbounded_channel(),
            reached: Names::new(),
            restarts: Restarts::default(),
            in_view: Instant::now(),
            not_before: Instant::now(),
            leaving: None,
            logged_view: 0,
            host,
            active,
            site,
            machine,
            rounds,
            identity,
            clock,
            state_file,
            offers,
            metrics,
        })
    }

    /// Runs the event loop until the peer is stopped or leaves.
    pub(crate) async fn run(
        mut self,
        mut inputs: mpsc::Receiver<NodeInput>,
        stop: &CancellationToken,
    ) -> Result<PeerExit, WorkerError> {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.deliver()?;
        let exit = loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break PeerExit::Stopped,
                _ = ticks.tick() => self.observe().await?,
                Some(input) = inputs.recv() => self.answer(input).await?,
                ended = self.work.next() => ended?,
                Some(download) = self.downloaded.1.recv() => self.receive(download).await?,
            }
            while let Some(state) = self.machine.task().filter(|_| Instant::now() >= self.not_before)
                && let Some(part) = self.work.part(state)
            {
                self.handle(SumEvent::Contributed(part)).await?;
            }
            if self.machine.has_left() || self.leaving.is_some_and(|since| since.elapsed() > LEAVE_TIMEOUT) {
                sleep(FAREWELL).await;
                tracing::info!("left the run");
                let _ = std::fs::remove_file(&self.state_file);
                break PeerExit::Left;
            }
        };
        self.work.stop().await;
        Ok(exit)
    }

    /// Passes the other members' statuses to the state machine, and updates what the owner is told.
    async fn observe(&mut self) -> Result<(), WorkerError> {
        self.forward_revocations().await?;
        let mut reached = self.identity.reached(self.host, self.active, self.machine.status());
        if self.machine.view().is_some() {
            self.in_view = Instant::now();
        } else if self.in_view.elapsed() > READMIT {
            self.restarts.readmit();
        }
        if self.machine.status().has_state() && self.machine.final_state().is_none() {
            for (name, notice) in self.host.notices.in_run(&self.active.run.id) {
                self.restarts.observe(&name, notice.process());
            }
        }
        reached.retain(|name, _| !self.restarts.excluded().contains(name));
        self.active.shared.view().set_warning("restarts", self.restarts.warning());
        self.reached = reached.keys().cloned().collect();
        self.handle(SumEvent::Observed(reached)).await?;
        if self.machine.view().is_some() {
            self.leaving = self.leaving.map(|_| Instant::now());
        }
        reporting::publish_view(&self.machine, self.active, &self.host.name, &self.reached);
        let trainer = &mut self.active.shared.view().trainer;
        (trainer.is_stuck, trainer.is_quarantined) = (self.work.is_stuck(), self.work.is_quarantined());
        Ok(())
    }

    async fn forward_revocations(&mut self) -> Result<(), WorkerError> {
        let Some(list) = self.revocations.poll_new_list().await? else { return Ok(()) };
        for name in self.host.notices.states().into_keys() {
            let Ok(mut client) = self.host.client(&name, ConnectionKind::Small) else { continue };
            let request = v1::RevokeRequest { revocations: list.text().to_owned() };
            tokio::spawn(async move { drop(timeout(CALL, client.revoke(request)).await) });
        }
        self.revocations.check_own()
    }

    async fn answer(&mut self, input: NodeInput) -> Result<(), WorkerError> {
        match input {
            NodeInput::Ask(NodeRequest::Status { is_owner, reply }) => {
                let metrics = self.metrics.last(is_owner, self.site.tells_scores());
                drop(reply.send(reporting::status(&self.machine, self.host, self.active, metrics)));
            }
            NodeInput::Ask(NodeRequest::Model(reply)) => {
                let state = self.machine.replica().map(|replica| &replica.state);
                drop(reply.send(state.zip(self.active.header.get()).map(|(state, header)| {
                    let (name, round) = (self.host.name.clone(), state.progress.round.checked_sub(1));
                    (v1::ExportHeader { name, round, ..header.clone() }, state.model())
                })));
            }
            NodeInput::Ask(NodeRequest::Leave) => {
                self.leaving = Some(Instant::now());
                self.handle(SumEvent::Leave).await?;
            }
            // The rest belongs to gossip.
            _ => {}
        }
        Ok(())
    }

    async fn receive(&mut self, download: Download) -> Result<(), WorkerError> {
        let ((from, fetch), result) = download;
        self.downloads.remove(&(from.clone(), fetch.clone()));
        let problem =
            result.as_ref().err().map(|why| format!("`{from}` has not sent its part of the round: {why}"));
        self.active.shared.view().waits.remove("download");
        self.active.shared.view().waits.extend(problem.map(|text| ("download", text)));
        if let Ok(Some(payload)) = result {
            return self.handle(SumEvent::Fetched(from, fetch, payload)).await;
        }
        self.request();
        Ok(())
    }

    /// Handles one event: runs the state machine, stores its state, and then lets the others see it.
    async fn handle(&mut self, event: SumEvent<SumRounds>) -> Result<(), WorkerError> {
        let is_copy = matches!(event, SumEvent::Fetched(_, Fetch::Replica(_), _));
        let before = self
            .machine
            .replica()
            .map(|it| (it.position.step, it.position.origin.clone(), Arc::clone(&it.state.progress)));
        let Unsaved { promise, replica } = self.machine.handle(event, self.clock.now());
        let (run, me) = (&self.active.run, &self.host.name);
        if promise {
            run.write(PROMISE, self.machine.promised())?;
        }
        if let Some(replica) = self.machine.replica().filter(|_| replica).cloned() {
            if before.is_none() {
                let schema = self.active.shared.view().schema.clone();
                run.write(AgreedSchema::FILE, &schema)?;
            }
            let (position, progress) = (replica.position.clone(), Arc::clone(&replica.state.progress));
            let (file, prefix) = (self.state_file.clone(), state_prefix(self.active));
            let saved =
                spawn_blocking(move || storage::save(&file, &prefix, Payload::Replica(replica))).await;
            saved.map_err(|error| WorkerError::Internal(error.to_string()))??;
            if before
                .as_ref()
                .is_none_or(|(step, origin, _)| (*step, origin) != (position.step, &position.origin))
            {
                let has_attempted =
                    !is_copy && before.is_some_and(|(.., old)| old.task(&self.site.spec).train.is_some());
                self.work.begin_step();
                self.restarts.begin_step(&progress.members);
                if has_attempted {
                    self.work.record_attempt(progress.absent.get(me).copied());
                }
                self.not_before =
                    Instant::now() + if progress.is_repeating { REPEAT } else { Duration::ZERO };
                self.metrics.record(&progress, position.ballot.number, is_copy, self.active);
            }
            if let Some(view) = self.machine.view().filter(|view| view.ballot.number != self.logged_view) {
                self.logged_view = view.ballot.number;
                let (members, round) = (view.members().len(), progress.round);
                tracing::info!(
                    epoch = view.ballot.number,
                    members,
                    root = view.root,
                    round,
                    "membership changed"
                );
            }
            self.deliver()?;
        }
        let notice = self.identity.notice(self.machine.status());
        let has_started = self.machine.status().has_state();
        self.host
            .notices
            .publish(|own| (own.progress.sum, own.progress.has_started) = (Some(notice), has_started));
        self.offers.send_replace(self.machine.offers());
        self.request();
        Ok(())
    }

    /// Hands the run's final state to the final step.
    fn deliver(&self) -> Result<(), WorkerError> {
        let Some(state) = self.machine.final_state() else { return Ok(()) };
        let run = &self.active.run;
        self.work.cancel();
        reporting::publish_view(&self.machine, self.active, &self.host.name, &self.reached);
        if !run.is_finished() {
            let digest = final_model::store(run, &state.delivered_model())?;
            let listed = self.host.network.listed_peers().unwrap_or_default().into_iter().collect();
            self.active.shared.view().summed =
                Some(reporting::result(&self.site.spec, state, digest, &listed));
            let _ = std::fs::remove_file(run.folder.join(UPDATE));
        }
        Ok(())
    }

    /// Starts the downloads that the state machine wants, and ends the others.
    fn request(&mut self) {
        let wanted = self.machine.wanted();
        self.downloads.retain(|request, _| wanted.contains(request));
        if wanted.is_empty() {
            self.active.shared.view().waits.remove("download");
        }
        let members = self.machine.view().map_or(1, |view| view.up.0.len() + 1);
        for request in wanted {
            self.downloads.entry(request.clone()).or_insert_with(|| {
                let client = self.host.client(&request.0, ConnectionKind::Vectors);
                let (rounds, shared) = (self.rounds.clone(), Arc::clone(&self.active.shared));
                let done = self.downloaded.0.clone();
                AbortOnDropHandle::new(tokio::spawn(async move {
                    let result =
                        async { transfer::fetch(client?, &request.1, members, &rounds, &shared).await }.await;
                    if !matches!(result, Ok(Some(_))) {
                        sleep(RETRY).await;
                    }
                    drop(done.send((request, result)));
                }))
            });
        }
    }
}

fn state_prefix(active: &ActiveRun) -> Vec<u8> {
    [&SUM_MAGIC[..], &active.shared.run].concat()
}
