//! Creates join tokens in the store of a coordinator that is not running.

use crate::{
    Config,
    access::{AccessControl, audit_note, revocation::identities, transport::RemotePeer},
    projects::{Membership, Project, ProjectRole},
    store::{Store, StoreError, audit::AuditAction, projects::save_project},
    system::clock::Clock,
};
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
    check: impl FnOnce(&v1::IdentityList) -> Result<(), String>,
) -> Result<Option<Vec<v1::JoinToken>>, String> {
    if config.store.is_some() {
        return Ok(None);
    }
    let store = match Store::open(&config.data_dir) {
        Err(StoreError::InUse { .. }) => return Ok(None),
        opened => Arc::new(opened.map_err(|error| error.to_string())?),
    };
    let access = AccessControl::open(config, Arc::clone(&store), Clock::new())?;
    check(&identities(&access).map_err(|status| status.message().to_owned())?)?;
    let peer = RemotePeer::new(([127, 0, 0, 1], 0).into(), Some(operator));
    let create = |request: &v1::CreateTokenRequest| {
        let token = access.create_token(&peer, request).map_err(|status| status.message().to_owned())?;
        let mut project =
            store.projects.projects.get(DEFAULT).as_deref().cloned().unwrap_or_else(Project::default);
        if request.role() == v1::Role::Member && !project.members.contains_key(&request.name) {
            let membership = Membership { role: ProjectRole::Analyst, subject: String::new() };
            project.members.insert(request.name.clone(), membership);
            let note = audit_note(&peer, AuditAction::Submitted, DEFAULT)
                .with_outcome(format!("ok; {} has the role analyst", request.name));
            save_project(&store, DEFAULT, Some(project), (note, "project_changed"))
                .map_err(|error| error.to_string())?;
        }
        Ok(token)
    };
    requests.iter().map(create).collect::<Result<_, _>>().map(Some)
}
