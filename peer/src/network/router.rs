//! Chooses how to reach a member, and forwards tunnels hop by hop.

use super::{
    dialer::{CONNECT_TIMEOUT, HEAD_START, TlsDialer, first_success, is_unspecified, within},
    directory::Directory,
    routes::{MAX_MEMBERS, RouteTable},
    tunnel,
};
use futures::FutureExt;
use identity::{RevocableStream, Socket};
use platform::sync::lock;
use proto::v1::{LinkMessage, PeerRoute, TunnelCallback, TunnelRequest, tunnel_frame::Body};
use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

/// Head start of a connection that is expected to work, because it follows a live link.
const LINKED_HEAD_START: Duration = Duration::from_secs(2);
/// Time that each hop adds to the timeout of a tunnel.
const HOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of first hops to try. Later hops try only one link, so attempts do not multiply.
const FIRST_HOPS: usize = 3;
/// Interval at which a tunnel checks whether a direct connection can replace it.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(30);

/// Which end opened a link, and so how a tunnel along it is opened.
#[derive(Clone)]
pub(super) enum Direction {
    /// This peer dialled this address, and can dial it again.
    Outbound(String),
    /// The neighbour dialled, and is asked through this queue to call back.
    Inbound(mpsc::Sender<LinkMessage>),
}

struct Links {
    table: RouteTable,
    /// The neighbour and direction of each open link.
    open: BTreeMap<u64, (String, Direction)>,
    /// Awaited callbacks, by neighbour and id.
    callbacks: BTreeMap<(String, u64), oneshot::Sender<Box<dyn Socket>>>,
    last_id: u64,
}

impl Links {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// The links and routes of a running peer.
pub(crate) struct Router {
    pub(super) name: String,
    /// This peer's route to itself.
    pub(super) own: PeerRoute,
    pub(super) dialer: TlsDialer,
    /// The shortest route to each connected member.
    pub(super) routes: watch::Sender<BTreeMap<String, PeerRoute>>,
    pub(super) directory: Mutex<Directory>,
    /// Cancelled when the network is dropped.
    pub(super) stop: CancellationToken,
    links: Mutex<Links>,
    /// Passes the tunnels that end here to the listener.
    arrivals: mpsc::Sender<Box<dyn Socket>>,
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Router({})", self.name)
    }
}

impl Router {
    pub(super) fn new(
        own: PeerRoute,
        dialer: TlsDialer,
        bootstrap: Vec<String>,
        arrivals: mpsc::Sender<Box<dyn Socket>>,
    ) -> Self {
        let name = own.path.concat();
        let links = Links {
            table: RouteTable::new(name.clone()),
            open: BTreeMap::new(),
            callbacks: BTreeMap::new(),
            last_id: 0,
        };
        Self {
            directory: Mutex::new(Directory::new(name.clone(), own.address.clone(), bootstrap)),
            routes: watch::Sender::default(),
            stop: CancellationToken::new(),
            links: Mutex::new(links),
            name,
            own,
            dialer,
            arrivals,
        }
    }

