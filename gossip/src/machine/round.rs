//! The steps of a round. After training, a node sends its shares. When the barrier opens, it mixes in what it
//! has received and starts the next training.
//!
//! A node sends no share if the link is busy or the starvation guard triggers, and the receiver cannot
//! distinguish that from a lost message. A waiting node therefore sends `Poll`, and the sender answers with
//! `Progress`. Neither message requires the two to have the same membership.
//!
//! In synchronous mode without a deadline, transfers are applied in sender order. Models are then
//! bit-identical however the network loses, duplicates or reorders messages.

use super::final_mean::{RecentModels, RunLength};
use super::link::LinkLedger;
use super::{
    MixingMethod, MixingMode, PeerAction, PeerMachine, RoundBarrier, RoundPhase, TrainResult, exchange,
    link_payloads, method, push,
    weights::{NEGLIGIBLE, NodeWeights, WeightingRule},
};
use crate::kernel::Scalar;
use std::sync::Arc;

impl<T: Scalar> PeerMachine<T> {
    /// Makes the node put its weight into the mixing, and keep old values out of its model. Call it before the first
    /// event, also after resuming, and whenever `rule` changes.
    pub fn set_weighting(&mut self, rule: WeightingRule) {
        if self.weighting.as_ref() != Some(&rule) {
            self.weighting = Some(rule);
            self.update_weights();
        }
    }

    pub(super) fn update_weights(&mut self) {
        if self.state.membership.is_live(self.state.me) {
            let rule = self.weighting.as_ref();
            self.graph.weights = NodeWeights::new(&self.config, rule, &self.state, &self.graph.schedule);
        }
    }

    /// Returns the weight of this node's model in the final mean, or `None` if that is its mass.
    ///
    /// If all nodes have equally curved losses, the mean with these weights is the pooled optimum however far apart the
    /// nodes are.
    pub fn final_weight(&self) -> Option<f64> {
        let rule = self.weighting.as_ref().filter(|_| self.config.weighted)?;
        let (membership, me) = (&self.state.membership, self.state.me);
        let is_idle = rule.idle.contains(&me.id) || membership.examples(me) == 0;
        Some(if is_idle { NEGLIGIBLE / membership.live().len().pow(2) as f64 } else { membership.weight(me) })
    }

    /// Makes the node prepare [`Self::final_model`] for a run of `rounds` rounds with `repeats` mixing steps each. Call it
    /// before the first event, also after resuming.
    #[must_use]
    pub fn with_final_mean(mut self, rounds: u64, repeats: u64) -> Self {
        self.length = Some(RunLength { rounds, repeats: repeats.max(1) });
        self
    }

    /// Returns this node's part of the final mean after the last round, or `None` if it has no mass.
    pub fn final_model(&self) -> Option<Arc<Vec<T>>> {
        let model = self.model()?;
        Some(self.recent.as_ref().map(|recent| Arc::new(recent.mean_with(&model))).unwrap_or(model))
    }

    /// Adds the model to the final mean, if the step that has just ended is the end of a round in the last period.
    fn record_recent_model(&mut self) {
        let period = self.graph.schedule.period().filter(|_| self.graph.weights.has_floor);
        if self.length.zip(period).is_some_and(|(length, period)| length.is_recent(self.state.round, period))
            && let Some(model) = self.model()
        {
            RecentModels::record(&mut self.recent, model.into());
        }
    }

    /// Requests the training of the current round, unless `keep_pace` decides when to train.
    pub(super) fn request_training(&mut self) {
        if self.catch_up.is_none() {
            self.outbox.push(PeerAction::Train { round: self.state.round });
        }
    }

