//! Chooses the run that a peer executes, and follows proposals and the owner's decisions.

use super::{
    KnownRun, RunFile, RunResources, RunStart, catalogue::budget_refusal, execution::execute, run_id,
};
use crate::{
    PeerExit, documents, final_model,
    host::PeerHost,
    notices::{RunProgress, RunStanding, Verdict},
};
use platform::sync::lock;
use proto::v1::{DeclineReason, PeerDocumentKind};
use site::{
    JobError, WorkerError,
    consent::{self, ConsentVerdict},
    disk,
    trainers::check_gpu,
};
use spec::{RunSpec, names::RunId};
use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};
use tokio::time::sleep;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Interval between checks for proposals and decisions.
const POLL: Duration = Duration::from_millis(500);
/// Time for a failed peer's last notice to reach the others. It may have only just started, and still need to connect.
const FAREWELL: Duration = Duration::from_secs(3);
/// Maximum number of one member's proposals that wait for the owner.
const PENDING_MAX: usize = 16;

/// What the choice of a run depends on.
#[derive(Debug, Clone, PartialEq)]
struct RunOption {
    verdict: Verdict,
    is_configured: bool,
    /// Whether the run is a proposal that enough members have accepted, and that none has finished.
    is_agreed: bool,
    /// `Some` if the peer has this run's mixing state. The flag is whether the others still need it in the run.
    started: Option<bool>,
    finished_at: Option<SystemTime>,
}

/// Returns the index of the run to execute or wait for. `options` is ordered by age.
fn choose(options: &[RunOption], until_done: bool) -> Option<usize> {
    let first = |fits: &dyn Fn(&RunOption) -> bool| options.iter().position(fits);
    first(&|run| run.started == Some(true) && matches!(run.verdict, Verdict::Accepted | Verdict::Finished))
        .or_else(|| first(&|run| run.is_agreed && run.verdict == Verdict::Accepted))
        .or_else(|| {
            first(&|run| {
                run.is_configured
                    && (until_done || matches!(run.verdict, Verdict::Accepted | Verdict::Pending))
            })
        })
        .or_else(|| first(&|run| run.started.is_some() && run.verdict == Verdict::Finished))
        .or_else(|| {
            (0..options.len())
                .filter(|at| options[*at].finished_at.is_some())
                .max_by_key(|at| options[*at].finished_at)
        })
        .or_else(|| first(&|run| run.is_configured))
}

struct RunSchedule<'a> {
    host: &'a Arc<PeerHost>,
    /// The proposed or finished runs that have failed here since the process started, with the reason that others may see.
    failed: BTreeMap<RunId, String>,
    /// The budget's verdict on each proposal. It is slow to compute, and changes only when a run starts or ends.
    budgets: Mutex<BTreeMap<RunId, Option<String>>>,
    /// Whether a run was in progress at the last review.
    was_closing: AtomicBool,
}

