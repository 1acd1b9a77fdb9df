//! Executes one run: settles its schema, opens its model, meets the other peers, trains, and agrees on the final model.

use super::{KnownRun, RunStart, unusable, unused_weights_note};
use crate::{
    PeerExit, ReceiptEntry, SEEN, WireFormat,
    base_commit::{self, BaseState},
    bootstrap::{InitialPeerState, PeerBootstrap},
    buffers::{BufferedTrainer, check_buffer_names},
    clock::PeerClock,
    context::PeerContext,
    failure_detector::{DetectorConfig, FailureDetector},
    final_model::{FinalStep, ScoreSharing},
    host::{ActiveRun, PeerHost},
    initial_hashes::InitialTensorHashes,
    local_training::LocalTraining,
    node::PeerNode,
    notices::TICK,
    outbox::Outbox,
    participation::Participation,
    partition_recovery::PartitionRecovery,
    reachability::Reachability,
    receipt_log::ReceiptLog,
    round_log::RoundLog,
    schema_negotiation::{self, AgreedSchema, SchemaState},
    serve::{NodeInput, SharedPeerState},
    site_trainer::{SharedTrainer, SiteJobs, SiteTrainer, fatal},
    stall_watch::{StallWatch, training_timeout},
    status::RunDescription,
    store::{PeerStateRecord, PeerStore},
    sum::SumNode,
    trainer_states,
};
use causes::{Code, Note};
use gossip::machine::{Member, PeerMachine};
use platform::sync::lock;
use proto::{peers::peer_id, v1};
use site::{WorkerError, admission::JobKind, snapshots::SnapshotStore};
use spec::{
    MachineStart, MixingSpec, RunSpec,
    plan::{RunKind, RunPlan, Target},
};
use std::{
    collections::BTreeSet,
    path::PathBuf,
    pin::pin,
    sync::{Arc, OnceLock, TryLockError},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use training::{InitialModel, Train};

/// Capacity of the node's event queue.
const EVENTS: usize = 64;
/// Time that a stopping peer waits for the current training step.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Time that a run waits for the trainer, which a job of the previous run may still hold.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// What a process lends to each of its runs.
pub(crate) struct RunResources {
    pub(crate) store: Arc<PeerStore>,
    pub(crate) trainer: SharedTrainer,
    /// Unix time in milliseconds at the instant `started`.
    pub(crate) wall: u64,
    pub(crate) started: Instant,
    /// Minimum duration of a local run.
    pub(crate) pace: Duration,
}

/// Compiles a run for a peer, and checks that its topology leads to consensus. A run with exact sums has no mixing.
pub(crate) fn check_run(spec: &RunSpec) -> Result<(RunPlan, Option<MixingSpec>), WorkerError> {
    let plan = RunPlan::from_validated(spec.clone(), Target::Peer).map_err(WorkerError::RunKey)?;
    if plan.pipeline().is_peer_sum() {
        return Ok((plan, None));
    }
    let RunKind::Gossip(mixing) = plan.kind().clone() else {
        return Err(WorkerError::Run(format!(
            "peers cannot execute a run of the kind `{}`",
            plan.kind().name()
        )));
    };
    let report = mixing.report(spec.rounds);
    if !report.accepted() {
        return Err(WorkerError::Run(format!(
            "the topology does not let the peers reach consensus\n{}",
            report.to_string().trim_end()
        )));
    }
    Ok((plan, Some(mixing)))
}

/// Returns when `stop` is cancelled, when the peer leaves, or with `until_done` when the run is over.
pub(super) async fn execute(
    host: &PeerHost,
    resources: &RunResources,
    run: &Arc<KnownRun>,
    stop: &CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let started = Instant::now();
    while matches!(resources.trainer.try_lock(), Err(TryLockError::WouldBlock)) && !stop.is_cancelled() {
        if run.is_finished() {
            stop.cancelled().await;
        } else if started.elapsed() > HANDOVER_TIMEOUT {
            return Err(WorkerError::Run(
                "its trainer is stuck in a job of an earlier run; restart the peer".into(),
            ));
        }
        sleep(TICK).await;
    }
    let snapshots = SnapshotStore::new(&run.site, || 0);
    let exit = Box::pin(take_part(host, resources, run, &snapshots, stop)).await;
    if run.is_finished() {
        snapshots.discard(&run.id);
    }
    exit
}

async fn take_part(
    host: &PeerHost,
    resources: &RunResources,
    run: &Arc<KnownRun>,
    snapshots: &Arc<SnapshotStore>,
    stop: &CancellationToken,
) -> Result<PeerExit, WorkerError> {
    host.runs.activate(run)?;
    let store = &resources.store;
    let (plan, mixing) = check_run(&run.spec)?;
    plan.warnings().iter().for_each(|unused| tracing::warn!("{unused}"));
    let stored = mixing.as_ref().map_or(Ok(None), |_| store.load(run.digest()));
    let stored = stored.map_err(|problem| unusable(&run.site.state_dir, problem))?;
    let clock = PeerClock::new(resources.wall, resources.started);
    let bootstrap = host.settings.bootstrap.clone();
    let detector = DetectorConfig {
        name: host.name.clone(),
        generation: clock.now(),
        run: run.digest(),
        address: host.network.address,
        bootstrap,
    };
    let (detector, inbox) = FailureDetector::start(detector, host.network.connections.clone())
        .await
        .map_err(WorkerError::Internal)?;
    let (node, mut inputs) = mpsc::channel(EVENTS);
    let shared = Arc::new(SharedPeerState::new(run.digest(), Arc::clone(&host.certificates)));
    let active = Arc::new(ActiveRun {
        run: Arc::clone(run),
        shared,
        node,
        inbox,
        header: OnceLock::new(),
        reducing: tokio::sync::Mutex::default(),
    });
    *lock(&host.active) = Some(Arc::clone(&active));
    let is_new = !store.path("state").exists();
    let setup = RunSetup {
        host,
        resources,
        snapshots,
        active: &active,
        detector: &detector,
        is_new,
        source: RunStart::find(host, run).map_err(WorkerError::Run)?,
    };
    let Some(mixing) = mixing else { return setup.sum_exactly(inputs, stop).await };
    let mut exchanging = pin!(exchange_forever(host, &active));
    let me = Member { id: peer_id(&host.name), incarnation: clock.now() };
    let StartedRun { machine, training, evaluator, description, site, participation } = tokio::select! {
        biased;
        () = stop.cancelled() => return Ok(PeerExit::Stopped),
        // The schedule starts the run again, and this peer then adopts the other schema.
        () = setup.until_outranked() => return Ok(PeerExit::Stopped),
        started = setup.start(mixing, me, stored, &mut inputs) => started?,
        never = &mut exchanging => match never {},
    };
    drop(setup);
    host.notices.publish(|notice| notice.progress.has_started = true);
    let context = Arc::clone(&description.context);
    let final_step =
        FinalStep::open(host, &active, Arc::clone(&site), run.spec.rounds * context.mixing.repeats)?;
    let node = PeerNode {
        machine,
        clock,
        outbox: Outbox::new(context.net.clone(), &context.shared),
        training,
        round_log: RoundLog::new(
            context.mixing.clone(),
            Arc::clone(&context.spec),
            store.path("metrics.jsonl"),
        ),
        reachability: Reachability::new(
            detector,
            Duration::from_secs(run.spec.cohort.rejoin_s),
            Duration::from_secs_f64(context.mixing.evict_after_s),
        ),
        revocations: host.read_revocations()?,
        recovery: PartitionRecovery::new(is_new),
        description,
        site: Arc::clone(&site),
        participation,
        leaving: false,
        departing: BTreeSet::new(),
        store: Arc::clone(store),
        context,
    };
    let stop = stop.child_token();
    tokio::select! {
        biased;
        ended = run_to_result(node.run(inputs, stop.clone()), final_step, evaluator, &stop) => ended,
        never = exchanging => match never {},
    }
}

/// Keeps this peer's view of the others' trainers and data up to date.
async fn exchange_forever(host: &PeerHost, active: &ActiveRun) -> std::convert::Infallible {
    tokio::select! {
        biased;
        never = trainer_states::exchange_forever(host, active) => never,
        never = Box::pin(crate::late_sites::compare_forever(host, active)) => never,
    }
}

/// Runs a node next to the final step. Cancels `stop`, which ends the node, once a peer with `until_done` is done.
async fn run_to_result(
    node: impl Future<Output = Result<PeerExit, WorkerError>>,
    final_step: FinalStep<'_>,
    evaluator: Box<dyn Train>,
    stop: &CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let mut node = pin!(run_node(node, stop));
    tokio::select! {
        biased;
        ended = &mut node => ended,
        Some(finished) = stop.run_until_cancelled(final_step.finish(evaluator, stop)) => {
            stop.cancel();
            node.await.and(finished.map(|()| PeerExit::Done))
        }
    }
}

async fn run_node(
    node: impl Future<Output = Result<PeerExit, WorkerError>>,
    stop: &CancellationToken,
) -> Result<PeerExit, WorkerError> {
    tokio::select! {
        biased;
        ended = node => ended,
        () = async { stop.cancelled().await; sleep(SHUTDOWN_TIMEOUT).await } => {
            tracing::warn!("a training step or a wait for disk space did not end within {} s", SHUTDOWN_TIMEOUT.as_secs());
            Ok(PeerExit::Stopped)
        }
    }
}

struct RunSetup<'a> {
    host: &'a PeerHost,
    resources: &'a RunResources,
    snapshots: &'a Arc<SnapshotStore>,
    active: &'a ActiveRun,
    detector: &'a FailureDetector,
    /// Whether the peer has no stored state of the run.
    is_new: bool,
    source: RunStart,
}

