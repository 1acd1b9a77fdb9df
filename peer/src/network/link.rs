//! Keeps a link to a neighbour open. A link carries routes, heartbeats and requests to call back.

use super::{
    dialer::{CONNECT_TIMEOUT, describe, routing_client, within},
    router::{Direction, Router},
    routes::announcement,
    service::STREAMS_PER_CALLER,
    tunnel,
};
use crate::net::ConnectionKind;
use platform::sync::lock;
use proto::v1::{LinkMessage, TunnelCallback, tunnel_frame::Body};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

/// Capacity of a link's outgoing queue.
pub(super) const QUEUE: usize = 16;
const HEARTBEAT: Duration = Duration::from_secs(2);
/// Silence after which a link is closed.
const SILENCE: Duration = Duration::from_secs(8);
/// Minimum interval between announcements, which merges bursts of changes.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);
/// Number of retry intervals between attempts while a link is not needed or not possible.
const SLOW_RETRY: usize = 15;

/// Dials an address whenever there is no link to it.
pub(super) async fn maintain(router: Arc<Router>, address: String) {
    loop {
        let outcome = dial(&router, &address).await;
        let is_unsupported = outcome.is_ok();
        lock(&router.directory).record_dial(&address, outcome);
        for _ in 0..SLOW_RETRY {
            sleep(RETRY).await;
            if !is_unsupported && !lock(&router.directory).is_routed(&address) {
                break;
            }
        }
    }
}

/// Runs one link until it fails. Returns a name if the peer there needs no link: it is this peer, or it is too old.
async fn dial(router: &Arc<Router>, address: &str) -> Result<String, String> {
    let (socket, who) = router.dialer.direct(None, address).await.map_err(|error| describe(&error))?;
    if who.name == router.name {
        return Ok(who.name);
    }
    let mut client = routing_client(socket, ConnectionKind::Small);
    let (queue, outgoing) = mpsc::channel(QUEUE);
    let reply = timeout(CONNECT_TIMEOUT, client.link(ReceiverStream::new(outgoing))).await;
    let incoming = match reply.map_err(|_| format!("{who} does not answer"))? {
        Ok(reply) => reply.into_inner(),
        Err(status) => {
            return match status.code() {
                Code::Unimplemented => Ok(who.name),
                Code::Unauthenticated | Code::ResourceExhausted => Err(status.message().to_owned()),
                // In TLS 1.3, a client learns only after the handshake that its certificate was rejected.
                _ => Err(format!(
                    "{who} closed the connection, probably because this peer's certificate has expired or is not in its members file"
                )),
            };
        }
    };
    lock(&router.directory).record_dial(address, Ok(who.name.clone()));
    run(router, &who.name, Direction::Outbound(address.to_owned()), queue, incoming).await;
    Err("the connection was lost".to_owned())
}

/// Withdraws a link's routes, even if its task is cancelled.
struct OpenLink<'a> {
    router: &'a Router,
    id: u64,
}

impl Drop for OpenLink<'_> {
    fn drop(&mut self) {
        self.router.remove_link(self.id);
    }
}

/// Serves either end of a link until it fails.
pub(super) async fn run(
    router: &Arc<Router>,
    neighbour: &str,
    direction: Direction,
    queue: mpsc::Sender<LinkMessage>,
    mut incoming: Streaming<LinkMessage>,
) {
    let link = OpenLink { router, id: router.add_link(neighbour, direction.clone()) };
    let slots = Arc::new(Semaphore::new(STREAMS_PER_CALLER));
    let receive = async {
        while let Ok(Ok(Some(message))) = timeout(SILENCE, incoming.message()).await {
            if !message.routes.is_empty() {
                router.update_link(link.id, neighbour, message.routes);
            }
            if let (Some(callback), Direction::Outbound(address)) = (message.callback, &direction)
                && let Ok(slot) = Arc::clone(&slots).try_acquire_owned()
            {
                let forwarding =
                    call_back(Arc::clone(router), neighbour.to_owned(), address.clone(), callback);
                router.spawn(async move {
                    if let Err(error) = forwarding.await {
                        tracing::debug!(%error, "a tunnel has failed");
                    }
                    drop(slot);
                });
            }
        }
    };
    tokio::select! {
        biased;
        () = receive => {}
        () = announce(router, queue) => {}
    }
}

async fn announce(router: &Router, queue: mpsc::Sender<LinkMessage>) {
    let mut shortest = router.routes.subscribe();
    shortest.mark_changed();
    loop {
        let has_changed = timeout(HEARTBEAT, shortest.changed()).await.is_ok();
        let routes =
            if has_changed { announcement(&router.own, &shortest.borrow_and_update()) } else { Vec::new() };
        if queue.send(LinkMessage { routes, callback: None }).await.is_err() {
            return;
        }
        sleep(ANNOUNCE_INTERVAL).await;
    }
}

async fn call_back(
    router: Arc<Router>,
    neighbour: String,
    address: String,
    callback: TunnelCallback,
) -> io::Result<()> {
    let calling = tunnel::open(&router.dialer, &neighbour, &address, Body::Callback(callback.id));
    let mut upstream = within(CONNECT_TIMEOUT, calling).await?;
    let mut downstream = router.forward(callback.request.unwrap_or_default()).await?;
    tokio::io::copy_bidirectional(&mut upstream, &mut downstream).await.map(drop)
}
