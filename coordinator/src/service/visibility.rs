//! Finds and lists the runs and workers that a caller may see. Another project's run is treated exactly like one that
//! never existed, in errors and hints too.

use super::{CoordinatorService, blocking, deleted_runs, peer_of};
use crate::{
    access::{Action, Caller, Resource},
    fleet::RunHandle,
    projects::{ProjectRegistry, RunOwner},
};
use proto::{
    paging::RunKey,
    v1::{
        ErrorCode, ListRunsRequest, Page, RunAlerts, RunCauses, RunFilter, RunList, RunMetadata, WorkerList,
        WorkerSummary,
    },
};
use std::collections::BTreeMap;
use tonic::{Request, Status};

const STATES: [&str; 7] = ["waiting", "running", "paused", "finished", "cancelled", "failed", "exhausted"];

impl CoordinatorService {
    /// Returns the caller of a request, if it may perform the action in at least one project. [`Action::Administer`] is
    /// granted by no project.
    pub(super) async fn caller<T>(&self, request: &mut Request<T>, action: Action) -> Result<Caller, Status> {
        let caller = if let Some(caller) = request.extensions_mut().remove() {
            caller
        } else {
            let peer = peer_of(request)?;
            self.parts.access.caller(peer.address, peer.identity.as_deref())?
        };
        self.parts.access.require(&caller, action, Resource::AnyProject).await?;
        Ok(caller)
    }

    /// Finds a run by its id, or by a name that only one of the caller's runs has, and authorises the action on it.
    pub(crate) async fn run_for(
        &self,
        caller: &Caller,
        action: Action,
        id: &str,
    ) -> Result<RunHandle, Status> {
        let projects = &self.fleet().projects;
        let is_visible =
            |run: &RunHandle| caller.may(Action::Read, Resource::Run(&projects.owner(&run.shared.id)));
        let run = match self.fleet().run_by_id(id).filter(is_visible) {
            Some(run) => run,
            None => self.run_by_name(caller, id).await?,
        };
        self.parts.access.require(caller, action, Resource::Run(&projects.owner(&run.shared.id))).await?;
        Ok(run)
    }

    async fn run_by_name(&self, caller: &Caller, name: &str) -> Result<RunHandle, Status> {
        let runs = self.runs_for(caller, Action::Read, &RunFilter::default());
        let named: Vec<_> = runs.iter().filter(|run| run.shared.spec.name == name).collect();
        let text = match named[..] {
            [run] => return Ok(run.clone()),
            [] => {
                let (caller, wanted) = (caller.clone(), name.to_owned());
                let deleted = blocking(&self.parts, move |parts| {
                    Ok(deleted_runs::explain(&parts.store, &caller, &wanted))
                });
                let known: Vec<String> = runs.iter().map(|run| run.shared.id.clone()).collect();
                let known = if known.is_empty() { "there are none".to_owned() } else { join_newest(&known) };
                if let Some(explanation) = deleted.await? {
                    return Err(deleted_runs::status(explanation));
                }
                format!("no run `{name:.80}`; known runs: {known}")
            }
            _ => {
                let ids: Vec<String> =
                    named.iter().map(|run| format!("{} ({})", run.shared.id, state(run))).collect();
                format!("{} runs are called `{name}`; name one by its id: {}", ids.len(), join_newest(&ids))
            }
        };
        Err(ErrorCode::NotFound.status(text))
    }

    /// Returns the runs on which the caller may perform an action and that meet a filter, oldest first.
    pub(crate) fn runs_for(&self, caller: &Caller, action: Action, filter: &RunFilter) -> Vec<RunHandle> {
        let mut runs = self.fleet().runs();
        runs.retain(|run| {
            let owner = self.fleet().projects.owner(&run.shared.id);
            caller.may(action, Resource::Run(&owner)) && meets_filter(filter, caller, run, &owner)
        });
        runs
    }

    pub(crate) fn run_metadata(&self, run: &RunHandle) -> RunMetadata {
        let RunOwner { project, submitter, submitter_name, submitted_ms } =
            RunOwner::clone(&self.fleet().projects.owner(&run.shared.id));
        let description = run.shared.plan.description.clone();
        let tags = run.shared.plan.tags.clone();
        let purpose = run.shared.spec.purpose.as_str().to_owned();
        RunMetadata { project, submitter, submitter_name, submitted_ms, description, tags, purpose }
    }

