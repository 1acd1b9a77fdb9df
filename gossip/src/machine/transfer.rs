//! Receives, completes and retransmits transfers, in both modes.

use super::events::Outbox;
use super::exchange::ExchangeContext;
use super::link::{ArrivalStatus, LinkLedger, LinkLedgers};
use super::message::{MessageBody, RefusalReason, Transfer, TransferKind, TransferVerdict};
use super::mixer::{HeldTransfer, Mixer};
use super::{Member, MixingMode, PeerAction, PeerState, RoundPhase, link_payloads::has_valid_count};
use crate::{Mass, kernel::Scalar};
use std::{cmp::Ordering, collections::BTreeSet};

/// Settles each transfer exactly once in the link ledgers, and passes its content to `mixer` or `exchange`.
pub(super) struct TransferHandler<'a, T> {
    pub(super) links: &'a mut LinkLedgers<T>,
    /// The `(round, peer id)` pairs for which a transfer is still expected.
    pub(super) expected: &'a mut BTreeSet<(u64, u64)>,
    pub(super) mixer: Mixer<'a, T>,
    pub(super) exchange: ExchangeContext<'a, T>,
    pub(super) outbox: &'a mut Outbox<T>,
}

impl<T: Scalar> TransferHandler<'_, T> {
    /// Settles an incoming transfer and sends its verdict, unless the transfer is void or must wait.
    pub(super) fn receive(&mut self, from: Member, transfer: Transfer<T>) {
        let Some(link) = self.links.get_mut(&from.id) else { return };
        let seq = transfer.seq;
        let verdict = match link.arrival(seq) {
            ArrivalStatus::Void => return,
            ArrivalStatus::Repeated(verdict) => verdict,
            ArrivalStatus::Next => {
                let Some(verdict) = decide_verdict(&mut self.mixer, &self.exchange, link, &transfer) else {
                    link.waiting = Some(transfer);
                    return;
                };
                let round = transfer.round;
                link.settle(&transfer, verdict.clone());
                self.expected.retain(|(r, id)| *id != from.id || *r > round);
                verdict
            }
        };
        self.outbox.send(from, MessageBody::Verdict { seq, verdict });
    }

    /// Retries the incoming transfers that had to wait.
    pub(super) fn retry_waiting(&mut self) {
        let links = self.links.values_mut();
        let waiting: Vec<_> = links.filter_map(|link| Some((link.peer, link.waiting.take()?))).collect();
        for (peer, transfer) in waiting {
            self.receive(peer, transfer);
        }
    }

    /// Completes the in-flight transfer according to its verdict. Duplicate verdicts are ignored.
    pub(super) fn conclude(&mut self, from: Member, seq: u64, verdict: TransferVerdict<T>) {
        let Some(link) = self.links.get_mut(&from.id) else { return };
        if let Some(transfer) = link.conclude(seq) {
            let content = transfer.content;
            let round = transfer.round;
            match verdict {
                TransferVerdict::Applied => self.mixer.pool.recycle(transfer.payload.values),
                TransferVerdict::Refused(_) => self.mixer.refund(link, &transfer),
                TransferVerdict::Answered(theirs) => {
                    if let Err(what) = self.exchange.apply_answer(&mut self.mixer, link, &transfer, &theirs) {
                        self.outbox.push(PeerAction::Ignored(what));
                    }
                }
            }
            if let TransferKind::Offer { .. } = content {
                link.record_progress(round);
                self.expected.retain(|(r, id)| *id != from.id || *r > round);
            }
        }
    }
}

/// Accepts or rejects the next transfer on a link. Returns `None` if it must wait.
fn decide_verdict<T: Scalar>(
    mixer: &mut Mixer<'_, T>,
    exchange: &ExchangeContext<'_, T>,
    link: &mut LinkLedger<T>,
    transfer: &Transfer<T>,
) -> Option<TransferVerdict<T>> {
    let refused = |refusal| Some(TransferVerdict::Refused(refusal));
    if transfer.payload.len() != mixer.layout.scalars() {
        return refused(RefusalReason::Shape);
    }
    if !T::all_finite(&transfer.payload)
        || !has_valid_count(mixer.config.method, mixer.graph, &transfer.payload)
    {
        return refused(RefusalReason::NotFinite);
    }
    if mixer.layout.resets_each_epoch() {
        match transfer.epoch.cmp(&mixer.membership.epoch()) {
            Ordering::Less => return refused(RefusalReason::Disagreement),
            // Wait until this node learns of the newer membership.
            Ordering::Greater => return None,
            Ordering::Equal => {}
        }
    }
    match (transfer.content, mixer.config.mode) {
        (TransferKind::Share { mass }, MixingMode::Push) if mass > Mass::ZERO => {
            let mut payload = transfer.payload.values.clone();
            if transfer.round < exchange.outdated_before {
                payload = mixer.at_current_model(mass, payload);
            }
            mixer.take(transfer.round, link.peer.id, HeldTransfer { mass, payload });
            Some(TransferVerdict::Applied)
        }
        (TransferKind::Share { .. }, MixingMode::Push) => refused(RefusalReason::NotFinite),
        (TransferKind::Offer { weight }, MixingMode::Symmetric) => {
            exchange.answer(mixer, link, transfer, weight)
        }
        (_, _) => refused(RefusalReason::Disagreement),
    }
}

/// Resends transfers whose verdict is overdue, and polls the peers that this node is waiting for.
pub(super) fn retransmit<T: Scalar>(
    state: &mut PeerState<T>,
    retry_ms: u64,
    now: u64,
    outbox: &mut Outbox<T>,
) {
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
        outbox.send(peer, MessageBody::Transfer(transfer));
    }
    if state.poll_at > now {
        return;
    }
    let ask: Vec<Member> = state.awaited_peers().collect();
    let body = if state.phase == RoundPhase::Leaving { MessageBody::Leave } else { MessageBody::Poll };
    state.poll_at = now + retry;
    for peer in ask {
        outbox.send(peer, body.clone());
    }
}
