//! Starts a peer that has no stored state.
//!
//! The peer either founds the run with other new peers, or joins it with the model of a running peer (its
//! sponsor). An evicted peer uses the same requests to rejoin.

use super::{
    context::PeerContext,
    downloads,
    failure_detector::FailureDetector,
    initial_hashes::InitialTensorHashes,
    log_limiter::LogLimiter,
    net::ConnectionKind,
    serve::{NodeInput, NodeRequest},
};
use gossip::machine::{Envelope, Member, Membership, MessageBody, check_member, may_send};
use proto::{
    limits::CALL,
    peers,
    v1::{self, ModelRequest},
};
use site::WorkerError;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

/// Interval between polls of the other peers while waiting for the run to start.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Initial state of a peer that has nothing stored.
pub(crate) struct InitialPeerState {
    pub(crate) me: Member,
    pub(crate) membership: Membership,
    pub(crate) round: u64,
    /// The sponsor's model, or `None` to use the run's initial model.
    pub(crate) model: Option<Vec<f32>>,
}

impl InitialPeerState {
    pub(crate) fn with_initial_model(self, initial: &Arc<Vec<f32>>) -> spec::MachineStart<'_> {
        let Self { me, membership, round, model } = self;
        let model = model.map_or_else(|| Arc::clone(initial), Arc::new);
        spec::MachineStart::New { me, membership, round, model: model.into(), origin: initial }
    }
}

/// Makes the requests with which a peer founds or joins a run.
pub(crate) struct PeerBootstrap<'a> {
    pub(crate) context: &'a PeerContext,
    pub(crate) first: InitialTensorHashes,
}

