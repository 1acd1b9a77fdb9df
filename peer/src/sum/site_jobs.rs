//! This site's work in a step: it evaluates the current model and trains the next round, one job at a time.
//!
//! A result is kept for as long as its model is current, so a change of view repeats no job and charges no budget again.

use super::{
    progress::{Absence, Task},
    rounds::{Part, RunState, SumRounds, UpdateFacts},
    storage,
};
use crate::{
    final_model::{SiteScores, round_scores},
    site_trainer::{FAILURES_MAX, SiteJobs, SiteTrainer, fatal},
    stall_watch::StallWatch,
};
use algorithms::{MODEL, Vectors, evaluation::is_due, model_buffers::BUFFERS};
use gossip::sum::Payload;
use proto::{digest::Digest, v1::DeclineReason};
use site::{JobError, WorkerError, scores::measure};
use spec::RunSpec;
use std::{
    future::pending, ops::ControlFlow, panic::resume_unwind, path::PathBuf, sync::Arc, time::Duration,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use training::{EvaluateJob, ProgressCallback};

/// A job, with its round and the digest of the vectors that it reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Job {
    Evaluate(u64, Digest),
    Train(u64, Digest),
}

/// What the jobs of one run share.
pub(super) struct SiteContext {
    pub(super) name: String,
    pub(super) site: Arc<SiteJobs>,
    pub(super) rounds: SumRounds,
    /// The file with the last update of a private run.
    pub(super) update_file: PathBuf,
    /// Minimum duration of a local run.
    pub(super) pace: Duration,
}

struct RunningJob {
    job: Job,
    cancel: CancellationToken,
    result: AbortOnDropHandle<Result<Part, JobError>>,
}

/// Runs this site's jobs, and turns their results into its part.
pub(super) struct SiteWork {
    context: Arc<SiteContext>,
    watch: StallWatch,
    running: Option<RunningJob>,
    /// The jobs that the current state needs, each with its result once it has one.
    needed: Option<Vec<(Job, Option<Part>)>>,
    /// The results for earlier states, which a repeated round may use again.
    earlier: Vec<(Job, Option<Part>)>,
    failures: u32,
    has_trained: bool,
    /// The number of consecutive attempts in which this site's update was rejected.
    rejections: u32,
}

impl SiteWork {
    pub(super) fn new(context: SiteContext, watch: StallWatch) -> Self {
        let (context, earlier) = (Arc::new(context), Vec::new());
        Self {
            context,
            watch,
            running: None,
            needed: None,
            earlier,
            failures: 0,
            has_trained: false,
            rejections: 0,
        }
    }

    /// Tells the site that the run has a new state.
    pub(super) fn begin_step(&mut self) {
        if let Some(needed) = self.needed.take() {
            let has_failed = |part: &Part| part.updates.values().any(Result::is_err);
            self.earlier =
                needed.into_iter().filter(|(_, part)| !part.as_ref().is_some_and(has_failed)).collect();
        }
    }

    /// Records why this site had no update in an attempt at a round, if it had none.
    pub(super) fn record_attempt(&mut self, absence: Option<Absence>) {
        match absence {
            Some(Absence::Rejected) => {
                self.rejections += 1;
                tracing::warn!("{}", Absence::Rejected.message().text);
            }
            None => self.rejections = 0,
            _ => {}
        }
    }

    pub(super) fn is_stuck(&mut self) -> bool {
        self.watch.is_stuck(Instant::now())
    }

    pub(super) fn is_quarantined(&self) -> bool {
        (1..=self.rejections).contains(&self.context.site.spec.vetting.quarantine_after)
    }

