//! Pairwise exchanges in symmetric mode.
//!
//! The neighbour with the lower id offers its model, and the other answers with its own. Each then moves
//! towards the other by the edge's weight. The answer commits both sides: a rejected or lost offer changes
//! neither, so the sum of the models is conserved. Methods with a per-link payload exchange that payload
//! instead of the model.
//!
//! Simply letting a receiver keep its own share when nothing arrives would bias the mean.

use super::graph::EpochGraph;
use super::link::LinkLedger;
use super::link_payloads::{compensate_missed_rounds, has_valid_count};
use super::message::{Payload, RefusalReason, Transfer, TransferKind, TransferVerdict};
use super::mixer::Mixer;
use super::options::TransferOptions;
use super::{Member, PeerMachineConfig, PeerState, RoundPhase};
use crate::kernel::Scalar;

/// The two payloads of an exchange: this node's and the peer's.
#[derive(Clone, Copy)]
pub(super) struct ExchangedPayloads<'a, T> {
    pub(super) mine: &'a [T],
    pub(super) theirs: &'a [T],
}

/// Sends this round's offers.
pub(super) fn send_offers<T: Scalar>(
    state: &mut PeerState<T>,
    config: &PeerMachineConfig,
    column: Vec<(Member, f64)>,
    now: u64,
    options: TransferOptions,
) {
    let by_link = config.method.has_per_link_payload();
    let model = (!by_link).then(|| options.encode_model(state.x.clone().into()));
    state.base = model.clone().filter(|_| config.is_synchronous());
    let (round, epoch) = state.round_and_epoch();
    let me = state.me;
    for (peer, weight) in column.into_iter().filter(|(peer, _)| peer.id > me.id) {
        let Some(link) = state.links.get_mut(&peer.id).filter(|link| link.is_free()) else { continue };
        if let Some(payload) = model.clone().or_else(|| link.owed.take()) {
            link.begin(round, epoch, TransferKind::Offer { weight }, payload).retry_at = now;
        }
    }
}

/// The parts of a node's round state that determine how it handles exchanges.
pub(super) struct ExchangeContext<'a, T> {
    pub(super) graph: &'a EpochGraph,
    pub(super) options: TransferOptions,
    pub(super) round: u64,
    pub(super) phase: RoundPhase,
    /// The model after training, while a synchronous round is open.
    pub(super) base: Option<&'a Payload<T>>,
    /// Models from before this round are not mixed in.
    pub(super) outdated_before: u64,
}

impl<T: Scalar> ExchangeContext<'_, T> {
    /// Answers an offer with the current model, or in synchronous mode with the model as it was after this
    /// round's training. Returns `None` if the offer must wait.
    pub(super) fn answer(
        &self,
        mixer: &mut Mixer<'_, T>,
        link: &mut LinkLedger<T>,
        offer: &Transfer<T>,
        weight: f64,
    ) -> Option<TransferVerdict<T>> {
        let peer = link.peer.id;
        let method = mixer.config.method;
        let late = Some(TransferVerdict::Refused(RefusalReason::Late));
        if offer.round < self.outdated_before {
            return late;
        }
        if mixer.config.is_synchronous() {
            let waiting = matches!(self.phase, RoundPhase::Waiting { .. });
            match offer.round.cmp(&self.round) {
                std::cmp::Ordering::Less => return late,
                std::cmp::Ordering::Equal if waiting => {}
                _ if self.phase == RoundPhase::Leaving => return late,
                _ => return None,
            }
        }
        if !self.graph.agrees(peer, offer.round, weight) {
            return Some(TransferVerdict::Refused(RefusalReason::Disagreement));
        }
        if method.has_per_link_payload() {
            // Just after a membership change there may be no payload to send, so reject the offer.
            let Some(mine) = link.owed.take() else { return late };
            link.record_exchange(method, &mine, &offer.payload);
            return Some(TransferVerdict::Answered(mine));
        }
        let mine = self.base.cloned().unwrap_or_else(|| Payload::from(mixer.x.clone()));
        let mine = self.options.encode_model(mine);
        let weight = self.options.clipped_weight(weight, &mine, &offer.payload);
        mixer.move_towards(peer, offer, weight, ExchangedPayloads { mine: &mine, theirs: &offer.payload });
        Some(TransferVerdict::Answered(mine))
    }

    /// Completes an exchange on the offering side once the peer has answered. An error explains why the
    /// answer was ignored.
    pub(super) fn apply_answer(
        &self,
        mixer: &mut Mixer<'_, T>,
        link: &mut LinkLedger<T>,
        offer: &Transfer<T>,
        theirs: &Payload<T>,
    ) -> Result<(), String> {
        let peer = link.peer.id;
        let method = mixer.config.method;
        let sound = theirs.len() == offer.payload.len()
            && T::all_finite(theirs)
            && has_valid_count(method, self.graph, theirs);
        let ends = ExchangedPayloads { mine: &offer.payload, theirs };
        match offer.content {
            TransferKind::Offer { weight } if sound && method.has_per_link_payload() => {
                link.record_exchange(method, &offer.payload, theirs);
                compensate_missed_rounds(
                    mixer.x,
                    mixer.config,
                    self.round.saturating_sub(offer.round),
                    self.graph.pull(peer, offer.round, weight),
                    ends,
                );
            }
            TransferKind::Offer { .. } if sound && offer.round < self.outdated_before => {}
            TransferKind::Offer { weight } if sound => {
                let weight = self.options.clipped_weight(weight, ends.mine, ends.theirs);
                mixer.move_towards(peer, offer, weight, ends);
            }
            _ => {
                return Err(format!(
                    "peer {peer} answered with a payload that is not finite or has the wrong length"
                ));
            }
        }
        Ok(())
    }
}
