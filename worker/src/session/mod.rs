//! The session state machine, which decides when to connect, when the coordinator counts as dead, and which
//! job to run.
//!
//! It is pure: it takes events and the time and returns actions, without sockets, clocks or threads. [`CoordinatorLink`]
//! manages the connection and [`JobScheduler`] manages the jobs. They share no state, so a lost connection never
//! affects a running job. Training continues and the upload waits.

pub mod backoff;
mod link;
mod scheduler;
#[cfg(test)]
mod tests;

use link::CoordinatorLink;
pub use link::{TimerKind, TimerToken};
use planned_jobs::unplanned_job;
use proto::v1::{AbandonReason, DeclineReason, OfferAnswer};
use scheduler::JobScheduler;
pub use scheduler::{JobId, JobSpec};
use site::{
    config::secure::NO_SECRET,
    consent::ConsentWork,
    message::{CoordinatorCommand, OutgoingMessage, SecureRequest},
    planned_jobs,
};
use spec::{
    RunSpec,
    names::{RunId, WorkerName},
};
use std::time::Duration;

/// Monotonic time since the process started.
pub type Time = Duration;

/// An input from the driver to the state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum SessionEvent {
    /// The worker starts.
    Start,
    /// The connection is open and the handshake has not started.
    Opened,
    /// A message arrived from the coordinator.
    Received(CoordinatorCommand),
    /// The connection failed or ended.
    Lost(String),
    /// A timer fired. Stale tokens are ignored.
    Fired(TimerToken),
    /// A job ended, whether or not it succeeded.
    Ended(JobId),
    /// The answer to an offer is ready, or the owner's decision has changed it.
    Answered(OfferAnswer),
    /// The owner has refused a run, so its training must stop.
    Withdrawn(RunId),
    /// The worker was asked to stop.
    Stop,
}

/// An instruction from the state machine to the driver.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "an action is performed at once, never stored")]
pub enum SessionAction {
    /// Open a connection, then report `Opened` or `Lost`.
    Connect,
    /// Send this message on the connection.
    Send(OutgoingMessage),
    /// Set a timer.
    Arm {
        /// Token to report when the timer fires.
        token: TimerToken,
        /// Time at which it fires.
        at: Time,
    },
    /// The session is up: transfers may start.
    Up,
    /// Drop the connection, if there is one. No further events from it may be delivered.
    Disconnect,
    /// Start a job and report `Ended` afterwards. Only one job runs at a time.
    Begin(JobId, JobSpec),
    /// Cancel the running job. `Ended` must still be reported.
    Cancel(JobId),
    /// Perform secure aggregation work, concurrently with the running job.
    Secure(SecureWork),
    /// Perform consent work, concurrently with the running job.
    Consent(ConsentWork),
    /// Write a message to the worker's log.
    Log(LogLevel, String),
    /// Stop the worker. An error explains why reconnecting would not help.
    Exit(Result<(), Incompatible>),
}

/// Work for secure aggregation, in order of arrival.
#[derive(Debug, Clone, PartialEq)]
pub enum SecureWork {
    /// A round was assigned and its masking group will follow, so clear any earlier rejection.
    Assigned {
        /// Run id.
        run: RunId,
    },
    /// Perform a step that the coordinator requested.
    Step(SecureRequest),
    /// A round was committed.
    Closed {
        /// Run id.
        run: RunId,
        /// Round number.
        round: u64,
    },
    /// The run has ended for any reason, so erase its keys.
    Over {
        /// Run id.
        run: RunId,
    },
}

/// Reason why this worker and its coordinator cannot work together.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Incompatible(pub String);

/// Severity of a log message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    /// Normal operation.
    Info,
    /// A problem that the worker can recover from.
    Warn,
}

/// The worker's session state machine.
#[derive(Debug)]
pub struct Session {
    link: CoordinatorLink,
    scheduler: JobScheduler,
    /// Schedules the jobs of analyses, if they need not wait for other jobs.
    analyses: Option<JobScheduler>,
    until_done: bool,
    masks: bool,
    needs_consent: bool,
}

