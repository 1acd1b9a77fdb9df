//! Handles an arriving update: validates it as the real coordinator does, then accumulates, spools or buffers
//! it.

use super::agenda::Awaited;
use crate::training::{
    SimulationError, asynchronous::kept, client_index, client_thread::Update, server::Server,
};
use coordinator::{
    machine::{Decision, Event, Facts, Machine, Millis, Refusal},
    vet_local,
};
use proto::v1::{ElementType, UploadHeader};
use worker::message::vector_shapes;

/// Processes an update that arrives at `now`, and returns the event for the state machine.
pub(super) fn deliver(
    server: &mut Server<'_>,
    machine: &Machine,
    now: Millis,
    awaited: Awaited,
    update: Update,
) -> Result<Event, SimulationError> {
    let Awaited { worker, round, since, base } = awaited;
    let Update { examples, steps, loss, upload, bytes, next } = update;
    let upload = match (&mut server.liars, client_index(&worker)) {
        (Some(liars), Some(client)) => liars.forge(client, round, upload),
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
    let fold_facts = match vet_local(&header, &upload, &server.spec, algorithm, length) {
        Ok(facts) => facts,
        Err(Refusal { reason, detail }) => {
            return Ok(Event::Rejected { worker, round, reason, detail });
        }
    };
    let told = !(server.spec.has_local_noise() || server.spec.has_shares());
    let facts = Facts { examples, train_loss: Some(loss).filter(|loss| told && loss.is_finite()), seconds };
    if let Some(base) = base {
        let kept = kept(&upload, steps, fold_facts.lr);
        if machine.offer(&worker, round) == Decision::Accept {
            server.aggregation.buffer.push(upload, base);
        }
        return Ok(Event::Stored { worker, round, facts, kept });
    }
    // The state machine's acceptance is final. Check that it would accept, and accumulate the update before
    // reporting it.
    if machine.offer(&worker, round) == Decision::Accept {
        let private = server.private.as_mut().zip(server.record.privacy.as_ref());
        match private.and_then(|(private, state)| private.add(state, &upload, loss)) {
            Some(Err(Refusal { reason, detail })) => {
                return Ok(Event::Rejected { worker, round, reason, detail });
            }
            Some(Ok(())) => {}
            None => {
                let draws = machine.draws(&worker);
                server.aggregation.fold(&worker, &upload, &fold_facts, draws)?;
            }
        }
        if server.spec.has_client_state(algorithm)
            && let Some(client) = client_index(&worker)
        {
            server.states().offer(client, round, next)?;
        }
    }
    Ok(Event::Update { worker, round, facts })
}
