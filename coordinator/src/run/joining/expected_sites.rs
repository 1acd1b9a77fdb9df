//! The sites that a run expects, including those that are only invited, and the end of a run that all of them refuse.

use crate::{
    aggregation::shared_run::SharedRun,
    machine::{MachineTimer, Millis, RunPhase, SchemaNegotiation, declines::SiteDeclines},
    run::{RunActor, RunContext, status::list_workers},
};
use causes::{Code, PublicMessage};
use spec::{RunSpec, worker_selection::requires_all_sites};
use std::collections::{BTreeMap, BTreeSet};

/// The interval at which a run that has not started reads the invitations, which can expire or be revoked.
const REFRESH_MS: Millis = 1_000;

/// Returns the sites that a run selects, and that have an invitation but have never connected.
pub(crate) fn invited_sites(parts: &RunContext, spec: &RunSpec) -> BTreeSet<String> {
    let mut sites = parts.access.invited_sites();
    let selects = parts.fleet.projects.selection(spec);
    sites.retain(|site| selects(site) && !crate::fleet::last_seen::is_known(&parts.fleet, site));
    sites
}

/// Tells the submitter of a run about the invited sites that have not joined.
pub(crate) fn invitation_warning(parts: &RunContext, spec: &RunSpec) -> Option<String> {
    let sites = list_workers(invited_sites(parts, spec).into_iter())?;
    let effect = if requires_all_sites(spec) { "the run waits for them" } else { "the result may lack them" };
    Some(format!(
        "invited, but not joined yet: {sites}; {effect}, unless `cohort.workers` lists only the other sites"
    ))
}

/// A run's invited sites, as last read from the store.
#[derive(Debug, Default)]
pub(crate) struct Invitations {
    sites: BTreeSet<String>,
    refresh_at: Millis,
}

impl Invitations {
    pub(crate) fn read(&mut self, parts: &RunContext, run: &SharedRun) {
        self.sites = invited_sites(parts, &run.spec);
        self.sites.retain(|site| !run.without.contains(site));
        self.refresh_at = parts.clock.now() + REFRESH_MS;
    }

    pub(crate) fn sites(&self) -> &BTreeSet<String> {
        &self.sites
    }
}

/// Returns the sites that should take part: those that have the run's data or model, those that the run file names,
/// and those that are invited.
pub(in crate::run) fn expected_sites(actor: &RunActor) -> BTreeSet<String> {
    let (fleet, run) = (&actor.parts.fleet, &actor.shared);
    let named = run.spec.cohort.workers.iter().flatten().filter(|entry| !entry.contains('*'));
    (fleet.holders(&run.spec).into_iter())
        .chain(named.chain(&actor.invitations.sites).cloned())
        .chain(fleet.ineligible(run).into_keys())
        .filter(|site| !run.without.contains(site))
        .collect()
}

/// Applies `cohort.require_all` to the machine. Returns whether a run that has not started needs another number of
/// sites than before.
pub(super) fn update_required_sites(actor: &mut RunActor) -> bool {
    if actor.record.has_ended() {
        return false;
    }
    let members = actor.machine.members().len();
    if members == 0 && actor.parts.clock.now() >= actor.invitations.refresh_at {
        actor.invitations.read(&actor.parts, &actor.shared);
    }
    if !requires_all_sites(&actor.shared.spec) {
        return false;
    }
    if members > 0 {
        actor.machine.require_sites(members);
        return false;
    }
    if !actor.invitations.sites.is_empty() {
        // The machine ignores this timer, which only wakes the actor.
        actor.timers.insert((actor.invitations.refresh_at, MachineTimer::Approvals));
    }
    let (before, sites) = (actor.machine.needed_workers(), expected_sites(actor).len());
    actor.machine.require_sites(sites);
    actor.machine.needed_workers() != before
}

fn awaits_first_round(actor: &RunActor) -> bool {
    actor.machine.members().is_empty()
        && *actor.machine.phase() == RunPhase::Waiting
        && !actor.record.has_ended()
}

/// Explains why a run with `cohort.require_all` waits for its first round.
pub(super) fn awaited_sites(actor: &RunActor) -> Option<String> {
    if !awaits_first_round(actor) || !requires_all_sites(&actor.shared.spec) {
        return None;
    }
    // The general reason names the sites that cannot take part, with the cause.
    let is_absent =
        |site: &String| !actor.machine.is_connected(site) && !actor.display.ineligible().contains_key(site);
    let absent = expected_sites(actor).into_iter().filter(is_absent);
    let sites = list_workers(absent.map(|site| {
        if actor.invitations.sites.contains(&site) {
            format!("{site} (invited, but not joined yet)")
        } else {
            site
        }
    }))?;
    Some(format!(
        "`cohort.require_all` waits for {sites}; to run without them, list the other sites in `cohort.workers`"
    ))
}

/// Returns why a run fails before its first round, if every expected site has refused it or the request for its schema.
pub(super) fn unanimous_refusal(actor: &RunActor) -> Option<PublicMessage> {
    if !awaits_first_round(actor) {
        return None;
    }
    // If the sites' data has no description, the run continues once the coordinator knows the data set.
    let spec = &actor.shared.spec;
    let needs_sites = spec.pipeline().is_analysis()
        || spec.pipeline().is_private()
        || actor.parts.fleet.needs_schema_negotiation(spec) != Some(false);
    let undescribed = actor
        .machine
        .schema_negotiation()
        .filter(|_| needs_sites)
        .into_iter()
        .flat_map(SchemaNegotiation::refusals);
    // The run continues by itself once it is signed, or once a disk has space.
    let is_final = |(_, why): &(&String, &PublicMessage)| {
        !why.cause.is(Code::SignatureNeeded) && !why.cause.is(Code::SiteDiskFull)
    };
    let refusals: BTreeMap<_, _> = actor.approvals.refusals().chain(undescribed).filter(is_final).collect();
    // With fewer, sites that the coordinator does not know yet may still accept.
    let is_unanimous = refusals.len() >= actor.machine.needed_workers().max(1)
        && expected_sites(actor).iter().all(|site| refusals.contains_key(site));
    is_unanimous.then(|| {
        let reasons = refusals.into_iter().collect::<SiteDeclines>().describe("site", "declined", "");
        let text = format!(
            "every site has refused the run; {reasons}; fix the cause, then repeat `starling run submit`"
        );
        PublicMessage::new(Code::RunRefused, text)
    })
}
