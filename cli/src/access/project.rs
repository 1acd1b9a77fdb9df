//! `starling project`: lists and manages projects and their members.

use crate::{
    client::{OperatorConnection, RemoteArgs, request_with_deadline},
    runtime::lifecycle,
    table,
    terminal::output,
};
use causes::CommandError;
use clap::Subcommand;
use privacy::budget::round_up;
use proto::v1::{
    ChangeProjectRequest, DeleteProjectRequest, ListProjectsRequest, PrivacyAllowance, Project,
    ProjectMember, SetProjectMemberRequest,
};
use serde_json::{Value, json};

/// Manages projects, which separate the teams of a federation.
#[derive(Debug, clap::Args)]
pub(crate) struct ProjectArgs {
    #[command(subcommand)]
    what: ProjectCommand,
}

#[derive(Debug, clap::Args)]
struct ProjectSelector {
    /// Name of the project
    project: String,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// The settings that `create` and `update` share.
#[derive(Debug, clap::Args)]
struct ProjectSettings {
    /// Adds a site: a worker's name, or a pattern such as 'north.*'; can be repeated
    #[arg(long, value_name = "NAME")]
    site: Vec<String>,
    /// Adds a data set or a custom model, by name or pattern; can be repeated
    #[arg(long, value_name = "NAME")]
    dataset: Vec<String>,
    /// Limits the project's total privacy cost on a data set; can be repeated
    #[arg(long, value_name = "DATASET=EPSILON,DELTA", value_parser = parse_allowance)]
    allowance: Vec<PrivacyAllowance>,
    /// Most runs that may be active at once, or 0 for no limit
    #[arg(long, value_name = "N")]
    runs_max: Option<u32>,
    /// What the project is for
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

#[derive(Debug, Subcommand)]
enum ProjectCommand {
    /// Lists your projects.
    ///
    /// JSON fields (one object per project): name, description, role (yours), sites, datasets, runs_max, members (name,
    /// role, label), allowances (dataset, epsilon, delta, charged, remaining).
    List {
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Shows a project's sites, data sets, members and allowances.
    ///
    /// JSON fields: the same as `project list`.
    Show(ProjectSelector),
    /// Creates a project, which has only the sites and data sets that you give it.
    ///
    /// JSON fields: the same as `project list`.
    Create {
        #[command(flatten)]
        one: ProjectSelector,
        #[command(flatten)]
        settings: ProjectSettings,
    },
    /// Changes a project's sites, data sets and limits. Active runs are affected at once.
    ///
    /// JSON fields: the same as `project list`.
    Update {
        #[command(flatten)]
        one: ProjectSelector,
        #[command(flatten)]
        settings: ProjectSettings,
        /// Removes a site, as `project show` lists it
        #[arg(long, value_name = "NAME")]
        remove_site: Vec<String>,
        /// Removes a data set, as `project show` lists it
        #[arg(long, value_name = "NAME")]
        remove_dataset: Vec<String>,
        /// Removes the allowance for a data set
        #[arg(long, value_name = "DATASET")]
        remove_allowance: Vec<String>,
    },
    /// Adds a member to a project, or changes the member's role.
    ///
    /// JSON fields: the same as `project list`.
    AddMember {
        #[command(flatten)]
        one: ProjectSelector,
        /// The name in a member's certificate, or the identity provider's `group:NAME` or `subject:SUBJECT`
        member: String,
        /// The member's role in the project
        #[arg(long, value_parser = ["lead", "analyst", "viewer", "metrics"])]
        role: String,
    },
    /// Removes a member from a project. The member's runs continue.
    ///
    /// JSON fields: the same as `project list`.
    RemoveMember {
        #[command(flatten)]
        one: ProjectSelector,
        /// The member, as `project show` lists it
        member: String,
    },
    /// Deletes a project that has no runs.
    ///
    /// JSON fields: the same as `project list`.
    Delete(ProjectSelector),
}

fn parse_allowance(text: &str) -> Result<PrivacyAllowance, String> {
    let parsed = text.split_once('=').and_then(|(dataset, limits)| {
        let (epsilon, delta) = limits.split_once(',')?;
        let (epsilon, delta) = (epsilon.trim().parse().ok()?, delta.trim().parse().ok()?);
        Some(PrivacyAllowance { dataset: dataset.to_owned(), epsilon, delta, ..PrivacyAllowance::default() })
    });
    parsed.ok_or_else(|| "expected a data set, ε and δ, as in heart=3,1e-5".to_owned())
}

impl ProjectSettings {
    fn into_request(self, project: &str, create: bool) -> ChangeProjectRequest {
        ChangeProjectRequest {
            project: project.to_owned(),
            create,
            description: self.description,
            add_sites: self.site,
            add_datasets: self.dataset,
            set_allowances: self.allowance,
            runs_max: self.runs_max,
            ..ChangeProjectRequest::default()
        }
    }
}

/// Runs the selected `starling project` subcommand.
pub(crate) fn main(args: ProjectArgs) -> Result<(), CommandError> {
    lifecycle::runtime()?.block_on(async {
        match args.what {
            ProjectCommand::List { remote } => list(&remote).await,
            ProjectCommand::Show(one) => read(&one.project, &one.remote)
                .await?
                .iter()
                .try_for_each(|project| print(project, &one.remote)),
            ProjectCommand::Create { one, settings } => {
                change(settings.into_request(&one.project, true), &one.remote).await
            }
            ProjectCommand::Update { one, settings, remove_site, remove_dataset, remove_allowance } => {
                let request = ChangeProjectRequest {
                    remove_sites: remove_site,
                    remove_datasets: remove_dataset,
                    remove_allowances: remove_allowance,
                    ..settings.into_request(&one.project, false)
                };
                change(request, &one.remote).await
            }
            ProjectCommand::AddMember { one, member, role } => set_member(one, member, role).await,
            ProjectCommand::RemoveMember { one, member } => set_member(one, member, String::new()).await,
            ProjectCommand::Delete(one) => delete(one).await,
        }
    })
}

async fn read(project: &str, remote: &RemoteArgs) -> Result<Vec<Project>, CommandError> {
    let mut operator = OperatorConnection::connect(&remote.target).await?;
    let request = request_with_deadline(ListProjectsRequest { project: project.to_owned() });
    let reply = operator.client.list_projects(request).await;
    Ok(operator.project_reply(reply)?.projects)
}

async fn list(remote: &RemoteArgs) -> Result<(), CommandError> {
    let projects = read("", remote).await?;
    if remote.json {
        return projects.iter().try_for_each(|project| output::line(project_json(project)));
    }
    let row = |project: &Project| {
        let Project { name, role, sites, datasets, description, .. } = project;
        vec![name.clone(), role.clone(), joined(sites), joined(datasets), description.clone()]
    };
    let rows: Vec<_> = projects.iter().map(row).collect();
    output::line(table::table(&["project", "your role", "sites", "data sets", "description"], &rows))
}

async fn change(request: ChangeProjectRequest, remote: &RemoteArgs) -> Result<(), CommandError> {
    let mut operator = OperatorConnection::connect(&remote.target).await?;
    let reply = operator.client.change_project(request_with_deadline(request)).await;
    let project = operator.project_reply(reply)?;
    if project.sites.is_empty() || project.datasets.is_empty() {
        let name = &project.name;
        output::note(format!(
            "note: runs need a site and a data set; use `starling project update {name}` with --site and --dataset"
        ));
    }
    print(&project, remote)
}

async fn set_member(one: ProjectSelector, name: String, role: String) -> Result<(), CommandError> {
    let mut operator = OperatorConnection::connect(&one.remote.target).await?;
    let member = Some(ProjectMember { name, role, label: String::new() });
    let request = request_with_deadline(SetProjectMemberRequest { project: one.project, member });
    let reply = operator.client.set_project_member(request).await;
    print(&operator.project_reply(reply)?, &one.remote)
}

async fn delete(ProjectSelector { project, remote }: ProjectSelector) -> Result<(), CommandError> {
    let mut operator = OperatorConnection::connect(&remote.target).await?;
    let reply = operator.client.delete_project(request_with_deadline(DeleteProjectRequest { project })).await;
    let deleted = operator.project_reply(reply)?;
    if remote.json {
        print(&deleted, &remote)
    } else {
        output::line(format!("project {} is deleted", deleted.name))
    }
}

fn joined(names: &[String]) -> String {
    if names.is_empty() { "–".to_owned() } else { names.join(", ") }
}

fn project_json(project: &Project) -> Value {
    let member =
        |member: &ProjectMember| json!({ "name": member.name, "role": member.role, "label": member.label });
    let allowance = |PrivacyAllowance { dataset, epsilon, delta, charged, remaining }: &PrivacyAllowance| json!({ "dataset": dataset, "epsilon": epsilon, "delta": delta, "charged": charged, "remaining": remaining });
    json!({
        "name": project.name, "description": project.description, "role": project.role, "sites": project.sites,
        "datasets": project.datasets, "runs_max": Some(project.runs_max).filter(|most| *most > 0),
        "members": project.members.iter().map(member).collect::<Value>(),
        "allowances": project.allowances.iter().map(allowance).collect::<Value>(),
    })
}

fn print(project: &Project, remote: &RemoteArgs) -> Result<(), CommandError> {
    if remote.json {
        return output::line(project_json(project));
    }
    let mut rows = vec![("project", project.name.clone())];
    rows.extend((!project.description.is_empty()).then(|| ("description", project.description.clone())));
    rows.extend([("sites", joined(&project.sites)), ("data sets", joined(&project.datasets))]);
    rows.extend((project.runs_max > 0).then(|| ("active runs", format!("at most {}", project.runs_max))));
    for PrivacyAllowance { dataset, epsilon, delta, charged, remaining } in &project.allowances {
        let used = table::or_dash(*charged, |charged| round_up(charged).to_string());
        let text = format!(
            "{dataset}: ε = {used} of {epsilon} used at δ = {delta:e}; a run may have up to {remaining}, less what active runs have reserved"
        );
        rows.push(("allowance", text));
    }
    for ProjectMember { name, role, label } in &project.members {
        rows.push((role, if label.is_empty() { name.clone() } else { format!("{name} ({label})") }));
    }
    output::line(table::pairs(&rows))
}
