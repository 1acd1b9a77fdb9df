//! A peer in a decentralised run, which needs no coordinator.
//!
//! This crate runs the mixing state machine of `gossip` with sockets, a clock, storage and a trainer.
//! Suggested reading order:
//!
//! 1. `runs`: successive runs, and the life of one run.
//! 2. `notices`, `schema_negotiation` and `bootstrap`: what peers settle before the first round.
//! 3. `node`: the event loop of gossip. `sum` takes its place in a run with exact sums.
//! 4. `local_training`, `step` and `site_trainer`: training, under the controls of the site layer. `stall_watch` and
//!    `trainer_states` handle trainers that stop or fail.
//! 5. `membership`, `reachability`, `partition_recovery`, `failure_detector` and `revocation`: membership.
//! 6. `outbox`, `serve`, `downloads` and `network`: messages and connections.
//! 7. `final_model`: the result.
//! 8. `store`, `round_log` and `diagnosis`: persistent state, metrics and status.

mod base_commit;
mod bootstrap;
mod buffers;
mod certificates;
mod clock;
mod config;
mod context;
mod custom_round;
mod diagnosis;
mod digest_cache;
mod documents;
mod downloads;
mod failure_detector;
mod final_model;
mod host;
mod initial_hashes;
mod late_sites;
mod listen;
mod local_training;
mod log_limiter;
mod membership;
mod net;
mod network;
mod node;
mod notices;
mod outbox;
mod participation;
mod partition_recovery;
mod peer_round;
mod reachability;
mod receipt_log;
mod revocation;
mod round_log;
mod run_view;
mod runs;
mod schema_negotiation;
mod sender_check;
mod serve;
mod shared_state;
mod site_trainer;
mod stall_watch;
mod status;
pub mod step;
mod store;
mod sum;
mod trainer_states;
mod training_job;
mod vector_slots;
mod version;
mod wire_format;

pub use config::{Config, check_settings, review_config, site_config};
pub use custom_round::CustomPeerRound;
pub use net::{ConnectionKind, NetError, PeerConnections};
pub use network::{dialer::split_address, member_list::MemberList};
pub use node::PeerExit;
pub use peer_round::{PeerRound, answer, difference_seed};
pub use receipt_log::{ReceiptEntry, SEEN};
pub use runs::{continuing, unused_weights_note};
pub use runs::{is_stored, propose, run_folder, run_id};
pub use wire_format::WireFormat;

use certificates::PeerCertificates;
use futures::future::BoxFuture;
use host::PeerHost;
use identity::{AnyListener, Dial, Listen};
use network::{PeerNetwork, dialer::ProxyFallback};
use notices::NoticeBoard;
use proto::{limits, v1::peers_server::PeersServer};
use runs::{RunCatalogue, RunResources};
use serve::PeerService;
use site::{Trainers, WorkerError, admission};
use spec::{RunSpec, plan::Target};
use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use store::PeerStore;
use tokio::{net::TcpListener, sync::watch, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::transport::Server;
use training::Train;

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
    let site = site_config(&config);
    let trainers = tokio::task::spawn_blocking(move || Trainers::start(&site, None)).await;
    let trainers = trainers.map_err(|error| WorkerError::Internal(error.to_string()))??;
    run_peer(config, spec, listener, Box::new(trainers), stop).await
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
    config: Config,
    spec: RunSpec,
    listener: TcpListener,
    trainer: Box<dyn Train>,
    stop: CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let unusable = |error: io::Error| WorkerError::StateDir {
        path: config.state_dir.clone(),
        problem: error.to_string(),
    };
    let address = listener.local_addr().map_err(unusable)?;
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let place = PeerEnvironment {
        listener,
        address,
        dial: Arc::new(ProxyFallback::from_environment()),
        wall,
        pace: Duration::ZERO,
    };
    run_peer_in(config, spec, place, trainer, stop).await
}

