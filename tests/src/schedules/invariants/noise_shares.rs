//! Invariant: a sum is released only with enough noise shares. Fewer shares would give less privacy than the
//! ledger records.

/// Checks that a round has at least the number of shares that the accounting assumes.
///
/// # Errors
/// Fails if `participants` is below `least`.
pub fn enough_shares(participants: usize, least: u64) -> Result<(), String> {
    if participants as u64 >= least {
        return Ok(());
    }
    Err(format!("a sum of {participants} noise shares is released, at least {least} make it private"))
}
