//! A peer's gRPC server. It checks the caller's certificate, the run and each vector's digest before passing
//! a message to the node.

pub(crate) use super::shared_state::SharedPeerState;
use super::{
    config::is_owner,
    diagnosis::Diagnosis,
    documents, downloads,
    final_model::RunResult,
    host::{ActiveRun, PeerHost},
    listen::caller,
    notices::notice_for,
    schema_negotiation,
    sender_check::GossipRejection,
    shared_state::PartialTransfers,
    sum,
    wire_format::WireFormat,
};
use gossip::machine::{Envelope, Member, PeerMachine};
use identity::{Identity, Role};
use platform::sync::lock;
use proto::{
    chunk::ChunkAssembler,
    digest::Digest,
    limits::STALL,
    peers,
    v1::{
        self, hand_reply::Body as Reply, hand_request::Body as Hand, peer_message::Body as Wire,
        peers_server::Peers,
    },
};
use std::{
    sync::{Arc, MutexGuard, Weak},
    time::{Duration, Instant},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// An external input to the node.
pub(crate) enum NodeInput {
    /// A message for the mixing state machine, and the size of its vector in bytes.
    Message(Envelope<f32>, u64),
    /// Report of another peer at the end of a round.
    Report(v1::PeerReport),
    /// A request from a peer or an operator.
    Ask(NodeRequest),
}

/// A request to the node, with the channel for its reply.
pub(crate) enum NodeRequest {
    Meet(oneshot::Sender<v1::MeetReply>),
    Status { is_owner: bool, reply: oneshot::Sender<v1::PeerStatusReply> },
    Inspect(MachineReader),
    Model(oneshot::Sender<Option<(v1::ExportHeader, Arc<Vec<f32>>)>>),
    Leave,
}

type MachineReader = Box<dyn FnOnce(&PeerMachine<f32>) + Send>;

/// The gRPC service that other peers and operators call.
#[derive(Clone)]
pub(crate) struct PeerService {
    /// Open connections outlive the server, and must not keep a stopped peer answering.
    pub(crate) host: Weak<PeerHost>,
    /// Cached status for observers.
    pub(crate) last_status: StatusCache,
}

/// The last status sent to an observer, and when it was computed.
pub(crate) type StatusCache = Arc<tokio::sync::Mutex<Option<(Instant, v1::PeerStatusReply)>>>;

/// Time for which the cached status is reused.
const STATUS_CACHE_TTL: Duration = Duration::from_millis(200);

pub(crate) fn stopping<E>(_: E) -> Status {
    Status::unavailable("this peer is stopping")
}

impl PeerService {
    /// Checks that the caller has one of `roles`, and that its certificate is not revoked.
    fn admit<T>(
        &self,
        request: &Request<T>,
        roles: &[Role],
    ) -> Result<(Arc<PeerHost>, Arc<Identity>), Status> {
        let (host, who) = (self.host.upgrade().ok_or_else(|| stopping(()))?, caller(request)?);
        if let Err(why) = host.certificates.revoked.check(&who) {
            host.certificates.refusals.log(&who.to_string(), &why.to_string());
            return Err(Status::unauthenticated(why.to_string()));
        }
        if who.role == Role::Peer {
            host.certificates.record_certificate(&who);
        }
        if roles.contains(&who.role) || is_owner(&host.settings, &who) {
            Ok((host, who))
        } else {
            Err(Status::permission_denied(if roles == PEERS {
                format!("{who} is not a peer")
            } else {
                format!("not for {who}; ask the owner of this site")
            }))
        }
    }
}

const PEERS: &[Role] = &[Role::Peer];
const ALL_ROLES: &[Role] = &[Role::Peer, Role::Operator, Role::Observer];

/// Returns the current run, if it is the one with this digest.
fn same_run(host: &PeerHost, who: &Identity, run: &[u8]) -> Result<Arc<ActiveRun>, Status> {
    let active = host.active().ok_or_else(|| Status::unavailable("this peer has not joined a run"))?;
    if run == active.shared.run {
        return Ok(active);
    }
    // The diagnosis names the differing keys of a peer that sends notices.
    if host.notices.address_of(&who.name).is_none() {
        host.certificates
            .refusals
            .log(&who.name, "it has another run file; start all peers with the same run file");
    }
    Err(Status::failed_precondition("this peer has another run file; start all peers with the same run file"))
}

/// Accepts a revocation list and returns the number of the newest known list. The node forwards it later.
fn apply_revocations(host: &PeerHost, text: &str) -> Result<u64, Status> {
    host.certificates.apply_revocations(text).map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(host.certificates.revoked.list().number())
}

async fn status(host: &PeerHost, is_owner: bool) -> Result<v1::PeerStatusReply, Status> {
    let run = host.runs.get(&host.notices.own().current).ok_or_else(|| stopping(()))?;
    let Diagnosis { blockers, mut warnings } = lock(&host.diagnosis).clone();
    let active = host.active();
    if active
        .as_ref()
        .is_some_and(|active| active.shared.is_disk_full.load(std::sync::atomic::Ordering::Relaxed))
    {
        return Err(Status::failed_precondition(
            "the peer's disk is full; it continues by itself once there is space",
        ));
    }
    if let Some(active) = active.as_ref().filter(|_| !is_owner) {
        // These notes quote the sites' statistics.
        let notes = active.shared.view().schema_notes();
        warnings.retain(|warning| !notes.contains(warning));
    }
    let reply = if let Some(active) = active.filter(|active| active.shared.view().has_started()) {
        active.ask(|reply| NodeRequest::Status { is_owner, reply }).await?
    } else {
        let mut met = host.active().map_or_default(|active| active.shared.view().detected.clone());
        met.insert(host.name.clone(), host.network.address);
        let is_over = run.is_finished() && host.active().is_none();
        if met.len() < run.nodes() && blockers.is_empty() && !run.is_finished() {
            warnings.push(format!(
                "waiting for peers: {} of the {} in `topology.nodes` have met",
                met.len(),
                run.nodes()
            ));
        }
        let summary = |(name, address): (String, std::net::SocketAddr)| v1::PeerSummary {
            name,
            address: address.to_string(),
            member: None,
            live: true,
            reachable: true,
        };
        v1::PeerStatusReply {
            name: host.name.clone(),
            run: run.spec.name.clone(),
            phase: if is_over { "finished" } else { "meeting" }.to_owned(),
            round: if is_over { run.spec.rounds } else { 0 },
            rounds: run.spec.rounds,
            members: met.into_iter().map(summary).collect(),
            balanced: true,
            ..v1::PeerStatusReply::default()
        }
    };
    let result = run.read::<RunResult>(RunResult::FILE).ok().flatten();
    let result = result.map(|result| result.for_status(is_owner));
    let result = result.and_then(|result| serde_json::to_string(&result).ok()).unwrap_or_default();
    Ok(v1::PeerStatusReply { run_id: run.id.to_string(), blockers, warnings, result, ..reply })
}

impl ActiveRun {
    /// Receives the vector that follows `header` and passes it to the node.
    async fn receive_vector(
        &self,
        header: v1::HandHeader,
        who: &Identity,
        requests: &mut Streaming<v1::HandRequest>,
        replies: &mpsc::Sender<Result<v1::HandReply, Status>>,
    ) -> Result<(), Status> {
        let wrong = |why: &str| Status::invalid_argument(why.to_owned());

        let message = header.message.ok_or_else(|| wrong("a header without a message"))?;
        let sender = self.sender(message.from, who, "vector")?;
        let (answer, seq) = match &message.body {
            Some(Wire::Transfer(transfer)) => (false, transfer.seq),
            Some(Wire::Verdict(verdict)) => (true, verdict.seq),
            _ => return Err(wrong("this message has no vector")),
        };
        let expected = self.form()?.length(peers::is_compressed(&message));
        let known = || lock(&self.shared.settled).get(&sender).copied();
        // Skip the vector if it is a repeat, which the state machine answers by sequence number, or has the
        // wrong length, which it rejects.
        let repeated = !answer && known().is_some_and(|settled| seq <= settled);
        let Some(length) = expected.filter(|length| !repeated && *length as u64 == header.length) else {
            return self.deliver(message, None).await;
        };
        let digest = Digest::from_bytes(&header.digest).map_err(|error| wrong(&error.to_string()))?;
        let place = (sender.id, answer);
        let begun = self
            .partial()
            .remove(&place)
            .filter(|(of, number, assembler)| (*of, *number, assembler.announced()) == (sender, seq, digest));
        let mut assembler =
            begun.map_or_else(|| self.shared.assembler(length, digest), |(_, _, assembler)| assembler);
        let ready =
            v1::HandReply { body: Some(Reply::Ready(v1::HandReady { offset: assembler.received() })) };
        replies.send(Ok(ready)).await.map_err(stopping)?;
        let received = receive(requests, &mut assembler).await;
        if let Err(status) = received {
            self.partial().insert(place, (sender, seq, assembler));
            return Err(status);
        }
        let vector = assembler.finish().map_err(|error| Status::data_loss(error.to_string()))?;
        self.deliver(message, Some((vector, digest))).await
    }

    fn partial(&self) -> MutexGuard<'_, PartialTransfers> {
        lock(&self.shared.partial)
    }

    fn form(&self) -> Result<&WireFormat, Status> {
        self.shared.form.get().ok_or_else(|| Status::unavailable("not ready yet"))
    }

    /// Returns the sender that a message names, after checking that it is the caller.
    fn sender(&self, named: Option<v1::PeerMember>, who: &Identity, what: &str) -> Result<Member, Status> {
        let from = peers::read_member(named).map_err(|error| Status::invalid_argument(error.to_string()))?;
        if from.id == peers::peer_id(&who.name) {
            return Ok(from);
        }
        let why = format!(
            "the certificate is that of {who}, but the {what} is in the name of member {:016x}",
            from.id
        );
        self.shared.certificates.refusals.log(&who.to_string(), &why);
        Err(Status::permission_denied(why))
    }

    async fn deliver(
        &self,
        message: v1::PeerMessage,
        words: Option<(Vec<f32>, Digest)>,
    ) -> Result<(), Status> {
        let bytes = words.as_ref().map_or(0, |(words, _)| words.len() as u64 * 4);
        let vector = match words {
            None => Vec::new().into(),
            Some((words, digest)) => {
                let made =
                    self.form()?.payload(words, peers::is_compressed(&message)).unwrap_or_else(|error| {
                        tracing::warn!(%error, "received a vector that the run's compressor cannot decode");
                        // Pass on an empty vector, which the state machine rejects permanently.
                        Vec::new().into()
                    });
                if made.words().is_none() && !made.is_empty() {
                    self.shared.digests.insert(&made.vector().shared(), digest);
                }
                made
            }
        };
        let envelope =
            peers::read(message, vector).map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.node.send(NodeInput::Message(envelope, bytes)).await.map_err(stopping)
    }
}

