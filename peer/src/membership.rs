//! Maintains a peer's view of the membership: suspects and then evicts unreachable members, gossips the view,
//! and rejoins after an eviction.

use super::{
    host::listed,
    node::PeerNode,
    partition_recovery::{NextIncarnation, ViewAction, compare_views},
    run_view::RunView,
};
use gossip::{
    analysis::components,
    machine::{Envelope, Member, Membership, MessageBody, PeerEvent, RoundPhase},
};
use proto::{peers::peer_id, v1::tell_request::Body as TellBody};
use site::WorkerError;
use std::sync::Arc;
use tokio::time::Instant;

impl PeerNode {
    /// Checks the liveness of the other members. Suspects unreachable ones and evicts those missing for too
    /// long.
    pub(crate) async fn check_liveness(&mut self) -> Result<(), WorkerError> {
        self.apply_revocations().await?;
        let me = self.machine.me();
        self.reachability.refresh(me.id, &self.context.shared, &mut self.outbox).await;
        self.round_log.flush_ready(Instant::now());
        let others = self.others();
        if self.check_trainer() {
            self.drive(PeerEvent::Tick).await?;
        }
        if self.has_new_size() && !others.is_empty() && !self.recovery.is_evicted() {
            tracing::info!(
                "this site's number of examples has changed, so it rejoins the run with its new weight"
            );
            self.recovery.evict();
        }
        let has_quorum = self.publish_view();
        if let Some(turn) = self.clock.next_turn() {
            self.gossip_view(turn, &others);
        }
        // Without a quorum, this side must not evict the other one, whose weight and training would be lost.
        if self.reachability.is_cut_off(&others, self.finished()) || !has_quorum {
            for id in self.reachability.clear_suspicions(&others) {
                self.drive(PeerEvent::Suspected { id, suspected: false }).await?;
            }
            return Ok(());
        }
        let answers: Vec<_> =
            others.iter().map(|member| (member.id, self.outbox.last_answered(member.id))).collect();
        for member in &others {
            let id = member.id;
            let silence = self.outbox.silence_duration(member.id);
            // With only two peers, there can be no witness.
            let is_confirmed = others.len() < 2 || self.reachability.has_witness(id, silence, &answers);
            if let Some(suspected) = self.reachability.update_suspicion(id, silence, is_confirmed) {
                self.drive(PeerEvent::Suspected { id, suspected }).await?;
            }
            if is_confirmed && self.reachability.should_evict(id) {
                let mut membership = self.machine.membership().clone();
                membership.evict(*member);
                self.drive(PeerEvent::Membership(membership)).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the site's weight is outdated by over a tenth. An incarnation has one weight for its lifetime.
    fn has_new_size(&self) -> bool {
        let (known, now) =
            (self.machine.membership().examples(self.machine.me()), self.context.shared.view().examples);
        self.context.mixing.config.weighted && !self.finished() && known.abs_diff(now) > known / 10
    }

    /// Updates the run's snapshot, and pauses or resumes training. Returns whether the peer has a quorum or needs none.
    pub(crate) fn publish_view(&mut self) -> bool {
        let (me, shared) = (self.machine.me(), Arc::clone(&self.context.shared));
        let mut view = shared.view();
        view.detected = self
            .reachability
            .others(me.id)
            .into_iter()
            .map(|contact| (contact.name, contact.address))
            .collect();
        for name in view.detected.keys().chain([&self.context.name]) {
            self.participation.remember(name);
        }
        let is_present = |member: Member| {
            member == me
                || !self.departing.contains(&member)
                    && self.reachability.responds(member.id, self.outbox.silence_duration(member.id))
        };
        let named = |fits: &dyn Fn(Member, bool) -> bool| {
            let members = self.machine.membership().all().filter(|(member, gone)| fits(*member, *gone));
            members.map(|(member, _)| self.participation.name_of(member.id)).collect()
        };
        view.live = named(&|_, gone| !gone);
        view.departed = named(&|_, gone| gone);
        view.present = named(&|member, gone| !gone && is_present(member));
        view.departing = named(&|member, _| self.departing.contains(&member));
        let mut awaited: Vec<String> =
            self.machine.awaited().map(|id| self.participation.name_of(id)).collect();
        let training: Vec<String> = view
            .trainers(&self.context.name)
            .filter(|(_, trainer)| trainer.is_awaited)
            .map(|(name, _)| name.clone())
            .collect();
        if !awaited.is_empty() && !training.is_empty() {
            awaited = training;
        }
        view.set_wait("round", &format!("round {}", self.context.rounds_done(self.machine.round())), awaited);
        self.machine.set_weighting(view.weighting_rule(&self.context.name));
        let is_settled = self.finished()
            && (self.training.is_idle() || view.trainer.is_stuck)
            && self.round_log.is_written()
            && !self.leaving
            && !self.recovery.is_evicted()
            && self.others().iter().all(|member| self.machine.in_flight(*member).is_none());
        view.trained_last = self.participation.has_trained_in(self.context.spec.rounds.saturating_sub(1));
        view.settled = is_settled.then_some(self.participation.contribution);
        let quorum = self.context.spec.required_updates();
        let has_quorum = view.assess_members(&self.context.name, quorum, self.finished()) || self.leaving;
        let is_split =
            quorum > 1 && !self.leaving && !view.is_decided && !self.finished() && self.is_split(&view);
        let blocker = is_split.then(|| {
            let absent = listed(view.live.difference(&view.present).chain(&view.departed));
            view.set_warning("members", None);
            format!("paused, because the graph in `topology.edges` has split; waiting for {absent}")
        });
        view.set_blocker("graph", blocker);
        view.set_warning("graph", self.machine.graph_problem());
        let has_quorum = has_quorum && !is_split;
        let is_paused = !has_quorum || view.is_decided;
        drop(view);
        self.training.set_paused(is_paused && !self.finished(), &mut self.machine);
        has_quorum
    }

    /// Returns whether the edges of a custom graph fail to connect the members that are present.
    fn is_split(&self, view: &RunView) -> bool {
        if view.present == view.live {
            return self.machine.graph_problem().is_some();
        }
        let ids: Vec<u64> = view.present.iter().map(|name| peer_id(name)).collect();
        let receivers =
            |from: &u64| (0..ids.len()).filter(|to| self.machine.may_send(*from, ids[*to])).collect();
        components(&ids.iter().map(receivers).collect::<Vec<_>>()).len() > 1
    }

    /// Returns the live members other than this peer.
    fn others(&self) -> Vec<Member> {
        let me = self.machine.me();
        self.machine.membership().live().into_iter().filter(|member| member.id != me.id).collect()
    }

    /// Sends the membership view to one live member and one evicted peer, chosen in rotation.
    fn gossip_view(&self, turn: usize, others: &[Member]) {
        if let Some(to) = self.reachability.reachable_evicted_peer(self.machine.membership(), turn) {
            self.send_view(to);
        }
        if let Some(to) = others.get(turn % others.len().max(1)).copied() {
            self.send_view(to);
            let list = self.context.shared.certificates.revoked.list();
            if list.number() > 0 {
                self.outbox.send_control(to.id, TellBody::Revocations(list.text().to_owned()));
            }
        }
    }

    /// Sends this peer's membership view to `to`.
    fn send_view(&self, to: Member) {
        let body = MessageBody::Membership(self.machine.membership().clone());
        self.outbox.send(Envelope { from: self.machine.me(), to, body });
    }

    /// Sends the membership view to all live members.
    pub(crate) fn broadcast_view(&self) {
        for to in self.others() {
            self.send_view(to);
        }
    }

    /// Announces to all members that this peer has handed over its state and left.
    pub(crate) fn announce_departure(&self) {
        tracing::info!("left the run: everything was handed over");
        let me = self.machine.me();
        let mut membership = self.machine.membership().clone();
        membership.evict(me);
        for to in self.others() {
            self.outbox.send(Envelope { from: me, to, body: MessageBody::Membership(membership.clone()) });
        }
    }

    /// Forwards a new revocation list, if there is one, and evicts the peers that it names.
    ///
    /// # Errors
    /// Fails if this peer's own certificate is revoked.
    async fn apply_revocations(&mut self) -> Result<(), WorkerError> {
        let Some(list) = self.revocations.poll_new_list().await? else { return Ok(()) };
        let me = self.machine.me();
        for id in self.reachability.ids().filter(|id| *id != me.id) {
            self.outbox.send_control(id, TellBody::Revocations(list.text().to_owned()));
        }
        self.revocations.check_own()?;
        let mut membership = self.machine.membership().clone();
        self.revocations.evict(&list, me, &mut membership);
        if membership == *self.machine.membership() {
            Ok(())
        } else {
            self.drive(PeerEvent::Membership(membership)).await
        }
    }

    /// Handles a membership view received from another peer.
    pub(crate) async fn receive_view(&mut self, from: Member, theirs: Membership) -> Result<(), WorkerError> {
        if self.machine.phase() == RoundPhase::Leaving {
            return self.drive(PeerEvent::Membership(theirs)).await;
        }
        match compare_views(self.machine.me(), self.machine.membership(), from, &theirs) {
            ViewAction::Merge => return self.drive(PeerEvent::Membership(theirs)).await,
            ViewAction::Answer => {
                if self.recovery.may_answer(from.id) {
                    self.send_view(from);
                }
            }
            ViewAction::Yield => {
                let peer = self.reachability.name_of(from.id);
                tracing::warn!(peer, "a larger partition has continued without this peer");
                self.recovery.yield_to(theirs);
            }
        }
        Ok(())
    }

    /// Rejoins the run as the next incarnation after an eviction.
    pub(crate) async fn rejoin(&mut self) -> Result<(), WorkerError> {
        let next = self.recovery.next_incarnation(&self.context, &self.machine, &self.reachability).await;
        let Some(NextIncarnation { me, membership, round, model, is_sponsored }) = next else {
            return Ok(());
        };
        self.context.shared.record_receipt(|receipts| receipts.record_sponsor(round))?;
        tracing::warn!(
            incarnation = me.incarnation,
            round,
            "this peer was evicted or left behind; rejoining the run"
        );
        let origin = &self.context.origin;
        let start = spec::MachineStart::New { me, membership, round, model: model.into(), origin };
        self.machine =
            self.context.machine(start)?.with_history(self.machine.history().for_next_incarnation());
        self.context.shared.view().set_blocker("sponsor", None);
        self.training.start_over(is_sponsored);
        self.clock.wake_at(None);
        self.reachability.start_over();
        self.publish_view();
        self.drive(PeerEvent::Start).await
    }
}
