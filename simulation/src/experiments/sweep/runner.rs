//! Runs the trials of a sweep, sequentially or concurrently, until all have finished or the time limit is
//! reached. A failed trial does not stop the others.

use super::{
    DatasetCache, SweepHost, SweepOptions,
    claims::{ClaimState, Claimant},
    custom_model,
    data::LoadedDataset,
    devices::lane_share,
    plan::{Sweep, Trial},
    queue::TrialQueue,
    stored_trial::StoredTrial,
    trial,
};
use crate::{
    experiments::trial_files::{SUMMARY, is_unfinished},
    training::StopSignal,
};
use causes::{CommandError, FailureCode};
use engine::cuda::Placement;
use platform::sync::lock;
use serde_json::Value;
use spec::plan::unused_with_schema;
use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    thread,
    time::{Duration, Instant},
};

/// Result of running a sweep.
#[derive(Debug)]
pub struct SweepOutcome {
    /// Folders of the finished trials, in sweep order.
    pub folders: Vec<PathBuf>,
    /// Number of trials left unfinished because of the time limit or a signal.
    pub(super) left: usize,
    /// Number of trials that other processes are running.
    pub elsewhere: usize,
    /// Names and errors of the trials that failed while this process ran, including failures in other
    /// processes.
    pub(super) failed: Vec<(String, CommandError)>,
    /// The signal that interrupted the sweep, if any.
    pub(super) interrupted: Option<&'static str>,
}

struct SweepRunner<'a> {
    points: &'a [Trial],
    /// Trial indices in execution order.
    order: Vec<usize>,
    options: &'a SweepOptions,
    host: &'a dyn SweepHost,
    stop: StopSignal,
    claimant: Claimant,
    turns: Mutex<TrialQueue>,
    library: Mutex<DatasetCache>,
    done: Mutex<SweepResults<'a>>,
}

struct SweepResults<'a> {
    finished: Vec<usize>,
    failed: Vec<(usize, CommandError)>,
    /// An error that ends the whole sweep.
    failure: Option<CommandError>,
    report: &'a mut (dyn FnMut(&Value) -> Result<(), CommandError> + Send),
}

/// Result of an attempt to run a trial.
enum TrialAttempt {
    Finished(Value),
    /// Another process is running the trial.
    Elsewhere,
    /// Another process holds a stale claim, which is being watched.
    Silent,
}

/// Runs the selected trials and passes the summary of each finished trial to `report`.
///
/// # Errors
/// Fails if the sweep's only trial fails, or if output cannot be printed or written. Concurrent trials then
/// stop before their next round.
pub fn run(
    sweep: &Sweep,
    options: &SweepOptions,
    host: &dyn SweepHost,
    report: &mut (dyn FnMut(&Value) -> Result<(), CommandError> + Send),
) -> Result<SweepOutcome, CommandError> {
    let deadline = options.time_limit.and_then(|limit| Instant::now().checked_add(limit));
    let chosen = sweep.select(&options.only)?;
    let total = chosen.len();
    let stop = StopSignal::at(deadline);
    let shared = (sweep.points.len() > 1).then_some(options.out.as_path());
    let work = SweepRunner {
        points: &sweep.points,
        order: sweep.order(),
        options,
        host,
        claimant: Claimant::new(shared, stop.clone(), options.notify),
        stop,
        turns: Mutex::new(TrialQueue::new(chosen.into_iter())),
        library: Mutex::new(DatasetCache::new(
            &options.data,
            options.examples,
            options.table_keys.clone(),
            options.notify,
        )),
        done: Mutex::new(SweepResults { finished: Vec::new(), failed: Vec::new(), failure: None, report }),
    };
    let interrupted = Arc::new(OnceLock::new());
    let stop = work.stop.clone();
    let interrupt_flag = Arc::clone(&interrupted);
    let notify = options.notify;
    host.on_signal(Box::new(move |why| {
        notify(format!("{why}: stopping after the current round; repeat the signal to stop immediately"));
        let _ = interrupt_flag.set(why);
        stop.request();
    }))?;
    let lanes = work.concurrency();
    thread::scope(|scope| {
        let work = &work;
        for lane in 1..lanes {
            scope.spawn(move || work.run_trials(lane));
        }
        work.run_trials(0);
    });
    let elsewhere = work.turns().claimed_count();
    let SweepResults { mut finished, mut failed, failure, .. } =
        work.done.into_inner().unwrap_or_else(PoisonError::into_inner);
    if let Some(failure) = failure {
        return Err(failure);
    }
    finished.sort_unstable();
    failed.sort_unstable_by_key(|(at, _)| *at);
    let left = total - finished.len() - failed.len() - elsewhere;
    let failed = failed.into_iter().map(|(at, why)| (sweep.points[at].name.clone(), why)).collect();
    let folders = finished.into_iter().map(|at| options.folder(&sweep.points, at)).collect();
    Ok(SweepOutcome { folders, left, elsewhere, failed, interrupted: interrupted.get().copied() })
}