    /// Returns this site's part for `state` if it is complete, and otherwise starts the next job for it.
    pub(super) fn part(&mut self, state: &RunState) -> Option<Part> {
        let context = Arc::clone(&self.context);
        let excuse = match (self.is_quarantined(), self.is_stuck()) {
            (true, _) => Some((Absence::Quarantined, "it is quarantined")),
            (_, true) => Some((Absence::Stuck, "its trainer is stuck")),
            _ => None,
        };
        let earlier = &mut self.earlier;
        let needed = self.needed.get_or_insert_with(|| {
            let Task { evaluate, train } = state.progress.task(&context.site.spec);
            let digests: Vec<u8> =
                context.download(state).values().flat_map(|it| Digest::hash_vector(it).0).collect();
            let digest = Digest::hash(&digests);
            let jobs = [
                evaluate.map(|round| Job::Evaluate(round, digest)),
                train.map(|round| Job::Train(round, digest)),
            ];
            let earlier = std::mem::take(earlier);
            let known =
                |job| earlier.iter().find(|(known, _)| *known == job).and_then(|(_, part)| part.clone());
            jobs.into_iter().flatten().map(|job| (job, known(job))).collect()
        });
        if let Some(running) = self.running.as_ref().filter(|it| needed.iter().all(|(job, _)| *job != it.job))
        {
            running.cancel.cancel();
        }
        let mut own = Part::default();
        for (job, result) in needed.clone() {
            let part = match (job, result, excuse) {
                (Job::Evaluate(..), _, Some((Absence::Quarantined, why)))
                | (Job::Evaluate(..), None, Some((_, why))) => {
                    context.scores(SiteScores::Withheld(why.to_owned()))
                }
                (Job::Train(..), _, Some((absence @ Absence::Quarantined, _)))
                | (Job::Train(..), None, Some((absence, _))) => context.absent(absence),
                (_, Some(part), _) => part,
                (_, None, None) => {
                    self.start(job, state);
                    return None;
                }
            };
            own.updates.extend(part.updates);
            own.scores.extend(part.scores);
            own.separate.extend(part.separate);
        }
        Some(own)
    }

    fn start(&mut self, job: Job, state: &RunState) {
        if self.running.is_some() {
            return;
        }
        let (context, down) = (Arc::clone(&self.context), self.context.download(state));
        let (cancel, heartbeat) = (CancellationToken::new(), self.watch.begin(Instant::now()));
        self.watch.note_awaited(Instant::now());
        let (token, pace) =
            (cancel.clone(), if matches!(job, Job::Train(..)) { context.pace } else { Duration::ZERO });
        let work = move || {
            let report = &mut |_| {
                heartbeat.beat();
                if token.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            match job {
                Job::Evaluate(round, _) => context.evaluate(round, &down, report),
                Job::Train(round, digest) => context.train(round, digest, down, report),
            }
        };
        let result = tokio::spawn(async move {
            if !pace.is_zero() {
                sleep(pace).await;
            }
            spawn_blocking(work).await.unwrap_or_else(|error| {
                error.try_into_panic().map_or(Err(JobError::Cancelled), |panic| resume_unwind(panic))
            })
        });
        self.running = Some(RunningJob { job, cancel, result: AbortOnDropHandle::new(result) });
    }

    /// Completes when the running job has ended. It can be cancelled and called again.
    ///
    /// # Errors
    /// Fails if the site's policy refuses the job, or if training keeps failing and has never succeeded.
    pub(super) async fn next(&mut self) -> Result<(), WorkerError> {
        let Some(running) = &mut self.running else { return pending().await };
        let result = (&mut running.result).await.map_err(|error| WorkerError::Internal(error.to_string()))?;
        let job = running.job;
        self.running = None;
        self.watch.end(Instant::now());
        let part = match result {
            Ok(part) => {
                if matches!(job, Job::Train(..)) {
                    (self.failures, self.has_trained) = (0, true);
                }
                part
            }
            Err(JobError::Cancelled) => return Ok(()),
            Err(error @ JobError::Failed(..)) if self.has_trained || self.failures + 1 < FAILURES_MAX => {
                tracing::warn!(%error, "training failed, so this peer has no update in this round");
                self.failures += 1;
                self.context.absent(if self.failures < FAILURES_MAX {
                    Absence::Failed
                } else {
                    Absence::Failing
                })
            }
            Err(error) => return Err(fatal(error)),
        };
        let slots = self.needed.as_mut().unwrap_or(&mut self.earlier);
        if let Some((_, result)) = slots.iter_mut().find(|(needed, _)| *needed == job) {
            *result = Some(part);
        }
        Ok(())
    }

    pub(super) fn cancel(&self) {
        self.running.iter().for_each(|running| running.cancel.cancel());
    }

    /// Cancels the running job, and waits for its end.
    pub(super) async fn stop(&mut self) {
        self.cancel();
        if let Some(running) = self.running.take() {
            drop(running.result.await);
        }
    }
}

/// Returns the round whose model a site evaluates only for itself, before it trains `round`.
fn unshared_evaluation(spec: &RunSpec, round: u64) -> Option<u64> {
    let is_unshared = !spec::peer_sum::shares_scores(spec) && !spec.pipeline().is_private();
    round.checked_sub(1).filter(|last| is_unshared && is_due(spec.evaluation.every, *last, spec.rounds))
}

impl SiteContext {
    /// Returns the vectors that a coordinator would send.
    fn download(&self, state: &RunState) -> Vectors {
        let names = [MODEL, BUFFERS].iter().chain(self.rounds.algorithm.down());
        names.filter_map(|name| Some(((*name).to_owned(), Arc::clone(state.vectors.get(*name)?)))).collect()
    }