async fn receive(
    requests: &mut Streaming<v1::HandRequest>,
    assembler: &mut ChunkAssembler,
) -> Result<(), Status> {
    while !assembler.is_complete() {
        let next = timeout(STALL, requests.message()).await;
        match next.map_err(|_| Status::deadline_exceeded("timed out waiting for the next chunk"))?? {
            Some(v1::HandRequest { body: Some(Hand::Chunk(chunk)) }) => {
                assembler.push(&chunk).map_err(|error| Status::data_loss(error.to_string()))?;
            }
            Some(_) => return Err(Status::invalid_argument("expected one header, then chunks")),
            None => return Err(Status::aborted("the vector was cut off")),
        }
    }
    Ok(())
}

#[tonic::async_trait]
impl Peers for PeerService {
    type HandStream = ReceiverStream<Result<v1::HandReply, Status>>;
    type ModelStream = downloads::ModelStream;
    type FetchSumStream = sum::ChunkStream;

    async fn meet(&self, request: Request<v1::MeetRequest>) -> Result<Response<v1::MeetReply>, Status> {
        let (host, who) = self.admit(&request, PEERS)?;
        let active = same_run(&host, &who, &request.get_ref().run)?;
        active.sender(request.into_inner().member, &who, "question")?;
        if active.shared.form.get().is_none() {
            return Err(Status::unavailable("not ready yet"));
        }
        schema_negotiation::check_csv_header(&host, &active, &who.name)?;
        if !schema_negotiation::agrees(&host, &active, &who.name) {
            return Err(Status::unavailable("this peer has negotiated a schema that the caller lacks"));
        }
        active.ask(NodeRequest::Meet).await.map(Response::new)
    }

