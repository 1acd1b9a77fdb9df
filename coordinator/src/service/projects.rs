//! Lists, creates, changes and deletes projects, and checks a run against its project.

use super::{CoordinatorService, blocking, submit::invalid_spec};
use crate::{
    access::{Action, Caller, Resource},
    fleet::{RunHandle, command::ActorCommand},
    machine::Event,
    projects::{Membership, Project, ProjectRole, apply_change, describe_change, member_key},
    run::RunContext,
    store::{
        allowances,
        audit::AuditAction,
        projects::{ExactNote, save_project},
    },
};
use proto::v1::{self, ChangeProjectRequest, ErrorCode, PrivacyAllowance, ProjectList, ProjectMember};
use spec::{
    RunSpec,
    nearest::suggestion,
    project::{DEFAULT, check_name, project},
};
use std::sync::Arc;
use tonic::Status;

const PROJECTS_MAX: usize = 1_024;
const MEMBERS_MAX: usize = 4_096;

fn malformed(why: String) -> Status {
    ErrorCode::Malformed.status(why)
}

/// Authorises an action on a project, and returns the project.
pub(super) async fn project_for(
    parts: &RunContext,
    caller: &Caller,
    action: Action,
    name: &str,
) -> Result<Arc<Project>, Status> {
    check_name(name).map_err(|error| malformed(error.to_string()))?;
    parts.access.require(caller, action, Resource::Project(name)).await?;
    let projects = parts.fleet.projects.projects.read();
    projects.get(name).cloned().ok_or_else(|| {
        let known = projects.keys().filter(|known| caller.may(Action::ReadMetrics, Resource::Project(known)));
        let near = suggestion(name, known.clone().map(String::as_str));
        let known = known.take(20).map(String::as_str).collect::<Vec<_>>().join(", ");
        ErrorCode::NotFound
            .status(format!("no project `{name}`{near}; known: {known}. `starling project create` adds one"))
    })
}

/// Checks that the project and the coordinator's budgets allow a run to use its data.
pub(super) fn check_data_access(parts: &RunContext, spec: &RunSpec) -> Result<(), Status> {
    let allowed = parts.fleet.projects.project_of(spec).check_run(spec);
    allowed.and_then(|()| parts.config.check_budgeted(spec)).map_err(invalid_spec)
}

fn active_runs(parts: &RunContext, name: &str) -> Vec<RunHandle> {
    let mut runs = parts.fleet.active_runs();
    runs.retain(|run| project(&run.shared.spec) == name);
    runs
}

/// Rejects another active run if the limit of the coordinator or of the run's project is reached.
pub(super) fn check_run_limit(parts: &RunContext, spec: &RunSpec) -> Result<(), Status> {
    let active = parts.fleet.active_runs().len();
    if active >= parts.config.runs_max {
        let detail =
            format!("{active} runs are active, the operator's limit; cancel one or raise `runs_max`");
        return Err(ErrorCode::Limit.status(detail));
    }
    let project = parts.fleet.projects.project_of(spec);
    match project.runs_max.filter(|most| active_runs(parts, &project.name).len() >= most.get() as usize) {
        None => Ok(()),
        Some(most) => Err(ErrorCode::Limit.status(format!(
            "project `{}` has reached its limit of active runs ({most}); wait for one, cancel one, or ask an operator to \
             raise --runs-max",
            project.name
        ))),
    }
}

/// Converts a project for a caller. The metrics role sees only its name.
fn describe(parts: &RunContext, caller: &Caller, project: &Project) -> Result<v1::Project, Status> {
    let name = project.name.clone();
    let role = caller.role_in(&name).unwrap_or_default().to_owned();
    if !caller.may(Action::Read, Resource::Project(&name)) {
        return Ok(v1::Project { name, role, ..v1::Project::default() });
    }
    let member = |(name, Membership { role, subject }): (&String, &Membership)| ProjectMember {
        name: name.clone(),
        role: role.label().to_owned(),
        label: parts
            .fleet
            .projects
            .people
            .get(name)
            .map_or_else(|| subject.clone(), |person| person.name.clone()),
    };
    let mut described = Vec::new();
    for dataset in project.allowances.keys() {
        described.extend(allowances::status(&parts.store, project, dataset)?.map(|status| {
            PrivacyAllowance {
                dataset: dataset.clone(),
                epsilon: status.epsilon,
                delta: status.delta,
                charged: status.charged,
                remaining: status.remaining,
            }
        }));
    }
    Ok(v1::Project {
        name,
        role,
        description: project.description.clone(),
        sites: project.sites.iter().cloned().collect(),
        datasets: project.datasets.iter().cloned().collect(),
        members: project.members.iter().map(member).collect(),
        allowances: described,
        runs_max: project.runs_max.map_or(0, Into::into),
    })
}

pub(super) async fn list(parts: &RunContext, caller: Caller, only: &str) -> Result<ProjectList, Status> {
    let mut projects: Vec<_> = if only.is_empty() {
        parts.fleet.projects.projects.read().values().cloned().collect()
    } else {
        vec![project_for(parts, &caller, Action::ReadMetrics, only).await?]
    };
    projects.retain(|project| caller.may(Action::ReadMetrics, Resource::Project(&project.name)));
    let described =
        move |parts: &RunContext| projects.iter().map(|project| describe(parts, &caller, project)).collect();
    Ok(ProjectList { projects: blocking(parts, described).await? })
}

async fn save(
    parts: &RunContext,
    caller: Caller,
    project: Project,
    note: ExactNote,
) -> Result<v1::Project, Status> {
    blocking(parts, move |parts| {
        save_project(&parts.store, &project.name, Some(project.clone()), note)?;
        describe(parts, &caller, &project)
    })
    .await
}