impl RunSchedule<'_> {
    fn verdict(&self, run: &KnownRun) -> Verdict {
        if run.is_finished() {
            return Verdict::Finished;
        }
        if let Some(refusal) = self.obstacle(run) {
            consent::withdraw_offer(&run.site, &run.id);
            return Verdict::Refused(refusal);
        }
        match consent::offer_to_peer(&run.site, &run.id, &run.spec, run.file.signature.clone()) {
            ConsentVerdict::Accepted { .. } => {
                self.failed.get(&run.id).cloned().map_or(Verdict::Accepted, Verdict::Refused)
            }
            ConsentVerdict::Pending => Verdict::Pending,
            ConsentVerdict::Refused(reason) => Verdict::Refused(reason.text),
        }
    }

    /// Returns why a proposal could not start here even with the owner's approval.
    fn obstacle(&self, run: &KnownRun) -> Option<String> {
        if run.is_configured || self.has_state(run) {
            return None;
        }
        let budget = || budget_refusal(&self.host.settings, &run.site, &run.id, &run.spec);
        RunStart::find(self.host, run)
            .err()
            .or_else(|| lock(&self.budgets).entry(run.id.clone()).or_insert_with(budget).clone())
    }

    fn has_state(&self, run: &KnownRun) -> bool {
        run.folder.join("state").exists()
            || self.host.runs.started().is_ok_and(|started| started.as_ref() == Some(&run.id))
    }

    /// Publishes this site's verdicts. Returns the chosen run, and whether the site may execute it.
    fn review(&self) -> Result<(Arc<KnownRun>, bool), WorkerError> {
        let host = self.host;
        let (others, started) = (host.notices.others(), host.runs.started()?);
        let is_closing = host.active().is_some_and(|active| !active.shared.view().is_closed);
        if self.was_closing.swap(is_closing, Ordering::Relaxed) != is_closing {
            lock(&self.budgets).clear();
        }
        let (mut standings, mut runs, mut options) = (BTreeMap::new(), Vec::new(), Vec::new());
        for run in host.runs.reload()? {
            let is_offered = run.is_configured || run.file.proposer.is_some();
            if !is_offered && !run.is_finished() {
                continue;
            }
            let verdict = self.verdict(&run);
            let proposed = (run.file.proposer.as_ref() == Some(&host.name)).then_some(run.file.time);
            standings.insert(run.id.clone(), RunStanding { verdict: verdict.clone(), proposed });
            let count = |wanted: Verdict| {
                others.values().filter(|notice| notice.verdict(&run.id) == Some(&wanted)).count()
            };
            let is_running = host.notices.in_run(&run.id).values().any(|notice| notice.progress.has_started);
            let is_agreed = run.file.proposer.is_some()
                && (is_running || count(Verdict::Accepted) + 1 >= run.nodes())
                && count(Verdict::Finished) == 0;
            if is_offered {
                let started =
                    (started.as_ref() == Some(&run.id)).then_some(verdict != Verdict::Finished || is_closing);
                options.push(RunOption {
                    verdict,
                    is_configured: run.is_configured,
                    is_agreed,
                    started,
                    finished_at: run.finished_at(),
                });
                runs.push(run);
            }
        }
        host.notices.publish(|notice| notice.runs = standings);
        let at = choose(&options, host.settings.until_done).expect("the configured run is a candidate");
        let (run, verdict) = (runs.swap_remove(at), &options[at].verdict);
        // A finished run without its state would start again from the first round, so the peer stays idle.
        let can_reopen = self.has_state(&run) && !self.failed.contains_key(&run.id);
        let may_execute = *verdict == Verdict::Accepted || (*verdict == Verdict::Finished && can_reopen);
        Ok((run, may_execute))
    }

    /// Completes when `run` is no longer the one to execute, or fails when the GPU has become unusable.
    async fn superseded(&self, run: &KnownRun) -> Result<(), WorkerError> {
        loop {
            sleep(POLL).await;
            check_gpu()?;
            if !matches!(self.review()?, (chosen, true) if chosen.id == run.id) {
                return Ok(());
            }
        }
    }

    /// Refuses a run that has failed here, with a reason that the other members may see.
    async fn give_up(&mut self, run: &KnownRun, error: &WorkerError) {
        let failure = match error {
            WorkerError::Run(reason) => JobError::declined(DeclineReason::Spec, reason.clone()),
            WorkerError::RunKey(error) => JobError::declined(DeclineReason::Spec, error.to_string()),
            _ => JobError::failed(
                DeclineReason::Training,
                "its data or its training failed; its log has the cause".into(),
            ),
        };
        let reason = match run.gateway.admit(&run.id, 0, &run.spec, run.job_kind()) {
            Ok(permit) => permit.disclose(failure).await,
            Err(refusal) => refusal,
        };
        self.failed.insert(run.id.clone(), reason.to_string());
    }

    /// Tells the other members why this peer is about to exit. They would otherwise only see that it cannot be reached.
    async fn announce_failure(&mut self, run: &KnownRun, error: &WorkerError) {
        self.give_up(run, error).await;
        if self.review().is_ok() {
            sleep(FAREWELL).await;
        }
    }
}

