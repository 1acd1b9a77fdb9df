//! Bounds the connections that are not being answered yet. The oldest one makes room for a new one, so that idle
//! clients cannot delay a health check.

use platform::sync::lock;
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, Weak},
};
use tokio_util::sync::CancellationToken;

/// Maximum number of waiting connections.
pub(super) const WAITING_MAX: usize = 256;

/// A connection waits as long as it holds this token, and must close when the token is cancelled.
pub(super) type WaitingTicket = Arc<CancellationToken>;

/// The waiting connections, oldest first.
#[derive(Default)]
pub(super) struct WaitingConnections(Mutex<VecDeque<Weak<CancellationToken>>>);

impl WaitingConnections {
    pub(super) fn add(&self) -> WaitingTicket {
        let mut waiting = lock(&self.0);
        waiting.retain(|ticket| ticket.strong_count() > 0);
        if waiting.len() >= WAITING_MAX
            && let Some(oldest) = waiting.pop_front().and_then(|ticket| ticket.upgrade())
        {
            oldest.cancel();
        }
        let ticket = WaitingTicket::default();
        waiting.push_back(Arc::downgrade(&ticket));
        ticket
    }
}
