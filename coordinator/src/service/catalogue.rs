//! Stores the catalogue entries that sites publish, and shows each caller those of its projects.

use super::{blocking, projects::project_for};
use crate::{
    access::{Action, Caller, Resource},
    run::RunContext,
    store::{
        audit::{AuditAction, AuditNote},
        projects::save_catalogue,
    },
};
use proto::v1::{Catalogue, CatalogueEntry, ReadCatalogueRequest, SiteCatalogueEntry};
use spec::escape_control_characters;
use tonic::Status;

/// Replaces a site's entries. If the store fails, the session ends, so that the site sends them again.
pub(super) async fn receive(parts: &RunContext, site: String, entries: Vec<CatalogueEntry>) {
    if let Err(why) = proto::catalogue::check(&entries) {
        return tracing::warn!(worker = site, %why, "catalogue entries were refused");
    }
    let known = parts.fleet.projects.catalogue.get(&site).unwrap_or_default();
    if *known == entries {
        return;
    }
    // The remaining budget changes with every private round, which the audit log records already.
    let published = |entries: &[CatalogueEntry]| -> Vec<_> {
        entries.iter().map(|entry| CatalogueEntry { budget: None, ..entry.clone() }).collect()
    };
    let note = (published(&known) != published(&entries)).then(|| {
        let names = entries.iter().map(|entry| entry.dataset.as_str()).collect::<Vec<_>>().join(", ");
        let outcome = format!("ok; published: {}", if names.is_empty() { "nothing" } else { &names });
        let note = AuditNote::by_coordinator(AuditAction::Submitted, &site);
        (
            AuditNote { who: format!("worker {site}"), outcome: escape_control_characters(&outcome), ..note },
            "catalogue_changed",
        )
    });
    let worker = site.clone();
    if let Err(status) =
        blocking(parts, move |parts| Ok(save_catalogue(&parts.store, &site, entries, note)?)).await
    {
        tracing::error!(worker, why = status.message(), "catalogue entries cannot be stored");
        parts.fleet.end_session(&worker);
    }
}

/// Returns each entry whose site and data set belong to a project that the caller may read and the site serves.
pub(super) async fn read(
    parts: &RunContext,
    caller: &Caller,
    wanted: &ReadCatalogueRequest,
) -> Result<Catalogue, Status> {
    let registry = &parts.fleet.projects;
    let mut projects: Vec<_> = if wanted.project.is_empty() {
        registry.projects.read().values().cloned().collect()
    } else {
        vec![project_for(parts, caller, Action::Read, &wanted.project).await?]
    };
    projects.retain(|project| caller.may(Action::Read, Resource::Project(&project.name)));
    let sees_all = wanted.project.is_empty() && caller.may(Action::Read, Resource::Federation);
    let is_wanted = |wanted: &str, name: &str| wanted.is_empty() || wanted == name;
    let sites = registry.catalogue.read().clone();
    let mut entries = Vec::new();
    for (site, published) in sites.iter().filter(|(site, _)| is_wanted(&wanted.site, site)) {
        let connected = parts.fleet.session_number(site).is_some();
        if !connected && parts.access.was_revoked(site) {
            continue;
        }
        for entry in published.iter().filter(|entry| is_wanted(&wanted.dataset, &entry.dataset)) {
            let serves = |project: &String| entry.projects.is_empty() || entry.projects.contains(project);
            let mut shared = projects
                .iter()
                .filter(|project| project.has_site(site) && project.has_dataset(&entry.dataset));
            if sees_all || shared.any(|project| serves(&project.name)) {
                let mut entry = entry.clone();
                entry.projects.retain(|project| caller.may(Action::Read, Resource::Project(project)));
                entries.push(SiteCatalogueEntry { site: site.clone(), connected, entry: Some(entry) });
            }
        }
    }
    entries.sort_by_key(|listed| listed.entry.as_ref().map(|entry| entry.dataset.clone()));
    Ok(Catalogue { entries })
}
