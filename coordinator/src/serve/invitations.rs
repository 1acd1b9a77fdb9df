//! Creates join tokens in the store of a coordinator that is not running.

use crate::{
    Config,
    access::{AccessControl, audit_note, revocation::identities, transport::RemotePeer},
    projects::{Membership, Project, ProjectRole},
    store::{Store, StoreError, audit::AuditAction, projects::save_project},
    system::clock::Clock,
};
use causes::CommandError;
use identity::Identity;
use proto::v1;
use spec::project::DEFAULT;
use std::sync::Arc;

/// Creates a token for each request, and makes each new member an analyst of the project `default`. Returns `None` if
/// only a running coordinator can do that. No token is created unless `check` accepts the known identities.
///
/// # Errors
/// Fails if the store or the authority cannot be used, or if a request is invalid.
pub fn create_tokens_offline(
    config: &Config,
    operator: &Identity,
    requests: &[v1::CreateTokenRequest],
    check: impl FnOnce(&v1::IdentityList) -> Result<(), CommandError>,
) -> Result<Option<Vec<v1::JoinToken>>, CommandError> {
    let refusal = |why: &dyn std::fmt::Display| CommandError::new(causes::FailureCode::Create, why);
    if config.store.is_some() {
        return Ok(None);
    }
    let store = match Store::open(&config.data_dir) {
        Err(StoreError::InUse { .. }) => return Ok(None),
        opened => Arc::new(opened.map_err(|error| refusal(&error))?),
    };
    let access =
        AccessControl::open(config, Arc::clone(&store), Clock::new()).map_err(|error| refusal(&error))?;
    check(&identities(&access).map_err(|status| refusal(&status.message()))?)?;
    let peer = RemotePeer::new(([127, 0, 0, 1], 0).into(), Some(operator));
    let create = |request: &v1::CreateTokenRequest| {
        let token = access.create_token(&peer, request).map_err(|status| refusal(&status.message()))?;
        let mut project =
            store.projects.projects.get(DEFAULT).as_deref().cloned().unwrap_or_else(Project::default);
        if request.role() == v1::Role::Member && !project.members.contains_key(&request.name) {
            let membership = Membership { role: ProjectRole::Analyst, subject: String::new() };
            project.members.insert(request.name.clone(), membership);
            let note = audit_note(&peer, AuditAction::Submitted, DEFAULT)
                .with_outcome(format!("ok; {} has the role analyst", request.name));
            save_project(&store, DEFAULT, Some(project), (note, "project_changed"))
                .map_err(|error| refusal(&error))?;
        }
        Ok(token)
    };
    requests.iter().map(create).collect::<Result<_, _>>().map(Some)
}