    pub(super) fn run_list(&self, caller: &Caller, request: ListRunsRequest) -> Result<RunList, Status> {
        let (page, filter) = (request.page.unwrap_or_default(), request.filter.unwrap_or_default());
        page.check_run_id().map_err(|why| ErrorCode::Malformed.status(why.to_string()))?;
        if let Some(unknown) = filter.states.iter().find(|state| !STATES.contains(&state.as_str())) {
            let text = format!("`{unknown:.80}` is not a state of a run; expected {}", STATES.join(", "));
            return Err(ErrorCode::Malformed.status(text));
        }
        let (handles, next) = if filter == RunFilter::default()
            && caller.may(Action::Read, Resource::Federation)
        {
            self.fleet().run_registry().page(&page)
        } else {
            let runs = self.runs_for(caller, Action::Read, &filter).into_iter();
            let runs: BTreeMap<_, _> = runs.map(|run| (RunKey::from(run.shared.id.as_str()), run)).collect();
            let (selected, next) = page.select(&runs);
            (selected.into_iter().map(|(_, run)| run.clone()).collect(), next)
        };
        let alerts = handles
            .iter()
            .map(|run| (run.shared.id.clone(), RunAlerts { alerts: run.alerts.borrow().clone() }))
            .filter(|(_, of_run)| !of_run.alerts.is_empty())
            .collect();
        let metadata = handles.iter().map(|run| (run.shared.id.clone(), self.run_metadata(run))).collect();
        let runs: Vec<_> = handles.iter().map(RunHandle::status).collect();
        let causes = (handles.iter().zip(&runs))
            .map(|(run, summary)| {
                (
                    summary.id.clone(),
                    RunCauses { declines: Vec::new(), notes: Vec::new(), ..run.causes(summary) },
                )
            })
            .filter(|(_, causes)| *causes != RunCauses::default())
            .collect();
        Ok(RunList { runs, alerts, next, metadata, causes })
    }

    /// Returns the sites of the caller's projects. A member sees only those projects' data sets and models, and neither
    /// addresses nor the counts of updates, which include other projects' runs.
    pub(crate) fn workers_for(&self, caller: &Caller, action: Action) -> Vec<WorkerSummary> {
        let mut workers = self.fleet().workers();
        workers.retain(|worker| caller.may(action, Resource::Site(&worker.name)));
        let is_member = caller.identity().is_some_and(|identity| identity.member().is_some());
        for worker in &mut workers {
            let is_visible = |name: &str| caller.may(action, Resource::SiteDataset(&worker.name, name));
            worker.datasets.retain(|dataset| is_visible(dataset));
            worker.models.retain(|model| is_visible(&model.name));
            if is_member {
                (worker.address, worker.applied, worker.rejected) = Default::default();
            }
        }
        workers
    }

    pub(super) fn worker_list(&self, caller: &Caller, page: &Page) -> WorkerList {
        if caller.may(Action::Read, Resource::Federation) {
            return self.fleet().worker_page(page);
        }
        let mut list = WorkerList { workers: self.workers_for(caller, Action::Read), next: String::new() };
        page.apply(&mut list.workers, &mut list.next, |worker| worker.name.clone());
        list
    }
}

fn state(run: &RunHandle) -> &'static str {
    page::describe::state(run.summary.borrow().state)
}

fn meets_filter(filter: &RunFilter, caller: &Caller, run: &RunHandle, owner: &RunOwner) -> bool {
    let RunFilter { project, submitter, tags, states, dataset, text, since_ms } = filter;
    let (plan, text) = (&run.shared.plan, text.to_lowercase());
    let own_tags = &plan.tags;
    let is_submitter = || match submitter.as_str() {
        "me" => owner.submitter == caller.name(),
        name => {
            owner.submitter_name == name
                || owner.submitter.split_once(' ').is_some_and(|(_, own)| own == name)
        }
    };
    let mut searched = [run.shared.id.as_str(), plan.description.as_str()]
        .into_iter()
        .chain(own_tags.iter().map(String::as_str));
    (project.is_empty() || owner.project == *project)
        && (submitter.is_empty() || is_submitter())
        && tags.iter().all(|tag| own_tags.contains(tag))
        && (states.is_empty() || states.iter().any(|wanted| wanted == state(run)))
        && (dataset.is_empty() || plan.data.name == *dataset)
        && (text.is_empty() || searched.any(|field| field.to_lowercase().contains(&text)))
        && owner.submitted_ms >= *since_ms
}

/// Joins the last few runs of a list. An error is sent in a header, so its size is limited.
fn join_newest(runs: &[String]) -> String {
    const LISTED: usize = 20;
    match runs.len().saturating_sub(LISTED) {
        0 => runs.join(", "),
        older => format!("{} and {older} older ones", runs[older..].join(", ")),
    }
}

/// Returns whether a caller may learn that a stored, deleted or lost run exists.
pub(super) fn is_known_to(projects: &ProjectRegistry, caller: &Caller, run: &str) -> bool {
    caller.may(Action::Read, Resource::Run(&projects.owner(run)))
}
