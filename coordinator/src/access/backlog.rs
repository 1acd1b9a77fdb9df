//! Stops reading a connection while its upload is received faster than it can be stored.
//!
//! HTTP/2 buffers up to a whole window, which must be large for distant sites. With many sites on a fast network, those
//! buffers would hold what the files are meant to keep out of memory. Unread data is left to TCP's flow control instead.

use platform::sync::lock;
use proto::limits::CHUNK_BYTES;
use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

/// The bytes that a connection has read since an upload on it last ran out of data. Clones share the count.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadBacklog(Arc<Mutex<BacklogState>>);

#[derive(Debug, Default)]
struct BacklogState {
    bytes: usize,
    uploads: usize,
    connection: Option<Waker>,
    /// The uploads that wait for data. They are woken at the limit, because the bytes may belong to other streams.
    idle: Vec<Waker>,
}

impl BacklogState {
    fn reset(&mut self) {
        self.bytes = 0;
        if let Some(connection) = self.connection.take() {
            connection.wake();
        }
    }
}

impl ReadBacklog {
    /// Is ready while the connection may read.
    pub(super) fn poll_room(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = lock(&self.0);
        if state.bytes < CHUNK_BYTES {
            return Poll::Ready(());
        }
        state.connection = Some(cx.waker().clone());
        state.idle.drain(..).for_each(Waker::wake);
        Poll::Pending
    }

    pub(super) fn add(&self, bytes: usize) {
        let mut state = lock(&self.0);
        if state.uploads > 0 {
            state.bytes += bytes;
        }
    }

    /// Limits the backlog until the guard is dropped.
    pub(crate) fn limit(&self) -> BacklogLimit<'_> {
        lock(&self.0).uploads += 1;
        BacklogLimit(self)
    }
}

/// An upload that is being received.
pub(crate) struct BacklogLimit<'a>(&'a ReadBacklog);

impl BacklogLimit<'_> {
    /// Awaits the upload's next message, and lets the connection read whenever that lacks data.
    pub(crate) async fn receive<T>(&self, message: impl Future<Output = T>) -> T {
        let mut message = pin!(message);
        poll_fn(|cx| {
            let polled = message.as_mut().poll(cx);
            if polled.is_pending() {
                let mut state = lock(&self.0.0);
                state.reset();
                if !state.idle.iter().any(|known| known.will_wake(cx.waker())) {
                    state.idle.push(cx.waker().clone());
                }
            }
            polled
        })
        .await
    }
}

impl Drop for BacklogLimit<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.0);
        state.uploads -= 1;
        state.reset();
        if state.uploads == 0 {
            state.idle.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::{pending, ready};

    #[test]
    fn a_connection_pauses_only_while_its_upload_lags() {
        let backlog = ReadBacklog::default();
        let reads_after_a_chunk = || {
            backlog.add(CHUNK_BYTES);
            backlog.poll_room(&mut Context::from_waker(Waker::noop())).is_ready()
        };
        let may_read = || backlog.poll_room(&mut Context::from_waker(Waker::noop())).is_ready();
        assert!(reads_after_a_chunk());
        let limit = backlog.limit();
        assert!(!reads_after_a_chunk());
        assert!(limit.receive(ready(())).now_or_never().is_some() && !may_read());
        assert!(limit.receive(pending::<()>()).now_or_never().is_none() && may_read());
        assert!(!reads_after_a_chunk());
        drop(limit);
        assert!(reads_after_a_chunk());
    }
}
