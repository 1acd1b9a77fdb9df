//! Membership as a peer keeps it up: members that cannot be reached are suspected, then evicted; what is known of the
//! membership is spread; and an evicted peer comes back.

use super::{
    node::Node,
    partition_recovery::{NextLife, View, compare},
};
use crate::WorkerError;
use gossip::machine::{Body, Envelope, Event, Machine, Member, Membership, Phase};
use proto::v1::tell_request::Body as Told;
use tokio::time::Instant;

impl Node {
    /// Looks at who is there: suspects those who are not, evicts those who are not for too long.
    pub(super) async fn look(&mut self) -> Result<(), WorkerError> {
        self.heed_revocations().await?;
        let me = self.machine.me();
        self.reachability.refresh(me.id, &self.context.shared, &mut self.outbox).await;
        self.round_log.settle(Instant::now());
        let others = self.others();
        if self.reachability.is_cut_off(&others, self.finished()) {
            self.recovery.stand_still();
            for id in self.reachability.acquit(&others) {
                self.drive(Event::Suspected { id, suspected: false }).await?;
            }
            return Ok(());
        }
        let answers: Vec<_> =
            others.iter().map(|member| (member.id, self.outbox.answered(member.id))).collect();
        for member in &others {
            let id = member.id;
            let silence = self.outbox.silent(member.id);
            // Of two, each can only take the other for gone.
            let is_witnessed = others.len() < 2 || self.reachability.has_witness(id, silence, &answers);
            if let Some(suspected) = self.reachability.review(id, silence, is_witnessed) {
                self.drive(Event::Suspected { id, suspected }).await?;
            }
            if is_witnessed && self.reachability.gives_up(id) {
                let mut membership = self.machine.membership().clone();
                membership.evict(*member);
                self.drive(Event::Membership(membership)).await?;
            }
        }
        self.recovery.go_on(self.machine.round(), self.reachability.suspects_somebody());
        if let Some(turn) = self.clock.next_turn() {
            self.spread(turn, &others);
        }
        Ok(())
    }

    /// Live members except this one.
    fn others(&self) -> Vec<Member> {
        let me = self.machine.me();
        self.machine.membership().live().into_iter().filter(|member| member.id != me.id).collect()
    }

    /// Tells one other member what is known, and one who was given up.
    fn spread(&self, turn: usize, others: &[Member]) {
        if let Some(to) = self.reachability.given_up(self.machine.membership(), turn) {
            self.tell_view(to);
        }
        if let Some(to) = others.get(turn % others.len().max(1)).copied() {
            self.tell_view(to);
            let list = self.context.shared.revoked.list();
            if list.number() > 0 {
                self.outbox.tell(to.id, Told::Revocations(list.text().to_owned()));
            }
        }
    }

    /// Tells a peer, who may be of another view, what this one knows of the membership.
    fn tell_view(&self, to: Member) {
        let body = Body::Membership(self.machine.membership().clone());
        self.outbox.send(Envelope { from: self.machine.me(), to, body });
    }

    /// Tells all live members what is known of the membership.
    pub(super) fn tell_everybody(&self) {
        for to in self.others() {
            self.tell_view(to);
        }
    }

    /// Tells everybody that this member is gone: everything was handed over.
    pub(super) fn farewell(&self) {
        tracing::info!("left the run: everything was handed over");
        let me = self.machine.me();
        let mut membership = self.machine.membership().clone();
        membership.evict(me);
        for to in self.others() {
            self.outbox.send(Envelope { from: me, to, body: Body::Membership(membership.clone()) });
        }
    }

    /// Acts on a list of revoked certificates that is newer than the last: passes it on, and evicts whom it names.
    ///
    /// # Errors
    /// If this peer itself is on it.
    async fn heed_revocations(&mut self) -> Result<(), WorkerError> {
        let Some(list) = self.revocations.newer().await? else { return Ok(()) };
        let me = self.machine.me();
        for id in self.reachability.ids().filter(|id| *id != me.id) {
            self.outbox.tell(id, Told::Revocations(list.text().to_owned()));
        }
        self.revocations.check_own()?;
        let mut membership = self.machine.membership().clone();
        self.revocations.evict(&list, me, &mut membership);
        if membership == *self.machine.membership() {
            Ok(())
        } else {
            self.drive(Event::Membership(membership)).await
        }
    }

    /// Hears from a peer who takes part, as far as that one knows.
    pub(super) async fn hear_membership(
        &mut self,
        from: Member,
        theirs: Membership,
    ) -> Result<(), WorkerError> {
        if self.machine.phase() == Phase::Leaving {
            return self.drive(Event::Membership(theirs)).await;
        }
        match compare(self.machine.me(), self.machine.membership(), from, &theirs) {
            View::Merge => return self.drive(Event::Membership(theirs)).await,
            View::Answer => {
                if self.recovery.may_answer(from.id) {
                    self.tell_view(from);
                }
            }
            View::Yield => {
                let peer = self.reachability.name_of(from.id);
                tracing::warn!(peer, "a larger side has gone on without this one");
                self.recovery.yield_to(theirs);
            }
        }
        Ok(())
    }

    /// Gives this incarnation up if the sender of a message has gone on without it for `missed` mixing steps. The others
    /// are told at once, so that they do not wait while a sponsor's model travels.
    pub(super) async fn follow(&mut self, from: Member, missed: u64) -> Result<(), WorkerError> {
        let is_over = self.machine.phase() == Phase::Over || self.leaving;
        let round = self.machine.round();
        let missed = self.context.rounds_done(missed);
        if is_over || !self.recovery.is_left_behind(round, from.id, missed) {
            return Ok(());
        }
        let peer = self.reachability.name_of(from.id);
        tracing::warn!(peer, missed, "others have gone on without this peer: it joins them anew");
        let mut membership = self.machine.membership().clone();
        membership.evict(self.machine.me());
        self.drive(Event::Membership(membership)).await?;
        self.tell_everybody();
        Ok(())
    }

    /// Comes back as the next incarnation, since everybody has given this one up.
    pub(super) async fn come_back(&mut self) -> Result<(), WorkerError> {
        let next = self.recovery.next_life(&self.context, &self.machine, &self.reachability).await;
        let Some(NextLife { me, membership, round, model, is_sponsored }) = next else { return Ok(()) };
        if let Some(receipts) = &mut self.receipts {
            receipts.sponsored(round)?;
        }
        tracing::warn!(incarnation = me.incarnation, round, "was evicted: coming back");
        let config = self.context.mixing.config.clone();
        let machine = Machine::begin(config, me, membership, round, model);
        let machine = machine.map_err(|error| WorkerError::Internal(error.to_string()))?;
        self.machine = machine.from_origin(&self.context.origin).with_own(self.context.mixing.beside());
        self.training.start_over(is_sponsored);
        self.clock.wake_at(None);
        self.reachability.start_over();
        self.drive(Event::Start).await
    }
}
