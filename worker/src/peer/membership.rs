//! Maintains a peer's view of the membership: suspects and then evicts unreachable members, gossips the view,
//! and rejoins after an eviction.

use super::{
    node::PeerNode,
    partition_recovery::{NextIncarnation, ViewAction, compare_views},
};
use crate::WorkerError;
use gossip::machine::{Envelope, Member, Membership, MessageBody, PeerEvent, PeerMachine, RoundPhase};
use proto::v1::tell_request::Body as TellBody;
use tokio::time::Instant;

impl PeerNode {
    /// Checks the liveness of the other members. Suspects unreachable ones and evicts those missing for too
    /// long.
    pub(super) async fn check_liveness(&mut self) -> Result<(), WorkerError> {
        self.apply_revocations().await?;
        let me = self.machine.me();
        self.reachability.refresh(me.id, &self.context.shared, &mut self.outbox).await;
        self.round_log.flush_ready(Instant::now());
        let others = self.others();
        if self.reachability.is_cut_off(&others, self.finished()) {
            self.recovery.record_pause();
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
        self.recovery.record_round(self.machine.round(), self.reachability.has_suspects());
        if let Some(turn) = self.clock.next_turn() {
            self.gossip_view(turn, &others);
        }
        Ok(())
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
            let list = self.context.shared.revoked.list();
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
    pub(super) fn broadcast_view(&self) {
        for to in self.others() {
            self.send_view(to);
        }
    }

    /// Announces to all members that this peer has handed over its state and left.
    pub(super) fn announce_departure(&self) {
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
    pub(super) async fn receive_view(&mut self, from: Member, theirs: Membership) -> Result<(), WorkerError> {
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

    /// Evicts this incarnation if `from` is too far ahead, having run `missed` mixing steps without it. The
    /// others are notified immediately, so that they do not wait while a sponsor's model downloads.
    pub(super) async fn rejoin_if_behind(&mut self, from: Member, missed: u64) -> Result<(), WorkerError> {
        let is_over = self.machine.phase() == RoundPhase::Over || self.leaving;
        let round = self.machine.round();
        let missed = self.context.rounds_done(missed);
        if is_over || !self.recovery.is_left_behind(round, from.id, missed) {
            return Ok(());
        }
        let peer = self.reachability.name_of(from.id);
        tracing::warn!(peer, missed, "the other peers are too far ahead; rejoining the run");
        let mut membership = self.machine.membership().clone();
        membership.evict(self.machine.me());
        self.drive(PeerEvent::Membership(membership)).await?;
        self.broadcast_view();
        Ok(())
    }

    /// Rejoins the run as the next incarnation after an eviction.
    pub(super) async fn rejoin(&mut self) -> Result<(), WorkerError> {
        let next = self.recovery.next_incarnation(&self.context, &self.machine, &self.reachability).await;
        let Some(NextIncarnation { me, membership, round, model, is_sponsored }) = next else {
            return Ok(());
        };
        if let Some(receipts) = &mut self.receipts {
            receipts.record_sponsor(round)?;
        }
        tracing::warn!(incarnation = me.incarnation, round, "this peer was evicted; rejoining the run");
        let config = self.context.mixing.config.clone();
        let machine = PeerMachine::begin(config, me, membership, round, model);
        let machine = machine.map_err(|error| WorkerError::Internal(error.to_string()))?;
        self.machine = machine
            .from_origin(&self.context.origin)
            .with_custom_algorithm(self.context.mixing.extra_vectors());
        self.training.start_over(is_sponsored);
        self.clock.wake_at(None);
        self.reachability.start_over();
        self.drive(PeerEvent::Start).await
    }
}