/// Runs a change under the submission lock. A separate task finishes it even if the caller disconnects.
pub(super) async fn exclusively<F: Future<Output = Result<v1::Project, Status>> + Send + 'static>(
    service: &CoordinatorService,
    change: impl FnOnce(RunContext) -> F,
) -> Result<v1::Project, Status> {
    let (lock, change) = (Arc::clone(&service.submission), change(service.parts.clone()));
    let task = service.tasks.spawn(async move {
        let _one_at_a_time = lock.lock().await;
        change.await
    });
    task.await.map_err(|error| ErrorCode::Store.status(error.to_string()))?
}

pub(super) async fn change(
    parts: RunContext,
    caller: Caller,
    request: ChangeProjectRequest,
) -> Result<v1::Project, Status> {
    let name = &request.project;
    let before = if request.create {
        check_name(name).map_err(|error| malformed(error.to_string()))?;
        let known = parts.fleet.projects.projects.read();
        if known.contains_key(name) {
            return Err(ErrorCode::State
                .status(format!("project `{name}` exists; change it with `starling project update`")));
        }
        if known.len() >= PROJECTS_MAX {
            return Err(
                ErrorCode::Limit.status(format!("there are {PROJECTS_MAX} projects, the limit; delete one"))
            );
        }
        Arc::new(Project { name: name.clone(), ..Project::default() })
    } else {
        project_for(&parts, &caller, Action::Administer, name).await?
    };
    let after = apply_change(Project::clone(&before), &request).map_err(malformed)?;
    let runs = active_runs(&parts, name);
    let conflict = runs.iter().find_map(|run| Some((run, after.check_run(&run.shared.spec).err()?)));
    if let Some((run, why)) = conflict {
        let id = &run.shared.id;
        let text = format!(
            "the active run `{id}` would no longer be allowed ({why}); wait for it, or cancel it first"
        );
        return Err(ErrorCode::State.status(text));
    }
    let note = caller.note(AuditAction::Submitted, name).with_outcome(describe_change(&request));
    let action = if request.create { "project_created" } else { "project_changed" };
    let saved = save(&parts, caller, after.clone(), (note, action)).await?;
    for run in runs {
        apply_sites(&parts, &run, &before, &after).await;
    }
    Ok(saved)
}

/// Dismisses the sites that have left an active run's project, and then admits those that have joined it. In the other
/// order, a new site could open a round that includes a dismissed one.
async fn apply_sites(parts: &RunContext, run: &RunHandle, before: &Project, after: &Project) {
    for worker in
        parts.fleet.connected().into_iter().filter(|site| before.has_site(site) && !after.has_site(site))
    {
        run.send(ActorCommand::Unfit { worker: worker.clone(), why: None }).await;
        run.send(ActorCommand::Machine(Event::Left { worker: worker.clone() })).await;
        run.send(ActorCommand::Machine(Event::Withdrawn { worker })).await;
    }
    for worker in parts.fleet.eligible(&run.shared).into_iter().filter(|worker| !before.has_site(worker)) {
        run.send(ActorCommand::Machine(Event::Joined { worker })).await;
    }
}

pub(super) async fn set_member(
    parts: RunContext,
    caller: Caller,
    request: v1::SetProjectMemberRequest,
) -> Result<v1::Project, Status> {
    let name = &request.project;
    let mut project = Project::clone(&*project_for(&parts, &caller, Action::ManageMembers, name).await?);
    let ProjectMember { name: member, role, .. } = request.member.unwrap_or_default();
    let (key, subject) = member_key(&member, parts.access.sign_in.issuer()).map_err(malformed)?;
    let outcome = if role.is_empty() {
        if project.members.remove(&key).is_none() {
            let is_meant = |id: &&String| {
                parts.fleet.projects.people.get(id).is_some_and(|person| person.is_called(&member))
            };
            let near = project.members.keys().find(is_meant).map_or_else(
                || suggestion(&member, project.members.keys().map(String::as_str)),
                |id| format!(" (did you mean `{id}`?)"),
            );
            return Err(ErrorCode::NotFound.status(format!(
                "project `{name}` has no member `{member}`{near}; `starling project show {name}` lists them"
            )));
        }
        format!("ok; removed {member}")
    } else {
        project
            .members
            .insert(key, Membership { role: ProjectRole::parse(&role).map_err(malformed)?, subject });
        format!("ok; {member} has the role {role}")
    };
    if project.members.len() > MEMBERS_MAX {
        return Err(ErrorCode::Limit
            .status(format!("project `{name}` has {MEMBERS_MAX} members, the limit; use groups")));
    }
    let note = caller.note(AuditAction::Submitted, name).with_outcome(outcome);
    save(&parts, caller, project, (note, "project_changed")).await
}

pub(super) async fn delete(parts: RunContext, caller: Caller, name: String) -> Result<v1::Project, Status> {
    let project = project_for(&parts, &caller, Action::Administer, &name).await?;
    if name == DEFAULT {
        return Err(
            ErrorCode::State.status("the project `default` cannot be deleted; remove its sites instead")
        );
    }
    let runs = parts.fleet.runs();
    if let Some(run) = runs.iter().find(|run| parts.fleet.projects.owner(&run.shared.id).project == name) {
        return Err(ErrorCode::State.status(format!(
            "project `{name}` still has runs, such as `{}`; delete them first (`starling run list --project {name}`)",
            run.shared.id
        )));
    }
    blocking(&parts, move |parts| {
        let described = describe(parts, &caller, &project)?;
        save_project(
            &parts.store,
            &name,
            None,
            (caller.note(AuditAction::Cancelled, &name), "project_deleted"),
        )?;
        Ok(described)
    })
    .await
}
