//! Compares a site that joins after schema negotiation with the sites that took part in it.
//!
//! Such a site is offered the run as it was before the negotiation, so its owner approves the same statistics as the others.

use super::schema_negotiation::mismatch_alert;
use crate::{
    run::actor::RunActor,
    store::{RunRecord, StoreError, summaries},
};
use spec::{
    RunSpec,
    schema::merge::{COMPARED_SITES_MAX, compare_newcomer},
};
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// Returns the run without its negotiated schema, if `site` has still to be compared.
pub(crate) fn unnegotiated(record: &RunRecord, site: &str) -> Option<RunSpec> {
    let comparison = record.history.comparison.as_ref().filter(|known| !known.sites.contains(site))?;
    let mut spec = record.spec.for_workers();
    (spec.data.schema, spec.data.predicts) = (None, comparison.predicts);
    Some(spec)
}

/// Compares a late site's description with the stored ones, and raises an alert if it differs.
pub(in crate::run) async fn receive(actor: &mut RunActor, site: String, description: String) {
    let is_member = actor.machine.members().contains(&site) && !actor.record.has_ended();
    let Some(spec) = unnegotiated(&actor.record, &site).filter(|_| is_member) else { return };
    let (store, run, name) = (Arc::clone(&actor.parts.store), actor.record.id.clone(), site.clone());
    let compared = spawn_blocking(move || {
        let mut earlier = summaries::read_descriptions(&store, &run, COMPARED_SITES_MAX)?;
        earlier.remove(&name);
        let has_room = earlier.len() < COMPARED_SITES_MAX;
        let Some(notes) = compare_newcomer(&spec, earlier, &name, description.clone()) else {
            return Ok(None);
        };
        if !notes.is_empty() {
            summaries::save_differences(&store, &run, &name, &notes)?;
        } else if has_room {
            summaries::save_description(&store, &run, &name, &description)?;
        }
        Ok::<_, StoreError>(Some(notes))
    });
    match (compared.await, &mut actor.record.history.comparison) {
        (Ok(Ok(Some(notes))), Some(comparison)) => {
            comparison.sites.insert(site);
            actor.record.alerts.extend(mismatch_alert(&notes));
            actor.flush();
        }
        (Ok(Err(error)), _) => {
            tracing::error!(run = actor.record.id, %error, "a late site cannot be compared");
        }
        _ => {}
    }
}