impl SweepRunner<'_> {
    fn concurrency(&self) -> usize {
        let is_one = custom_model::is_shared(self.points, self.options) || self.host.has_query_budget();
        let most = if is_one { 1 } else { self.points.len().max(1) };
        usize::from(self.options.parallel).clamp(1, most)
    }

    fn run_trials(&self, lane: usize) {
        loop {
            if self.stop.is_due() {
                return;
            }
            let Some(place) = self.turns().next() else { return };
            let attempt = match self.attempt(place, lane) {
                Ok(TrialAttempt::Elsewhere) => {
                    self.turns().mark_claimed(place);
                    continue;
                }
                Ok(TrialAttempt::Silent) => {
                    self.turns().mark_stale(place);
                    continue;
                }
                Ok(TrialAttempt::Finished(summary)) => Ok(summary),
                Err(failure) => Err(failure),
            };
            let at = self.order[place];
            let mut done = lock(&self.done);
            let fatal = match attempt {
                Ok(summary) => (done.report)(&summary).map(|()| done.finished.push(at)).err(),
                // The trial is counted as unfinished.
                Err(failure) if failure.code == FailureCode::Unfinished => None,
                Err(failure) if failure.code == FailureCode::Create || !self.is_sweep() => Some(failure),
                // Every later trial would fail in the same way.
                Err(failure) if engine::cuda::check_sticky_error().is_err() => Some(failure),
                Err(failure) => {
                    (self.options.notify)(format!("{} failed: {failure}", self.points[at].name));
                    done.failed.push((at, failure));
                    None
                }
            };
            if let Some(failure) = fatal {
                self.stop.request();
                done.failure.get_or_insert(failure);
                return;
            }
        }
    }

    fn is_sweep(&self) -> bool {
        self.points.len() > 1
    }

    fn turns(&self) -> MutexGuard<'_, TrialQueue> {
        lock(&self.turns)
    }

    /// Runs or resumes a trial, unless another process has claimed it.
    fn attempt(&self, place: usize, lane: usize) -> Result<TrialAttempt, CommandError> {
        let folder = self.options.folder(self.points, self.order[place]);
        if folder.join(SUMMARY).exists() {
            return self.run_trial(place, lane).map(TrialAttempt::Finished);
        }
        let claim = match self.claimant.take(&folder).map_err(|error| trial::unwritable(&folder, &error))? {
            Ok(claim) => claim,
            Err(ClaimState::Silent(_)) => return Ok(TrialAttempt::Silent),
            Err(ClaimState::Failed { why, .. }) => {
                return Err(CommandError::new(FailureCode::Failed, why));
            }
            Err(ClaimState::Taken(holder)) if !self.is_sweep() => {
                let text = format!(
                    "{}: {holder} is using this folder; wait until it has finished, or choose another --out",
                    folder.display()
                );
                return Err(CommandError::new(FailureCode::Create, text));
            }
            Err(_) => return Ok(TrialAttempt::Elsewhere),
        };
        let run = self.run_trial(place, lane);
        let code = run.as_ref().err().map(|failure| failure.code);
        if code != Some(FailureCode::Unfinished) {
            self.turns().record_completion();
        }
        match &run {
            Ok(_) => claim.remove(),
            Err(failure) => {
                // Keep the claim to report the failure to other processes, even if nothing else was written.
                let is_news = self.is_sweep() && failure.code != FailureCode::Unfinished;
                let cannot_begin = failure.code == FailureCode::Create && !is_unfinished(&folder);
                if cannot_begin || (!is_news && trial::is_unused(&folder)) {
                    claim.remove();
                    let _ = std::fs::remove_dir(&folder);
                } else if matches!(failure.code, FailureCode::Unfinished | FailureCode::Create) {
                    claim.release("");
                } else {
                    claim.release(&failure.message);
                }
            }
        }
        run.map(TrialAttempt::Finished)
    }

    fn run_trial(&self, place: usize, lane: usize) -> Result<Value, CommandError> {
        let at = self.order[place];
        let options = self.options;
        let folder = options.folder(self.points, at);
        let stored = StoredTrial::read(&folder, options.notify);
        let point = &stored.settings(&self.points[at]);
        let many = self.points.len() > 1;
        if many && !options.quiet {
            (self.options.notify)(format!("{}/{}: {}", place + 1, self.points.len(), point.name));
        }
        let devices = self.host.devices().for_lane(lane, self.concurrency());
        let data = if let Some(code) = self.host.site_code(&point.spec, &folder)? {
            custom_model::open_sites(point, options, code, &devices)?
        } else if point.spec.external().is_some() {
            custom_model::open(point, options, self.host, stored.base_commit(), &devices)?
        } else {
            let loaded = stored.load(&mut lock(&self.library), &point.spec)?;
            let LoadedDataset { train, test, digest } = loaded;
            crate::experiments::memory::check_model(&point.spec.model, train.info(), test.len(), 1)
                .map_err(CommandError::usage)?;
            for unused in
                train.schema().into_iter().flat_map(|schema| unused_with_schema(&point.spec, schema))
            {
                (options.notify)(format!("warning: {unused}"));
            }
            let clients = point.client_count(&train)?;
            let is_new = trial::is_unused(&folder);
            let answers = self.host.respondent(&point.spec, clients, is_new)?;
            trial::TrialData { train, test, clients, digest, own: None, answers }
        };
        point.cohort_warnings(data.clients).for_each(options.notify);
        let has_folds = self.host.compares() && spec::held_out::ContentSplit::for_run(&point.spec).is_some();
        let table = has_folds.then(|| lock(&self.library).source(&point.spec)).transpose()?;
        let how = trial::TrialOptions {
            threads: (options.threads / self.concurrency()).max(1),
            placement: Placement::from_each(lane_share(&options.placement.each(), lane, self.concurrency())),
            device: if data.own.is_some() { devices.label() } else { options.placement.label() },
            checkpoint: Duration::from_secs(options.checkpoint),
            memory: options.state_memory.saturating_mul(1_000_000) / self.concurrency() as u64,
            compares: self.host.compares(),
            table,
            quiet: options.quiet || self.concurrency() > 1,
            reproducible_noise: options.reproducible_noise,
            stop: self.stop.clone(),
            notify: options.notify,
            progress: options.progress,
        };
        trial::run(point, &folder, data, &how, self.host, &self.library)
    }
}