/// Runs a peer in the given environment, which may be simulated.
///
/// # Errors
/// Same as [`run_with_engine`].
pub async fn run_peer_in<L: Listen>(
    config: Config,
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
    config: Config,
    spec: RunSpec,
    place: PeerEnvironment<AnyListener>,
    trainer: Box<dyn Train>,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<PeerExit, WorkerError>> {
    Box::pin(run_until(config, spec, place, trainer, stop))
}

async fn run_until(
    config: Config,
    spec: RunSpec,
    place: PeerEnvironment<AnyListener>,
    trainer: Box<dyn Train>,
    stop: CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let PeerEnvironment { listener, address, dial, wall, pace } = place;
    let started = Instant::now();
    check_settings(&config)?;
    runs::check_run(&spec)?;
    let offered: Vec<String> = trainer.offers().into_iter().map(|offer| offer.name).collect();
    let site = config::bind_site(&config, &spec, &offered)?.with_unnamed_people();
    // The owner may have tightened the policy since the configured run finished.
    if !run_folder(&config.state_dir, &run_id(&spec)).join(final_model::RunResult::FILE).exists() {
        admission::check_run_on(Target::Peer, &site, &spec)
            .map_err(|refusal| WorkerError::Run(refusal.detail))?;
    }
    let store = Arc::new(PeerStore::open(&config.state_dir)?);
    if spec.pipeline().is_private() {
        // Stop on a damaged ledger before contacting any other peer.
        site::ledger::PrivacyLedgers::open(config.ledger_dir.as_ref().unwrap_or(&config.state_dir))?;
    }
    let (network, incoming) = PeerNetwork::start(&config, listener, address, dial).await?;
    let host = Arc::new(PeerHost {
        name: config.name.to_string(),
        certificates: Arc::new(PeerCertificates::new(
            network.bundle.authority().clone(),
            network.revoked.clone(),
        )),
        notices: NoticeBoard::new(config.name.as_str(), wall, run_id(&spec)),
        runs: RunCatalogue::open(site, spec)?,
        active: Mutex::default(),
        diagnosis: Mutex::default(),
        left: CancellationToken::new(),
        settings: config,
        network,
    });
    host.read_revocations()?;
    let (is_healthy, health) = watch::channel(true);
    let _tasks = [
        serve(&host, incoming, health),
        AbortOnDropHandle::new(tokio::spawn(notices::exchange_forever(Arc::clone(&host)))),
        AbortOnDropHandle::new(tokio::spawn(diagnosis::monitor(Arc::clone(&host), is_healthy))),
    ];
    let resources = RunResources { store, trainer: Arc::new(Mutex::new(trainer)), wall, started, pace };
    Box::pin(runs::serve_runs(&host, &resources, &stop)).await
}

fn serve(
    host: &Arc<PeerHost>,
    incoming: listen::Incoming,
    health: watch::Receiver<bool>,
) -> AbortOnDropHandle<()> {
    let service = PeerService { host: Arc::downgrade(host), last_status: serve::StatusCache::default() };
    let peers = PeersServer::new(service)
        .max_decoding_message_size(limits::MESSAGE_BYTES)
        .max_encoding_message_size(limits::MESSAGE_BYTES);

    let reflection = proto::reflection::routes(&["starling.v1.Peers"])
        .expect("the descriptors are generated at build time");
    let serving = Server::builder()
        .initial_stream_window_size(limits::WINDOW_BYTES)
        .initial_connection_window_size(limits::WINDOW_BYTES)
        .max_frame_size(limits::FRAME_BYTES)
        .max_concurrent_streams(limits::STREAMS_PER_CONNECTION)
        .http2_keepalive_interval(Some(limits::SILENCE))
        .http2_keepalive_timeout(Some(limits::PONG))
        .layer(tower::layer::layer_fn(version::VersionCheck))
        .add_routes(reflection)
        .add_service(proto::health::server(&["", "starling.v1.Peers"], health))
        .add_service(peers)
        .add_service(host.network.service())
        .serve_with_incoming(incoming);
    AbortOnDropHandle::new(tokio::spawn(async move {
        if let Err(error) = serving.await {
            tracing::error!(%error, "this peer's server has stopped");
        }
    }))
}
