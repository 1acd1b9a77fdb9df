//! The faulty uploads of Byzantine workers. Their sessions are valid, and they know no more than an honest
//! worker.

use super::{
    network::{SimMessage, Upload},
    world::World,
};
use crate::schedules::ByzantineBehaviour;
use proto::digest::Digest;
use worker::session::JobId;

/// Job id for extra uploads, whose verdicts belong to no job.
const NO_JOB: JobId = JobId(u64::MAX);
/// Copies in a flood.
const FLOOD: u32 = 20;

/// The part of a virtual worker that sends faulty uploads.
#[derive(Debug)]
pub(super) struct ByzantineUploader {
    worker: usize,
    /// Earlier uploads, kept for replaying.
    sent: Vec<Upload>,
}

impl ByzantineUploader {
    pub(super) fn new(worker: usize) -> Self {
        Self { worker, sent: Vec::new() }
    }

    /// Sends `upload`, corrupted according to `vice`. `offers` is the number of attempts that the job has
    /// made.
    pub(super) fn misbehave(
        &mut self,
        world: &mut World,
        id: JobId,
        vice: ByzantineBehaviour,
        offers: u32,
        mut upload: Upload,
    ) {
        let extra_upload = |upload: &Upload| SimMessage::Upload(NO_JOB, Box::new(upload.clone()));
        match vice {
            ByzantineBehaviour::Mute => return,
            ByzantineBehaviour::Flood => {
                for _ in 1..FLOOD {
                    world.send_from(self.worker, &extra_upload(&upload));
                }
            }
            ByzantineBehaviour::Replay => {
                // Replay only earlier rounds. Accepting either of two honest uploads for the same round is
                // harmless.
                let round = upload.header.round;
                for old in self.sent.iter().filter(|old| old.header.round < round) {
                    world.send_from(self.worker, &extra_upload(old));
                }
                if self.sent.last().is_none_or(|last| last.header.round != round) {
                    self.sent.push(upload.clone());
                }
            }
            ByzantineBehaviour::Rounds if offers % 2 == 1 => upload.header.round += 1,
            ByzantineBehaviour::Rounds => upload.header.round = upload.header.round.wrapping_sub(1),
            vice => corrupt(vice, &mut upload),
        }
        world.send_from(self.worker, &SimMessage::Upload(id, Box::new(upload)));
    }
}

/// Corrupts an upload so that it must be rejected.
fn corrupt(vice: ByzantineBehaviour, upload: &mut Upload) {
    let Upload { header, values } = upload;
    match vice {
        ByzantineBehaviour::NotANumber => values[0] = f32::NAN,
        ByzantineBehaviour::Infinite => values[0] = f32::INFINITY,
        ByzantineBehaviour::Huge => values[0] = 1e30,
        ByzantineBehaviour::Shape => {
            values.push(0.0);
            header.vectors[0].length += 1;
        }
        ByzantineBehaviour::Examples => header.examples = u64::MAX,
        ByzantineBehaviour::LearningRate => header.lr *= 2.0,
        _ => {}
    }
    let payload: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
    header.digest = Digest::hash(&payload).0.to_vec();
    if vice == ByzantineBehaviour::Digest {
        header.digest[0] ^= 1;
    }
}