    async fn rumour(&self, request: Request<v1::RumourRequest>) -> Result<Response<v1::RumourReply>, Status> {
        let (host, who) = self.admit(&request, PEERS)?;
        let active = same_run(&host, &who, &request.get_ref().run)?;
        let v1::RumourRequest { address, datagram, .. } = request.into_inner();
        let address = address.parse().map_err(|_| Status::invalid_argument("the address is not valid"))?;
        active.inbox.receive(&who.name, address, datagram).map_err(|refused| {
            active.shared.certificates.refusals.log(&who.to_string(), &refused.to_string());
            match refused {
                GossipRejection::Damaged(_) => Status::invalid_argument(refused.to_string()),
                _ => Status::permission_denied(refused.to_string()),
            }
        })?;
        Ok(Response::new(v1::RumourReply {}))
    }

    async fn tell(&self, request: Request<v1::TellRequest>) -> Result<Response<v1::TellReply>, Status> {
        let (host, who) = self.admit(&request, PEERS)?;
        let active = same_run(&host, &who, &request.get_ref().run)?;
        match request.into_inner().body {
            Some(v1::tell_request::Body::Message(message)) => {
                active.sender(message.from, &who, "message")?;
                active.deliver(message, None).await?;
            }
            Some(v1::tell_request::Body::Report(report)) => {
                active.sender(report.from, &who, "report")?;
                active.node.send(NodeInput::Report(report)).await.map_err(stopping)?;
            }
            Some(v1::tell_request::Body::Revocations(list)) => drop(apply_revocations(&host, &list)?),
            None => return Err(Status::invalid_argument("the message is empty")),
        }
        Ok(Response::new(v1::TellReply {}))
    }