/// Fails if any trial failed or is unfinished.
pub fn check_complete(outcome: &SweepOutcome) -> Result<(), CommandError> {
    let SweepOutcome { folders, left, elsewhere, failed, interrupted } = outcome;
    let total = folders.len() + left + elsewhere + failed.len();
    let sum = format!(
        "{} of {total} trials failed; run the same command to retry them:{}",
        failed.len(),
        reasons(failed)
    );
    if *left > 0 {
        let (code, why) = match interrupted {
            Some(signal) => (FailureCode::Interrupted, *signal),
            None => (FailureCode::Unfinished, "time is up"),
        };
        let done = folders.len();
        let state = match total {
            1 => "the simulation is not finished".to_owned(),
            _ => format!("{done} of {total} trials are finished"),
        };
        let text = format!("{why}: {state}; run the same command to resume");
        return Err(CommandError::new(code, if failed.is_empty() { text } else { format!("{text}\n{sum}") }));
    }
    let Some((_, CommandError { code: first, .. })) = failed.first() else { return Ok(()) };
    let is_one = failed.iter().all(|(_, failure)| failure.code == *first);
    Err(CommandError::new(if is_one { *first } else { FailureCode::Failed }, sum))
}

/// Formats the failures, grouping trials that have the same error message.
fn reasons(failed: &[(String, CommandError)]) -> String {
    let mut reasons: Vec<(&str, String)> = Vec::new();
    for (point, CommandError { message, .. }) in failed {
        let line = format!("\n    {point}");
        match reasons.iter_mut().find(|(known, _)| known == message) {
            Some((_, points)) => points.push_str(&line),
            None => reasons.push((message, line)),
        }
    }
    reasons.iter().map(|(why, points)| format!("\n  {why}:{points}")).collect::<Vec<_>>().concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(left: usize, failed: &[(&str, FailureCode, &str)]) -> SweepOutcome {
        let failed =
            failed.iter().map(|(point, code, why)| ((*point).to_owned(), CommandError::new(*code, why)));
        SweepOutcome {
            folders: vec!["a".into()],
            left,
            elsewhere: 1,
            failed: failed.collect(),
            interrupted: None,
        }
    }

    #[test]
    fn the_sweep_result_reflects_failed_and_unfinished_trials() {
        let (one, other) =
            (("lr=9", FailureCode::Failed, "it diverged"), ("lr=x", FailureCode::Usage, "no number"));
        for (left, failed, code) in [
            (0, vec![], None),
            (0, vec![other], Some(FailureCode::Usage)),
            (0, vec![one, other], Some(FailureCode::Failed)),
            (1, vec![other], Some(FailureCode::Unfinished)),
        ] {
            assert_eq!(
                check_complete(&outcome(left, &failed)).err().map(|failure| failure.code),
                code,
                "{failed:?}"
            );
        }
    }

    #[test]
    fn trials_with_the_same_failure_share_one_reason() {
        let failed = [
            ("a", FailureCode::Failed, "why"),
            ("b", FailureCode::Usage, "else"),
            ("c", FailureCode::Failed, "why"),
        ];
        let text = check_complete(&outcome(0, &failed)).unwrap_err().message;
        assert!(text.ends_with(":\n  why:\n    a\n    c\n  else:\n    b"), "{text}");
    }
}
