//! `starling run watch`: streams a run's events. The exit code reports how the run ended.

use super::follow::{RunNotice, follow, run_outcome};
use crate::{
    client::{OperatorConnection, RemoteArgs},
    terminal::{
        event::{LoggedEvent, names_next_command},
        output,
        progress::ProgressDisplay,
        summary::{self as result, StrictArgs},
    },
};
use causes::{Cause, Code, CommandError, FailureCode};
use proto::{event::RunEvent, v1::RunState};
use spec::RunSpec;
use std::{convert::Infallible, time::Duration};
use tokio::{sync::Notify, time::timeout};

/// The time without events after which the run's status is requested. It doubles while the run stays quiet.
const FIRST_STATUS_CHECK: Duration = Duration::from_secs(5);
const MAX_STATUS_INTERVAL: Duration = Duration::from_mins(1);

/// Follows a run until it ends. Ctrl-C stops watching without affecting the run.
pub(super) async fn watch(
    run: &str,
    from: u64,
    remote: &RemoteArgs,
    strict: StrictArgs,
) -> Result<(), CommandError> {
    let detail = OperatorConnection::connect(&remote.target).await?.show(run).await?;
    let mut result = result::from_status(detail.causes.as_ref());
    let summary = detail.summary.unwrap_or_default();
    // Follow the ID, because a second run may take the same name in the meantime.
    let id = if summary.id.is_empty() { run.to_owned() } else { summary.id.clone() };
    let is_analysis = summary.algorithm == proto::analysis::ALGORITHM;
    let mut board = ProgressDisplay::new(summary.rounds, 0, !remote.json);
    board.set_run(&summary);
    if is_analysis {
        board.omit_routine_events();
    }
    let (activity, warn) = (Notify::new(), board.note_printer());
    let mut show = |seen: RunNotice<'_>| match seen {
        RunNotice::Event(logged) if remote.json => output::line(logged.json()),
        RunNotice::Event(logged) => board.show(logged),
        RunNotice::Lost(why) => {
            board.note(&format!("connection lost ({why}); trying again"));
            Ok(())
        }
        RunNotice::Restored { first, last } => {
            board.note(&format!(
                "the coordinator was restored to an earlier state, from a backup or after a crash: events {first} \
                 to {last} no longer exist; continuing from event {first}"
            ));
            Ok(())
        }
        RunNotice::Back => {
            board.note("connected again");
            Ok(())
        }
    };
    let mut has_rounds = summary.committed > 0;
    let mut cause = None;
    let observe = |seen: RunNotice<'_>| {
        if let RunNotice::Event(logged) = &seen {
            cause = logged.failure_cause().or(cause.take());
            result = result::from_object(&logged.body).or(result.take());
        }
        has_rounds |= matches!(
            seen,
            RunNotice::Event(LoggedEvent { event: Some(RunEvent::RoundCommitted { .. }), .. })
        );
        activity.notify_one();
        show(seen)
    };
    let ended = tokio::select! {
        biased;
        ended = follow(&remote.target, &id, from, observe) => ended,
        never = explain_silence(remote, &id, &activity, warn) => match never {},
        _ = tokio::signal::ctrl_c() => {
            let text = format!("no longer watching; run {id} continues (`starling run watch {id}`)");
            Err(CommandError::new(FailureCode::Interrupted, text))
        }
    };
    board.finish();
    let ended = ended?;
    let cause = cause.filter(|_| matches!(ended, RunEvent::Failed { .. }));
    let code = cause.as_ref().and_then(Cause::code);
    let outcome = if is_analysis || !has_rounds {
        let is_private =
            is_analysis && RunSpec::from_json(&detail.spec).is_ok_and(|spec| spec.pipeline().is_private());
        outcome_without_model(&id, &ended, code, is_private)
    } else {
        run_outcome(&id, &ended)
    };
    if outcome.is_ok() && is_analysis {
        super::report::print(&id, remote, result.as_ref()).await?;
    } else if outcome.is_ok() && summary.algorithm == crate::describe::EVALUATION_ONLY && !remote.json {
        super::status::print_evaluation(&id, remote).await?;
    }
    if !remote.json {
        result::print(result.as_ref(), if is_analysis { &result::SHOWN_WITH_TABLES } else { &[] })?;
    }
    outcome.map_err(|error| error.with_cause(cause))?;
    if let Some(spec) = RunSpec::from_json(&detail.spec)
        .ok()
        .filter(|_| !remote.json && matches!(ended, RunEvent::Finished { .. }))
    {
        output::note(format!("next: starling {}", next_command(&id, &spec)));
    }
    strict.check(result.as_ref())
}

