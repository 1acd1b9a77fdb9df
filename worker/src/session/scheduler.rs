//! Schedules the worker's jobs one at a time, in order of arrival. A newer assignment replaces an older one
//! of the same run.
//!
//! An assignment that repeats the running job is ignored. After a reconnect the coordinator reassigns rounds
//! without an update, and training again would waste the round's remaining time. A job that is waiting for
//! the connection resumes by itself.

use super::{LogLevel, SessionAction};
use proto::v1::AbandonReason;
use site::message::{Assignment, EvaluationAssignment, FinalModel, RunSetupRequest};
use spec::names::RunId;
use std::collections::{BTreeSet, VecDeque};

/// Number of finished runs to remember, in case an evaluation follows.
const FINISHED_MAX: usize = 256;

/// Sequence number that identifies a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobId(pub u64);

/// The work that one job performs.
#[derive(Debug, Clone, PartialEq)]
pub enum JobSpec {
    /// Reconcile the client state, train unless an upload is pending, and upload.
    Train(Assignment),
    /// Evaluate and report.
    Evaluate(EvaluationAssignment),
    /// Send the run's initial weights or a description of the data.
    Open(RunSetupRequest),
    /// Download and store the model of a finished run.
    KeepModel(FinalModel),
    /// Commit or discard the pending client state after a round.
    Settle {
        /// Run id.
        run: RunId,
        /// The committed round.
        round: u64,
        /// Whether this worker's update was aggregated.
        included: bool,
    },
    /// The run has failed and may be resumed: cached data are dropped, and client state is kept.
    Release {
        /// Run id.
        run: RunId,
    },
    /// Drop the cached data and client state of a run that has ended.
    Forget {
        /// Run id.
        run: RunId,
        /// Whether the run finished normally. It may then be extended, so its state is archived instead of
        /// deleted.
        finished: bool,
    },
}

impl JobSpec {
    /// Returns the round if this is a training job of the run `of`.
    fn training(&self, of: &RunId) -> Option<u64> {
        match self {
            Self::Train(Assignment { run, round, .. }) if run == of => Some(*round),
            _ => None,
        }
    }

    fn opens(&self, of: &RunId) -> bool {
        matches!(self, Self::Open(RunSetupRequest { run, .. }) if run == of)
    }

    fn evaluates(&self, of: &RunId) -> bool {
        matches!(self, Self::Evaluate(EvaluationAssignment { run, .. }) if run == of)
    }
}

#[derive(Debug)]
struct RunningJob {
    id: JobId,
    work: JobSpec,
    cancelled: bool,
}

/// The job half of the session state machine.
#[derive(Debug, Default)]
pub(super) struct JobScheduler {
    issued: u64,
    current: Option<RunningJob>,
    queue: VecDeque<JobSpec>,
    /// Active runs that have assigned work to this worker.
    runs: BTreeSet<RunId>,
    /// Whether any of those runs has ended.
    any_over: bool,
    /// The runs that finished last and were not extended, oldest first.
    finished: VecDeque<RunId>,
}

/// The id after which the jobs of analyses are numbered, if they have their own scheduler.
const ANALYSIS_IDS: u64 = 1 << 63;

impl JobId {
    /// Returns whether the job may run concurrently with one that is not in the lane for analyses.
    pub(crate) fn is_in_analysis_lane(self) -> bool {
        self.0 > ANALYSIS_IDS
    }
}

impl JobScheduler {
    pub(super) fn for_analyses() -> Self {
        Self { issued: ANALYSIS_IDS, ..Self::default() }
    }

