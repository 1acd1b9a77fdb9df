//! Tells a leader from a standby, and provides a channel that follows the leader across takeovers.

use crate::{
    health::{HealthCheckRequest, HealthClient, is_serving},
    pacing::PacedChannel,
};
use bytes::Bytes;
use http_body::Frame;
use std::{
    error::Error,
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};
use tokio::sync::watch;
use tokio_stream::{Stream, StreamExt, wrappers::WatchStream};
use tonic::{
    Code, Status,
    body::Body,
    codegen::{BoxFuture, Service},
    transport::Channel,
};

/// The health service that is SERVING only on the leader.
pub const SERVICE: &str = "leader";

/// Asks a server whether it is the leader. A server that does not know the service has no standbys, and so leads.
/// So does one that refuses the caller, because the next call then reports the refusal.
pub fn is_leader(channel: Channel) -> BoxFuture<bool, Status> {
    Box::pin(async move {
        match HealthClient::new(channel).check(HealthCheckRequest { service: SERVICE.to_owned() }).await {
            Ok(answer) => Ok(is_serving(answer.get_ref())),
            // Only a transport error has a source.
            Err(status) if status.source().is_some() || status.code() == Code::Unavailable => Err(status),
            Err(_) => Ok(true),
        }
    })
}

/// A channel that connects on its first call, and searches for the leader again after a call finds it unavailable.
/// It never repeats a call.
#[derive(Clone)]
pub struct LeaderChannel(Arc<ChannelState>);

struct ChannelState {
    find: Box<dyn Fn() -> BoxFuture<Channel, Status> + Send + Sync>,
    current: Mutex<Option<Arc<PacedChannel>>>,
    /// Held during a search, so that concurrent calls share one connection.
    searching: tokio::sync::Mutex<()>,
    aborts: watch::Sender<()>,
    frames: AtomicU64,
}

impl fmt::Debug for LeaderChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaderChannel")
    }
}

impl LeaderChannel {
    /// Creates a channel that calls `find` whenever it needs a connection to the leader.
    pub fn new(find: impl Fn() -> BoxFuture<Channel, Status> + Send + Sync + 'static) -> Self {
        Self(Arc::new(ChannelState {
            find: Box::new(find),
            current: Mutex::default(),
            searching: tokio::sync::Mutex::default(),
            aborts: watch::Sender::new(()),
            frames: AtomicU64::new(0),
        }))
    }

    /// Connects now instead of on the first call.
    ///
    /// # Errors
    /// Fails if no leader is found.
    pub async fn connect(&self) -> Result<(), Status> {
        self.connection().await.map(drop)
    }

    /// Makes the next call search for the leader. Calls in progress continue.
    pub fn forget_leader(&self) {
        *self.current() = None;
    }

    /// Forgets the leader and fails all calls in progress. A suspended leader would never end them.
    pub fn abort_calls(&self) {
        self.forget_leader();
        self.0.aborts.send_replace(());
    }

    /// Returns the number of response frames received so far.
    pub fn frames(&self) -> u64 {
        self.0.frames.load(Ordering::Relaxed)
    }

    fn current(&self) -> MutexGuard<'_, Option<Arc<PacedChannel>>> {
        self.0.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn connection(&self) -> Result<Arc<PacedChannel>, Status> {
        let _searching = self.0.searching.lock().await;
        let known = self.current().clone();
        if let Some(known) = known {
            return Ok(known);
        }
        let found = Arc::new(PacedChannel::from((self.0.find)().await?));
        *self.current() = Some(Arc::clone(&found));
        Ok(found)
    }

    async fn send(self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let connection = self.connection().await?;
        let mut aborts = WatchStream::from_changes(self.0.aborts.subscribe());
        let mut channel = PacedChannel::clone(&connection);
        let calling = async move {
            poll_fn(|cx| channel.poll_ready(cx)).await?;
            channel.call(request).await
        };
        let response = tokio::select! {
            biased;
            _ = aborts.next() => Err(aborted()),
            response = calling => response.map_err(|error| Status::from_error(Box::new(error))),
        };
        let is_available = response.as_ref().is_ok_and(|response| {
            Status::from_header_map(response.headers())
                .is_none_or(|status| status.code() != Code::Unavailable)
        });
        if !is_available {
            self.current().take_if(|current| Arc::ptr_eq(current, &connection));
        }
        Ok(response?.map(|body| Body::new(AbortableBody { body, aborts, channel: self })))
    }
}

fn aborted() -> Status {
    Status::unavailable("the coordinator is silent or no longer the leader")
}

impl Service<http::Request<Body>> for LeaderChannel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Self::Response, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}

/// A response body that counts its frames, and fails when its channel aborts all calls.
struct AbortableBody {
    body: Body,
    aborts: WatchStream<()>,
    channel: LeaderChannel,
}

impl http_body::Body for AbortableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if Pin::new(&mut self.aborts).poll_next(cx).is_ready() {
            self.body = Body::empty();
            return Poll::Ready(Some(Err(aborted())));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.channel.0.frames.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
