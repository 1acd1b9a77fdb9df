//! Answers `starling run check --sites` between jobs. A check takes the first steps of the real jobs, and stops before
//! anything is computed, reserved or charged.

use super::{Contents, JobError, JobPermit, JobRequest, JobRunner, PendingDisclosure, run_setup};
use proto::{
    site_check::{MAX_FINDINGS, is_check_id},
    v1::{
        CheckFinding, DeclineReason, SiteCheckReply, SiteCheckRequest, WorkerMessage, worker_message::Body,
    },
};
use site::{
    admission::JobKind,
    check::{self, CheckDepth},
    disclosures::DisclosureKind,
    expressions,
    gateway::Checked,
    spec_error,
};
use spec::{RunSpec, names::RunId};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

/// Interval at which a running check looks whether the worker is stopping.
const STOP_POLL: Duration = Duration::from_millis(250);
/// Time that is kept for reporting code that hangs, before the coordinator stops waiting.
const REPLY_TIME: Duration = Duration::from_secs(3);

/// A request that waits for the current job to end.
pub(in crate::driver) struct QueuedCheck {
    request: SiteCheckRequest,
    /// The session that sent the request. Its number means nothing in a later one.
    session: mpsc::WeakSender<WorkerMessage>,
    deadline: Instant,
}

impl QueuedCheck {
    pub(in crate::driver) fn new(
        request: SiteCheckRequest,
        session: mpsc::WeakSender<WorkerMessage>,
    ) -> Self {
        Self { deadline: Instant::now() + Duration::from_secs(request.timeout_s.into()), request, session }
    }
}

/// Answers checks until there is a job. Returns `None` if the worker is stopping.
pub(super) async fn answer_until_job(
    runner: &mut JobRunner,
    jobs: &mut mpsc::Receiver<JobRequest>,
    checks: &mut mpsc::Receiver<QueuedCheck>,
) -> Option<JobRequest> {
    loop {
        let QueuedCheck { request, session, deadline } = tokio::select! {
            biased;
            job = jobs.recv() => return job,
            Some(check) = checks.recv() => check,
        };
        if Instant::now() >= deadline {
            continue;
        }
        runner.lane.begin().await;
        let stopping = CancellationToken::new();
        let _interrupt = super::interrupt::on_cancel(&runner.trainer.interrupt, &stopping);
        let watch_for_stop = async {
            while !jobs.is_closed() {
                tokio::time::sleep(STOP_POLL).await;
            }
            stopping.cancel();
            std::future::pending().await
        };
        let answered = tokio::select! {
            biased;
            answered = Box::pin(answer(runner, &request, deadline)) => answered,
            never = watch_for_stop => never,
        };
        runner.lane.end();
        let reply = match answered {
            Ok(reply) => reply.into_inner(),
            Err(JobError::Declined(_, why)) => {
                tracing::warn!(why = why.text, "cannot check a run file");
                SiteCheckReply {
                    findings: vec![CheckFinding::failure("worker", &why)],
                    ..SiteCheckReply::default()
                }
            }
            Err(_) => continue,
        };
        if let Some(session) = session.upgrade() {
            let body = Body::Check(SiteCheckReply { number: request.number, ..reply });
            let _ = session.send(WorkerMessage { body: Some(body) }).await;
        }
    }
}

async fn answer(
    runner: &mut JobRunner,
    request: &SiteCheckRequest,
    deadline: Instant,
) -> Result<Checked<SiteCheckReply>, JobError> {
    // A check must not touch the snapshot or the approval of a run.
    let id = request.id.parse::<RunId>().ok().filter(|id| is_check_id(id.as_str()));
    let id =
        id.ok_or_else(|| JobError::declined(DeclineReason::Spec, "the check has an invalid id".to_owned()))?;
    let spec = Arc::new(RunSpec::from_json(&request.spec).map_err(spec_error)?);
    let kind = match (request.wants_description, spec.pipeline().is_evaluation()) {
        (true, _) => JobKind::Schema,
        (false, true) => JobKind::Evaluation,
        (false, false) => JobKind::Training,
    };
    let (gateway, request) = (runner.gateway.clone(), request.clone());
    let admitted = tokio::task::spawn_blocking(move || gateway.admit_check(&id, &spec, kind, request));
    let (permit, findings, depth) = admitted.await.map_err(|_| JobError::Cancelled)??;
    let secret_tag = permit.secret_tag();
    let mut reply = SiteCheckReply { findings, secret_tag, ..SiteCheckReply::default() };
    if depth == CheckDepth::Code {
        let (id, interrupt) = (permit.run.clone(), Arc::clone(&runner.trainer.interrupt));
        let until =
            (deadline - REPLY_TIME.min(deadline.saturating_duration_since(Instant::now()) / 2)).into_std();
        let step = permit.inspect(move |config, spec| {
            site::code::CodeRunner::new(config, interrupt).synthetic_step(id.as_str(), spec, until)
        });
        reply.findings.extend(step.await?);
    } else if depth != CheckDepth::Settings {
        // The same file may have been checked before, and the owner may have corrected the database since.
        runner.snapshots.discard(&permit.run);
        let examined = examine(runner, &permit, kind, depth, deadline, &mut reply).await;
        runner.snapshots.discard(&permit.run);
        runner.trainer.release(permit.run.clone()).await;
        let topic = if depth == CheckDepth::Rows { "rows" } else { "header" };
        match examined {
            Ok(()) | Err(JobError::Confirmed(_)) => {}
            Err(JobError::Cancelled) => return Err(JobError::Cancelled),
            Err(JobError::Declined(_, why)) => reply.findings.push(CheckFinding::failure(topic, &why)),
            Err(JobError::Failed(reason, why)) => {
                reply.findings.push(CheckFinding::failure(topic, &permit.public_failure(reason, &why).1));
            }
        }
    }
    truncate(&mut reply.findings);
    let messages: Vec<&str> = reply.findings.iter().map(|finding| finding.message.as_str()).collect();
    let text = if messages.is_empty() { "no problem was found".to_owned() } else { messages.join("; ") };
    tracing::info!(id = %permit.run, findings = text, "checked a run file");
    let contents = Contents::without_figures("the reply to a check of a run file");
    permit.release(reply, PendingDisclosure::text(DisclosureKind::Failure, &text), contents).await
}