impl PeerBootstrap<'_> {
    /// Waits until enough peers have met or a running peer admits this one. Answers other peers' requests
    /// while waiting.
    pub(crate) async fn begin(
        &self,
        me: Member,
        detector: &FailureDetector,
        inputs: &mut mpsc::Receiver<NodeInput>,
    ) -> Result<InitialPeerState, WorkerError> {
        let answering = async {
            while let Some(input) = inputs.recv().await {
                if let NodeInput::Ask(ask) = input {
                    self.answer_before_start(ask, me);
                }
            }
        };
        tokio::select! {
            biased;
            start = self.meet(me, detector) => start,
            () = answering => std::future::pending().await,
        }
    }

    /// Returns a membership that contains only this peer.
    pub(crate) fn sole_membership(&self, me: Member) -> Membership {
        let mut alone = Membership::new([me]);
        if self.context.mixing.config.weighted {
            alone.set_examples(me, self.context.shared.view().examples);
        }
        alone
    }

    async fn meet(
        &self,
        mut me: Member,
        detector: &FailureDetector,
    ) -> Result<InitialPeerState, WorkerError> {
        let topology = self.context.mixing.config.topology.as_ref();
        let check = |membership: &Membership, name: &str| {
            check_member(topology, membership, name).map_err(|refusal| WorkerError::Run(refusal.to_string()))
        };
        check(&Membership::default(), &self.context.name)?;
        let nodes = self.context.mixing.nodes;
        let mut logged_count = 0;
        let refusals = LogLimiter::default();
        loop {
            let mut live = detector.live().await;
            live.retain(|name, _| check(&Membership::default(), name).is_ok());
            if live.len() != logged_count {
                logged_count = live.len();
                let names: Vec<&str> = live.keys().map(String::as_str).collect();
                tracing::info!(met = logged_count, of = nodes, names = names.join(", "), "meeting");
            }
            for (name, address) in live.iter().filter(|(name, _)| **name != self.context.name) {
                let Some(reply) = self.query_peer(name, address, me).await else { continue };
                let begun = reply.membership.filter(|_| reply.begun);
                let Some(Ok(mut membership)) = begun.map(peers::read_membership) else { continue };
                if membership.is_live(me) {
                    return Ok(InitialPeerState { me, membership, round: 0, model: None });
                }
                check(&membership, &self.context.name)?;
                if !may_send(topology, &membership, peers::peer_id(name), me.id) {
                    refusals.log(name, "it cannot provide the model, because it has no edge to this peer");
                    continue;
                }
                tracing::info!(sponsor = name, round = reply.round, "the run has begun: joining it");
                self.retire(name, address, &membership, me.id).await;
                if let Some((round, model)) = self.fetch_from_sponsor(name, address, me).await {
                    me = me.max(membership.next(me.id));
                    membership.merge(&self.sole_membership(me));
                    return Ok(InitialPeerState { me, membership, round, model: Some(model) });
                }
            }
            if live.len() >= nodes
                && let Some(membership) = self.founders(&live, me, &refusals).await
            {
                return Ok(InitialPeerState { me, membership, round: 0, model: None });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Collects all live peers with the incarnations that they report. Returns `None` if any of them does not
    /// respond or has a different initial model.
    async fn founders(
        &self,
        live: &BTreeMap<String, SocketAddr>,
        me: Member,
        refusals: &LogLimiter,
    ) -> Option<Membership> {
        let mut membership = self.sole_membership(me);
        for (name, address) in live.iter().filter(|(name, _)| **name != self.context.name) {
            let reply = self.query_peer(name, address, me).await;
            let what = "the start, which needs every member to open its model with the same schema,";
            let Some(reply) = reply else {
                self.context.shared.view().set_wait("start", what, [name]);
                return None;
            };
            let theirs = peers::read_membership(reply.membership?).ok()?;
            // That peer has started meanwhile, so the run already has a membership.
            if reply.begun {
                return None;
            }
            if let Some(difference) = self.first.difference(&reply.first_marks) {
                let why = format!(
                    "{difference}; all peers must start from the same model: create the module in a function, or give all the same \
                     `weights`"
                );
                refusals.log(name, &why);
                self.context.shared.view().set_blocker("initial model", Some(format!("`{name}`: {why}")));
                return None;
            }
            let id = peers::peer_id(name);
            let member = theirs.live().into_iter().find(|member| member.id == id)?;
            membership.admit(member);
            membership.set_examples(member, theirs.examples(member));
        }
        Some(membership)
    }

    /// Asks the peer with this name and address for the state of the run.
    pub(crate) async fn query_peer(
        &self,
        name: &str,
        address: &SocketAddr,
        me: Member,
    ) -> Option<v1::MeetReply> {
        let request =
            v1::MeetRequest { run: self.context.shared.run.to_vec(), member: Some(peers::member(me)) };
        let mut client =
            self.context.net.connect(Some(name), &address.to_string(), ConnectionKind::Small).ok()?;
        match timeout(CALL, client.meet(request)).await.ok()? {
            Ok(reply) => Some(reply.into_inner()),
            Err(status) => {
                if status.code() == tonic::Code::FailedPrecondition {
                    tracing::warn!(%address, why = status.message(), "the peer at this address belongs to another run");
                }
                None
            }
        }
    }

    /// Tells a peer that the incarnation of `id` in its `membership` has ended, if it is live there. The peer would
    /// otherwise keep waiting for it, and refuse its successor a model.
    pub(crate) async fn retire(
        &self,
        name: &str,
        address: &SocketAddr,
        membership: &Membership,
        id: u64,
    ) -> Option<()> {
        let member = |id| membership.live().into_iter().find(|member| member.id == id);
        let (from, to, mut without) = (member(id)?, member(peers::peer_id(name))?, membership.clone());
        without.evict(from);
        let (message, _) = peers::write(&Envelope { from, to, body: MessageBody::Membership(without) });
        let request = v1::TellRequest {
            run: self.context.shared.run.to_vec(),
            body: Some(v1::tell_request::Body::Message(message)),
        };
        let mut client =
            self.context.net.connect(Some(name), &address.to_string(), ConnectionKind::Small).ok()?;
        timeout(CALL, client.tell(request)).await.ok()?.ok()?;
        // The peer answers in order, so it has applied the change by then.
        self.query_peer(name, address, from).await.map(drop)
    }

    /// Downloads a sponsor's model and then asks for its current round.
    ///
    /// The other peers advance during the download. Starting at the model's own round would mean training all
    /// the missed rounds alone.
    pub(crate) async fn fetch_from_sponsor(
        &self,
        name: &str,
        address: &SocketAddr,
        me: Member,
    ) -> Option<(u64, Vec<f32>)> {
        let model = self.model(name, address).await?;
        let reply = self.query_peer(name, address, me).await?;
        Some((reply.round, model))
    }

    /// Downloads a peer's model.
    async fn model(&self, name: &str, address: &SocketAddr) -> Option<Vec<f32>> {
        let client =
            self.context.net.connect(Some(name), &address.to_string(), ConnectionKind::Vectors).ok()?;
        let fetched =
            downloads::fetch(client, ModelRequest::default(), self.context.parameters(), Some(&self.first))
                .await;
        let problem = fetched
            .as_ref()
            .err()
            .map(|why| format!("`{name}` has not sent the model with which this peer joins: {why}"));
        self.context.shared.view().set_blocker("sponsor", problem);
        fetched.ok().map(|(model, _)| model)
    }

    /// Answers a request that arrives before this peer has started the run.
    fn answer_before_start(&self, ask: NodeRequest, me: Member) {
        if let NodeRequest::Meet(reply) = ask {
            let membership = Some(peers::membership(&self.sole_membership(me)));
            let _ = reply.send(v1::MeetReply {
                begun: false,
                membership,
                round: 0,
                first_marks: self.first.hashes(),
            });
        }
    }
}
