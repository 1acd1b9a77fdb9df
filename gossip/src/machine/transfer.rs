//! Receives, completes and retransmits transfers, in both modes.

use super::events::Outbox;
use super::exchange::Exchange;
use super::link::{Arrival, Link, Links};
use super::message::{Body, Content, Refusal, Transfer, Verdict};
use super::mixer::{Held, Mixer};
use super::{Action, Member, Mode, Phase, State, public::counted};
use crate::{Mass, kernel::Scalar};
use std::{cmp::Ordering, collections::BTreeSet};

/// Settles each transfer exactly once in the link ledgers, and passes its content to `mixer` or `exchange`.
pub(super) struct Transfers<'a, T> {
    pub(super) links: &'a mut Links<T>,
    /// The `(round, peer id)` pairs for which a transfer is still expected.
    pub(super) expected: &'a mut BTreeSet<(u64, u64)>,
    pub(super) mixer: Mixer<'a, T>,
    pub(super) exchange: Exchange<'a, T>,
    pub(super) outbox: &'a mut Outbox<T>,
}

impl<T: Scalar> Transfers<'_, T> {
    /// Settles an incoming transfer and sends its verdict, unless the transfer is void or must wait.
    pub(super) fn receive(&mut self, from: Member, transfer: Transfer<T>) {
        let Some(link) = self.links.get_mut(&from.id) else { return };
        let seq = transfer.seq;
        let verdict = match link.arrival(seq) {
            Arrival::Void => return,
            Arrival::Repeated(verdict) => verdict,
            Arrival::Next => {
                let Some(verdict) = judge(&mut self.mixer, &self.exchange, link, &transfer) else {
                    link.waiting = Some(transfer);
                    return;
                };
                let round = transfer.round;
                link.settle(&transfer, verdict.clone());
                self.expected.retain(|(r, id)| *id != from.id || *r > round);
                verdict
            }
        };
        self.outbox.send(from, Body::Verdict { seq, verdict });
    }

    /// Retries the incoming transfers that had to wait.
    pub(super) fn hear_waiting(&mut self) {
        let links = self.links.values_mut();
        let waiting: Vec<_> = links.filter_map(|link| Some((link.peer, link.waiting.take()?))).collect();
        for (peer, transfer) in waiting {
            self.receive(peer, transfer);
        }
    }

    /// Completes the in-flight transfer according to its verdict. Duplicate verdicts are ignored.
    pub(super) fn conclude(&mut self, from: Member, seq: u64, verdict: Verdict<T>) {
        let Some(link) = self.links.get_mut(&from.id) else { return };
        if let Some(transfer) = link.conclude(seq) {
            let content = transfer.content;
            let round = transfer.round;
            match verdict {
                Verdict::Applied => self.mixer.pool.recycle(transfer.payload.values),
                Verdict::Refused(_) => self.mixer.take_back(link, &transfer),
                Verdict::Answered(theirs) => {
                    if let Err(what) = self.exchange.answered(&mut self.mixer, link, &transfer, &theirs) {
                        self.outbox.push(Action::Ignored(what));
                    }
                }
            }
            if let Content::Offer { .. } = content {
                link.note(round);
                self.expected.retain(|(r, id)| *id != from.id || *r > round);
            }
        }
    }
}

/// Accepts or rejects the next transfer on a link. Returns `None` if it must wait.
fn judge<T: Scalar>(
    mixer: &mut Mixer<'_, T>,
    exchange: &Exchange<'_, T>,
    link: &mut Link<T>,
    transfer: &Transfer<T>,
) -> Option<Verdict<T>> {
    let refused = |refusal| Some(Verdict::Refused(refusal));
    if transfer.payload.len() != mixer.layout.scalars() {
        return refused(Refusal::Shape);
    }
    if !T::all_finite(&transfer.payload) || !counted(mixer.config.method, &transfer.payload) {
        return refused(Refusal::NotFinite);
    }
    if mixer.layout.begins_anew() {
        match transfer.epoch.cmp(&mixer.membership.epoch()) {
            Ordering::Less => return refused(Refusal::Disagreement),
            // Wait until this node learns of the newer membership.
            Ordering::Greater => return None,
            Ordering::Equal => {}
        }
    }
    match (transfer.content, mixer.config.mode) {
        (Content::Share { mass }, Mode::Push) if mass > Mass::ZERO => {
            mixer.take(transfer.round, link.peer.id, Held { mass, payload: transfer.payload.values.clone() });
            Some(Verdict::Applied)
        }
        (Content::Share { .. }, Mode::Push) => refused(Refusal::NotFinite),
        (Content::Offer { weight }, Mode::Symmetric) => exchange.answer(mixer, link, transfer, weight),
        (_, _) => refused(Refusal::Disagreement),
    }
}

/// Resends transfers whose verdict is overdue, and polls the peers that this node is waiting for.
pub(super) fn repeat<T: Scalar>(state: &mut State<T>, retry_ms: u64, now: u64, outbox: &mut Outbox<T>) {
    let retry = retry_ms.max(1);
    let mut due = Vec::new();
    for link in state.links.values_mut() {
        let Some(under_way) = link.under_way.as_mut().filter(|under_way| under_way.retry_at <= now) else {
            continue;
        };
        under_way.retry_at = now + (retry << under_way.attempts.min(3));
        under_way.attempts += 1;
        due.push((link.peer, under_way.transfer.clone()));
    }
    for (peer, transfer) in due {
        outbox.send(peer, Body::Transfer(transfer));
    }
    if state.poll_at > now {
        return;
    }
    let ask: Vec<Member> = state.asked().collect();
    let body = if state.phase == Phase::Leaving { Body::Leave } else { Body::Poll };
    state.poll_at = now + retry;
    for peer in ask {
        outbox.send(peer, body.clone());
    }
}
