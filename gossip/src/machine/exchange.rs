//! Pairwise exchanges in symmetric mode.
//!
//! The neighbour with the lower id offers its model, and the other answers with its own. Each then moves
//! towards the other by the edge's weight. The answer commits both sides: a rejected or lost offer changes
//! neither, so the sum of the models is conserved. Methods with a per-link payload exchange that payload
//! instead of the model.
//!
//! Simply letting a receiver keep its own share when nothing arrives would bias the mean.

use super::graph::Graph;
use super::link::Link;
use super::message::{Content, Payload, Refusal, Transfer, Verdict};
use super::mixer::Mixer;
use super::public::{counted, make_up};
use super::{Config, Member, Phase, State};
use crate::kernel::Scalar;

/// The two payloads of an exchange: this node's and the peer's.
#[derive(Clone, Copy)]
pub(super) struct Ends<'a, T> {
    pub(super) mine: &'a [T],
    pub(super) theirs: &'a [T],
}

/// Sends this round's offers.
pub(super) fn offer<T: Scalar>(state: &mut State<T>, config: &Config, column: Vec<(Member, f64)>, now: u64) {
    let by_link = config.method.by_link();
    let model = (!by_link).then(|| Payload::from(state.x.clone()));
    state.base = model.clone().filter(|_| config.in_step());
    let (round, epoch) = state.moment();
    let me = state.me;
    for (peer, weight) in column.into_iter().filter(|(peer, _)| peer.id > me.id) {
        let Some(link) = state.links.get_mut(&peer.id).filter(|link| link.free()) else { continue };
        if let Some(payload) = model.clone().or_else(|| link.owed.take()) {
            link.begin(round, epoch, Content::Offer { weight }, payload).retry_at = now;
        }
    }
}

/// The parts of a node's round state that determine how it handles exchanges.
pub(super) struct Exchange<'a, T> {
    pub(super) graph: &'a Graph,
    pub(super) round: u64,
    pub(super) phase: Phase,
    /// The model after training, while a synchronous round is open.
    pub(super) base: Option<&'a Payload<T>>,
}

impl<T: Scalar> Exchange<'_, T> {
    /// Answers an offer with the current model, or in synchronous mode with the model as it was after this
    /// round's training. Returns `None` if the offer must wait.
    pub(super) fn answer(
        &self,
        mixer: &mut Mixer<'_, T>,
        link: &mut Link<T>,
        offer: &Transfer<T>,
        weight: f64,
    ) -> Option<Verdict<T>> {
        let peer = link.peer.id;
        let method = mixer.config.method;
        let late = Some(Verdict::Refused(Refusal::Late));
        if mixer.config.in_step() {
            let waiting = matches!(self.phase, Phase::Waiting { .. });
            match offer.round.cmp(&self.round) {
                std::cmp::Ordering::Less => return late,
                std::cmp::Ordering::Equal if waiting => {}
                _ if self.phase == Phase::Leaving => return late,
                _ => return None,
            }
        }
        if !self.graph.agrees(peer, offer.round, weight) {
            return Some(Verdict::Refused(Refusal::Disagreement));
        }
        if method.by_link() {
            // Just after a membership change there may be no payload to send, so reject the offer.
            let Some(mine) = link.owed.take() else { return late };
            link.exchanged(method, &mine, &offer.payload);
            return Some(Verdict::Answered(mine));
        }
        let mine = self.base.cloned().unwrap_or_else(|| Payload::from(mixer.x.clone()));
        mixer.move_towards(peer, offer, weight, Ends { mine: &mine, theirs: &offer.payload });
        Some(Verdict::Answered(mine))
    }

    /// Completes an exchange on the offering side once the peer has answered. An error explains why the
    /// answer was ignored.
    pub(super) fn answered(
        &self,
        mixer: &mut Mixer<'_, T>,
        link: &mut Link<T>,
        offer: &Transfer<T>,
        theirs: &Payload<T>,
    ) -> Result<(), String> {
        let peer = link.peer.id;
        let method = mixer.config.method;
        let sound = theirs.len() == offer.payload.len() && T::all_finite(theirs) && counted(method, theirs);
        let ends = Ends { mine: &offer.payload, theirs };
        match offer.content {
            Content::Offer { weight } if sound && method.by_link() => {
                link.exchanged(method, &offer.payload, theirs);
                make_up(mixer.x, mixer.config, self.round.saturating_sub(offer.round), weight, ends);
            }
            Content::Offer { weight } if sound => mixer.move_towards(peer, offer, weight, ends),
            _ => {
                return Err(format!(
                    "peer {peer} answered with a payload that is not finite or has the wrong length"
                ));
            }
        }
        Ok(())
    }
}
