//! Receives what sites report about their data and code, and raises an alert as soon as their models differ.

use crate::{
    run::actor::RunActor,
    store::{
        StoreError,
        code::{self, SiteReport},
        summaries,
    },
};
use proto::{
    alert::AlertKind,
    v1::{RunAlert, SiteText},
};
use std::sync::Arc;
use summary::{Fact, SetupDifference, SiteFacts, compare_setups};
use tokio::task::spawn_blocking;

/// Returns whether a site may report. A report would reveal that it is in a secret cohort.
fn is_accepted(actor: &RunActor, site: &str) -> bool {
    !actor.shared.privacy.hides_cohort() && actor.machine.is_connected(site)
}

/// Stores the digest of a site's installed code.
pub(super) async fn receive_installed(actor: &mut RunActor, report: SiteText) {
    if !is_accepted(actor, &report.site) {
        return;
    }
    let (store, id, listed) = (Arc::clone(&actor.parts.store), actor.record.id.clone(), report.clone());
    let saved =
        spawn_blocking(move || code::save_report(&store, SiteReport::InstalledCode, &id, &listed)).await;
    if let Ok(Err(error)) = saved {
        tracing::warn!(run = actor.record.id, %error, "the digest of a site's code cannot be stored");
    }
    let facts = SiteFacts { code: Fact::Known(vec![report.text]), ..SiteFacts::default() };
    receive(actor, report.site, facts).await;
}

/// Adds a report to the stored facts of its site, and compares them with those of one other site.
pub(super) async fn receive(actor: &mut RunActor, site: String, report: SiteFacts) {
    if !is_accepted(actor, &site) {
        return;
    }
    let RunActor { parts, shared: run, record, alerts, .. } = actor;
    alerts.note_records(run, &site, report.records);
    let (store, id, is_custom) = (Arc::clone(&parts.store), record.id.clone(), run.spec.external().is_some());
    let compared = spawn_blocking(move || {
        let first = summaries::read_facts(&store, &id, if is_custom { 2 } else { 0 })?;
        let facts = summaries::update_facts(&store, &id, &site, report)?;
        let others = first.iter().filter(|(other, _)| **other != site).take(1);
        let sites: Vec<_> =
            others.chain([(&site, &facts)]).map(|(site, facts)| (site.as_str(), facts)).collect();
        Ok::<_, StoreError>(compare_setups(&sites).into_iter().next())
    });
    match compared.await {
        Ok(Ok(Some(difference))) if !record.alerts.iter().any(|alert| alert.is(AlertKind::CodeMismatch)) => {
            let remedy = match difference {
                SetupDifference::Classes(_) => {
                    "give every site the same full list of classes, and the same version of Starling"
                        .to_owned()
                }
                SetupDifference::Frozen(_) => "load the same base model at every site".to_owned(),
                SetupDifference::ChangedCode(_) | SetupDifference::Code(_) => format!(
                    "`starling run code {}` lists the digests, and `run submit --code` gives all sites the same code",
                    record.id
                ),
            };
            record.alerts.push(RunAlert::new(AlertKind::CodeMismatch, "", difference.text(), remedy));
        }
        Ok(Err(error)) => tracing::error!(run = record.id, %error, "a site's facts cannot be stored"),
        _ => {}
    }
}
