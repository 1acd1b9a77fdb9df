//! Invariant: the mean of the workers' states equals the server's vector (SCAFFOLD: `mean c_i = c`, FedDyn:
//! `mean h_i = H`). An update applied on only one side would bias the run permanently.

use algorithms::Vector;
use site::client_state::DurableClientState;

/// Maximum difference per element, which allows for `f32` rounding.
const TOLERANCE: f64 = 1e-4;

/// Returns the state that a worker will have once it learns its last aggregated round.
pub fn settled(durable: &DurableClientState, committed: Option<u64>) -> DurableClientState {
    let mut durable = durable.clone();
    if let Some(round) = durable.pending.as_ref().map(|pending| pending.round) {
        durable.on_round_committed(round, Some(round) == committed);
    }
    durable
}

/// Compares the server's vector `name` with the mean over `states`. Each entry is a member's settled state
/// and its last aggregated round.
///
/// # Errors
/// Fails if a state lacks its last aggregated round, or if the mean is off by more than 1e-4.
pub fn balance(
    name: &str,
    server: &Vector,
    states: &[(DurableClientState, Option<u64>)],
) -> Result<(), String> {
    if let Some((durable, committed)) = states.iter().find(|(durable, committed)| durable.round != *committed)
    {
        return Err(format!("a state contains {:?}, the coordinator counted {committed:?}", durable.round));
    }
    for (k, server) in server.iter().enumerate() {
        let own = |(durable, _): &(DurableClientState, Option<u64>)| {
            durable.state.get(name).map_or(0.0, |own| f64::from(own[k]))
        };
        let mean = states.iter().map(own).sum::<f64>() / states.len().max(1) as f64;
        let difference = (mean - f64::from(*server)).abs();
        if difference.is_nan() || difference > TOLERANCE {
            return Err(format!(
                "`{name}`[{k}]: the mean over {} workers is {mean}, the server has {server}",
                states.len()
            ));
        }
    }
    Ok(())
}
