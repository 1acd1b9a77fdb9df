//! Finds out which run occupies a worker that another run is waiting for.
//!
//! A worker executes one job at a time, in order of arrival, except that an analysis may run concurrently. The coordinator has sent all of those jobs, so it can
//! infer the current one without asking. This also works through relays. Each run compares its
//! pending jobs with those of the other runs once a second, and not at all while it has none.

use crate::machine::Millis;
use platform::sync::lock;
use proto::v1::coordinator_message::Body;
use std::{cmp::Reverse, collections::BTreeMap, sync::Mutex};

/// The interval between two comparisons.
const CHECK_MS: Millis = 1_000;
/// Shorter waits are not reported, because runs that share a worker take turns in every round.
const REPORT_AFTER_MS: Millis = 2_000;

/// A job that a worker has received and not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PendingJob {
    task: JobTask,
    sent_at: Millis,
    /// The time of the latest progress report, which proves that the worker was executing this job.
    progress_at: Option<Millis>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobTask {
    Setup,
    Training(u64),
    Evaluation(u64),
}

impl PendingJob {
    /// Returns a key that is smallest for the job that the worker is executing.
    fn queue_position(&self) -> (Reverse<Option<Millis>>, Millis) {
        (Reverse(self.progress_at), self.sent_at)
    }
}

/// The pending jobs of all runs, by run and worker.
#[derive(Debug, Default)]
pub(crate) struct WorkerQueues(Mutex<BTreeMap<String, BTreeMap<String, PendingJob>>>);

/// The pending jobs of one run.
#[derive(Debug, Default)]
pub(crate) struct PendingJobs {
    jobs: BTreeMap<String, PendingJob>,
    next_check: Option<Millis>,
    /// For each worker that is busy with another run, the id of that run.
    busy: BTreeMap<String, String>,
}

impl PendingJobs {
    /// Records a message to a worker, if it starts or ends a job.
    pub(crate) fn note_message(&mut self, worker: &str, body: &Body, now: Millis) {
        let task = match body {
            Body::Model(_) => JobTask::Setup,
            Body::Assignment(job) => JobTask::Training(job.round),
            Body::Evaluate(job) => JobTask::Evaluation(job.round),
            Body::Abandon(_) => {
                self.jobs.remove(worker);
                return;
            }
            _ => return,
        };
        // A repeated request does not restart the wait.
        if self.jobs.get(worker).is_none_or(|job| job.task != task) {
            self.jobs.insert(worker.to_owned(), PendingJob { task, sent_at: now, progress_at: None });
            self.busy.remove(worker);
        }
        self.next_check.get_or_insert(now + CHECK_MS);
    }

    /// Records the time of a worker's progress report. `None` means that the worker may have restarted.
    pub(crate) fn note_progress(&mut self, worker: &str, at: Option<Millis>) {
        if let Some(job) = self.jobs.get_mut(worker) {
            job.progress_at = at;
        }
    }

    pub(crate) fn next_check(&self) -> Option<Millis> {
        self.next_check
    }

    /// Drops the jobs that are no longer `is_pending`, shares the others with all runs, and finds the busy workers.
    pub(crate) fn check(
        &mut self,
        run: &str,
        queues: &WorkerQueues,
        now: Millis,
        is_pending: impl Fn(&str) -> bool,
    ) {
        self.jobs.retain(|worker, _| is_pending(worker));
        self.next_check = (!self.jobs.is_empty()).then_some(now + CHECK_MS);
        let mut runs = lock(&queues.0);
        runs.remove(run);
        let occupier = |(worker, job): (&String, &PendingJob)| {
            let others =
                runs.iter().filter_map(|(run, jobs)| Some((jobs.get(worker)?.queue_position(), run)));
            let (position, other) = others.min()?;
            // A job with progress has started, even if another has reported since.
            let has_waited = now >= job.sent_at + REPORT_AFTER_MS && job.progress_at.is_none();
            (has_waited && position < job.queue_position()).then(|| (worker.clone(), other.clone()))
        };
        self.busy = self.jobs.iter().filter_map(occupier).collect();
        if !self.jobs.is_empty() {
            runs.insert(run.to_owned(), self.jobs.clone());
        }
    }

    /// Returns the workers that were busy at the last check, each with the run that occupied it.
    pub(crate) fn busy(&self) -> impl Iterator<Item = (&String, &String)> {
        self.busy.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::Assignment;

    fn assigned(at: Millis) -> PendingJobs {
        let mut jobs = PendingJobs::default();
        jobs.note_message("w", &Body::Assignment(Assignment::default()), at);
        jobs
    }

    fn occupier(jobs: &mut PendingJobs, run: &str, queues: &WorkerQueues, now: Millis) -> Option<String> {
        jobs.check(run, queues, now, |_| true);
        jobs.busy().next().map(|(_, run)| run.clone())
    }

    #[test]
    fn the_earlier_job_occupies_the_worker_unless_progress_shows_otherwise() {
        let queues = WorkerQueues::default();
        let (mut long, mut short) = (assigned(0), assigned(500));
        assert_eq!(occupier(&mut long, "long", &queues, 1_000), None);
        assert_eq!(occupier(&mut short, "short", &queues, 1_500), None, "a short wait is normal");
        long.note_message("w", &Body::Assignment(Assignment::default()), 2_000);
        assert_eq!(occupier(&mut long, "long", &queues, 2_000), None);
        assert_eq!(occupier(&mut short, "short", &queues, 2_500).as_deref(), Some("long"));
        short.note_progress("w", Some(2_600));
        assert_eq!(occupier(&mut short, "short", &queues, 3_500), None);
        assert_eq!(occupier(&mut long, "long", &queues, 4_000).as_deref(), Some("short"));
        short.check("short", &queues, 4_500, |_| false);
        assert_eq!((short.next_check(), occupier(&mut long, "long", &queues, 5_000)), (None, None));
    }
}
