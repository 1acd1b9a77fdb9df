//! Downloads of partial sums, totals and states.
//!
//! A member asks before the reply is ready, so each hop costs one latency and not a round trip.

use super::{
    frame::{self, SumPayload},
    rounds::SumRounds,
};
use crate::{
    documents::withheld,
    host::ActiveRun,
    serve::{SharedPeerState, stopping},
};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use gossip::sum::{Fetch, Offer, Payload};
use proto::{
    chunk::{check_chunk, chunks},
    digest::Digest,
    pacing::PacedChannel,
    v1::{Chunk, PeerSumRequest, peers_client::PeersClient},
};
use site::{description::Contents, disclosures::DisclosureKind, gateway::PendingDisclosure};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{sync::watch, time::timeout};
use tonic::Status;

/// Time for which a request waits for its reply. The caller then asks again.
const WAIT_MAX: Duration = Duration::from_mins(1);
/// The most bytes of scores and metadata for each member of a payload.
const HEADER_BYTES: usize = 4 << 20;

pub(crate) type ChunkStream = BoxStream<'static, Result<Chunk, Status>>;

/// What a member's server can send, and the payload bytes that it has sent and received.
#[derive(Debug)]
pub(crate) struct SumOffers {
    offers: watch::Receiver<Vec<Offer<SumPayload>>>,
    pub(super) sent: AtomicU64,
    pub(super) received: AtomicU64,
}

impl SumOffers {
    pub(super) fn new(offers: watch::Receiver<Vec<Offer<SumPayload>>>) -> Self {
        Self { offers, sent: AtomicU64::new(0), received: AtomicU64::new(0) }
    }
}

/// Answers the peer `caller` as soon as this member has an offer for it.
pub(crate) async fn serve(active: Arc<ActiveRun>, caller: &str, json: &str) -> Result<ChunkStream, Status> {
    let fetch: Fetch = serde_json::from_str(json)
        .map_err(|error| Status::invalid_argument(format!("the request is malformed: {error}")))?;
    let own = active.shared.sum.get().ok_or_else(|| Status::unavailable("not ready yet"))?;
    let find = |offers: &[Offer<SumPayload>]| {
        offers.iter().position(|offer| offer.fetch == fetch && offer.recipients.contains(caller))
    };
    let mut offers = own.offers.clone();
    let payload = {
        let ready = timeout(WAIT_MAX, offers.wait_for(|offers| find(offers).is_some())).await;
        let ready = ready.map_err(|_| Status::deadline_exceeded("not ready yet"))?.map_err(stopping)?;
        find(&ready).map(|at| ready[at].payload.clone()).ok_or_else(|| stopping(()))?
    };
    if let Payload::Replica(replica) = &payload {
        let (run, state) = (&active.run, &replica.state);
        let permit =
            run.gateway.admit(&run.id, state.progress.round, &run.spec, run.job_kind()).map_err(withheld)?;
        let (recipient, spent) = (format!("peer {caller}"), active.shared.view().spent);
        let bytes = state.vectors.values().map(|vector| vector.len() as u64 * 4).sum();
        let release = PendingDisclosure::vectors(
            DisclosureKind::Update,
            bytes,
            Digest::hash_vector(&state.model()),
            spent,
        )
        .described(format!("the run's model and state, downloaded by {recipient}"));
        let contents = Contents::without_figures("summed from updates that were checked and recorded");
        permit.sending_to(recipient).release((), release, contents).await.map_err(withheld)?;
    }
    let pieces = frame::encode(payload);
    own.sent.fetch_add(pieces.iter().map(|piece| piece.len() as u64).sum(), Relaxed);
    Ok(stream::iter(chunks(pieces, 0).map(Ok)).boxed())
}

/// Downloads and validates a payload of a view with this many `members`. Returns `None` if it is not ready yet.
///
/// It has no timeout, because the reply may wait for training, and a slow uplink may serve many members. Keepalives detect the
/// other peer's failure.
pub(super) async fn fetch(
    mut client: PeersClient<PacedChannel>,
    fetch: &Fetch,
    members: usize,
    rounds: &SumRounds,
    shared: &SharedPeerState,
) -> Result<Option<SumPayload>, String> {
    let failed = |status: Status| status.message().to_owned();
    let json = serde_json::to_string(fetch).expect("a request has no map");
    let mut stream = match client.fetch_sum(PeerSumRequest { run: shared.run.to_vec(), json }).await {
        Err(status) if status.code() == tonic::Code::DeadlineExceeded => return Ok(None),
        reply => reply.map_err(failed)?.into_inner(),
    };
    let (limit, mut bytes) = (members * HEADER_BYTES + rounds.vector_bytes_max(members), Vec::new());
    while let Some(chunk) = stream.message().await.map_err(failed)? {
        check_chunk(&chunk, bytes.len() as u64, limit as u64).map_err(|error| error.to_string())?;
        bytes.extend_from_slice(&chunk.data);
    }
    shared.sum.get().inspect(|own| _ = own.received.fetch_add(bytes.len() as u64, Relaxed));
    frame::decode(&bytes, rounds).map(Some)
}