impl Session {
    /// Creates a worker's session. The name seeds the backoff jitter.
    pub fn new(name: &WorkerName) -> Self {
        Self {
            link: CoordinatorLink::new(name),
            scheduler: JobScheduler::default(),
            analyses: None,
            until_done: false,
            masks: false,
            needs_consent: false,
        }
    }

    /// Sets whether the session stops once every run that assigned it work has ended.
    #[must_use]
    pub fn until_done(self, until_done: bool) -> Self {
        Self { until_done, ..self }
    }

    /// Sets whether the worker supports secure aggregation, which requires the federation secret.
    #[must_use]
    pub fn masking(self, masks: bool) -> Self {
        Self { masks, ..self }
    }

    /// Sets whether the worker answers run offers, because its owner requires approval or a signature.
    #[must_use]
    pub fn requiring_consent(self, needs_consent: bool) -> Self {
        Self { needs_consent, ..self }
    }

    /// Lets one job of an analysis run concurrently with one other job.
    pub(crate) fn with_analysis_lane(self) -> Self {
        Self { analyses: Some(JobScheduler::for_analyses()), ..self }
    }

    /// Returns the scheduler of a run. A command without a run file follows the run's earlier jobs.
    fn scheduler_for(&mut self, run: &RunId, spec: Option<&RunSpec>) -> &mut JobScheduler {
        let is_analysis =
            |lane: &&mut JobScheduler| spec.map_or(lane.has_run(run), |spec| spec.pipeline().is_analysis());
        self.analyses.as_mut().filter(is_analysis).unwrap_or(&mut self.scheduler)
    }

    /// Returns whether the handshake has completed and the connection is still up.
    pub fn is_connected(&self) -> bool {
        self.link.is_connected()
    }

    /// Keeps the backoff short after this session ends, because a standby can take over within seconds.
    pub(crate) fn expect_standby(&mut self) {
        self.link.expect_standby();
    }

    /// Handles an event and returns the resulting actions. `now` must never decrease.
    pub fn handle(&mut self, event: SessionEvent, now: Time) -> Vec<SessionAction> {
        let mut out = Vec::new();
        match event {
            SessionEvent::Start => self.link.start(now, &mut out),
            SessionEvent::Opened => self.link.opened(now, &mut out),
            SessionEvent::Lost(why) => self.link.lost(&why, now, &mut out),
            SessionEvent::Fired(token) => self.link.fired(token, now, &mut out),
            SessionEvent::Ended(id) => {
                self.analyses
                    .as_mut()
                    .filter(|_| id.is_in_analysis_lane())
                    .unwrap_or(&mut self.scheduler)
                    .ended(id, &mut out);
                if self.until_done && JobScheduler::are_done(self.analyses.iter().chain([&self.scheduler])) {
                    out.push(SessionAction::Log(
                        LogLevel::Info,
                        "all of this worker's runs have ended; exiting".into(),
                    ));
                    self.link.stop(&mut out);
                }
            }
            SessionEvent::Received(command) => {
                if let Some(order) = self.link.received(command, now, &mut out) {
                    self.handle_command(order, &mut out);
                }
                if self.needs_consent && out.contains(&SessionAction::Up) {
                    out.push(SessionAction::Consent(ConsentWork::Connected));
                }
            }
            // Drop the answer if there is no session, because the next session repeats the offer.
            SessionEvent::Answered(answer) => {
                out.extend(
                    self.is_connected().then_some(SessionAction::Send(OutgoingMessage::Answer(answer))),
                );
            }
            SessionEvent::Withdrawn(run) => {
                // As for a paused run, client state is kept: the owner may approve the run again.
                self.scheduler_for(&run, None).abandon(&run, u64::MAX, AbandonReason::Paused, &mut out);
                out.retain(|action| !matches!(action, SessionAction::Log(..)));
                out.push(SessionAction::Log(
                    LogLevel::Info,
                    format!("run {run}: refused by this site's owner"),
                ));
            }
            SessionEvent::Stop => {
                self.analyses.iter_mut().chain([&mut self.scheduler]).for_each(|lane| lane.stop(&mut out));
                self.link.stop(&mut out);
            }
        }
        out
    }

