//! The handle through which services reach a run's actor.

use super::command::ActorCommand;
use crate::{
    Config,
    aggregation::{privacy_policy::PrivacyPolicy, shared_run::SharedRun},
    machine,
    store::RunRecord,
};
use algorithms::MODEL;
use proto::v1::{Assignment, RunAlert, RunCauses, RunState, RunSummary};
use spec::{
    RunSpec, SpecError,
    plan::{RunPlan, Target},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::{mpsc, oneshot, watch};

/// A run's command queue and its published status.
#[derive(Debug, Clone)]
pub(crate) struct RunHandle {
    pub(crate) shared: Arc<SharedRun>,
    pub(crate) commands: mpsc::Sender<ActorCommand>,
    pub(crate) summary: watch::Receiver<RunSummary>,
    pub(crate) alerts: watch::Receiver<Vec<RunAlert>>,
    pub(crate) causes: watch::Receiver<RunCauses>,
    /// The sequence number after the newest event, and whether the run has ended.
    pub(crate) log: watch::Receiver<(u64, bool)>,
    pub(crate) health: crate::system::health::Health,
    pub(crate) has_panicked: Arc<AtomicBool>,
}

impl RunHandle {
    /// Returns whether the run has failed with this code.
    pub(crate) fn has_failed_with(&self, code: causes::Code) -> bool {
        let is_failed = self.summary.borrow().state() == RunState::Failed;
        is_failed && self.causes.borrow().reason.as_ref().is_some_and(|cause| cause.code == code.name())
    }

    /// Returns the summary for operators, which includes a wait for the store.
    pub(crate) fn status(&self) -> RunSummary {
        self.explain(self.summary.borrow().clone())
    }

    /// Adds a wait for the store, or for a restart after a panic, to a summary of this run.
    pub(crate) fn explain(&self, summary: RunSummary) -> RunSummary {
        match self.crash_reason().filter(|_| !self.has_ended()) {
            Some(reason) => RunSummary { state: RunState::Waiting.into(), reason, ..summary },
            None => self.shared.store_wait.explain(summary, &self.health),
        }
    }

    /// Returns the causes that belong to a summary from [`Self::explain`].
    pub(crate) fn causes(&self, summary: &RunSummary) -> RunCauses {
        let mut causes = self.causes.borrow().clone();
        if summary.state() != RunState::Failed {
            let wait = self.shared.store_wait.message(summary.state(), &self.health);
            let own = causes.reason.filter(|_| summary.state() == RunState::Waiting);
            causes.reason = wait.map(|message| (&message.cause).into()).or(own);
        }
        causes
    }

    /// Returns the explanation for operators if the run's task has panicked.
    pub(crate) fn crash_reason(&self) -> Option<String> {
        self.has_panicked.load(Ordering::Acquire).then(|| {
            format!(
                "an internal error stopped run `{}`; restart the coordinator to continue from the last committed round, \
                 and report the panic in its log as a bug",
                self.shared.id
            )
        })
    }

    /// Returns whether the run has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.log.borrow().1
    }

    /// Sends a command. Returns false if the run's task has exited, for example because the coordinator is stopping.
    pub(crate) async fn send(&self, command: ActorCommand) -> bool {
        self.commands.send(command).await.is_ok()
    }

    /// Sends a command from a blocking thread, waiting for room so that it is not dropped under load.
    pub(crate) fn send_blocking(&self, command: ActorCommand) {
        if self.commands.blocking_send(command).is_err() {
            tracing::warn!(run = self.shared.id, "dropped a command because the coordinator is stopping");
        }
    }

    /// Sends a command without waiting, and drops it if the queue is full.
    pub(crate) fn try_send(&self, command: ActorCommand) {
        if let Err(error) = self.commands.try_send(command) {
            tracing::warn!(run = self.shared.id, %error, "a command was dropped");
        }
    }

    /// Sends a request on a best-effort basis. Returns `None` if the queue is full or the reply times out.
    pub(crate) async fn ask_if_idle<T>(
        &self,
        timeout: Duration,
        command: impl FnOnce(oneshot::Sender<T>) -> ActorCommand,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.commands.try_send(command(reply)).ok()?;
        tokio::time::timeout(timeout, answer).await.ok()?.ok()
    }

    /// Sends a request and waits for the reply.
    pub(crate) async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> ActorCommand) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        let command = command(reply);
        if matches!(command, ActorCommand::Control { command: machine::OperatorCommand::Cancel, .. }) {
            // The queue of a blocked actor may be full. A task delivers the command even if the caller disconnects.
            let commands = self.commands.clone();
            self.shared.store_wait.cancellation.cancel();
            tokio::spawn(async move { commands.send(command).await.is_ok() });
        } else {
            self.commands.send(command).await.ok()?;
        }
        answer.await.ok()
    }
}

impl RunHandle {
    /// Creates a relay's handle for the upstream run in an assignment. Also returns the receiver for the
    /// services' commands.
    pub(crate) fn for_relay(
        assignment: &Assignment,
        spec: RunSpec,
        config: &Config,
    ) -> Result<(Self, mpsc::Receiver<ActorCommand>), SpecError> {
        let model = assignment.vectors.iter().find(|vector| vector.name == MODEL);
        let plan = RunPlan::from_validated(spec.clone(), Target::Relay)?;
        let record = RunRecord {
            id: assignment.run.clone(),
            length: model.map_or(0, |model| model.length),
            spec: spec.clone(),
            ..RunRecord::accepted(0, spec)
        };
        let shared = Arc::new(SharedRun::from_plan(plan, &record, PrivacyPolicy::new(None), config)?);
        let (commands, received) = mpsc::channel(crate::fleet::command::QUEUE);
        let summary = watch::channel(RunSummary::default()).1;
        let alerts = watch::channel(Vec::new()).1;
        let causes = watch::channel(RunCauses::default()).1;
        let log = watch::channel((0, false)).1;
        let health = crate::system::health::Health::new();
        Ok((
            Self { shared, commands, summary, alerts, causes, log, health, has_panicked: Arc::default() },
            received,
        ))
    }
}

impl RunHandle {
    /// Returns the summary of a run that has ended.
    pub(crate) fn result_summary(&self) -> Option<summary::ResultSummary> {
        summary::ResultSummary::from_json(&self.causes.borrow().summary)
    }
}
