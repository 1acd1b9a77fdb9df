//! Follows a run's event log across reconnections, delivering every event once and in order.
//!
//! Events are numbered consecutively, so a new connection resumes at the first unseen number. Duplicates are
//! dropped, and a missing number is an error.

use crate::{
    client::{CoordinatorTarget, OperatorConnection},
    exit::{CommandError, FailureCode},
};
use proto::{event::RunEvent, v1};
use serde_json::Value;
use std::time::{Duration, Instant};
use tonic::Code as Grpc;

/// How long to keep reconnecting, for example during a coordinator restart or a DNS change.
const RECONNECT_TIMEOUT: Duration = Duration::from_mins(2);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// One event of a run's log.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LoggedEvent {
    /// Position in the log.
    pub(crate) sequence: u64,
    /// Time of the event in Unix milliseconds.
    pub(crate) time_ms: u64,
    /// The event's raw JSON.
    pub(crate) body: Value,
    /// The parsed event, if this version knows its kind.
    pub(crate) event: Option<RunEvent>,
}

impl LoggedEvent {
    /// Parses an event from the wire. The body of an unknown kind is kept as raw JSON.
    pub(crate) fn new(event: &v1::Event) -> Self {
        let body = serde_json::from_str(&event.body).unwrap_or_else(|_| Value::from(event.body.as_str()));
        Self {
            sequence: event.sequence,
            time_ms: event.time_ms,
            event: serde_json::from_value(body.clone()).ok(),
            body,
        }
    }

    /// Returns one JSON object with `sequence`, `time_ms` and the event's fields.
    pub(crate) fn json(&self) -> Value {
        let mut all = match &self.body {
            Value::Object(map) => map.clone(),
            other => serde_json::Map::from_iter([("body".to_owned(), other.clone())]),
        };
        all.insert("sequence".into(), self.sequence.into());
        all.insert("time_ms".into(), self.time_ms.into());
        Value::Object(all)
    }
}

/// A notification passed to the callback that follows a run.
#[derive(Debug)]
pub(crate) enum RunNotice<'a> {
    /// The next event.
    Event(&'a LoggedEvent),
    /// The connection was lost for the given reason and will be retried.
    Lost(&'a str),
    /// The connection was restored.
    Back,
}

/// Passes each event, starting at `from`, to `each` until the run ends. Returns the final event.
pub(crate) async fn follow(
    target: &CoordinatorTarget,
    run: &str,
    from: u64,
    mut each: impl FnMut(RunNotice<'_>) -> Result<(), CommandError>,
) -> Result<RunEvent, CommandError> {
    let mut next = from;
    let mut lost: Option<Instant> = None;
    loop {
        let broken = match OperatorConnection::connect(target).await {
            Ok(mut operator) => {
                let mut progressed = |seen: RunNotice<'_>| {
                    if lost.take().is_some() {
                        each(RunNotice::Back)?;
                    }
                    each(seen)
                };
                match listen(&mut operator, run, &mut next, &mut progressed).await? {
                    StreamOutcome::Last(event) => return Ok(event),
                    StreamOutcome::Broken(why) => CommandError::new(FailureCode::Unavailable, why),
                }
            }
            // Do not retry if the first attempt fails, because the address is probably wrong.
            Err(failure) if failure.code != FailureCode::Unavailable || (lost.is_none() && next == from) => {
                return Err(failure);
            }
            Err(failure) => failure,
        };
        match lost {
            None => {
                lost = Some(Instant::now());
                each(RunNotice::Lost(&broken.message))?;
            }
            Some(since) if since.elapsed() > RECONNECT_TIMEOUT => return Err(broken),
            Some(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

enum StreamOutcome {
    Last(RunEvent),
    Broken(String),
}

/// Streams events over one connection until the run ends or the connection breaks.
async fn listen(
    operator: &mut OperatorConnection,
    run: &str,
    next: &mut u64,
    each: &mut impl FnMut(RunNotice<'_>) -> Result<(), CommandError>,
) -> Result<StreamOutcome, CommandError> {
    let request = v1::WatchRunRequest { run: run.to_owned(), from: *next };
    let mut stream = match operator.client.watch_run(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) if is_interruption(status.code()) => {
            return Ok(StreamOutcome::Broken(status.message().to_owned()));
        }
        Err(status) => return Err(operator.run_failure(run, &status).await),
    };
    let mut last = None;
    loop {
        let event = match stream.message().await {
            Ok(Some(event)) => event,
            // The coordinator closes the stream after a final event, unless the run was resumed.
            Ok(None) | Err(_) if last.is_some() => break,
            Ok(None) => return Ok(StreamOutcome::Broken("the coordinator closed the stream".into())),
            Err(status) if is_interruption(status.code()) => {
                return Ok(StreamOutcome::Broken(status.message().to_owned()));
            }
            Err(status) => return Err(operator.run_failure(run, &status).await),
        };
        if event.sequence < *next {
            continue;
        }
        if event.sequence > *next {
            let text = format!("event {} came instead of event {next}: the log has a gap", event.sequence);
            return Err(CommandError::internal(text));
        }
        *next += 1;
        let logged = LoggedEvent::new(&event);
        each(RunNotice::Event(&logged))?;
        last = end_after(last, logged.event);
    }
    Ok(last.map_or_else(|| StreamOutcome::Broken(String::new()), StreamOutcome::Last))
}

/// Updates the run's final event with the next logged event. Late updates can still be logged after the end,
/// so only extending or resuming the run clears it.
fn end_after(end: Option<RunEvent>, event: Option<RunEvent>) -> Option<RunEvent> {
    match event {
        Some(event) if event.is_last() => Some(event),
        Some(RunEvent::Extended { .. } | RunEvent::Resumed { .. }) => None,
        _ => end,
    }
}

/// Returns true if the status indicates a connection failure rather than a bad request.
fn is_interruption(code: Grpc) -> bool {
    matches!(
        code,
        Grpc::Unavailable
            | Grpc::Unknown
            | Grpc::Internal
            | Grpc::Cancelled
            | Grpc::DeadlineExceeded
            | Grpc::Aborted
    )
}

/// Converts a run's final event into the command's result. Only a finished run is a success.
pub(crate) fn run_outcome(run: &str, last: &RunEvent) -> Result<(), CommandError> {
    match last {
        RunEvent::Cancelled {} => {
            Err(CommandError::new(FailureCode::Failed, format!("run {run} was cancelled")))
        }
        RunEvent::Failed { reason } => Err(CommandError::new(
            FailureCode::Failed,
            format!("run {run} failed: {reason}{}", recovery_advice(run, reason)),
        )),
        RunEvent::Exhausted { rounds, reason, .. } => Err(CommandError::new(
            FailureCode::Exhausted,
            format!("run {run} stopped after {rounds} rounds, its model is saved: {reason}"),
        )),
        _ => Ok(()),
    }
}

/// Returns advice on continuing after a failure, unless `reason` already contains some.
fn recovery_advice(run: &str, reason: &str) -> String {
    if reason.contains("`starling run ") {
        return String::new();
    }
    format!(
        "; if the run file is at fault, change it and start from this run's model: `starling run submit \
         FILE --from \
         {run}`; otherwise fix the cause, and `starling run resume {run}` continues after the last round"
    )
}

#[cfg(test)]
mod tests;
