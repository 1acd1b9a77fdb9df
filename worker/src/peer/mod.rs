//! A peer in a decentralised run, which needs no coordinator.
//!
//! This module runs the mixing state machine of `gossip` with sockets, a clock, storage and a trainer.
//! Suggested reading order:
//!
//! 1. `node`: the event loop.
//! 2. `bootstrap` and `finish`: start and exit.
//! 3. `local_training` and `work`: training.
//! 4. `watch`, `reachability`, `partition_recovery`, `failure_detector`, `sender_check` and `revoke`:
//!    membership.
//! 5. `outbox`, `serve` and `form`: outgoing and incoming messages.
//! 6. `store` and `slots`: persistent state.
//! 7. `round_log`: metrics.

mod bootstrap;
mod buffers;
mod clock;
mod completion;
mod config;
mod context;
mod custom_round;
mod digest_cache;
mod failure_detector;
mod initial_hashes;
mod listen;
mod local_training;
mod log_limiter;
mod membership;
mod net;
mod node;
mod outbox;
mod partition_recovery;
mod peer_privacy;
mod peer_round;
mod reachability;
mod receipt_log;
mod revocation;
mod round_log;
mod sender_check;
mod serve;
mod shared_state;
mod status;
mod store;
mod training_job;
mod vector_slots;
mod wire_format;

pub use crate::compat::in_peer::*;
pub use config::{AddedKeys, Config, Settings};
pub use custom_round::CustomPeerRound;
pub use net::{ConnectionKind, NetError, PeerConnections};
pub use node::PeerExit;
pub use peer_round::{PeerRound, answer, difference_seed};
pub use receipt_log::{ReceiptEntry, SEEN};
pub use wire_format::WireFormat;

