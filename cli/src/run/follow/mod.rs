//! Follows a run's event log across reconnections, delivering every event once and in order.
//!
//! Events are numbered consecutively, and a missing number is an error. A new connection resumes at the last
//! delivered event. If that event is gone or differs, the coordinator was restored to an earlier state. The log
//! is then compared from its beginning, and delivery continues at the first difference.

mod cursor;

use crate::{
    client::{CoordinatorTarget, OperatorConnection},
    terminal::event::{LoggedEvent, names_next_command},
};
use causes::{CommandError, FailureCode};
use cursor::LogCursor;
use proto::{
    event::{LOG_LENGTH_HEADER, RunEvent},
    v1,
};
use std::time::{Duration, Instant};
use tonic::Code as Grpc;

/// How long to keep reconnecting, for example during a coordinator restart or a DNS change.
const RECONNECT_TIMEOUT: Duration = Duration::from_mins(2);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// A notification passed to the callback that follows a run.
#[derive(Debug)]
pub(crate) enum RunNotice<'a> {
    /// The next event.
    Event(&'a LoggedEvent),
    /// The connection was lost for the given reason and will be retried.
    Lost(&'a str),
    /// The connection was restored.
    Back,
    /// The delivered events `first` to `last` no longer exist. Delivery continues at `first`.
    Restored { first: u64, last: u64 },
}

/// Passes each event, starting at `from`, to `each` until the run ends. Returns the final event.
pub(crate) async fn follow(
    target: &CoordinatorTarget,
    run: &str,
    from: u64,
    mut each: impl FnMut(RunNotice<'_>) -> Result<(), CommandError>,
) -> Result<RunEvent, CommandError> {
    let mut cursor = LogCursor::new(from);
    let mut lost: Option<Instant> = None;
    loop {
        let broken = match OperatorConnection::connect_to_watch(target).await {
            Ok(mut operator) => {
                // `listen` reports `Back` for every new stream, but it matters only after a loss.
                let mut notify = |notice: RunNotice<'_>| match notice {
                    RunNotice::Back if lost.take().is_none() => Ok(()),
                    notice => each(notice),
                };
                let mut start = cursor.resume_at();
                loop {
                    match listen(&mut operator, run, start, &mut cursor, &mut notify).await? {
                        StreamOutcome::Last(event) => return Ok(event),
                        StreamOutcome::Replay => start = 0,
                        StreamOutcome::Broken(why) => break CommandError::new(FailureCode::Unavailable, why),
                    }
                }
            }
            // Do not retry if the first attempt fails, because the address is probably wrong.
            Err(failure)
                if failure.code != FailureCode::Unavailable
                    || (lost.is_none() && !cursor.has_delivered()) =>
            {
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
    /// The log must be read from its beginning, to find where it changed or how the run ended.
    Replay,
    Broken(String),
}

/// Streams events from `start` on, until the run ends or the connection breaks. Events before the cursor are
/// only compared.
async fn listen(
    operator: &mut OperatorConnection,
    run: &str,
    start: u64,
    cursor: &mut LogCursor,
    each: &mut impl FnMut(RunNotice<'_>) -> Result<(), CommandError>,
) -> Result<StreamOutcome, CommandError> {
    let request = v1::WatchRunRequest { run: run.to_owned(), from: start };
    let reply = match operator.client.watch_run(request).await {
        Ok(reply) => reply,
        Err(status) if is_interruption(status.code()) => {
            return Ok(StreamOutcome::Broken(status.message().to_owned()));
        }
        Err(status) if status.code() == Grpc::NotFound && cursor.has_delivered() => {
            return Err(vanished(run));
        }
        Err(status) => return Err(operator.run_failure(run, &status).await),
    };
    let length = log_length(&reply);
    if start > 0 && length.is_some_and(|length| cursor.is_beyond(length)) {
        return Ok(StreamOutcome::Replay);
    }
    let mut stream = reply.into_inner();
    let mut position = start;
    let mut last = None;
    let closed = loop {
        if length == Some(position) && cursor.is_beyond(position) {
            rewind(cursor, position, each)?;
        }
        let event = match stream.message().await {
            Ok(Some(event)) => event,
            Ok(None) => break Ok(()),
            Err(status) => break Err(status),
        };
        if event.sequence < position {
            continue;
        }
        if event.sequence > position {
            let text =
                format!("event {} came instead of event {position}: the log has a gap", event.sequence);
            return Err(CommandError::internal(text));
        }
        if position == start {
            each(RunNotice::Back)?;
        }
        if cursor.conflicts_with(position, event.time_ms) {
            match (start, position) {
                // Even the submission differs, so another run has taken the id.
                (_, 0) => return Err(vanished(run)),
                (0, _) => rewind(cursor, position, each)?,
                _ => return Ok(StreamOutcome::Replay),
            }
        }
        let logged = LoggedEvent::new(&event);
        if position == cursor.next() {
            cursor.advance(event.time_ms);
            each(RunNotice::Event(&logged))?;
        }
        position += 1;
        last = end_after(last, logged.event);
    };
    // The coordinator closes the stream after a final event, unless the run was resumed.
    let is_complete = position >= length.unwrap_or(0) && (closed.is_ok() || position >= cursor.next());
    match (last.filter(|_| is_complete), closed) {
        (Some(last), _) => {
            if cursor.is_beyond(position) {
                rewind(cursor, position, each)?;
            }
            Ok(StreamOutcome::Last(last))
        }
        (None, Ok(())) if start > 0 => Ok(StreamOutcome::Replay),
        (None, Ok(())) => Ok(StreamOutcome::Broken("the coordinator closed the stream".into())),
        (None, Err(status)) if is_interruption(status.code()) => {
            Ok(StreamOutcome::Broken(status.message().to_owned()))
        }
        (None, Err(status)) => Err(operator.run_failure(run, &status).await),
    }
}

/// Returns the number of events in the log when a stream began.
pub(super) fn log_length<Stream>(reply: &tonic::Response<Stream>) -> Option<u64> {
    reply.metadata().get(LOG_LENGTH_HEADER)?.to_str().ok()?.parse().ok()
}

/// Reports that the events from `sequence` on no longer exist, and continues there.
fn rewind(
    cursor: &mut LogCursor,
    sequence: u64,
    each: &mut impl FnMut(RunNotice<'_>) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let last = cursor.next() - 1;
    cursor.rewind(sequence);
    each(RunNotice::Restored { first: sequence, last })
}

fn vanished(run: &str) -> CommandError {
    let text = format!(
        "run {run} no longer exists: it was deleted, or the coordinator was restored to an earlier state; \
         `starling audit` shows what happened, and `starling run list` the remaining runs"
    );
    CommandError::new(FailureCode::NotFound, text)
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
        RunEvent::Failed { reason, cause } => Err(CommandError::new(
            FailureCode::Failed,
            format!("run {run} failed: {reason}{}", recovery_advice(run, cause.as_ref())),
        )),
        RunEvent::Exhausted { rounds, reason, .. } => Err(CommandError::new(
            FailureCode::Exhausted,
            format!("run {run} stopped after {rounds} rounds, its model is saved: {reason}"),
        )),
        _ => Ok(()),
    }
}

/// Returns advice on continuing after a failure, unless its reason already contains some.
fn recovery_advice(run: &str, cause: Option<&causes::Cause>) -> String {
    if names_next_command(cause) {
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
