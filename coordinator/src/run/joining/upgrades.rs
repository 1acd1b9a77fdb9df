//! Makes a run wait for sites that speak another protocol version. It would otherwise continue without their data.

use super::expected_sites::expected_sites;
use crate::{
    machine::{Event, MachineTimer, Millis},
    run::{RunActor, status::list_workers},
};
use std::collections::BTreeMap;

/// The interval at which a waiting run looks for revocations.
const REFRESH_MS: Millis = 1_000;

/// The sites that a run waits for, each with the last time at which it still had another version.
#[derive(Debug, Default)]
pub(crate) struct AwaitedUpgrades(BTreeMap<String, Millis>);

impl AwaitedUpgrades {
    /// Returns whether the run waits for this site's upgrade.
    pub(crate) fn contains(&self, site: &str) -> bool {
        self.0.contains_key(site)
    }

    /// Returns why the run waits, if it does.
    pub(super) fn reason(&self, can_revoke: bool) -> Option<String> {
        let sites = list_workers(self.0.keys().cloned())?;
        let step = if can_revoke {
            "revoke it"
        } else {
            "cancel the run, and list the others in `cohort.workers` of a new one"
        };
        Some(format!(
            "waiting for the upgrade of {sites}; see `starling worker list`. To continue without a site, {step}"
        ))
    }
}

/// Updates the awaited sites. Returns whether the run has just begun to wait.
pub(super) fn update_awaited_upgrades(actor: &mut RunActor) -> bool {
    let mut refused = actor.parts.fleet.workers_to_upgrade(!actor.machine.members().is_empty());
    let was_waiting = !actor.upgrades.0.is_empty();
    if actor.record.has_ended() || (refused.is_empty() && !was_waiting) {
        actor.upgrades.0.clear();
        return false;
    }
    let members = actor.machine.members();
    let sites = if members.is_empty() { expected_sites(actor) } else { members.iter().cloned().collect() };
    refused.retain(|site| sites.contains(site));
    let (now, rejoin_ms) = (actor.parts.clock.now(), actor.machine.rules().rejoin_ms);
    actor.upgrades.0.extend(refused.into_iter().map(|site| (site, now)));
    // An upgraded site may still have to accept the run again, or to send its keys.
    actor.upgrades.0.retain(|site, refused_at| {
        let is_arriving = !actor.machine.is_connected(site)
            && !actor.approvals.has_not_accepted(site)
            && now < *refused_at + rejoin_ms + REFRESH_MS;
        (*refused_at == now || is_arriving) && !actor.parts.access.was_revoked(site)
    });
    if actor.upgrades.0.is_empty() {
        return false;
    }
    // The machine ignores this timer, which only wakes the actor.
    actor.timers.insert(((now / REFRESH_MS + 1) * REFRESH_MS, MachineTimer::Approvals));
    !was_waiting
}

/// Passes a timer to the machine, unless it would give up on a site that is being upgraded.
pub(in crate::run) async fn fire(actor: &mut RunActor, timer: MachineTimer) {
    if matches!(&timer, MachineTimer::Rejoin { worker, .. } if actor.upgrades.contains(worker)) {
        actor.timers.insert((actor.parts.clock.now() + REFRESH_MS, timer));
    } else {
        actor.handle(Event::Timer(timer)).await;
    }
}