    /// Validates and accepts a training result.
    pub(super) fn trained(&mut self, round: u64, done: TrainResult<T>) {
        let requested = match &self.catch_up {
            Some(pace) => pace.requested(),
            None => (self.state.phase == RoundPhase::Training).then_some(self.state.round),
        };
        if requested != Some(round) {
            let phase = self.state.phase;
            let now = self.state.round;
            self.outbox.push(PeerAction::Ignored(format!(
                "unexpected training result for round {round} in round {now}, phase {phase:?}"
            )));
            return;
        }
        if let Err(what) = self.state.layout(self.config.method).validate(&done) {
            self.outbox.push(PeerAction::Ignored(what));
            return;
        }
        match &mut self.catch_up {
            Some(pace) => pace.deliver(done),
            None => self.send_round(done),
        }
    }

    /// Applies a training result and sends the round's shares or offers. An empty change means no update.
    pub(super) fn send_round(&mut self, done: TrainResult<T>) {
        let round = self.state.round;
        if !done.change.is_empty() {
            method::apply_training(&mut self.state, self.config.method, &self.graph, &mut self.pool, done);
        }
        let column = self.graph.column(round);
        if self.config.method == MixingMethod::Relay {
            link_payloads::queue_relay_messages(&mut self.state, &self.graph, &column);
        }
        self.state.phase = RoundPhase::Waiting { since: self.now };
        self.state.poll_at = self.now + self.config.retry_ms.max(1);
        self.expect();
        match self.config.mode {
            MixingMode::Push => {
                push::send_shares(
                    &mut self.state,
                    column,
                    self.config.w_min,
                    &mut self.pool,
                    self.now,
                    self.options,
                );
            }
            MixingMode::Symmetric => {
                self.pool.in_use = 1;
                exchange::send_offers(&mut self.state, &self.config, column, self.now, self.options);
                self.transfers().retry_waiting();
            }
        }
    }

    /// Records which peers must still send in this round, unless the barrier is asynchronous.
    fn expect(&mut self) {
        if self.config.barrier == RoundBarrier::Asynchronous {
            return;
        }
        let round = self.state.round;
        for (peer, _) in self.graph.row(round) {
            let latest =
                |link: &LinkLedger<T>| link.closed || link.heard.is_some_and(|latest| latest >= round);
            if !self.state.links.get(&peer.id).is_some_and(latest) {
                self.state.expected.insert((round, peer.id));
            }
        }
    }

    /// Returns the ids of the reachable peers for which the round is waiting.
    pub fn awaited(&self) -> impl Iterator<Item = u64> {
        let is_waiting = matches!(self.state.phase, RoundPhase::Waiting { .. });
        let is_awaited = move |link: &&LinkLedger<T>| {
            let is_expected = self.state.expected.iter().any(|(_, id)| *id == link.peer.id);
            is_waiting && !link.suspected && (is_expected || link.under_way.is_some())
        };
        self.state.links.values().filter(is_awaited).map(|link| link.peer.id)
    }

    /// Closes the round if the barrier is open, and returns whether it did.
    pub(super) fn advance(&mut self) -> bool {
        if !matches!(self.state.phase, RoundPhase::Waiting { .. }) {
            return false;
        }
        let round = self.state.round;
        let late = self.state.deadline(self.config.deadline_ms).is_some_and(|deadline| self.now >= deadline);
        if late {
            self.state.expected.retain(|(r, _)| *r > round);
        }
        let open = match self.config.barrier {
            _ if late => true,
            RoundBarrier::Synchronous => !self.state.missing(0) && !self.state.unsettled(),
            RoundBarrier::Bounded { rounds } => !self.state.missing(rounds),
            RoundBarrier::Asynchronous => true,
        };
        if open {
            self.close_round();
        }
        open
    }

    /// Mixes in what the node has received for this round, and opens the next one.
    pub(super) fn close_round(&mut self) {
        let round = self.state.round;
        self.state.mixer(&self.config, &self.graph, &mut self.pool).mix_held(round);
        link_payloads::apply_link_payloads(&mut self.state, self.config.method, &self.graph);
        method::update_momentum(&mut self.state, self.config.method);
        self.state.base = None;
        self.state.round += 1;
        self.state.phase = RoundPhase::Training;
        self.record_recent_model();
    }
}