    fn absent(&self, absence: Absence) -> Part {
        Part { updates: [(self.name.clone(), Err(absence))].into(), ..Part::default() }
    }

    fn scores(&self, scores: SiteScores) -> Part {
        Part { scores: [(self.name.clone(), scores)].into(), ..Part::default() }
    }

    fn evaluate(&self, round: u64, down: &Vectors, report: ProgressCallback<'_>) -> Result<Part, JobError> {
        let (spec, model) = (Arc::clone(&self.site.spec), Arc::clone(&down[MODEL]));
        let job = EvaluateJob { spec, model, buffers: down.get(BUFFERS).cloned() };
        round_scores(&self.site, round, &job, report).map(|scores| self.scores(scores))
    }

    /// Adds a model's scores to the site's own results, whose summary looks for overfitting. Nothing is sent. A failure
    /// is left to the training that follows.
    fn evaluate_locally(&self, round: u64, down: &Vectors, report: ProgressCallback<'_>) {
        let (spec, model) = (Arc::clone(&self.site.spec), Arc::clone(&down[MODEL]));
        let job = EvaluateJob { spec, model, buffers: down.get(BUFFERS).cloned() };
        if let Ok((result, _)) = measure(&mut SiteTrainer(Arc::clone(&self.site)), &job, report)
            && result.scores.predictions > 0
            && result.scores.loss_sum.is_finite()
        {
            self.site.record_scores(round, &result);
        }
    }

    /// A private update is stored before it is charged and sent, so that a restart sends the same one at no cost.
    fn train(
        &self,
        round: u64,
        digest: Digest,
        down: Vectors,
        report: ProgressCallback<'_>,
    ) -> Result<Part, JobError> {
        let Self { name, site, rounds, update_file, .. } = self;
        if let Some(last) = unshared_evaluation(&site.spec, round) {
            self.evaluate_locally(last, &down, report);
        }
        let (is_private, length) = (site.spec.pipeline().is_private(), down[MODEL].len());
        let prefix = [&round.to_le_bytes()[..], &digest.0].concat();
        let stored = is_private.then(|| storage::load(update_file, &prefix, rounds).ok().flatten()).flatten();
        let (part, contents) = if let Some(Payload::Part(part, _)) = stored {
            (part, None)
        } else {
            let Some((update, contents)) =
                site.compute_update(&rounds.spec, rounds.algorithm.as_ref(), round, down, report)?
            else {
                return Ok(self.absent(Absence::OutOfBudget));
            };
            let shares_loss = spec::peer_sum::shares_scores(&site.spec) && !is_private;
            let train_loss = Some(update.told.train_loss).filter(|loss| loss.is_finite() && shares_loss);
            let (examples, steps) = (update.told.examples.max(1), update.told.steps.max(1));
            let facts = UpdateFacts { examples, steps, train_loss, magnitude: 0.0 };
            let values = Arc::new(algorithms::concatenate(&update.vectors.payload).into_owned());
            let part = Part {
                updates: [(name.clone(), Ok(facts))].into(),
                separate: [(name.clone(), values)].into(),
                ..Part::default()
            };
            if is_private {
                storage::save(update_file, &prefix, Payload::Part(part.clone(), [].into()))
                    .map_err(|error| JobError::declined(DeclineReason::State, error.to_string()))?;
            }
            (part, Some(contents))
        };
        for (values, facts) in part.separate.values().zip(part.updates.values().flatten()) {
            site.release_update(round, length, values, contents.clone())?;
            if let Err(why) = rounds.validate(round, facts, values) {
                tracing::warn!(round, "this site's update is rejected, because {why}");
            }
        }
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_evaluates_for_itself_unless_the_scores_are_shared() {
        for (is_shared, expected) in [(false, vec![1, 3]), (true, vec![])] {
            let text = format!(
                "name='r'\nmode='decentralised'\nrounds=6\nmodel={{kind='linear'}}\ndata={{name='d'}}\n\
                 topology={{kind='full',nodes=3}}\nevaluation={{every=2,share_scores={is_shared}}}"
            );
            let spec = RunSpec::from_toml(&text).unwrap();
            let rounds: Vec<u64> = (0..6).filter_map(|round| unshared_evaluation(&spec, round)).collect();
            assert_eq!(rounds, expected);
        }
    }
}
