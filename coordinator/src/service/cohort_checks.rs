//! Compares a submitted run with the workers that are connected, so that the submitter learns of a problem at once.
//! The run repeats these checks for workers that connect later.

use crate::{
    fleet::{
        Fleet,
        eligibility::{Ineligibility, check_offers},
    },
    machine::declines::SiteDeclines,
    run::{shard_conflicts, uses_shards},
};
use proto::{WRITE_PRIVATE_RUN, v1::RunAlert};
use spec::{RunSpec, SpecError, nearest::nearest, plan::RunPlan, worker_selection::requires_all_sites};

/// The most notes of each kind in the reply to a submission.
const NOTES_MAX: usize = 10;

/// Returns the notes for the submitter.
///
/// # Errors
/// Rejects a private run if the shards of its workers overlap.
pub(super) fn check_connected_workers(fleet: &Fleet, spec: &RunSpec) -> Result<Vec<String>, SpecError> {
    let conflicts = if uses_shards(spec) { shard_conflicts(&fleet.shards(spec)) } else { Vec::new() };
    if let Some(conflict) = conflicts.first().filter(|_| spec.pipeline().is_private()) {
        let detail = format!("each record may belong to only one worker, but {}", conflict.message());
        return Err(SpecError::new("privacy", detail));
    }
    let (mut connected, project) = (fleet.connected(), fleet.projects.project_of(spec));
    connected.retain(|worker| project.has_site(worker));
    let unmatched = spec.cohort.unmatched_entries(&connected).into_iter().take(NOTES_MAX).map(|entry| {
        let near = nearest(entry, connected.iter().map(String::as_str));
        let hint = near.map_or_else(String::new, |near| format!(" (did you mean `{near}`?)"));
        format!(
            "`{entry}` in `cohort.workers` matches no connected worker{hint}; the run waits only until \
             `cohort.min_workers` workers are connected"
        )
    });
    let no_site = (connected.is_empty() && !project.has_all_sites()).then(|| {
        format!(
            "no site of project `{0}` is connected; `starling project show {0}` lists its sites",
            project.name
        )
    });
    // Training fails at once for this reason, but an analysis waits for a site with the data set.
    let no_data = spec.pipeline().is_analysis().then(|| unoffered_dataset(fleet, spec)).flatten();
    let conflicts = conflicts.iter().take(NOTES_MAX).map(RunAlert::message);
    Ok(conflicts.chain(unmatched).chain(no_site).chain(no_data).collect())
}

/// Explains why the run will wait, if no connected site can take part, or if it needs one that cannot.
pub(super) fn unable_sites(fleet: &Fleet, plan: &RunPlan) -> Option<String> {
    let (mut unable, mut has_able) = (SiteDeclines::default(), false);
    for (site, offers, _) in fleet.known_offers(plan).iter().filter(|(.., is_connected)| *is_connected) {
        match check_offers(plan, offers) {
            Ok(()) => has_able = true,
            Err(Ineligibility::Lacks(why)) => unable.insert(site, &why),
            Err(Ineligibility::Stranger) => {}
        }
    }
    let waits = !unable.is_empty() && (!has_able || requires_all_sites(plan));
    waits.then(|| format!("the run will wait, because {}", unable.describe("site", "cannot take part", "")))
}

/// Explains why connected sites that have the run's data set do not describe it.
pub(super) fn reasons_for_no_schema(fleet: &Fleet, spec: &RunSpec) -> Option<String> {
    let (data, mut silent) = (&spec.data.name, fleet.known_offers(spec));
    // Data in a format that needs no schema are described by no site.
    let is_described = silent.iter().any(|(_, offers, _)| offers.described.contains(data));
    silent.retain(|(_, offers, is_connected)| {
        *is_connected
            && offers.datasets.contains(data)
            && !offers.described.contains(data)
            && !offers.describable.contains(data)
    });
    let sites = |has_budget: bool| {
        let chosen =
            silent.iter().filter(|(_, offers, _)| offers.settings.budgets.contains(data) == has_budget);
        let mut names: Vec<String> = chosen.map(|(name, ..)| format!("`{name}`")).collect();
        let more = names.drain(names.len().min(NOTES_MAX)..).count();
        names.extend((more > 0).then(|| format!("{more} more")));
        (!names.is_empty()).then(|| names.join(", "))
    };
    let private = sites(true).map(|sites| {
        format!("`{data}` has a privacy budget at {sites}, so only runs with `[privacy]` are accepted there; {WRITE_PRIVATE_RUN}")
    });
    let others = sites(false).map(|sites| {
        let lead = if is_described {
            format!("no schema of `{data}` comes from {sites}. If a site has")
        } else {
            format!(
                "the coordinator does not know the shape of `{data}`, and no schema comes from {sites}. Generated digits and \
                 MNIST or CIFAR files have none: add [data.{data}] or [shapes.{data}] to the coordinator's configuration, and \
                 restart it. If a site has other data and"
            )
        };
        format!(
            "{lead} `send_statistics = false`, it needs `[data.schema]` in the run \
             file, which `starling schema` writes"
        )
    });
    private.into_iter().chain(others).reduce(|first, second| format!("{first}. Also, {second}"))
}

/// Names the data sets that the connected workers offer, if the run's is not among them.
pub(super) fn unoffered_dataset(fleet: &Fleet, spec: &RunSpec) -> Option<String> {
    let (name, offered) = (&spec.data.name, Vec::from_iter(fleet.datasets(spec)));
    (!offered.is_empty() && !offered.contains(name)).then(|| {
        let near = spec::nearest::suggestion(name, offered.iter().map(String::as_str));
        format!(
            "no connected site has the data set `{name}`; the sites offer `{}`{near}. Correct `data.name` in the run file",
            offered.join("`, `")
        )
    })
}
