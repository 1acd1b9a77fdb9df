//! Sends the requests of a federated evaluation.

use crate::run::{actor::RunActor, messages};
use proto::{
    secure::introduction_message,
    v1::{SumRequest, coordinator_message::Body},
};

/// Asks a worker to evaluate the newest model or, in the second step of a masked evaluation, for its vector.
pub(crate) fn request(actor: &mut RunActor, worker: &str, round: u64) {
    if let Some(plan) = actor.machine.sum_plan() {
        let run = actor.shared.id.clone();
        let keys =
            plan.nonces.keys().filter_map(|site| actor.record.secure.as_ref()?.introductions.get(site));
        let members = keys.map(|keys| introduction_message(&run, keys)).collect();
        let plan = serde_json::json!(plan).to_string();
        return actor.send(worker, Body::SumScores(SumRequest { run, round, plan, members }));
    }
    let request = messages::evaluation_request(&actor.shared, &actor.record, worker, round);
    actor.send(worker, Body::Evaluate(request));
}
