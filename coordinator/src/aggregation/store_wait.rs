//! Tracks whether a run waits for the store. The actor may be blocked meanwhile, so services read this state directly.

use crate::system::{
    disk,
    health::{Health, HealthComponent},
};
use causes::{Code, Message, PublicMessage};
use proto::v1::{RunState, RunSummary};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The failed write that a run retries, if any.
#[derive(Debug, Default)]
pub(crate) struct StoreWait {
    reason: watch::Sender<Option<PublicMessage>>,
    /// Set once a cancellation is certain to reach the actor. Failed writes of the open round are then given up, so that
    /// the run that fills a disk can be cancelled and deleted.
    pub(crate) cancellation: CancellationToken,
}

impl StoreWait {
    /// Records a failed attempt.
    pub(crate) fn begin(&self, error: &str) {
        let reason = failure_message(disk::is_full(error)).public("error", error).into_public();
        self.reason.send_replace(Some(reason));
    }

    pub(crate) fn end(&self) {
        self.reason.send_replace(None);
    }

    pub(crate) fn reason(&self) -> Option<String> {
        self.reason.borrow().as_ref().map(|reason| reason.text.clone())
    }

    /// Returns the reason once the run has waited for another `duration`.
    pub(crate) async fn lasts(&self, duration: Duration) -> String {
        let mut changes = self.reason.subscribe();
        loop {
            let _ = changes.wait_for(Option::is_some).await;
            tokio::time::sleep(duration).await;
            if let Some(reason) = self.reason() {
                return reason;
            }
        }
    }

    /// Returns why a run in this state waits for the store, or may have to.
    pub(crate) fn message(&self, state: RunState, health: &Health) -> Option<PublicMessage> {
        let own =
            self.reason.borrow().clone().filter(|_| matches!(state, RunState::Running | RunState::Waiting));
        // Its workers may be held up by an upload to another run.
        let is_exposed = state == RunState::Running && !health.is_working(HealthComponent::Store);
        let is_full = || health.status().1.iter().any(|failure| disk::is_full(failure));
        own.or_else(|| is_exposed.then(|| failure_message(is_full()).into_public()))
    }

    /// Shows an active run as waiting, with the reason, if it waits for the store.
    pub(crate) fn explain(&self, summary: RunSummary, health: &Health) -> RunSummary {
        let Some(message) = self.message(summary.state(), health) else { return summary };
        if message.cause.argument("error").is_some() {
            return RunSummary { state: RunState::Waiting.into(), reason: message.text, ..summary };
        }
        let mut reasons = vec![message.text];
        reasons.extend(Some(summary.reason).filter(|reason| !reason.is_empty()));
        RunSummary { reason: reasons.join("; "), ..summary }
    }
}

fn failure_message(is_disk_full: bool) -> Message {
    Message::new(if is_disk_full { Code::CoordinatorDiskFull } else { Code::StoreFailed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_does_not_show_the_failed_write_of_another() {
        let health = Health::new();
        health.report_failure(HealthComponent::Store, "vector 0077: (os error 28)");
        let running = RunSummary { state: RunState::Running.into(), ..RunSummary::default() };
        let reason = StoreWait::default().explain(running, &health).reason;
        assert_eq!(reason, "the coordinator's disk is full, so this run may have to wait");
    }
}
