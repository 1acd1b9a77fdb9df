//! Handles an arriving update: validates it as the real coordinator does, then accumulates, spools or buffers
//! it.

use super::schedule::PendingUpdate;
use crate::training::{
    SimulationError, asynchronous::stored_update_metadata, client_index, client_thread::TrainedUpdate,
    server::SimulatedCoordinator,
};
use coordinator::{
    machine::{Event, Millis, RoundMachine, UpdateRejection, UpdateStats, UploadDecision},
    validate_local_upload,
};
use proto::v1::{ElementType, UploadHeader};
use worker::message::vector_shapes;

/// Processes an update that arrives at `now`, and returns the event for the state machine.
pub(super) fn deliver(
    server: &mut SimulatedCoordinator<'_>,
    machine: &RoundMachine,
    now: Millis,
    awaited: PendingUpdate,
    update: TrainedUpdate,
) -> Result<Event, SimulationError> {
    let PendingUpdate { worker, round, since, base } = awaited;
    let TrainedUpdate { examples, steps, loss, upload, bytes, next } = update;
    let upload = match (&mut server.attackers, client_index(&worker)) {
        (Some(attackers), Some(client)) => attackers.forge(client, round, upload),
        _ => upload,
    };
    let seconds = (now - since) as f64 / 1_000.0;
    let header = UploadHeader {
        run: server.record.id.clone(),
        round,
        worker: worker.clone(),
        vectors: vector_shapes(&upload, ElementType::F32),
        digest: Vec::new(),
        examples,
        steps,
        lr: server.spec.lr(round),
        train_loss: loss,
        seconds,
        model: None,
        summed: Vec::new(),
    };
    server.bytes.1 += bytes;
    let length = server.record.length as usize;
    let algorithm = server.algorithm;
    let metadata = match validate_local_upload(&header, &upload, &server.spec, algorithm, length) {
        Ok(stats) => stats,
        Err(UpdateRejection { reason, detail }) => {
            return Ok(Event::Rejected { worker, round, reason, detail });
        }
    };
    let reports_loss = !(server.spec.has_local_noise() || server.spec.has_noise_shares());
    let stats = UpdateStats {
        examples,
        train_loss: Some(loss).filter(|loss| reports_loss && loss.is_finite()),
        seconds,
    };
    if let Some(base) = base {
        let kept = stored_update_metadata(&upload, steps, metadata.lr);
        if machine.offer(&worker, round) == UploadDecision::Accept {
            server.aggregation.buffer.push(upload, base);
        }
        return Ok(Event::Stored { worker, round, facts: stats, kept });
    }
    // The state machine's acceptance is final. Check that it would accept, and accumulate the update before
    // reporting it.
    if machine.offer(&worker, round) == UploadDecision::Accept {
        let private = server.private.as_mut().zip(server.record.privacy.as_ref());
        match private.and_then(|(private, state)| private.add(state, &upload, loss)) {
            Some(Err(UpdateRejection { reason, detail })) => {
                return Ok(Event::Rejected { worker, round, reason, detail });
            }
            Some(Ok(())) => {}
            None => {
                let draws = machine.draws(&worker);
                server.aggregation.fold(&worker, &upload, &metadata, draws)?;
            }
        }
        if server.spec.has_client_state(algorithm)
            && let Some(client) = client_index(&worker)
        {
            server.states().stage(client, round, next)?;
        }
    }
    Ok(Event::Update { worker, round, facts: stats })
}