use crate::{Trainers, WorkerError};
use bootstrap::PeerBootstrap;
use buffers::BufferedTrainer;
use clock::PeerClock;
use completion::CompletionTracker;
use context::PeerContext;
use failure_detector::{DetectorConfig, FailureDetector};
use futures::future::BoxFuture;
use gossip::machine::{Member, PeerMachine};
use identity::{
    AnyListener, Dial, IdentityBundle, IdentityError, Listen, Role, SharedRevocations, TcpDialer,
};
use initial_hashes::InitialTensorHashes;
use local_training::LocalTraining;
use node::PeerNode;
use outbox::Outbox;
use partition_recovery::PartitionRecovery;
use peer_privacy::PeerPrivacy;
use proto::{
    current::peers_server::PeersServer,
    limits, peers,
    spec::{
        MixingSpec, RunSpec,
        plan::{RunKind, RunPlan, Target},
    },
    v1,
};
use reachability::Reachability;
use receipt_log::ReceiptLog;
use revocation::RevocationLists;
use round_log::RoundLog;
use serve::{NodeInput, PeerService, SharedPeerState};
use status::RunDescription;
use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use store::PeerStore;
use tokio::{net::TcpListener, sync::mpsc, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::transport::Server;
use training::{InitialModel, Train};

/// Capacity of the node's event queue.
const EVENTS: usize = 64;
/// Time that a stopping peer waits for the current training step.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs a peer with a built-in or custom model, until `stop` is cancelled or the peer leaves the run. `spec`
/// is the parsed run file.
///
/// # Errors
/// Fails if the configuration, run file, certificate or state is unusable, or if training fails.
pub async fn run_with_engine(
    config: Config,
    spec: RunSpec,
    listener: TcpListener,
    stop: CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let made = config.clone();
    let trainers = tokio::task::spawn_blocking(move || Trainers::for_peer(&made, None, None)).await;
    let trainers = trainers.map_err(|error| WorkerError::Internal(error.to_string()))??;
    run_peer(config.into(), spec, listener, Box::new(trainers), stop).await
}

/// A peer's network and clock, which simulations can replace.
#[derive(Debug)]
pub struct PeerEnvironment<L> {
    /// Listener for incoming connections.
    pub listener: L,
    /// Address at which other peers reach the listener.
    pub address: SocketAddr,
    /// Dialler for outgoing connections.
    pub dial: Arc<dyn Dial>,
    /// Unix time in milliseconds at start. The peer uses a monotonic clock afterwards.
    pub wall: u64,
    /// Minimum duration of a local run. In a simulation where training takes no time, a peer that never waits
    /// would otherwise stop time from advancing.
    pub pace: Duration,
}

/// Runs a peer with any trainer.
///
/// # Errors
/// Same as [`run_with_engine`].
pub async fn run_peer(
    config: Settings,
    spec: RunSpec,
    listener: TcpListener,
    trainer: Box<dyn Train>,
    stop: CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let unusable = |error: io::Error| WorkerError::StateDir {
        path: config.state_dir.clone(),
        problem: error.to_string(),
    };
    let address = config.advertise.map_or_else(|| listener.local_addr(), Ok).map_err(unusable)?;
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let place = PeerEnvironment { listener, address, dial: Arc::new(TcpDialer), wall, pace: Duration::ZERO };
    run_peer_in(config, spec, place, trainer, stop).await
}

/// Runs a peer in the given environment, which may be simulated.
///
/// # Errors
/// Same as [`run_with_engine`].
pub async fn run_peer_in<L: Listen>(
    config: Settings,
    spec: RunSpec,
    place: PeerEnvironment<L>,
    trainer: Box<dyn Train>,
    stop: CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let PeerEnvironment { listener, address, dial, wall, pace } = place;
    let listener = AnyListener::new(listener);
    start(config, spec, PeerEnvironment { listener, address, dial, wall, pace }, trainer, stop).await
}

/// Boxes the peer's future, so that it is not compiled again for every caller.
fn start(
    config: Settings,
    spec: RunSpec,
    place: PeerEnvironment<AnyListener>,
    trainer: Box<dyn Train>,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<PeerExit, WorkerError>> {
    Box::pin(run_until(config, spec, place, trainer, stop))
}

/// Compiles the run for a peer, and logs the keys that have no effect.
fn compile(spec: &RunSpec) -> Result<MixingSpec, WorkerError> {
    let plan = RunPlan::from_validated(spec.clone(), Target::Peer)
        .map_err(|error| WorkerError::Run(error.to_string()))?;
    plan.warnings().iter().for_each(|unused| tracing::warn!("{unused}"));
    match plan.kind() {
        RunKind::Gossip(mixing) => Ok(mixing.clone()),
        other => Err(WorkerError::Run(format!("peers cannot execute a run of the kind `{}`", other.name()))),
    }
}

async fn run_until(
    config: Settings,
    spec: RunSpec,
    place: PeerEnvironment<AnyListener>,
    trainer: Box<dyn Train>,
    stop: CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let PeerEnvironment { listener, address, dial, wall, pace } = place;
    let started = Instant::now();
    config.check()?;
    config.rules.check_peer(&spec).map_err(|refusal| WorkerError::Run(refusal.to_string()))?;
    let mixing = compile(&spec)?;
    let topology = check_topology(&mixing, spec.rounds)?;
    let bundle = bundle(&config)?;
    let unusable = |problem| WorkerError::StateDir { path: config.state_dir.clone(), problem };
    let store = Arc::new(PeerStore::open(&config.state_dir)?);
    let run: [u8; 32] = *blake3::hash(spec.to_json().as_bytes()).as_bytes();
    if spec.pipeline().is_private() {
        // Stop on a damaged ledger before contacting any other peer.
        crate::ledger::PrivacyLedgers::open(config.ledger_dir.as_ref().unwrap_or(&config.state_dir))?;
    }
    let stored = store.load(run).map_err(unusable)?;
    let wrong = |detail| WorkerError::Identity { file: config.identity.clone(), detail };
    let revoked = SharedRevocations::default();
    let net = PeerConnections::new(&bundle, dial)
        .map_err(|error| wrong(error.to_string()))?
        .except(revoked.clone());
    let name = config.name.to_string();
    let bootstrap = config.bootstrap.clone();
    let detector = DetectorConfig { name: name.clone(), generation: wall, run, address, bootstrap };
    let detector = FailureDetector::start(detector, net.clone()).await;
    let (detector, inbox) = detector.map_err(WorkerError::Internal)?;
    let shared = Arc::new(SharedPeerState::new(run, bundle.authority().clone(), revoked));
    let own = bundle.identity().clone();
    let kept = store.path("revoked");
    let revocations = RevocationLists::read(config.revoked.clone(), kept, own, Arc::clone(&shared))?;
    shared.revoked.check(bundle.identity()).map_err(|error| wrong(error.to_string()))?;
    let (sender, mut inputs) = mpsc::channel(EVENTS);
    let last_status = serve::StatusCache::default();
    let service = PeerService { shared: Arc::clone(&shared), node: sender, inbox, last_status };
    let _serving = serve(service, listener, &bundle).map_err(|error| wrong(error.to_string()))?;
    let spec = Arc::new(spec);
    let (opened, trainer) = open_model(trainer, &spec).await?;
    let InitialModel { tensors, initial, examples, frozen, .. } = opened;
    let base = if spec::pretrained::is_pretrained(&spec) { frozen } else { Vec::new() };
    let _ = shared.form.set(form(&mixing, &tensors)?);
    let private = open_privacy(&config, &spec, initial.len(), stored.is_none()).map_err(WorkerError::Run)?;
    let mut receipts = receipt_log(&config, &spec, &mixing)?;
    let tensors = tensors.into_iter().map(|(name, shape)| v1::Tensor { name, shape }).collect();
    let initial = Arc::new(initial);
    let examples = if mixing.config.weighted { examples } else { 0 };
    let origin = if mixing.compressor.is_some() { Arc::clone(&initial) } else { Arc::default() };
    let context = Arc::new(PeerContext { name, spec, mixing, net, shared, examples, origin });
    let description = RunDescription { context: Arc::clone(&context), tensors, base, topology };
    let (machine, last_end, is_sponsored) = if let Some(record) = stored {
        tracing::info!("resuming from the stored state");
        (
            PeerMachine::resume(context.mixing.config.clone(), record.machine),
            record.last_end.map(|end| end.shared()),
            false,
        )
    } else {
        let first = InitialTensorHashes::new(&description.tensors, &initial).with_base(&description.base);
        let me = Member { id: peers::peer_id(&context.name), incarnation: wall };
        let bootstrap = PeerBootstrap { context: &context, first };
        let start = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(PeerExit::Stopped),
            start = bootstrap.begin(me, &detector, &mut inputs) => start,
        };
        if let (Some(receipts), Some(_)) = (&mut receipts, &start.model) {
            receipts.record_sponsor(start.round)?;
        }
        let is_sponsored = start.model.is_some();
        (start.machine(&context.mixing, &initial), None, is_sponsored)
    };
    // Release this reference, so that the state machine can update its model in place.
    drop(initial);
    let eviction_timeout = Duration::from_secs_f64(context.mixing.evict_after_s);
    let node = PeerNode {
        machine: machine.map_err(|error| WorkerError::Internal(error.to_string()))?,
        clock: PeerClock::new(wall, started),
        outbox: Outbox::new(context.net.clone(), &context.shared),
        training: LocalTraining::new(Arc::clone(&context), trainer, private, pace, last_end, is_sponsored),
        round_log: RoundLog::new(
            context.mixing.clone(),
            Arc::clone(&context.spec),
            store.path("metrics.jsonl"),
        ),
        receipts,
        reachability: Reachability::new(detector, eviction_timeout),
        revocations,
        recovery: PartitionRecovery::default(),
        description,
        finish: config.until_done.then(CompletionTracker::default),
        final_model: config.final_model.clone(),
        leaving: false,
        store,
        context,
    };
    run_node(node, inputs, stop).await
}

async fn run_node(
    node: PeerNode,
    inputs: mpsc::Receiver<NodeInput>,
    stop: CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let stopping = stop.clone();
    tokio::select! {
        biased;
        ended = node.run(inputs, stop) => ended,
        () = async { stopping.cancelled().await; tokio::time::sleep(SHUTDOWN_TIMEOUT).await } => {
            tracing::warn!("a training step did not end within {} s", SHUTDOWN_TIMEOUT.as_secs());
            Ok(PeerExit::Stopped)
        }
    }
}

/// Builds the run's initial model and returns it with its trainer.
async fn open_model(
    mut trainer: Box<dyn Train>,
    spec: &Arc<RunSpec>,
) -> Result<(InitialModel, Box<dyn Train>), WorkerError> {
    let run = Arc::clone(spec);
    let spec = Arc::clone(spec);
    let opened = tokio::task::spawn_blocking(move || (trainer.open(&spec), trainer)).await;
    let (opened, trainer) = opened.map_err(|error| WorkerError::Internal(error.to_string()))?;
    let mut opened = opened.map_err(|error| WorkerError::Training(error.to_string()))?;
    buffers::check_buffers(&run, &opened).map_err(WorkerError::Run)?;
    let trainer = BufferedTrainer::wrap(trainer, &mut opened);
    Ok((opened, trainer))
}

/// Opens the log of received vectors, which only private runs have.
fn receipt_log(
    config: &Config,
    spec: &RunSpec,
    mixing: &MixingSpec,
) -> Result<Option<ReceiptLog>, WorkerError> {
    if !spec.pipeline().is_private() {
        return Ok(None);
    }
    let ledgers = config.ledger_dir.as_ref().unwrap_or(&config.state_dir);
    let started = ReceiptEntry::Started {
        peer: config.name.to_string(),
        run: spec.name.clone(),
        ledgers: std::path::absolute(ledgers).unwrap_or_else(|_| ledgers.clone()),
    };
    ReceiptLog::open(config.state_dir.join(SEEN), &started, mixing.config.barrier).map(Some)
}

/// Builds the wire format of the run's vectors.
fn form(mixing: &MixingSpec, tensors: &[(String, Vec<u64>)]) -> Result<WireFormat, WorkerError> {
    let shape = |(_, shape): &(String, Vec<u64>)| shape.iter().map(|side| *side as usize).collect();
    let shapes: Vec<Vec<usize>> = tensors.iter().map(shape).collect();
    WireFormat::new(mixing, &shapes).map_err(|error| WorkerError::Run(error.to_string()))
}

/// Validates the topology and returns its report as JSON, for status requests.
fn check_topology(mixing: &MixingSpec, rounds: u64) -> Result<String, WorkerError> {
    let report = mixing.report(rounds);
    tracing::info!("topology of the run\n{}", report.to_string().trim_end());
    if !report.accepted() {
        return Err(WorkerError::Run(
            "the topology does not let the peers reach consensus; see the \
            report"
                .into(),
        ));
    }
    Ok(serde_json::to_string(&report).unwrap_or_default())
}

/// Opens the noise sampler and ledgers of a private run. A new run must fit the remaining budget.
fn open_privacy(
    config: &Config,
    spec: &RunSpec,
    length: usize,
    begins: bool,
) -> Result<Option<Arc<Mutex<PeerPrivacy>>>, String> {
    let own = config.ledger_dir.as_deref();
    let folder = own.unwrap_or(&config.state_dir);
    let privacy_error = |why: String| format!("privacy: {why}");
    let Some(private) = PeerPrivacy::open(spec, folder, own.is_some(), length).map_err(privacy_error)? else {
        return Ok(None);
    };
    if begins {
        private.admit(spec.rounds).map_err(privacy_error)?;
    }
    Ok(Some(Arc::new(Mutex::new(private))))
}

fn bundle(config: &Config) -> Result<IdentityBundle, WorkerError> {
    let wrong = |detail: String| WorkerError::Identity { file: config.identity.clone(), detail };
    let bundle = IdentityBundle::load(&config.identity).map_err(|error| wrong(error.to_string()))?;
    let make = "there is no certificate; ask the holder of the certificate authority to run `starling ca \
        peer`";
    let bundle = bundle.ok_or_else(|| wrong(make.into()))?;
    let holder = bundle.identity();
    if holder.role != Role::Peer || holder.name != config.name.as_str() {
        return Err(wrong(format!("it is for {holder}, this is peer `{}`", config.name)));
    }
    Ok(bundle)
}

fn serve(
    service: PeerService,
    listener: AnyListener,
    bundle: &IdentityBundle,
) -> Result<AbortOnDropHandle<()>, IdentityError> {
    let (incoming, accepting) = listen::incoming(listener, listen::tls(bundle)?, &service.shared.revoked);
    let peers = PeersServer::new(service)
        .max_decoding_message_size(limits::MESSAGE_BYTES)
        .max_encoding_message_size(limits::MESSAGE_BYTES);
    let (is_up, health) = tokio::sync::watch::channel(true);
    let reflection = proto::reflection::routes(&["starling.v1.Peers"])
        .expect("the descriptors are generated at build time");
    let serving = Server::builder()
        .initial_stream_window_size(limits::WINDOW_BYTES)
        .initial_connection_window_size(limits::WINDOW_BYTES)
        .max_frame_size(limits::FRAME_BYTES)
        .max_concurrent_streams(limits::STREAMS_PER_CONNECTION)
        .http2_keepalive_interval(Some(limits::SILENCE))
        .http2_keepalive_timeout(Some(limits::PONG))
        .add_routes(reflection)
        .add_service(proto::health::server(&["", "starling.v1.Peers"], health))
        .add_service(peers)
        .serve_with_incoming(incoming);
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        let _held = (accepting, is_up);
        if let Err(error) = serving.await {
            tracing::error!(%error, "this peer's server has stopped");
        }
    })))
}
