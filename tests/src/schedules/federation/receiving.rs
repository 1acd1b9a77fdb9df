//! Upload handling in the virtual coordinator, mirroring `coordinator::service::upload`. It consults the
//! machine, receives and validates the payload, consults the machine again, accumulates the update and sends
//! a verdict.

use super::{
    SimEvent,
    network::SimMessage,
    process::CoordinatorMemory,
    releases::PrivateReleases,
    sessions::name,
    store::VirtualStore,
    uploads::{UploadCall, shapes},
    world::World,
};
use crate::schedules::{Mutation, invariants};
use coordinator::{
    machine::{Event, StoredUpdate, UpdateRejection, UpdateStats, UploadDecision},
    store::RunRecord,
};
use proto::v1::RejectReason;

/// The parts of the coordinator that handle an upload. Methods return the resulting machine event, if any.
pub(super) struct UploadReceiver<'a> {
    /// The coordinator's incarnation, which counts its crashes.
    pub(super) life: u32,
    pub(super) record: &'a RunRecord,
    pub(super) process: &'a mut CoordinatorMemory,
    pub(super) store: &'a mut VirtualStore,
    pub(super) releases: &'a mut PrivateReleases,
}

impl UploadReceiver<'_> {
    /// Handles an upload header according to the machine's decision.
    pub(super) fn offered(&mut self, world: &mut World, call: UploadCall) -> Option<(UploadCall, Event)> {
        let machine = self.process.machine.as_ref()?;
        match machine.offer(&name(call.worker), call.upload.header.round) {
            UploadDecision::Accept => {
                let wait = world.dice.between(0, 100);
                world.after(wait, SimEvent::Payload { life: self.life, call: Box::new(call) });
            }
            UploadDecision::Duplicate => {
                if world.has(Mutation::CountTwice) {
                    let _ = self.add(world, &call);
                }
                if !world.has(Mutation::SilentDuplicate) {
                    self.answer(world, &call, UploadDecision::Duplicate);
                }
            }
            UploadDecision::Reject(refusal) => {
                let event = rejection(world, &call, refusal);
                return Some((call, event));
            }
        }
        None
    }

    /// Handles a complete payload.
    pub(super) fn deliver(&mut self, world: &mut World, call: &UploadCall) -> Option<Event> {
        let header = &call.upload.header;
        let values = &call.upload.values;
        let algorithm = world.algorithm.as_ref();
        let length = world.schedule.dimension;
        let validated = coordinator::validate_upload(header, values, &world.spec, algorithm, length);
        if let Err(refusal) = validated
            && !world.has(Mutation::SkipVetting)
        {
            let expected: usize = shapes(world).iter().map(|(_, length)| length).sum();
            if world.has(Mutation::CountRejected) && values.len() == expected {
                let _ = self.add(world, call);
            }
            return Some(rejection(world, call, refusal));
        }
        let machine = self.process.machine.as_ref()?;
        let worker = name(call.worker);
        let round = header.round;
        let stats = UpdateStats {
            examples: header.examples,
            train_loss: Some(header.train_loss),
            seconds: header.seconds,
        };
        let wanted = machine.offer(&worker, round) == UploadDecision::Accept;
        if wanted {
            let harmful = world.byzantine_behaviour(call.worker).filter(|vice| vice.is_rejected());
            world.require("accepted", invariants::accepted(&worker, harmful, values));
        }
        if machine.async_state().is_some() {
            let digest = self.store.put_update(values.clone());
            let kept = StoredUpdate { digest, steps: header.steps, lr: header.lr };
            return Some(Event::Stored { worker, round, facts: stats, kept });
        }
        if wanted {
            if world.report.violation.is_some() {
                return None;
            }
            if let Err(refusal) = self.add(world, call) {
                return Some(rejection(world, call, refusal));
            }
            self.process.uploads.accept(worker.clone(), call);
        }
        Some(Event::Update { worker, round, facts: stats })
    }

    /// Adds an update to the open round.
    fn add(&mut self, world: &World, call: &UploadCall) -> Result<(), UpdateRejection> {
        let uploads = &mut self.process.uploads;
        self.releases.add(self.record, uploads, call).unwrap_or_else(|| {
            uploads.fold(world, call);
            Ok(())
        })
    }

    /// Sends a verdict.
    pub(super) fn answer(&mut self, world: &mut World, call: &UploadCall, decision: UploadDecision) {
        self.process.check_verdict(world, self.store, &name(call.worker), &decision);
        world.send(call.connection, &SimMessage::Verdict(call.job, decision));
    }
}

fn rejection(world: &World, call: &UploadCall, refusal: UpdateRejection) -> Event {
    let UpdateRejection { reason, detail } = refusal;
    let reason = if world.has(Mutation::BlameEverybody) { RejectReason::Facts } else { reason };
    Event::Rejected { worker: name(call.worker), round: call.upload.header.round, reason, detail }
}
