//! The checkpoint of an asynchronous simulation: the state machine, pending assignments and buffered updates
//! in one file.
//!
//! The checkpoint is written between events. On resume, pending assignments are retrained from the same
//! models, so the results match an uninterrupted run.

use super::{
    Step,
    schedule::{EventSchedule, PendingUpdate},
};
use crate::{
    snapshot::{self, CheckpointSchedule},
    training::{
        SimulationError, SimulationSetup,
        absent::ExcludedClients,
        client_index, client_name,
        client_thread::ClientAssignment,
        job_queue::ArrivalKey,
        server::{STATE, SimulatedCoordinator, recorded_spec},
    },
};
use algorithms::{MODEL, Vector, Vectors, model_buffers::BUFFERS};
use coordinator::{
    json,
    machine::{BufferedUpdate, MachineTimer, Millis, RoundMachine},
    store::RunRecord,
};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

/// The name under which a checkpoint stores the one vector of a buffered update.
const DELTA: &str = "delta";

/// Maps vector names to indices in the checkpoint's vector list.
type VectorIndices = BTreeMap<String, usize>;

/// All checkpoint state other than vectors. It is stored as JSON, because some parts need a self-describing
/// format.
#[derive(Debug, Serialize, Deserialize)]
struct CheckpointMetadata {
    /// A [`RoundMachine`].
    machine: Box<RawValue>,
    /// A [`RunRecord`].
    record: Box<RawValue>,
    now: Millis,
    timers: BTreeSet<(Millis, MachineTimer)>,
    awaited: Vec<(ArrivalKey, StoredAssignment)>,
    orders: u64,
    server: VectorIndices,
    buffer: Vec<(VectorIndices, usize)>,
    bytes: (u64, u64),
    quarantined: Vec<String>,
    /// Index of the best round's model.
    #[serde(default)]
    best: Option<usize>,
    #[serde(default)]
    best_buffers: Option<usize>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredAssignment {
    worker: String,
    round: u64,
    since: Millis,
    base: usize,
}

/// Contents of the checkpoint file.
#[derive(Debug, Serialize, Deserialize)]
struct CheckpointFile<V = Vec<Vec<f32>>> {
    facts: String,
    vectors: V,
}

/// A loaded checkpoint of an asynchronous simulation.
#[derive(Debug)]
pub(in crate::training) struct AsyncCheckpoint {
    machine: RoundMachine,
    record: RunRecord,
    facts: CheckpointMetadata,
    vectors: Vec<Vector>,
}

fn buffered_updates(machine: &RoundMachine) -> &[BufferedUpdate] {
    machine.async_state().map_or(&[], |state| &state.buffer)
}

fn file(setup: &SimulationSetup) -> PathBuf {
    setup.folder.join(STATE).join("flow")
}

impl AsyncCheckpoint {
    /// Reads the checkpoint, if one exists and matches this simulation.
    pub(in crate::training) fn read(
        setup: &SimulationSetup,
        absent: &ExcludedClients,
    ) -> Result<Option<Self>, SimulationError> {
        if !setup.spec.pipeline().is_asynchronous() {
            return Ok(None);
        }
        let path = file(setup);
        let Some(CheckpointFile { facts: metadata, vectors }) = snapshot::read::<CheckpointFile>(&path)?
        else {
            return Ok(None);
        };
        let read = || {
            let metadata: CheckpointMetadata = serde_json::from_str(&metadata)?;
            Ok::<_, serde_json::Error>((
                json::read_machine(&metadata.machine)?,
                json::read_record(&metadata.record)?,
                metadata,
            ))
        };
        let (machine, record, metadata) = read().map_err(|error| SimulationError::file(path, error))?;
        let present = setup.clients - absent.len();
        let same = record.spec == recorded_spec(&setup.spec) && record.members.len() == present;
        let vectors = vectors.into_iter().map(Arc::new).collect();
        Ok(same.then_some(Self { machine, record, facts: metadata, vectors }))
    }

    /// Returns the run record and the server's vectors.
    pub(in crate::training) fn server(&self) -> (RunRecord, Vectors) {
        (self.record.clone(), self.named(&self.facts.server))
    }

    /// Returns the model and buffers of the best round so far.
    pub(in crate::training) fn best(&self) -> Vectors {
        let places = [(MODEL, self.facts.best), (BUFFERS, self.facts.best_buffers)];
        places.into_iter().filter_map(|(name, at)| Some((name.to_owned(), self.vector(at?)))).collect()
    }