/// Returns whether an error concerns one run, so that the process could execute another.
fn is_failure_of_run(error: &WorkerError) -> bool {
    matches!(
        error,
        WorkerError::Run(_) | WorkerError::RunKey(_) | WorkerError::Training(_) | WorkerError::Model(_)
    )
}

/// Executes one run after another, until the peer stops, leaves or is done.
pub(crate) async fn serve_runs(
    host: &Arc<PeerHost>,
    resources: &RunResources,
    stop: &CancellationToken,
) -> Result<PeerExit, WorkerError> {
    let _collecting = AbortOnDropHandle::new(tokio::spawn(collect_proposals(Arc::clone(host))));
    let mut schedule = RunSchedule {
        host,
        failed: BTreeMap::new(),
        budgets: Mutex::default(),
        was_closing: AtomicBool::new(false),
    };
    for run in host
        .runs
        .reload()?
        .iter()
        .filter(|run| run.is_configured && host.settings.until_done)
        .chain(&host.runs.last_trained()?.filter(|_| !host.settings.until_done))
    {
        final_model::restore(host, run)?;
    }
    while !stop.is_cancelled() {
        if host.left.is_cancelled() {
            // Let the reply to the request go out.
            sleep(POLL).await;
            return Ok(PeerExit::Left);
        }
        let (run, may_execute) = schedule.review()?;
        host.notices
            .publish(|notice| (notice.current, notice.progress) = (run.id.clone(), RunProgress::default()));
        if !may_execute {
            if host.settings.until_done && run.is_finished() {
                return Ok(PeerExit::Done);
            }
            stop.run_until_cancelled(sleep(POLL)).await;
            continue;
        }
        let interrupt = stop.child_token();
        let ended = {
            let mut execution = pin!(execute(host, resources, &run, &interrupt));
            tokio::select! {
                biased;
                ended = &mut execution => ended,
                reviewed = host.left.run_until_cancelled(schedule.superseded(&run)) => {
                    interrupt.cancel();
                    let ended = execution.await;
                    reviewed.transpose().and(ended)
                }
            }
        };
        *lock(&host.active) = None;
        if let Err(error) = check_gpu() {
            stop.run_until_cancelled(schedule.announce_failure(&run, &error)).await;
            return Err(error);
        }
        if ended.as_ref().is_err_and(|error| disk::is_full(&error.to_string())) {
            // The run then resumes from its stored state, as after a restart.
            host.notices.publish(|notice| (notice.is_disk_full, notice.progress.sum) = (true, None));
            stop.run_until_cancelled(disk::wait_for_space(&host.settings.state_dir)).await;
            host.notices.publish(|notice| notice.is_disk_full = false);
            continue;
        }
        match (ended, schedule.verdict(&run)) {
            // A job fails if the owner has just withdrawn the approval.
            (Ok(PeerExit::Stopped), _) | (Err(_), Verdict::Pending | Verdict::Refused(_)) => {}
            // One member's run file must not stop the other members' processes.
            (Err(error), Verdict::Accepted) if is_failure_of_run(&error) && !run.is_configured => {
                tracing::error!(run = %run.id, %error, "this site cannot take part in the run; restart the peer to try again");
                schedule.give_up(&run, &error).await;
            }
            // The site's data may have changed since the run ended. That must not keep it out of later runs.
            (Err(error @ WorkerError::Training(_)), Verdict::Finished) => {
                tracing::warn!(run = %run.id, %error, "the finished run cannot be opened again; its result is kept, and the peer waits for a proposal");
                schedule.failed.insert(run.id.clone(), String::new());
            }
            (Err(error), Verdict::Accepted) if is_failure_of_run(&error) && run.nodes() > 1 => {
                stop.run_until_cancelled(schedule.announce_failure(&run, &error)).await;
                return Err(error);
            }
            (ended, _) => return ended,
        }
    }
    Ok(PeerExit::Stopped)
}