    /// Returns whether at least one run has assigned work and all such runs have ended.
    pub(super) fn are_done<'a>(mut schedulers: impl Iterator<Item = &'a Self> + Clone) -> bool {
        schedulers.clone().any(|one| one.any_over)
            && schedulers.all(|one| one.runs.is_empty() && one.current.is_none())
    }

    /// Returns whether a run has assigned work to this scheduler, and has not been forgotten.
    pub(super) fn has_run(&self, run: &RunId) -> bool {
        self.runs.contains(run)
    }

    pub(super) fn assign(&mut self, assignment: Assignment, out: &mut Vec<SessionAction>) {
        self.activate(&assignment.run);
        if let Some(RunningJob { work: JobSpec::Train(running), cancelled: false, .. }) = &self.current
            && running.same_work(&assignment)
        {
            return;
        }
        let run = assignment.run.clone();
        self.drop_work(out, |work| work.training(&run).is_some());
        self.push(JobSpec::Train(assignment), out);
    }

    pub(super) fn evaluate(&mut self, evaluation: EvaluationAssignment, out: &mut Vec<SessionAction>) {
        let run = evaluation.run.clone();
        if evaluation.spec.pipeline().is_evaluation() && !self.finished.contains(&run) {
            // Such a run sends no assignment, but `until_done` must notice its end.
            self.activate(&run);
        }
        let work = JobSpec::Evaluate(evaluation);
        if self.current.as_ref().is_some_and(|current| !current.cancelled && current.work == work) {
            return;
        }
        self.drop_work(out, |other| other.evaluates(&run));
        self.push(work, out);
        if self.finished.contains(&run) {
            // The evaluation loads data again, and the coordinator will not announce the run's end a second time.
            self.push(JobSpec::Forget { run, finished: true }, out);
        }
    }

    pub(super) fn open(&mut self, opening: RunSetupRequest, out: &mut Vec<SessionAction>) {
        self.activate(&opening.run);
        self.push_once(JobSpec::Open(opening), out);
    }

    pub(super) fn keep_model(&mut self, model: FinalModel, out: &mut Vec<SessionAction>) {
        self.push_once(JobSpec::KeepModel(model), out);
    }

    /// Queues work unless it is already running or queued.
    fn push_once(&mut self, work: JobSpec, out: &mut Vec<SessionAction>) {
        let running = self.current.as_ref().filter(|current| !current.cancelled).map(|current| &current.work);
        if running != Some(&work) && !self.queue.contains(&work) {
            self.push(work, out);
        }
    }

    pub(super) fn closed(&mut self, run: RunId, round: u64, included: bool, out: &mut Vec<SessionAction>) {
        self.drop_work(out, |work| work.training(&run).is_some_and(|training| training <= round));
        self.push(JobSpec::Settle { run, round, included }, out);
    }

    pub(super) fn abandon(
        &mut self,
        run: &RunId,
        round: u64,
        reason: AbandonReason,
        out: &mut Vec<SessionAction>,
    ) {
        let why = reason.label();
        out.push(SessionAction::Log(LogLevel::Info, format!("run {run}: stopping round {round}: {why}")));
        // A finished run may still be evaluated.
        let cancelled = reason == AbandonReason::Cancelled;
        let over = cancelled || reason == AbandonReason::Finished;
        self.drop_work(out, |work| {
            work.training(run).is_some_and(|training| over || training <= round)
                || (cancelled && work.evaluates(run))
                || work.opens(run)
        });
        if over {
            self.finished.retain(|finished| finished != run);
            self.finished.extend((!cancelled).then(|| run.clone()));
            self.finished.drain(..self.finished.len().saturating_sub(FINISHED_MAX));
            self.push(JobSpec::Forget { run: run.clone(), finished: !cancelled }, out);
        } else if reason == AbandonReason::Failed {
            self.push(JobSpec::Release { run: run.clone() }, out);
        }
    }

    pub(super) fn ended(&mut self, id: JobId, out: &mut Vec<SessionAction>) {
        if let Some(current) = self.current.take_if(|current| current.id == id) {
            if let JobSpec::Forget { run, .. } = &current.work {
                self.any_over |= self.runs.remove(run);
            }
            self.next(out);
        }
    }

    pub(super) fn stop(&mut self, out: &mut Vec<SessionAction>) {
        self.queue.clear();
        self.drop_work(out, |_| true);
    }

    /// Marks a run as active. This includes a finished run that was extended.
    fn activate(&mut self, run: &RunId) {
        self.runs.insert(run.clone());
        self.finished.retain(|finished| finished != run);
    }

    fn drop_work(&mut self, out: &mut Vec<SessionAction>, which: impl Fn(&JobSpec) -> bool) {
        self.queue.retain(|work| !which(work));
        if let Some(current) = &mut self.current
            && !current.cancelled
            && which(&current.work)
        {
            current.cancelled = true;
            out.push(SessionAction::Cancel(current.id));
        }
    }

    fn push(&mut self, work: JobSpec, out: &mut Vec<SessionAction>) {
        self.queue.push_back(work);
        self.next(out);
    }

    fn next(&mut self, out: &mut Vec<SessionAction>) {
        if self.current.is_some() {
            return;
        }
        let Some(work) = self.queue.pop_front() else { return };
        self.issued += 1;
        let id = JobId(self.issued);
        out.push(SessionAction::Begin(id, work.clone()));
        self.current = Some(RunningJob { id, work, cancelled: false });
    }
}
