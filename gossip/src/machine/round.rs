//! Rounds: after training, shares go out; when the barrier opens, what has arrived is mixed in and the
//! next training begins.
//!
//! With a busy link, or when the starvation guard acts, no share is sent, which the receiver cannot tell from
//! a loss. So whoever waits asks (`Poll`), and whoever skipped answers (`Progress`); neither depends on both
//! having the same membership.
//!
//! In step, without a deadline, transfers are applied in the order of their senders: models are equal to the
//! bit whatever the network loses, repeats or reorders.

use super::link::Link;
use super::{Action, Barrier, Done, Machine, Method, Mode, Phase, exchange, method, public, push};
use crate::kernel::Scalar;

impl<T: Scalar> Machine<T> {
    /// Takes the result of a training, and sends the shares or offers of its round.
    pub(super) fn trained(&mut self, round: u64, done: Done<T>) {
        if self.state.phase != Phase::Training || round != self.state.round {
            let phase = self.state.phase;
            let now = self.state.round;
            self.outbox.push(Action::Ignored(format!("trained round {round} in round {now}, {phase:?}")));
            return;
        }
        if let Err(what) = self.state.layout(self.config.method).sound(&done) {
            self.outbox.push(Action::Ignored(what));
            return;
        }
        method::absorb(&mut self.state, self.config.method, &self.graph, &mut self.pool, done);
        let column = self.graph.column(round);
        if self.config.method == Method::Relay {
            public::relay(&mut self.state, &column);
        }
        self.state.phase = Phase::Waiting { since: self.now };
        self.state.poll_at = self.now + self.config.retry_ms.max(1);
        self.expect();
        match self.config.mode {
            Mode::Push => {
                push::send_shares(&mut self.state, column, self.config.w_min, &mut self.pool, self.now);
            }
            Mode::Symmetric => {
                self.pool.in_use = 1;
                exchange::offer(&mut self.state, &self.config, column, self.now);
                self.transfers().hear_waiting();
            }
        }
    }

    /// Notes from whom something of this round is to come, if the round waits for it.
    fn expect(&mut self) {
        if self.config.barrier == Barrier::Asynchronous {
            return;
        }
        let round = self.state.round;
        for (peer, _) in self.graph.row(round) {
            let heard = |link: &Link<T>| link.closed || link.heard.is_some_and(|heard| heard >= round);
            if !self.state.links.get(&peer.id).is_some_and(heard) {
                self.state.expected.insert((round, peer.id));
            }
        }
    }

    /// Closes the round if the barrier is open.
    pub(super) fn advance(&mut self) {
        if !matches!(self.state.phase, Phase::Waiting { .. }) {
            return;
        }
        let round = self.state.round;
        let late = self.state.deadline(self.config.deadline_ms).is_some_and(|deadline| self.now >= deadline);
        if late {
            self.state.expected.retain(|(r, _)| *r > round);
        }
        let open = match self.config.barrier {
            _ if late => true,
            Barrier::Synchronous => !self.state.missing(0) && !self.state.unsettled(),
            Barrier::Bounded { rounds } => !self.state.missing(rounds),
            Barrier::Asynchronous => true,
        };
        if !open {
            return;
        }
        self.state.mixer(&self.config, &mut self.pool).mix_held(round);
        public::gather(&mut self.state, self.config.method, &self.graph);
        method::remember(&mut self.state, self.config.method);
        self.state.base = None;
        self.state.round += 1;
        self.state.phase = Phase::Training;
        self.outbox.push(Action::Train { round: self.state.round });
    }
}
