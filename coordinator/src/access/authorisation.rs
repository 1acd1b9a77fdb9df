//! Decides what a person may do. The gRPC layer, every gRPC handler and every web page ask [`authorise`].

use super::{audit_note, caller_name, transport::RemotePeer};
use crate::{
    projects::{Project, ProjectRegistry, ProjectRole, RunOwner},
    store::audit::{AuditAction, AuditNote},
};
use identity::{Identity, Role};
use proto::v1::ErrorCode;
use spec::project::DEFAULT;
use std::{fmt, sync::Arc};
use tonic::Status;

/// What a caller asks to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Read the Prometheus endpoint, and the caller's own roles.
    ReadMetrics,
    /// Read runs, logs, workers, ledgers and the catalogue.
    Read,
    /// Download a model or a report, or start a run from a model.
    Export,
    Submit,
    /// Pause, resume, cancel, extend, sign, retrain or delete a run.
    Control,
    ManageMembers,
    Administer,
}

/// What an action applies to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Resource<'a> {
    /// State that belongs to no project, such as identities and the audit log.
    Federation,
    /// At least one project. The handler must then check or filter what it returns.
    AnyProject,
    Project(&'a str),
    Run(&'a RunOwner),
    Site(&'a str),
    Dataset(&'a str),
    /// A data set at a site, which must belong to the same project.
    SiteDataset(&'a str, &'a str),
}

/// A level of access. Each includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Metrics,
    /// A visitor of a dashboard without `[tls]`.
    Visitor,
    Viewer,
    Analyst,
    Lead,
    Operator,
}

impl From<ProjectRole> for Rank {
    fn from(role: ProjectRole) -> Self {
        match role {
            ProjectRole::Metrics => Self::Metrics,
            ProjectRole::Viewer => Self::Viewer,
            ProjectRole::Analyst => Self::Analyst,
            ProjectRole::Lead => Self::Lead,
        }
    }
}

impl Rank {
    fn label(self) -> &'static str {
        match self {
            Self::Metrics => "metrics",
            Self::Visitor => "visitor",
            Self::Viewer => "viewer",
            Self::Analyst => "analyst",
            Self::Lead => "lead",
            Self::Operator => "operator",
        }
    }
}

/// An authenticated client, with its rights at the time of one request.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    peer: RemotePeer,
    display_name: String,
    /// The rank in all projects and in the federation itself.
    everywhere: Option<Rank>,
    projects: Vec<(Arc<Project>, Rank)>,
}

impl Caller {
    /// Returns the caller whose certificate is valid, or a client of a plaintext coordinator if there is none.
    pub(super) fn authenticated(peer: RemotePeer, registry: &ProjectRegistry) -> Self {
        let mut caller = Self::without_rights(peer);
        let Some(identity) = caller.peer.identity.clone() else {
            return Self { everywhere: Some(Rank::Operator), ..caller };
        };
        identity.subject().1.clone_into(&mut caller.display_name);
        let Some(member) = identity.member() else {
            caller.everywhere = match identity.role {
                Role::Operator => Some(Rank::Operator),
                Role::Observer => Some(Rank::Viewer),
                Role::Worker | Role::Relay | Role::Peer | Role::Coordinator => None,
            };
            return caller;
        };
        let person = registry.people.get(member);
        let groups = person.as_ref().map_or(&[][..], |person| &person.groups);
        let role =
            |project: &Arc<Project>| Some((Arc::clone(project), project.role_of(member, groups)?.into()));
        caller.projects = registry.projects.read().values().filter_map(role).collect();
        if let Some(person) = person {
            caller.display_name.clone_from(&person.name);
        }
        caller
    }

    /// Returns a visitor of a dashboard who has not signed in. With `is_open`, every gRPC call is allowed anyway.
    pub(super) fn visitor(peer: RemotePeer, registry: &ProjectRegistry, is_open: bool) -> Self {
        let rank = if is_open { Rank::Visitor } else { Rank::Metrics };
        let default = registry.projects.get(DEFAULT).map(|project| (project, rank));
        Self {
            everywhere: is_open.then_some(rank),
            projects: Vec::from_iter(default),
            ..Self::without_rights(peer)
        }
    }

    fn without_rights(peer: RemotePeer) -> Self {
        Self { peer, display_name: String::new(), everywhere: None, projects: Vec::new() }
    }

