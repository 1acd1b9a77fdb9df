//! Kills delivered code whose job was cancelled, because that code may never reach its next step.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Time in which the code can end its step, and so keep its process and its loaded data.
const GRACE: Duration = Duration::from_secs(3);

/// Clears `flag`, and sets it soon after `cancel`, unless the returned guard is dropped first.
pub(super) fn on_cancel(flag: &Arc<AtomicBool>, cancel: &CancellationToken) -> AbortOnDropHandle<()> {
    flag.store(false, Ordering::Relaxed);
    let (flag, cancel) = (Arc::clone(flag), cancel.clone());
    AbortOnDropHandle::new(tokio::spawn(async move {
        cancel.cancelled().await;
        tokio::time::sleep(GRACE).await;
        flag.store(true, Ordering::Relaxed);
    }))
}