    async fn hand(
        &self,
        request: Request<Streaming<v1::HandRequest>>,
    ) -> Result<Response<Self::HandStream>, Status> {
        let (_, who) = self.admit(&request, PEERS)?;
        let mut requests = request.into_inner();
        let (replies, stream) = mpsc::channel(2);
        let host = Weak::clone(&self.host);
        tokio::spawn(async move {
            let done = match requests.message().await {
                Ok(Some(v1::HandRequest { body: Some(Hand::Header(header)) })) => {
                    let active = host
                        .upgrade()
                        .ok_or_else(|| stopping(()))
                        .and_then(|host| same_run(&host, &who, &header.run));
                    async { active?.receive_vector(header, &who, &mut requests, &replies).await }.await
                }
                Ok(_) => Err(Status::invalid_argument("expected a header")),
                Err(status) => Err(status),
            };
            let reply = done.map(|()| v1::HandReply { body: Some(Reply::Taken(v1::HandTaken {})) });
            let _ = replies.send(reply).await;
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn model(&self, request: Request<v1::ModelRequest>) -> Result<Response<Self::ModelStream>, Status> {
        let (host, who) = self.admit(&request, ALL_ROLES)?;
        downloads::serve(&host, &who, request.into_inner()).await
    }

    async fn fetch_sum(
        &self,
        request: Request<v1::PeerSumRequest>,
    ) -> Result<Response<Self::FetchSumStream>, Status> {
        let (host, who) = self.admit(&request, PEERS)?;
        let active = same_run(&host, &who, &request.get_ref().run)?;
        // The reply may take long, and must not keep a stopped peer alive.
        drop(host);
        sum::serve(active, &who.name, &request.get_ref().json).await.map(Response::new)
    }

    async fn peer_status(
        &self,
        request: Request<v1::PeerStatusRequest>,
    ) -> Result<Response<v1::PeerStatusReply>, Status> {
        let (host, who) = self.admit(&request, ALL_ROLES)?;
        if who.role != Role::Observer {
            return status(&host, is_owner(&host.settings, &who)).await.map(Response::new);
        }
        // Serve observers from the cache, so that their number does not affect the node's load.
        let mut seen = self.last_status.lock().await;
        if let Some((_, status)) = seen.as_ref().filter(|(at, _)| at.elapsed() < STATUS_CACHE_TTL) {
            return Ok(Response::new(status.clone()));
        }
        let status = status(&host, false).await?;
        *seen = Some((Instant::now(), status.clone()));
        Ok(Response::new(status))
    }

    async fn leave_run(
        &self,
        request: Request<v1::LeaveRunRequest>,
    ) -> Result<Response<v1::LeaveRunReply>, Status> {
        let (host, _) = self.admit(&request, &[Role::Operator])?;
        match host.active().filter(|active| {
            active.shared.view().has_started() || host.settings.state_dir.join("state").exists()
        }) {
            Some(active) => active.node.send(NodeInput::Ask(NodeRequest::Leave)).await.map_err(stopping)?,
            None => host.left.cancel(),
        }
        Ok(Response::new(v1::LeaveRunReply {}))
    }

    async fn revoke(&self, request: Request<v1::RevokeRequest>) -> Result<Response<v1::RevokeReply>, Status> {
        let (host, who) = self.admit(&request, &[Role::Peer, Role::Operator])?;
        if who.role == Role::Operator
            && let Some(conflict) = host.certificates.conflict_with(&request.get_ref().revocations)
        {
            return Err(Status::failed_precondition(conflict));
        }
        Ok(Response::new(v1::RevokeReply {
            number: apply_revocations(&host, &request.into_inner().revocations)?,
        }))
    }

    async fn exchange_notices(
        &self,
        request: Request<v1::PeerNotice>,
    ) -> Result<Response<v1::PeerNotice>, Status> {
        let (host, who) = self.admit(&request, PEERS)?;
        host.notices.receive(&who.name, request.get_ref())?;
        Ok(Response::new(notice_for(&host, &who.name)))
    }

    async fn fetch_document(
        &self,
        request: Request<v1::PeerDocumentRequest>,
    ) -> Result<Response<v1::PeerDocument>, Status> {
        let (host, who) = self.admit(&request, PEERS)?;
        Ok(Response::new(v1::PeerDocument {
            json: documents::serve(&host, &who.name, request.get_ref()).await?,
        }))
    }
}
