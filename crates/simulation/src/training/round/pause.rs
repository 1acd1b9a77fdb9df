//! The checkpoint of an asynchronous simulation: the state machine, pending assignments and buffered updates
//! in one file.
//!
//! The checkpoint is written between events. On resume, pending assignments are retrained from the same
//! models, so the results match an uninterrupted run.

use super::{
    Step,
    agenda::{Agenda, Awaited},
};
use crate::{
    snapshot::{self, Pace},
    training::{
        Setup, SimulationError,
        absent::Absent,
        asynchronous::Buffer,
        client_index, client_name,
        client_thread::Order,
        job_queue::Key,
        server::{STATE, Server},
    },
};
use algorithms::{MODEL, Vector, Vectors};
use coordinator::{
    json,
    machine::{Machine, Millis, Token},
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

/// Maps vector names to indices in the checkpoint's vector list.
type Names = BTreeMap<String, usize>;

/// All checkpoint state other than vectors. It is stored as JSON, because some parts need a self-describing
/// format.
#[derive(Debug, Serialize, Deserialize)]
struct Facts {
    /// A [`Machine`].
    machine: Box<RawValue>,
    /// A [`RunRecord`].
    record: Box<RawValue>,
    now: Millis,
    timers: BTreeSet<(Millis, Token)>,
    awaited: Vec<(Key, Waiting)>,
    orders: u64,
    server: Names,
    buffer: Vec<(Names, usize)>,
    bytes: (u64, u64),
    quarantined: Vec<String>,
    /// Index of the best round's model.
    #[serde(default)]
    best: Option<usize>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Waiting {
    worker: String,
    round: u64,
    since: Millis,
    base: usize,
}

/// Contents of the checkpoint file.
#[derive(Debug, Serialize, Deserialize)]
struct File<V = Vec<Vec<f32>>> {
    facts: String,
    vectors: V,
}

/// A loaded checkpoint of an asynchronous simulation.
#[derive(Debug)]
pub(in crate::training) struct Paused {
    machine: Machine,
    record: RunRecord,
    facts: Facts,
    vectors: Vec<Vector>,
}

fn file(setup: &Setup) -> PathBuf {
    setup.folder.join(STATE).join("flow")
}

impl Paused {
    /// Reads the checkpoint, if one exists and matches this simulation.
    pub(in crate::training) fn read(setup: &Setup, absent: &Absent) -> Result<Option<Self>, SimulationError> {
        if setup.spec.asynchronous.is_none() {
            return Ok(None);
        }
        let path = file(setup);
        let Some(File { facts, vectors }) = snapshot::read::<File>(&path)? else { return Ok(None) };
        let read = || {
            let facts: Facts = serde_json::from_str(&facts)?;
            Ok::<_, serde_json::Error>((
                json::read_machine(&facts.machine)?,
                json::read_record(&facts.record)?,
                facts,
            ))
        };
        let (machine, record, facts) = read().map_err(|error| SimulationError::file(path, error))?;
        let present = setup.clients - absent.len();
        let same = record.spec == setup.spec && record.members.len() == present;
        let vectors = vectors.into_iter().map(Arc::new).collect();
        Ok(same.then_some(Self { machine, record, facts, vectors }))
    }

    /// Returns the run record and the server's vectors.
    pub(in crate::training) fn server(&self) -> (RunRecord, Vectors) {
        (self.record.clone(), self.named(&self.facts.server))
    }

    /// Returns the model of the best round so far.
    pub(in crate::training) fn best(&self) -> Option<Vector> {
        self.facts.best.map(|at| self.vector(at))
    }

    /// Restores the checkpoint, requeues the pending assignments and returns the state machine.
    pub(super) fn resume(self, server: &mut Server<'_>, agenda: &mut Agenda<'_>) -> Machine {
        let updates = self.facts.buffer.iter().map(|(names, at)| (self.named(names), self.vector(*at)));
        server.aggregation.buffer = Buffer::of(updates.collect());
        for (key, Waiting { worker, round, since, base }) in &self.facts.awaited {
            let Some(client) = client_index(worker) else { continue };
            let base = self.vector(*base);
            let order = Order {
                client,
                name: client_name(client),
                round: *round,
                lr: server.spec.lr(*round),
                clip_norm: None,
                down: Vectors::from([(MODEL.to_owned(), Arc::clone(&base))]),
                recalled: Vec::new(),
            };
            let awaited = Awaited { worker: worker.clone(), round: *round, since: *since, base: Some(base) };
            agenda.ask(*key, order, awaited);
        }
        let Facts { now, timers, orders, bytes, quarantined, .. } = self.facts;
        (agenda.now, agenda.timers, agenda.orders) = (now, timers, orders);
        (server.bytes, server.quarantined) = (bytes, quarantined);
        self.machine
    }

    fn vector(&self, at: usize) -> Vector {
        self.vectors.get(at).cloned().unwrap_or_default()
    }

    fn named(&self, names: &Names) -> Vectors {
        names.iter().map(|(name, at)| (name.clone(), self.vector(*at))).collect()
    }
}

/// A list of vectors, deduplicated by digest.
#[derive(Debug, Default)]
struct Shelf {
    places: BTreeMap<Digest, usize>,
    vectors: Vec<Vector>,
}

impl Shelf {
    fn place(&mut self, vector: &Vector) -> usize {
        let next = self.vectors.len();
        let at = *self.places.entry(Digest::of_vector(vector)).or_insert(next);
        if at == next {
            self.vectors.push(Arc::clone(vector));
        }
        at
    }

    fn names(&mut self, vectors: &Vectors) -> Names {
        vectors.iter().map(|(name, vector)| (name.clone(), self.place(vector))).collect()
    }
}

/// Writes the checkpoint of an asynchronous run.
pub(super) fn write(machine: &Machine, server: &Server<'_>, agenda: &Agenda<'_>, pace: &mut Pace) -> Step {
    let mut shelf = Shelf::default();
    let waiting = |(key, awaited): (&Key, &Awaited)| {
        let Awaited { worker, round, since, base } = awaited;
        let base = shelf.place(base.as_ref()?);
        Some((*key, Waiting { worker: worker.clone(), round: *round, since: *since, base }))
    };
    let awaited = agenda.awaited.iter().filter_map(waiting).collect();
    let buffered = |(upload, base): &(Vectors, Vector)| (shelf.names(upload), shelf.place(base));
    let buffer = server.aggregation.buffer.updates().iter().map(buffered).collect();
    let path = server.folder.join("flow");
    let failed = |error| SimulationError::file(&path, error);
    let facts = Facts {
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
        best: server.best.as_ref().map(|best| shelf.place(best)),
    };
    let facts = serde_json::to_string(&facts).map_err(failed)?;
    let vectors: Vec<&[f32]> = shelf.vectors.iter().map(|vector| vector.as_slice()).collect();
    pace.pay(|| snapshot::write(&path, &File { facts, vectors }))
}
