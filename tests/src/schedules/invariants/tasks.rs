//! Invariants of asynchronous runs: every wait has a timeout, and exactly the model versions still needed are
//! stored.

use crate::schedules::Millis;
use coordinator::machine::{AsyncState, MachineTimer, RunPhase};
use std::collections::{BTreeMap, BTreeSet};

/// Checks that version `round` will make progress, given the pending `timers`. `reported` is whether a `Waiting`
/// event was published.
///
/// # Errors
/// Fails if a task has no timeout, or if no worker is training and nothing will change that.
pub fn tasks(
    phase: &RunPhase,
    round: u64,
    async_state: &AsyncState,
    timers: &BTreeSet<(Millis, MachineTimer)>,
    reported: bool,
) -> Result<(), String> {
    if *phase != RunPhase::Training {
        return Ok(());
    }
    let any = |which: &dyn Fn(&MachineTimer) -> bool| timers.iter().any(|(_, token)| which(token));
    let ends = |task: &str, of: u64| {
        any(
            &|token| matches!(token, MachineTimer::Task { worker, version } if worker == task && *version == of),
        )
    };
    if let Some((worker, version)) =
        async_state.tasks.iter().find(|(worker, version)| !ends(worker, **version))
    {
        return Err(format!("{worker} trains version {version}, and nothing gives that up"));
    }
    let asks = any(&|token| matches!(token, MachineTimer::Deadline { round: of, .. } if *of == round));
    let comes = any(&|token| matches!(token, MachineTimer::Rejoin { .. }));
    if async_state.tasks.is_empty() && !(reported || asks || comes) {
        return Err(format!("nobody trains version {round}, and nothing says so or ends it"));
    }
    Ok(())
}

/// Checks that the stored `versions` are exactly those used by tasks and buffered updates. `here` returns
/// whether a model can be fetched.
///
/// # Errors
/// Fails if an unneeded model is kept or a needed one is missing.
pub fn versions<D: Copy>(
    versions: &BTreeMap<u64, D>,
    async_state: &AsyncState,
    here: impl Fn(D) -> bool,
) -> Result<(), String> {
    let buffered = async_state.buffer.iter().map(|one| one.version);
    let needed: BTreeSet<u64> = async_state.tasks.values().copied().chain(buffered).collect();
    let kept: BTreeSet<u64> = versions.keys().copied().collect();
    if kept != needed {
        return Err(format!("the models of versions {kept:?} are kept, needed are {needed:?}"));
    }
    match versions.iter().find(|(_, digest)| !here(**digest)) {
        Some((version, _)) => Err(format!("the model of version {version} is needed and gone")),
        None => Ok(()),
    }
}