/// Returns the subcommand that saves the result of a finished run.
fn next_command(run: &str, spec: &RunSpec) -> String {
    let pipeline = spec.pipeline();
    if spec::study(spec).is_some_and(|study| study.kind_names() == "trees") {
        format!("run export {run} --model --to model.json")
    } else if pipeline.is_analysis() || pipeline.is_evaluation() {
        format!("run report {run}")
    } else if spec.is_personalised() {
        format!("worker export {run} --to model.safetensors  # at each site")
    } else {
        format!("run export {run} --to model.safetensors")
    }
}

/// Prints why a run is quiet. No event reports a store failure, since events are stored first, or the sites that a run
/// waits for.
async fn explain_silence(
    remote: &RemoteArgs,
    run: &str,
    activity: &Notify,
    print: impl Fn(&str),
) -> Infallible {
    let (mut interval, mut printed) = (FIRST_STATUS_CHECK, None);
    loop {
        if timeout(interval, activity.notified()).await.is_ok() {
            (interval, printed) = (FIRST_STATUS_CHECK, None);
            continue;
        }
        interval = (interval * 2).min(MAX_STATUS_INTERVAL);
        if let Some(text) =
            reason_for_silence(remote, run).await.filter(|text| printed.as_ref() != Some(text))
        {
            print(&text);
            printed = Some(text);
        }
    }
}

/// Returns a message about what holds up a run. Connection errors are left to the event stream.
async fn reason_for_silence(remote: &RemoteArgs, run: &str) -> Option<String> {
    let detail = OperatorConnection::connect(&remote.target).await.ok()?.show(run).await.ok()?;
    let summary = detail.summary?;
    let cause = detail.causes.and_then(|causes| causes.reason?.parse()?.code());
    if matches!(cause, Some(Code::CoordinatorDiskFull | Code::StoreFailed)) {
        return Some(format!("warning: {}", summary.reason));
    }
    let is_waiting = summary.state() == RunState::Waiting && !summary.reason.is_empty();
    (is_waiting && !remote.json).then(|| format!("note: the run is waiting: {}", summary.reason))
}

/// Like [`run_outcome`], for an analysis or a run without a committed round. Neither leaves a model from which
/// another run could start. The sites of a private analysis keep the answers that they were charged for.
fn outcome_without_model(
    run: &str,
    last: &RunEvent,
    code: Option<Code>,
    is_private_analysis: bool,
) -> Result<(), CommandError> {
    match last {
        RunEvent::Failed { reason, cause } if !names_next_command(cause.as_ref()) => {
            let advice = if code == Some(Code::CoordinatorMemory) {
                "then submit the run again".to_owned()
            } else if is_private_analysis && code != Some(Code::NotConfirmed) {
                format!(
                    "if a site can fix the cause, `starling run resume {run}` reuses the answers that were paid for, but a new \
                     submission is charged again"
                )
            } else {
                format!(
                    "submit a corrected run file, or fix the cause at the site and use `starling run resume {run}`"
                )
            };
            Err(CommandError::new(FailureCode::Failed, format!("run {run} failed: {reason}; {advice}")))
        }
        RunEvent::Exhausted { reason, .. } => Err(CommandError::new(
            FailureCode::Exhausted,
            format!("run {run} stopped without a result: {reason}"),
        )),
        _ => run_outcome(run, last),
    }
}