    fn handle_command(&mut self, order: CoordinatorCommand, out: &mut Vec<SessionAction>) {
        let order = if self.needs_consent { unplanned_job(&order).unwrap_or(order) } else { order };
        if self.needs_consent {
            out.extend(consent_work(&order).map(SessionAction::Consent));
        }
        if self.masks {
            out.extend(secure_work(&order).map(SessionAction::Secure));
        }
        match order {
            CoordinatorCommand::Assign(assignment) => {
                self.scheduler_for(&assignment.run, Some(&assignment.spec)).assign(*assignment, out);
            }
            CoordinatorCommand::Evaluate(evaluation) => {
                self.scheduler_for(&evaluation.run, Some(&evaluation.spec)).evaluate(*evaluation, out);
            }
            CoordinatorCommand::Open(opening) => {
                self.scheduler_for(&opening.run, Some(&opening.spec)).open(*opening, out);
            }
            CoordinatorCommand::FinalModel(model) => self.scheduler.keep_model(*model, out),
            CoordinatorCommand::Closed { run, round, included } => {
                self.scheduler_for(&run, None).closed(run, round, included, out);
            }
            CoordinatorCommand::Abandon { run, round, reason } => {
                self.scheduler_for(&run, None).abandon(&run, round, reason, out);
            }
            CoordinatorCommand::Notice(text) => {
                out.push(SessionAction::Log(LogLevel::Warn, format!("notice from the coordinator: {text}")));
            }
            CoordinatorCommand::Unusable { run, round, detail } => {
                let text = format!("declined round {round} of {run}: {detail}");
                out.push(SessionAction::Log(LogLevel::Warn, text));
                out.push(SessionAction::Send(OutgoingMessage::Decline {
                    run,
                    round,
                    reason: DeclineReason::Spec,
                    detail,
                }));
            }
            CoordinatorCommand::Secure(SecureRequest { run, round, .. }) if !self.masks => {
                let reason = DeclineReason::Secure;
                let detail = NO_SECRET.to_owned();
                out.push(SessionAction::Log(
                    LogLevel::Warn,
                    format!("declined round {round} of {run}: {detail}"),
                ));
                out.push(SessionAction::Send(OutgoingMessage::Decline { run, round, reason, detail }));
            }
            CoordinatorCommand::Offer(_)
            | CoordinatorCommand::Secure(_)
            | CoordinatorCommand::Welcome { .. }
            | CoordinatorCommand::Refusal { .. }
            | CoordinatorCommand::Heartbeat => {}
        }
    }
}

fn consent_work(order: &CoordinatorCommand) -> Option<ConsentWork> {
    match order {
        CoordinatorCommand::Offer(offer) => Some(ConsentWork::Offered(offer.clone())),
        CoordinatorCommand::Abandon {
            run,
            reason: AbandonReason::Finished | AbandonReason::Cancelled | AbandonReason::Failed,
            ..
        } => Some(ConsentWork::Ended(run.clone())),
        _ => None,
    }
}

/// Returns the secure aggregation work that a command implies. Keys are erased whenever a run ends, including
/// by failure.
fn secure_work(order: &CoordinatorCommand) -> Option<SecureWork> {
    match order {
        CoordinatorCommand::Assign(assignment) if assignment.spec.pipeline().is_masked() => {
            Some(SecureWork::Assigned { run: assignment.run.clone() })
        }
        CoordinatorCommand::Secure(request) => Some(SecureWork::Step(request.clone())),
        CoordinatorCommand::Closed { run, round, .. } => {
            Some(SecureWork::Closed { run: run.clone(), round: *round })
        }
        CoordinatorCommand::Abandon {
            run,
            reason: AbandonReason::Finished | AbandonReason::Cancelled | AbandonReason::Failed,
            ..
        } => Some(SecureWork::Over { run: run.clone() }),
        _ => None,
    }
}