    /// Runs a task until it ends or the network is dropped.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(task.boxed()));
    }

    pub(super) fn add_link(&self, neighbour: &str, direction: Direction) -> u64 {
        let mut links = lock(&self.links);
        let id = links.next_id();
        links.open.insert(id, (neighbour.to_owned(), direction));
        id
    }

    pub(super) fn update_link(&self, id: u64, neighbour: &str, routes: Vec<PeerRoute>) {
        let mut links = lock(&self.links);
        links.table.update(id, neighbour, routes);
        self.publish(&links.table);
    }

    pub(super) fn remove_link(&self, id: u64) {
        let mut links = lock(&self.links);
        links.open.remove(&id);
        links.table.remove(id);
        self.publish(&links.table);
    }

    fn publish(&self, table: &RouteTable) {
        let shortest = table.shortest();
        if *self.routes.borrow() != shortest {
            self.routes.send_replace(shortest);
        }
    }

    /// Returns the name and detector address of each other member to which there is a route.
    pub(crate) fn members(&self) -> Vec<(String, String)> {
        self.routes
            .borrow()
            .iter()
            .map(|(name, route)| (name.clone(), route.detector_address.clone()))
            .collect()
    }

    /// Returns the addresses to dial for a configured bootstrap address.
    pub(crate) fn resolved(&self, name: &str) -> Option<Vec<String>> {
        lock(&self.directory).resolved(name)
    }

    /// Returns an address at which this peer has an outbound link to `member`.
    fn linked_address(&self, member: &str) -> Option<String> {
        lock(&self.links).open.values().rev().find_map(|(neighbour, direction)| match direction {
            Direction::Outbound(address) if neighbour == member => Some(address.clone()),
            _ => None,
        })
    }

    /// Returns the member that has this address, unless it is ambiguous.
    fn member_at(&self, address: &str) -> Option<String> {
        let routes = self.routes.borrow();
        let all = routes.iter().chain([(&self.name, &self.own)]);
        let mut found =
            all.filter(|(_, route)| route.address == address || route.detector_address == address);
        found.next().filter(|_| found.next().is_none()).map(|(name, _)| name.clone())
    }

    fn tunnel_timeout(&self, member: &str) -> Duration {
        let hops = self.routes.borrow().get(member).map_or(0, |route| route.path.len());
        CONNECT_TIMEOUT + HOP_TIMEOUT * hops as u32
    }

    /// Opens an authenticated connection, directly if possible and otherwise through a tunnel.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        name: Option<&str>,
        address: &str,
    ) -> io::Result<Box<dyn Socket>> {
        let Some(member) = name.map(str::to_owned).or_else(|| self.member_at(address)) else {
            return Ok(self.dialer.direct(None, address).await?.0);
        };
        if member == self.name {
            return Ok(self.dialer.handshake(name, self.accept_here().await?).await?.0);
        }
        let linked = self.linked_address(&member);
        let delay = if linked.is_some() { LINKED_HEAD_START } else { HEAD_START };
        let address = linked.as_deref().unwrap_or(address);
        let mut attempts = Vec::new();
        if linked.is_some() || !(address == self.own.address || is_unspecified(address)) {
            attempts.push(async { Ok(self.dialer.direct(name, address).await?.0) }.boxed());
        }
        attempts.push(self.connect_through_tunnel(&member).boxed());
        let connected = first_success(attempts, delay).await;
        let failure = connected.as_ref().err().map(|error| format!("at {address}: {error}"));
        lock(&self.directory).record_connection(&member, failure, Instant::now());
        connected
    }

    async fn connect_through_tunnel(self: &Arc<Self>, member: &str) -> io::Result<Box<dyn Socket>> {
        let hops = lock(&self.links).table.next_hops(member, &[]);
        let mut attempts = Vec::new();
        for link in hops.into_iter().take(FIRST_HOPS) {
            let request = TunnelRequest { member: member.to_owned(), visited: Vec::new() };
            let attempt = async move {
                Ok(self.dialer.handshake(Some(member), self.open_along(link, request).await?).await?.0)
            };
            attempts.push(attempt.boxed());
        }
        let socket = within(self.tunnel_timeout(member), first_success(attempts, LINKED_HEAD_START)).await?;
        let (router, member) = (Arc::clone(self), member.to_owned());
        Ok(Box::new(RevocableStream::until(socket, async move {
            loop {
                sleep(UPGRADE_INTERVAL).await;
                if router.linked_address(&member).is_some() {
                    break;
                }
            }
        })))
    }

    /// Continues a tunnel towards its destination, which may be this peer.
    pub(super) async fn forward(&self, request: TunnelRequest) -> io::Result<Box<dyn Socket>> {
        if request.member == self.name {
            return self.accept_here().await;
        }
        if request.visited.len() >= MAX_MEMBERS {
            return Err(io::Error::other("the tunnel has too many hops"));
        }
        let link = lock(&self.links).table.next_hops(&request.member, &request.visited).first().copied();
        let link = link.ok_or_else(|| io::Error::other("no member of that name is connected"))?;
        within(self.tunnel_timeout(&request.member), self.open_along(link, request)).await
    }

    async fn accept_here(&self) -> io::Result<Box<dyn Socket>> {
        let (near, far) = tunnel::pipe();
        self.arrivals.send(far).await.map_err(|_| io::Error::other("the peer is stopping"))?;
        Ok(near)
    }

    async fn open_along(&self, link: u64, mut request: TunnelRequest) -> io::Result<Box<dyn Socket>> {
        let closed = || io::Error::other("the link to the next member has closed");
        let (neighbour, direction) = lock(&self.links).open.get(&link).cloned().ok_or_else(closed)?;
        request.visited.push(self.name.clone());
        let queue = match direction {
            Direction::Outbound(address) => {
                return tunnel::open(&self.dialer, &neighbour, &address, Body::Open(request)).await;
            }
            Direction::Inbound(queue) => queue,
        };
        let (sender, answer) = oneshot::channel();
        let id = {
            let mut links = lock(&self.links);
            let id = links.next_id();
            links.callbacks.retain(|_, waiting| !waiting.is_closed());
            links.callbacks.insert((neighbour, id), sender);
            id
        };
        let callback = Some(TunnelCallback { id, request: Some(request) });
        queue.send(LinkMessage { routes: Vec::new(), callback }).await.map_err(|_| closed())?;
        tokio::select! {
            biased;
            socket = answer => socket.map_err(|_| closed()),
            () = queue.closed() => Err(closed()),
        }
    }

    /// Returns the socket for a callback, if that callback is awaited from this neighbour.
    pub(super) fn accept_callback(&self, neighbour: &str, id: u64) -> Option<Box<dyn Socket>> {
        let waiting = lock(&self.links).callbacks.remove(&(neighbour.to_owned(), id))?;
        let (near, far) = tunnel::pipe();
        waiting.send(far).ok().map(|()| near)
    }
}