    /// Restores the checkpoint, requeues the pending assignments and returns the state machine.
    pub(super) fn resume(
        self,
        server: &mut SimulatedCoordinator<'_>,
        agenda: &mut EventSchedule<'_>,
    ) -> RoundMachine {
        for (update, (names, base)) in buffered_updates(&self.machine).iter().zip(&self.facts.buffer) {
            // An asynchronous algorithm uploads one vector.
            let values = self.named(names).into_values().next().unwrap_or_default();
            server.aggregator.restore_buffered(update, values, self.vector(*base));
        }
        for (key, StoredAssignment { worker, round, since, base }) in &self.facts.awaited {
            let Some(client) = client_index(worker) else { continue };
            let base = self.vector(*base);
            let order = ClientAssignment {
                client,
                name: client_name(client),
                round: *round,
                lr: server.spec.lr(*round),
                clip_norm: None,
                down: Vectors::from([(MODEL.to_owned(), Arc::clone(&base))]),
                recalled: Vec::new(),
            };
            let awaited = PendingUpdate {
                worker: worker.clone(),
                round: *round,
                since: *since,
                base: Some((Digest::hash_vector(&base), base)),
            };
            agenda.assign(*key, order, awaited);
        }
        let CheckpointMetadata { now, timers, orders, bytes, quarantined, .. } = self.facts;
        (agenda.now, agenda.timers, agenda.orders) = (now, timers, orders);
        (server.bytes, server.quarantined) = (bytes, quarantined);
        self.machine
    }

    fn vector(&self, at: usize) -> Vector {
        self.vectors.get(at).cloned().unwrap_or_default()
    }

    fn named(&self, names: &VectorIndices) -> Vectors {
        names.iter().map(|(name, at)| (name.clone(), self.vector(*at))).collect()
    }
}

/// A list of vectors, deduplicated by digest.
#[derive(Debug, Default)]
struct VectorTable {
    places: BTreeMap<Digest, usize>,
    vectors: Vec<Vector>,
}

impl VectorTable {
    fn place(&mut self, vector: &Vector) -> usize {
        let next = self.vectors.len();
        let at = *self.places.entry(Digest::hash_vector(vector)).or_insert(next);
        if at == next {
            self.vectors.push(Arc::clone(vector));
        }
        at
    }

    fn names(&mut self, vectors: &Vectors) -> VectorIndices {
        vectors.iter().map(|(name, vector)| (name.clone(), self.place(vector))).collect()
    }
}

/// Writes the checkpoint of an asynchronous run.
pub(super) fn write(
    machine: &RoundMachine,
    server: &SimulatedCoordinator<'_>,
    agenda: &EventSchedule<'_>,
    pace: &mut CheckpointSchedule,
) -> Step {
    crate::training::participation::write(&server.folder, &server.participation)?;
    let mut shelf = VectorTable::default();
    let waiting = |(key, awaited): (&ArrivalKey, &PendingUpdate)| {
        let PendingUpdate { worker, round, since, base } = awaited;
        let base = shelf.place(&base.as_ref()?.1);
        Some((*key, StoredAssignment { worker: worker.clone(), round: *round, since: *since, base }))
    };
    let awaited = agenda.awaited.iter().filter_map(waiting).collect();
    let buffer = buffered_updates(machine)
        .iter()
        .filter_map(|update| server.aggregator.buffered(update))
        .map(|(values, base)| {
            (VectorIndices::from([(DELTA.to_owned(), shelf.place(&values))]), shelf.place(&base))
        })
        .collect();
    let path = server.folder.join("flow");
    let failed = |error| SimulationError::file(&path, error);
    let metadata = CheckpointMetadata {
        machine: json::write_machine(machine).map_err(failed)?,
        record: json::write_record(&server.record).map_err(failed)?,
        now: agenda.now,
        timers: agenda.timers.clone(),
        awaited,
        orders: agenda.orders,
        server: shelf.names(&server.vectors),
        buffer,
        bytes: server.bytes,
        quarantined: server.quarantined.clone(),
        best: server.best.get(MODEL).map(|best| shelf.place(best)),
        best_buffers: server.best.get(BUFFERS).map(|best| shelf.place(best)),
    };
    let metadata = serde_json::to_string(&metadata).map_err(failed)?;
    let vectors: Vec<&[f32]> = shelf.vectors.iter().map(|vector| vector.as_slice()).collect();
    pace.run_timed(|| snapshot::write(&path, &CheckpointFile { facts: metadata, vectors }))
}
