//! Passes an arriving update to the coordinator's aggregator, in the form that a real worker would send.

use super::schedule::PendingUpdate;
use crate::training::{
    SimulationError, client_index, client_thread::TrainedUpdate, server::SimulatedCoordinator,
};
use algorithms::fold::UploadMetadata;
use coordinator::machine::{Event, Millis, RoundMachine, UploadDecision};
use proto::v1::{DeclineReason, ElementType, UploadHeader};
use site::message::vector_shapes;
use training::{RoundScale, integers};

/// Processes an update that arrives at `now`, and returns the event for the state machine.
pub(super) fn deliver(
    server: &mut SimulatedCoordinator<'_>,
    machine: &RoundMachine,
    now: Millis,
    awaited: PendingUpdate,
    update: TrainedUpdate,
) -> Result<Event, SimulationError> {
    let PendingUpdate { worker, round, since, base } = awaited;
    let TrainedUpdate { examples, steps, loss, upload, next } = update;
    let client = client_index(&worker);
    let upload = match (&mut server.attackers, client) {
        (Some(attackers), Some(client)) => attackers.forge(client, round, upload),
        _ => upload,
    };
    let is_wanted = machine.offer(&worker, round) == UploadDecision::Accept;
    let (lr, members) = (server.spec.lr(round), machine.cohort().len());
    let event = if server.plan.pipeline().is_masked() {
        let scale =
            RoundScale { length: server.record.length as usize, members, clip_norm: server.clip_norm() };
        let metadata = UploadMetadata { examples, steps, lr };
        match integers(&server.spec, server.algorithm, scale, &upload, metadata, loss) {
            Ok(integers) => server.aggregator.add_integers(machine, worker, round, integers)?,
            Err(error) => {
                return Ok(Event::Declined {
                    worker,
                    round,
                    reason: DeclineReason::Training,
                    detail: error.to_string(),
                    cause: causes::Code::TrainingFailed.into(),
                });
            }
        }
    } else {
        let header = UploadHeader {
            round,
            worker,
            vectors: vector_shapes(&upload, ElementType::F32),
            examples,
            steps,
            lr,
            train_loss: loss,
            seconds: (now - since) as f64 / 1_000.0,
            ..UploadHeader::default()
        };
        server.aggregator.add(machine, &server.record, header, upload)?
    };
    server.bytes.1 += server.aggregator.upload_bytes(members)?;
    if is_wanted && !matches!(event, Event::Rejected { .. }) {
        if let Some((digest, model)) = base {
            server.aggregator.retain_base(round, digest, model);
        } else if let Some(client) = client.filter(|_| server.spec.has_client_state(server.algorithm)) {
            server.states().stage(client, round, next)?;
        }
    }
    Ok(event)
}
