//! Sends check requests to workers, and passes each reply to the call that waits for it.

use crate::fleet::Fleet;
use platform::sync::lock;
use proto::{
    site_check::MAX_FINDINGS,
    v1::{
        CheckFinding, CheckSeverity, CoordinatorMessage, SiteCheckReply, SiteCheckRequest,
        coordinator_message::Body,
    },
};
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};
use tokio::sync::oneshot;

type ReplySenders = BTreeMap<(String, u64), oneshot::Sender<SiteCheckReply>>;

/// The requests that have no reply yet, by worker and request number.
#[derive(Debug, Default)]
pub(crate) struct PendingChecks(Mutex<ReplySenders>);

impl PendingChecks {
    fn lock(&self) -> MutexGuard<'_, ReplySenders> {
        lock(&self.0)
    }

    /// Delivers a reply. One that is late or was never requested is dropped.
    pub(crate) fn receive(&self, worker: String, mut reply: SiteCheckReply) {
        let Some(waiting) = self.lock().remove(&(worker, reply.number)) else { return };
        reply.findings.truncate(MAX_FINDINGS + 1);
        for finding in &mut reply.findings {
            *finding = CheckFinding::new(finding.severity(), &finding.topic, &finding.message);
        }
        let _ = waiting.send(reply);
    }

    /// Forgets the requests that have timed out or whose caller has left.
    pub(super) fn prune(&self) {
        self.lock().retain(|_, waiting| !waiting.is_closed());
    }

    /// Returns a worker's reply, or one that explains why there is none.
    pub(super) async fn ask(
        &self,
        fleet: &Fleet,
        worker: &str,
        request: &SiteCheckRequest,
    ) -> SiteCheckReply {
        let number = fleet.next_session();
        let (sender, reply) = oneshot::channel();
        self.lock().insert((worker.to_owned(), number), sender);
        let body = Body::Check(SiteCheckRequest { number, ..request.clone() });
        fleet.send(worker, CoordinatorMessage { body: Some(body) });
        let why = tokio::select! {
            biased;
            Ok(reply) = reply => return reply,
            () = session_end(fleet, worker) => "the worker disconnected during the check; repeat it".to_owned(),
            () = tokio::time::sleep(Duration::from_secs(request.timeout_s.into())) => format!(
                "no reply within {} s; the worker may be busy with a job, so repeat the check or raise --timeout",
                request.timeout_s
            ),
        };
        let findings = vec![CheckFinding::new(CheckSeverity::Unanswered, "connection", &why)];
        SiteCheckReply { findings, ..SiteCheckReply::default() }
    }
}

/// Completes when the worker's current session has ended.
async fn session_end(fleet: &Fleet, worker: &str) {
    let first = fleet.session_number(worker);
    while first.is_some() && fleet.session_number(worker) == first {
        tokio::time::sleep(proto::limits::HEARTBEAT).await;
    }
}