/// Adds the findings about the data. The error is the one with which the real job would end.
async fn examine(
    runner: &mut JobRunner,
    permit: &JobPermit,
    kind: JobKind,
    depth: CheckDepth,
    deadline: Instant,
    reply: &mut SiteCheckReply,
) -> Result<(), JobError> {
    let (spec, never) = (Arc::clone(permit.plan.spec()), CancellationToken::new());
    timeout_at(deadline, runner.select_snapshot(permit, false, &never))
        .await
        .map_err(|_| JobError::Cancelled)??;
    run_setup::check_memory(&mut runner.trainer, permit).await?;
    let absent = match permit.inspect(check::header_problems).await? {
        // The job's own reader gives the better message.
        Err(_) if depth == CheckDepth::Rows => Vec::new(),
        other => other?,
    };
    reply.findings.extend(absent.iter().map(|problem| CheckFinding::problem("header", problem)));
    reply.findings.extend(permit.inspect(check::site_variable_refusal).await?);
    if depth != CheckDepth::Rows {
        return Ok(());
    }
    if permit.hides_failures() {
        reply.findings.extend(check::unchecked_declarations(&permit.plan));
    }
    reply.findings.extend(permit.inspect(check::unchecked_pooled_limits).await?);
    let has_cohort = !spec::Cohort::for_run(&spec).is_empty() || spec::names_site(&spec);
    let is_unusable = has_cohort && reply.findings.iter().any(CheckFinding::is_problem);
    if !permit.hides_failures() && !is_unusable {
        // A flag about a cohort of one person would describe that person.
        let checking = permit.clone();
        tokio::task::spawn_blocking(move || checking.check_selection())
            .await
            .map_err(|_| JobError::Cancelled)??;
        reply.findings.extend(permit.inspect(check::column_findings).await?);
    }
    if !permit.hides_failures() && has_cohort {
        let known = reply.findings.clone();
        reply.findings.extend(
            permit.inspect(move |config, spec| check::unfiltered_warnings(config, spec, &known)).await?,
        );
    }
    if reply.findings.iter().any(CheckFinding::is_problem) {
        reply.findings.push(CheckFinding::unchecked(
            "rows",
            "the size limits can be checked only when the columns fit",
        ));
    } else if kind == JobKind::Schema {
        reply.description = run_setup::description(&runner.descriptions, permit, None, &never, |sites| sites)
            .await?
            .into_inner();
    } else if permit.plan.pipeline().is_analysis() {
        // Unless it is remembered, a cohort could be changed by one person at a time.
        let (id, remember) = (permit.run.clone(), !expressions::list(&spec).is_empty());
        runner.trainer.with_tables(move |tables| tables.check_rows(&id, &spec, remember)).await?;
    } else {
        runner
            .trainer
            .check_data(
                permit,
                if kind == JobKind::Evaluation { data::Split::Test } else { data::Split::Train },
            )
            .await?;
        let is_evaluated_too =
            kind == JobKind::Training && JobKind::in_rounds(&spec).any(|kind| kind == JobKind::Evaluation);
        if is_evaluated_too && !permit.hides_failures() {
            match runner.trainer.check_data(permit, data::Split::Test).await {
                // The run continues without this site's scores.
                Err(JobError::Failed(reason, why)) => {
                    let text = format!(
                        "this site will send no scores: {}",
                        permit.public_failure(reason, &why).1.text
                    );
                    reply.findings.push(CheckFinding::warning("rows", &text));
                }
                other => other?,
            }
        }
    }
    Ok(())
}

/// Limits the number of findings without losing the fact that there is a problem.
fn truncate(findings: &mut Vec<CheckFinding>) {
    if findings.len() > MAX_FINDINGS {
        findings.sort_by_key(|finding| !finding.is_problem());
        let more = findings.drain(MAX_FINDINGS..).count();
        findings.push(CheckFinding::warning("values", &format!("{more} more findings are not listed")));
    }
}