struct StartedRun {
    machine: PeerMachine<f32>,
    training: LocalTraining,
    /// Evaluates the final model.
    evaluator: Box<dyn Train>,
    description: RunDescription,
    site: Arc<SiteJobs>,
    participation: Participation,
}

impl RunSetup<'_> {
    /// Tracks the peers with this run file, until one of them has a schema that takes precedence.
    async fn until_outranked(&self) {
        let may_yield = || self.is_new && !self.source.is_given() && !self.active.shared.view().has_started();
        while !(may_yield() && schema_negotiation::is_outranked(self.host, self.active)) {
            let live = self.detector.live().await;
            self.active.shared.view().detected = live;
            sleep(TICK).await;
        }
    }

    /// Takes part in a run with exact sums.
    async fn sum_exactly(
        &self,
        inputs: mpsc::Receiver<NodeInput>,
        stop: &CancellationToken,
    ) -> Result<PeerExit, WorkerError> {
        let (Self { host, resources, active, .. }, stop) = (self, stop.child_token());
        let summing = async {
            let Some(opened) = stop.run_until_cancelled(self.open_data()).await else {
                return Ok(PeerExit::Stopped);
            };
            let (site, opened) = opened?;
            let evaluator =
                BufferedTrainer::wrap(Box::new(SiteTrainer(Arc::clone(&site))), &mut opened.clone());
            let node = SumNode::open(host, active, resources, Arc::clone(&site), opened)?;
            let final_step = FinalStep::open(host, active, site, active.run.spec.rounds)?;
            Box::pin(run_to_result(Box::pin(node.run(inputs, &stop)), final_step, evaluator, &stop)).await
        };
        tokio::select! {
            biased;
            ended = Box::pin(summing) => ended,
            () = self.until_outranked() => Ok(PeerExit::Stopped),
            never = exchange_forever(host, active) => match never {},
        }
    }

    /// Settles the schema, and opens the site's records and its model.
    async fn open_data(&self) -> Result<(Arc<SiteJobs>, InitialModel), WorkerError> {
        let Self { host, active, .. } = self;
        let (run, shared) = (&active.run, &active.shared);
        shared
            .view()
            .set_warning("weights", unused_weights_note(&host.settings, host.runs.configured(), &run.spec));
        let selected = self.snapshots.select(&run.id, &run.spec, !self.is_new && !run.is_finished()).await;
        selected.map_err(|error| WorkerError::Training(error.to_string()))?;
        self.snapshots.sweep(Duration::ZERO);
        let spec = self.settle_schema().await?;
        let site = Arc::new(self.open_site(&spec)?);
        self.open_model(&site).await.map(|opened| (site, opened))
    }

    fn ledger_dir(&self) -> &PathBuf {
        self.host.settings.ledger_dir.as_ref().unwrap_or(&self.host.settings.state_dir)
    }

    async fn start(
        &self,
        mixing: MixingSpec,
        me: Member,
        stored: Option<PeerStateRecord>,
        inputs: &mut mpsc::Receiver<NodeInput>,
    ) -> Result<StartedRun, WorkerError> {
        let Self { host, resources, active, .. } = self;
        let (run, shared) = (&active.run, &active.shared);
        let report = mixing.report(run.spec.rounds);
        tracing::info!(run = %run.id, "topology of the run\n{}", report.to_string().trim_end());
        if !mixing.config.weighted && !run.spec.pipeline().is_evaluation() {
            tracing::info!("all sites have equal weight, whatever their size; see `topology.weighting`");
        }
        let (site, mut opened) = self.open_data().await?;
        let (spec, ledgers) = (Arc::clone(&site.spec), self.ledger_dir());
        let evaluator = BufferedTrainer::wrap(Box::new(SiteTrainer(Arc::clone(&site))), &mut opened.clone());
        let trainer = BufferedTrainer::wrap(Box::new(SiteTrainer(Arc::clone(&site))), &mut opened);
        let InitialModel { tensors, initial, examples, frozen, .. } = opened;
        let shapes: Vec<Vec<usize>> =
            tensors.iter().map(|(_, shape)| shape.iter().map(|side| *side as usize).collect()).collect();
        let _ = shared
            .form
            .set(WireFormat::new(&mixing, &shapes).map_err(|error| WorkerError::Run(error.to_string()))?);
        if spec.pipeline().is_private() {
            let ledgers = std::path::absolute(ledgers).unwrap_or_else(|_| ledgers.clone());
            let started = ReceiptEntry::Started { peer: host.name.clone(), run: spec.name.clone(), ledgers };
            *lock(&shared.receipts) =
                Some(ReceiptLog::open(resources.store.path(SEEN), &started, mixing.config.barrier)?);
        }
        shared.view().examples = examples;
        let initial = Arc::new(initial);
        let context = Arc::new(PeerContext {
            name: host.name.clone(),
            net: host.network.connections.clone(),
            shared: Arc::clone(shared),

            origin: if mixing.sends_differences() { Arc::clone(&initial) } else { Arc::default() },
            spec: Arc::clone(&spec),
            mixing,
        });
        let description = RunDescription {
            context: Arc::clone(&context),
            tensors: tensors.into_iter().map(|(name, shape)| v1::Tensor { name, shape }).collect(),
            base: if spec::pretrained::is_pretrained(&spec) { frozen } else { Vec::new() },
            topology: serde_json::to_string(&report).unwrap_or_default(),
        };
        let _ = active
            .header
            .set(v1::ExportHeader { name: spec.name.clone(), ..description.header(spec.rounds) });
        let history = stored.as_ref().map_or_default(|record| record.history.clone());
        let (start, last_end, is_sponsored) = if let Some(record) = stored {
            tracing::info!("resuming from the stored state");
            (MachineStart::Resumed(record.machine.into()), record.last_end.map(|end| end.shared()), false)
        } else {
            let first = InitialTensorHashes::new(&description.tensors, &initial).with_base(&description.base);
            let start = self.meet(PeerBootstrap { context: &context, first }, me, inputs).await?;
            let is_sponsored = start.model.is_some();
            (start.with_initial_model(&initial), None, is_sponsored)
        };
        let machine = context.machine(start)?.with_history(history);
        let participation = self.open_participation(&context, &machine);
        let limit = run.site.policy.round_seconds.map(|seconds| Duration::from_secs(seconds.get()));
        let watch = StallWatch::new(training_timeout(&spec), limit);
        let sharing = ScoreSharing::open(active, &site, &host.name)?;
        let training =
            LocalTraining::new(context, trainer, sharing, resources.pace, last_end, is_sponsored, watch);
        Ok(StartedRun { machine, training, evaluator, description, site, participation })
    }

    /// Founds or joins the run. An evaluation starts after its only round.
    async fn meet(
        &self,
        bootstrap: PeerBootstrap<'_>,
        me: Member,
        inputs: &mut mpsc::Receiver<NodeInput>,
    ) -> Result<InitialPeerState, WorkerError> {
        let (run, shared) = (&self.active.run, &self.active.shared);
        let mut start = bootstrap.begin(me, self.detector, inputs).await?;
        if start.model.is_some() {
            shared.record_receipt(|receipts| receipts.record_sponsor(start.round))?;
        }
        if run.spec.pipeline().is_evaluation() {
            start.round = bootstrap.context.mixing.repeats;
        }
        let mut view = shared.view();
        view.blockers.clear();
        view.waits.clear();
        run.write(AgreedSchema::FILE, &view.schema).map(|()| start)
    }

    fn open_participation(&self, context: &PeerContext, machine: &PeerMachine<f32>) -> Participation {
        let done = context.rounds_done(machine.round())
            + u64::from(machine.phase() != gossip::machine::RoundPhase::Training);
        let participation = Participation::open(
            &self.active.run,
            if self.is_new && !context.spec.pipeline().is_evaluation() { 0 } else { done },
        );
        let trainer = &mut context.shared.view().trainer;
        (trainer.has_trained, trainer.largest_update) =
            (participation.has_trained(), participation.largest_update);
        participation
    }

    fn open_site(&self, spec: &Arc<RunSpec>) -> Result<SiteJobs, WorkerError> {
        let Self { resources, active, .. } = self;
        let (trainer, shared) = (Arc::clone(&resources.trainer), Arc::clone(&active.shared));
        SiteJobs::new(Arc::clone(&active.run), Arc::clone(spec), self.ledger_dir(), trainer, shared)
    }

    /// Returns the run file with its negotiated schema, if it has one.
    async fn settle_schema(&self) -> Result<Arc<RunSpec>, WorkerError> {
        let Self { host, active, .. } = self;
        let run = &active.run;
        let difference = if run.is_finished() { None } else { self.source.compare_schema(&run.spec)? };
        // Data that a file's weights could be used on without a schema stay so.
        let needs_schema = matches!(self.source, RunStart::Run(_))
            || run.site.datasets.get(&run.spec.data.name).is_some_and(data::DataSource::needs_schema);
        let schema: Option<AgreedSchema> = match self
            .source
            .schema(&run.spec)?
            .filter(|_| needs_schema && spec::survey::final_schema(&run.spec).is_none())
        {
            _ if !self.is_new => run.read(AgreedSchema::FILE)?.flatten(),
            Some(schema) if schema_negotiation::is_negotiated(&run.spec) => {
                Some(AgreedSchema::from_weights(schema))
            }
            Some(_) => return Err(WorkerError::Run(
                "a private run needs the schema of its initial weights as `[data.schema]` in the run file"
                    .into(),
            )),
            None => {
                schema_negotiation::negotiate(host, active, &self.source, || self.open_site(&run.spec))
                    .await?
            }
        };
        let spec = schema
            .as_ref()
            .map(|schema| schema.complete(&run.spec))
            .transpose()?
            .map_or_else(|| Arc::clone(&run.spec), Arc::new);
        let source = run
            .site
            .datasets
            .get(&spec.data.name)
            .filter(|_| spec.external().is_none() && spec.data.schema.is_none());
        let is_unscaled = source.is_some_and(data::DataSource::needs_schema) && run.site.share.is_none();
        let header =
            source.filter(|_| proto::csv_header::reads_by_position(&spec)).and_then(data::csv_header_digest);
        let state = SchemaState::Settled(schema.as_ref().map(AgreedSchema::digest));
        let mut view = active.shared.view();
        if is_unscaled {
            let text = "the sites have no common schema, so each one encodes and scales its data in its own way; a private run and \
                        `weights` without a schema cannot negotiate one, so add `[data.schema]` to the run file";
            view.warnings.insert("schema", text.to_owned());
            view.own_notes.push(Note::warning(Code::NoCommonSchema, text));
        }
        view.set_warning("initial schema", difference.clone());
        view.own_notes.extend(difference.map(|text| Note::warning(Code::DataSuspect, text)));
        view.description.take_if(|_| !schema.as_ref().is_some_and(AgreedSchema::compares_newcomers));
        view.schema = schema;
        if !run.is_finished() && self.source.has_other_split(&spec) {
            view.site_facts.entry(host.name.clone()).or_default().has_other_split = true;
        }
        host.notices.publish(|notice| (notice.progress.schema, notice.progress.csv_header) = (state, header));
        Ok(spec)
    }

    async fn open_model(&self, site: &Arc<SiteJobs>) -> Result<InitialModel, WorkerError> {
        let run = &self.active.run;
        let has_weights = self.source.is_given();
        // Several founders must have equal weights already. A single one supplies them to all who join.
        if self.is_new && run.nodes() == 1 && run.spec.external().is_some() && !has_weights {
            site.permit(0, JobKind::InitialWeights).map_err(fatal)?;
        }
        let pin = |commit: &str| lock(&self.resources.trainer).set_base_commit(run.id.as_str(), commit);
        let commit = match self.source.base_commit()? {
            None => base_commit::agree(self.host, self.active, self.is_new).await?,
            earlier => earlier,
        };
        commit.inspect(|commit| pin(commit));
        let known = Arc::clone(run);
        let (site, is_new, source) = (Arc::clone(site), self.is_new, self.source.clone());
        let open = move || {
            let mut opened = SiteTrainer(Arc::clone(&site))
                .open(&site.spec)
                .map_err(|error| WorkerError::Training(error.to_string()))?;
            source.load(&mut opened)?;
            check_buffer_names(&site.spec, &opened.buffers)
                .map_err(|error| WorkerError::Run(error.to_string()))?;
            site.check_signed_weights(&opened, has_weights).map_err(WorkerError::Run)?;
            site.begin(is_new).map_err(fatal)?;
            Ok::<_, WorkerError>((opened, super::held_out::check(&known, &source)?))
        };
        self.active.shared.view().set_wait(
            "start",
            "the start, which needs the model and the data to be loaded,",
            [&self.host.name],
        );
        let (opened, moved_rows) =
            spawn_blocking(open).await.map_err(|error| WorkerError::Internal(error.to_string()))??;
        {
            let mut view = self.active.shared.view();
            view.waits.clear();
            view.own_notes.extend(moved_rows.map(|text| Note::warning(Code::DataSuspect, text)));
        }
        let commit = spec::pretrained::recorded_commit(&opened.frozen);
        if let Some(commit) = &commit {
            run.write(base_commit::FILE, commit)?;
            pin(commit);
        }
        self.host.notices.publish(|notice| notice.progress.base = BaseState::Opened(commit));
        Ok(opened)
    }
}
