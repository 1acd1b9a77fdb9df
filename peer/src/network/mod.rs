//! Connects the members of a peer network across firewalls, independently of any run.
//!
//! A peer tries to keep a *link* to every address that it knows, and learns routes from its links. If it cannot dial a
//! member, it opens a *tunnel* along the links and runs its usual TLS connection inside. A tunnel crosses a link
//! against its direction by asking the neighbour to call back. Any two members can therefore connect if the graph of
//! allowed connections is weakly connected.

pub(crate) mod credentials;
pub(crate) mod dialer;
mod directory;
mod discovery;
pub(crate) mod gateways;
mod link;
pub(crate) mod member_list;
pub(crate) mod router;
mod routes;
mod service;
mod tunnel;

use super::{
    listen::{self, Incoming},
    net::PeerConnections,
};
use crate::Config;
use credentials::{Credentials, unusable};
use identity::{AnyListener, Dial, IdentityBundle, Role, SharedRevocations};
use platform::sync::lock;
use proto::v1::{PeerRoute, peer_routing_server::PeerRoutingServer};
use router::Router;
use service::RoutingService;
use site::WorkerError;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;

/// Interval between checks of the identity and members files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a problem must last before it is logged, because peers never start at the same moment.
const PROBLEM_GRACE: Duration = Duration::from_secs(5);

/// The network of one peer process. Dropping it closes the listener, the links and the forwarded tunnels.
pub(crate) struct PeerNetwork {
    pub(crate) connections: PeerConnections,
    /// This peer's address for failure detectors.
    pub(crate) address: SocketAddr,
    /// The revocation list that all connections obey.
    pub(crate) revoked: SharedRevocations,
    /// The identity with which the process started.
    pub(crate) bundle: Arc<IdentityBundle>,
    monitor: Arc<NetworkMonitor>,
}

impl PeerNetwork {
    /// Loads the peer's identity and starts to connect. `address` is that of the listener.
    ///
    /// The caller serves the returned connections with a server that includes [`Self::service`].
    pub(crate) async fn start(
        config: &Config,
        listener: AnyListener,
        address: SocketAddr,
        dial: Arc<dyn Dial>,
    ) -> Result<(Self, Incoming), WorkerError> {
        let credentials = Credentials::load(&config.identity, config.members.as_deref())?;
        let bundle = Arc::clone(&credentials.bundle);
        let holder = bundle.identity();
        if holder.role != Role::Peer || holder.name != config.name.as_str() {
            return Err(unusable(
                &config.identity,
                format!("it was issued to {holder}, but this is peer `{}`", config.name),
            ));
        }
        let advertised = config.advertise.clone().unwrap_or_else(|| address.to_string());
        let address = resolve(&advertised, address).await;
        let revoked = SharedRevocations::default();
        let mut dialer = credentials.dialer(dial)?;
        dialer.connector = dialer.connector.with_revocations(revoked.clone());
        let (arrivals, tunnels) = mpsc::channel(link::QUEUE);
        let (incoming, accepting) =
            listen::incoming(listener, tunnels, credentials.server()?, revoked.clone(), dialer.pins.clone());
        let own = PeerRoute {
            path: vec![holder.name.clone()],
            address: advertised,
            detector_address: address.to_string(),
        };
        let router = Arc::new(Router::new(own, dialer.clone(), config.bootstrap.clone(), arrivals));
        for name in config.bootstrap.iter().filter(|name| name.parse::<SocketAddr>().is_err()) {
            router.spawn(discovery::follow(Arc::clone(&router), name.clone(), address));
        }
        let connections = PeerConnections::from_dialer(dialer, Some(Arc::clone(&router)));
        let monitor = Arc::new(NetworkMonitor { router, credentials: Mutex::new(credentials) });
        monitor.router.spawn(accepting);
        monitor.router.spawn(Arc::clone(&monitor).run());
        Ok((Self { connections, address, revoked, bundle, monitor }, incoming))
    }

    pub(crate) fn service(&self) -> PeerRoutingServer<RoutingService> {
        PeerRoutingServer::new(RoutingService::new(Arc::clone(&self.monitor.router), self.revoked.clone()))
    }

    /// Returns the names of the peers in the members file, if there is one.
    pub(crate) fn listed_peers(&self) -> Option<BTreeSet<String>> {
        Some(lock(&self.monitor.credentials).listed_peers()?.into_iter().map(|(name, _)| name).collect())
    }

    /// Returns a sentence for each bootstrap address or member that cannot be reached now.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.monitor.problems().into_values().collect()
    }

    /// Returns a sentence for an expiring certificate, and for each changed file that could not be applied.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.monitor.warnings()
    }
}

impl Drop for PeerNetwork {
    fn drop(&mut self) {
        self.monitor.router.stop.cancel();
    }
}

/// Resolves the advertised address, preferring the listener's family. Only peers without routing depend on the
/// result, so a name that does not resolve here is no error.
async fn resolve(advertised: &str, listener: SocketAddr) -> SocketAddr {
    let found = dialer::within(dialer::CONNECT_TIMEOUT, tokio::net::lookup_host(advertised)).await;
    found
        .into_iter()
        .flatten()
        .min_by_key(|address| address.is_ipv4() != listener.is_ipv4())
        .unwrap_or(listener)
}

/// Reloads the credentials, starts and stops links, and logs problems.
struct NetworkMonitor {
    router: Arc<Router>,
    credentials: Mutex<Credentials>,
}

impl NetworkMonitor {
    fn problems(&self) -> BTreeMap<String, String> {
        lock(&self.router.directory).problems()
    }

    fn warnings(&self) -> Vec<String> {
        lock(&self.credentials)
            .warnings(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    }

    async fn run(self: Arc<Self>) {
        let mut routes = self.router.routes.subscribe();
        let mut links = BTreeMap::new();
        let mut problems = WarningLog::new(PROBLEM_GRACE, Duration::from_mins(1));
        let mut warnings = WarningLog::new(Duration::ZERO, Duration::from_hours(1));
        loop {
            lock(&self.credentials).reload();
            let listed = lock(&self.credentials).listed_peers();
            let addresses =
                lock(&self.router.directory).refresh(&routes.borrow_and_update(), listed, Instant::now());
            links.retain(|address, _| addresses.contains(address));
            for address in addresses {
                links.entry(address.clone()).or_insert_with(|| {
                    AbortOnDropHandle::new(tokio::spawn(link::maintain(Arc::clone(&self.router), address)))
                });
            }
            problems.log(self.problems());
            warnings.log(self.warnings().into_iter().map(|text| (text.clone(), text)).collect());
            let _ = timeout(POLL_INTERVAL, routes.changed()).await;
        }
    }
}

/// Logs each condition once it has lasted for `grace`, and then once per `interval`.
struct WarningLog {
    grace: Duration,
    interval: Duration,
    due: BTreeMap<String, Instant>,
}

impl WarningLog {
    fn new(grace: Duration, interval: Duration) -> Self {
        Self { grace, interval, due: BTreeMap::new() }
    }

    /// `current` maps the subject of each condition to its sentence.
    fn log(&mut self, current: BTreeMap<String, String>) {
        let now = Instant::now();
        self.due.retain(|subject, _| current.contains_key(subject));
        for (subject, text) in current {
            let due = self.due.entry(subject).or_insert(now + self.grace);
            if *due <= now {
                *due = now + self.interval;
                tracing::warn!("{text}");
            }
        }
    }
}
