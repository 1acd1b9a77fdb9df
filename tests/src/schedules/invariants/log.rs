//! Invariant: the event log has consecutive sequence numbers and records every committed round once, in
//! order.

use proto::event::RunEvent;

/// Checks the stored events, given that `committed` rounds are durable.
///
/// # Errors
/// Fails if a sequence number is missing or repeated, or if a round is announced twice, too early or out of
/// order.
pub fn log(lines: &[(u64, RunEvent)], committed: usize) -> Result<(), String> {
    let mut rounds = 0;
    for (expected, (sequence, event)) in (0_u64..).zip(lines) {
        if *sequence != expected {
            return Err(format!("event {sequence} stands where {expected} was due"));
        }
        if let RunEvent::RoundCommitted { round, .. } = event {
            if *round != rounds || rounds >= committed as u64 {
                return Err(format!("round {round} is announced where {rounds} of {committed} was due"));
            }
            rounds += 1;
        }
    }
    let over = matches!(lines.last(), Some((_, RunEvent::Finished { .. })));
    if over && rounds != committed as u64 {
        return Err(format!("{rounds} of {committed} rounds were announced"));
    }
    Ok(())
}