    pub(crate) fn peer(&self) -> &RemotePeer {
        &self.peer
    }

    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.peer.identity.as_deref()
    }

    /// Returns the unique name that the audit log uses, such as `member ada`.
    pub(crate) fn name(&self) -> String {
        caller_name(&self.peer)
    }

    /// Returns the name to show, which need not be unique. It is empty without a certificate.
    pub(crate) fn display_name(&self) -> &str {
        &self.display_name
    }

    /// Returns the label of the caller's role in a project.
    pub(crate) fn role_in(&self, project: &str) -> Option<&'static str> {
        self.rank(Resource::Project(project)).map(Rank::label)
    }

    /// Returns whether [`authorise`] would succeed.
    pub(crate) fn may(&self, action: Action, resource: Resource<'_>) -> bool {
        self.rank(resource) >= Some(self.needed_rank(action, resource))
    }

    /// Creates an audit note for an action of this caller.
    pub(crate) fn note(&self, action: AuditAction, subject: impl Into<String>) -> AuditNote {
        audit_note(&self.peer, action, subject)
    }

    /// Wraps a message for a handler of the `Operator` service, which then acts for this caller.
    pub(crate) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(self.clone());
        request
    }

    fn rank(&self, resource: Resource<'_>) -> Option<Rank> {
        let holding = self.projects.iter().filter(|(project, _)| match resource {
            Resource::Federation => false,
            Resource::AnyProject => true,
            Resource::Project(name) => project.name == name,
            Resource::Run(owner) => project.name == owner.project,
            Resource::Site(site) => project.has_site(site),
            Resource::Dataset(dataset) => project.has_dataset(dataset),
            Resource::SiteDataset(site, dataset) => project.has_site(site) && project.has_dataset(dataset),
        });
        holding.map(|(_, rank)| *rank).chain(self.everywhere).max()
    }

    fn needed_rank(&self, action: Action, resource: Resource<'_>) -> Rank {
        match (action, resource) {
            (Action::ReadMetrics, _) => Rank::Metrics,
            (Action::Read, _) => Rank::Visitor,
            (Action::Export, _) => Rank::Viewer,
            (Action::Control, Resource::Run(owner)) if owner.submitter != self.name() => Rank::Lead,
            (Action::Submit | Action::Control, _) => Rank::Analyst,
            (Action::ManageMembers, _) => Rank::Lead,
            (Action::Administer, _) => Rank::Operator,
        }
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Federation => f.write_str("the federation"),
            Self::AnyProject => f.write_str("any project"),
            Self::Project(name) => write!(f, "project `{name:.80}`"),
            Self::Run(owner) => write!(f, "project `{}`", owner.project),
            Self::Site(site) => write!(f, "a project with the site `{site:.80}`"),
            Self::Dataset(dataset) | Self::SiteDataset(_, dataset) => {
                write!(f, "a project with the data set `{dataset:.80}`")
            }
        }
    }
}

/// Allows an action, or explains which role it needs. The refusal is the same whether or not the resource exists.
pub(crate) fn authorise(caller: &Caller, action: Action, resource: Resource<'_>) -> Result<(), Status> {
    if caller.may(action, resource) {
        return Ok(());
    }
    let Some(identity) = caller.identity() else {
        return Err(ErrorCode::Unauthenticated.status("sign in to do this; see `starling login --help`"));
    };
    let needed = caller.needed_rank(action, resource);
    let remedy = if identity.member().is_none()
        || needed == Rank::Operator
        || matches!(resource, Resource::Federation)
    {
        format!("it is for: operator{}", if needed <= Rank::Viewer { ", observer" } else { "" })
    } else {
        let own = caller
            .projects
            .iter()
            .take(20)
            .map(|(project, rank)| format!("{} in `{}`", rank.label(), project.name));
        let own = own.collect::<Vec<_>>().join(", ");
        let role = if needed == Rank::Visitor { Rank::Viewer } else { needed }.label();
        let next = match (action, resource) {
            (Action::Submit, Resource::Project(DEFAULT)) => {
                "Name your project with --project or `project` in the run file"
            }
            (Action::Control, Resource::Run(_)) => "An analyst controls only their own runs",
            _ => "A lead or an operator can use `starling project add-member`",
        };
        format!(
            "it needs the role {role} in {resource}, and you are {}. {next}",
            if own.is_empty() { "in no project" } else { &own }
        )
    };
    Err(ErrorCode::Forbidden.status(format!("{identity} may not do this; {remedy}")))
}
