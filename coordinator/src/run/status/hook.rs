//! Reports to the operator's `hook` command that a run waits or has ended.

use crate::run::actor::RunActor;
use proto::event::RunEvent;
use serde_json::json;
use spec::project;

/// Reports an event that needs a person's attention, and ignores all others.
pub(in crate::run) fn notify(actor: &RunActor, event: &RunEvent) {
    let command = &actor.parts.config.hook;
    let (name, site, reason) = match event {
        _ if command.is_empty() => return,
        RunEvent::ApprovalPending { worker } => ("approval_pending", Some(worker), None),
        RunEvent::RunRefused { worker, detail, .. } => ("refused", Some(worker), Some(detail)),
        RunEvent::Waiting { .. } => ("waiting", None, None),
        RunEvent::Finished { reason, .. } => ("finished", None, reason.as_ref()),
        RunEvent::Failed { reason, .. } => ("failed", None, Some(reason)),
        RunEvent::Exhausted { reason, .. } => ("exhausted", None, Some(reason)),
        RunEvent::Cancelled {} => ("cancelled", None, None),
        _ => return,
    };
    let (run, spec) = (&actor.shared.id, &actor.shared.spec);
    let submitter = &actor.parts.fleet.projects.owner(run).submitter_name;
    let notice = json!({
        "event": name, "run": run, "site": site, "reason": reason,
        "project": project::project(spec), "purpose": spec.purpose.as_str(), "submitter": submitter,
    });
    proto::hook::notify(command, notice);
}