/// Fetches each proposal from the member that made it.
async fn collect_proposals(host: Arc<PeerHost>) {
    loop {
        sleep(POLL).await;
        let own = host.notices.own();
        for (name, notice) in host.notices.others() {
            let is_theirs =
                |id: &RunId| host.runs.get(id).is_some_and(|run| run.file.proposer.as_ref() == Some(&name));
            let pending =
                own.runs.iter().filter(|(id, run)| run.verdict == Verdict::Pending && is_theirs(id)).count();
            let new = notice.runs.iter().find(|(id, standing)| {
                let known =
                    host.runs.get(id).filter(|run| run.file.proposer.is_some()).map(|run| run.file.time);
                standing.verdict == Verdict::Accepted && standing.proposed > known
            });
            if let Some((id, _)) = new.filter(|_| pending < PENDING_MAX)
                && let Err(why) = fetch_proposal(&host, &name, id).await
            {
                host.certificates.refusals.log(&name, &format!("its proposal {id} cannot be used: {why}"));
            }
        }
    }
}

async fn fetch_proposal(host: &PeerHost, proposer: &str, id: &RunId) -> Result<(), String> {
    let file: RunFile = documents::fetch(host, proposer, id, PeerDocumentKind::RunFile).await?;
    if run_id(&RunSpec::from_json(&file.spec).map_err(|error| error.to_string())?) != *id {
        return Err("the run file has another digest".to_owned());
    }
    let signature = file.signature.clone().or_else(|| host.runs.get(id)?.file.signature.clone());
    let added = host.runs.add(id, &RunFile { proposer: Some(proposer.to_owned()), signature, ..file });
    added.and_then(|()| host.runs.reload()).map_err(|error| error.to_string())?;
    tracing::info!(run = %id, proposer, "received a proposal");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use Verdict::{Accepted, Finished, Pending, Refused};

    #[test]
    fn a_proposal_starts_once_it_is_agreed_and_the_current_run_is_over() {
        let configured = |verdict, started| RunOption {
            verdict,
            is_configured: true,
            is_agreed: false,
            started,
            finished_at: None,
        };
        let proposal = |verdict, is_agreed| RunOption {
            verdict,
            is_configured: false,
            is_agreed,
            started: None,
            finished_at: None,
        };
        for (options, expected) in [
            (vec![configured(Accepted, Some(true)), proposal(Accepted, true)], 0),
            (vec![configured(Finished, Some(true)), proposal(Accepted, true)], 0),
            (vec![configured(Finished, Some(false)), proposal(Pending, true)], 0),
            (vec![configured(Finished, Some(false)), proposal(Accepted, false), proposal(Accepted, true)], 2),
            (vec![configured(Refused(String::new()), Some(true)), proposal(Accepted, true)], 1),
            (
                vec![
                    configured(Finished, None),
                    RunOption { started: Some(false), ..proposal(Finished, false) },
                ],
                1,
            ),
        ] {
            assert_eq!(choose(&options, false), Some(expected), "{options:?}");
        }
    }

    #[test]
    fn after_a_failed_proposal_the_peer_returns_to_the_run_that_finished_last() {
        let run = |verdict, is_configured, seconds: Option<u64>| RunOption {
            verdict,
            is_configured,
            is_agreed: false,
            started: None,
            finished_at: seconds.map(|seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)),
        };
        let options = [
            run(Finished, true, Some(1)),
            run(Finished, false, Some(3)),
            run(Finished, false, Some(2)),
            run(Refused(String::new()), false, None),
        ];
        assert_eq!([false, true].map(|until_done| choose(&options, until_done)), [Some(1), Some(0)]);
    }
}
