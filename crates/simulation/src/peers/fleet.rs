//! The simulated peers: their state machines, driver state and local training.

use crate::{
    parallel::parallel_map,
    training::{
        ClientRows, ClientShards, CustomModelInfo, CustomModelPool, STEP_MS, SimulationError,
        SimulationSetup, client_name,
    },
};
use algorithms::Vector;
use data::Dataset;
use engine::Model;
use gossip::{
    MixingSchedule,
    machine::{
        CustomRequest, Member, Membership, PeerAction, PeerEvent, PeerMachine, PeerState, TrainRequest,
        TrainResult,
    },
    sketch::sketch,
};
use proto::{
    peers::peer_id,
    spec::{
        MixingSpec, RunSpec,
        plan::{RunKind, RunPlan, Target},
    },
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use training::{
    EvaluateJob, EvaluationScores, LocalResult, TrainError, TrainJob, local_run, model_for, packing_seed,
    scores, steps_due,
};
use worker::peer::{CustomPeerRound, PeerRound, WireFormat, answer, difference_seed};

/// Number of rounds before an evaluation in which large models are sketched, to predict the consensus
/// distance.
const WINDOW: u64 = gossip::predict::KEPT as u64;
/// Maximum number of parameters for which every model is sketched in every round.
const SMALL: usize = 200_000;

/// A simulated peer.
#[derive(Debug)]
pub(super) struct SimulatedPeer {
    pub(super) machine: PeerMachine<f32>,
    pub(super) name: String,
    /// Index of the peer's data shard.
    pub(super) share: usize,
    /// Weights after the peer's last local training, used for relaxed initialisation.
    last_end: Option<Vec<f32>>,
    /// Sketch of the last local update, and its mean loss.
    pub(super) trained: (Vec<f32>, f64),
}

/// Durable state of a peer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PeerSnapshot<M = PeerState<f32>> {
    machine: M,
    last_end: Option<Vec<f32>>,
    trained: (Vec<f32>, f64),
}

/// A computation that a peer's state machine has requested.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum PeerTask {
    /// An extra mixing step within a round, without training.
    Idle,
    /// Local training for the given round.
    Local(u64, Box<TrainRequest<f32>>),
    /// A round of a custom algorithm.
    Own(u64, Box<CustomRequest<f32>>),
}

/// Result of local training.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PeerTaskResult {
    pub(super) done: TrainResult<f32>,
    /// Sketch of the update, mean loss, and the final weights if relaxed initialisation needs them.
    facts: Option<(Vec<f32>, f64, Option<Vec<f32>>)>,
}

/// All peers, sorted by id as the topology expects.
#[derive(Debug)]
pub(super) struct SimulatedPeers {
    pub(super) spec: Arc<RunSpec>,
    pub(super) mixing: MixingSpec,
    pub(super) schedule: MixingSchedule,
    pub(super) model: Model,
    /// The processes that train a pretrained model, for which `model` has only the layout.
    pub(super) processes: Option<Arc<(CustomModelPool, CustomModelInfo)>>,
    pub(super) shares: ClientShards,
    pub(super) threads: usize,
    nodes: Vec<Mutex<SimulatedPeer>>,
    places: BTreeMap<u64, usize>,
    form: WireFormat,
    /// The initial model of every peer.
    origin: Vector,
}

impl SimulatedPeers {
    /// Creates all peers in their initial state.
    pub(super) fn new(setup: &SimulationSetup) -> Result<Self, SimulationError> {
        let SimulationSetup { spec, train, .. } = setup;
        let wrong = |text: String| SimulationError::Setup(text);
        let RunKind::Gossip(mixing) =
            RunPlan::from_validated(spec.clone(), Target::Simulator)?.kind().clone()
        else {
            return Err(wrong(
                "mode: this run has a coordinator; peers need `decentralised` and [topology]".into(),
            ));
        };
        let n = mixing.nodes;
        if setup.clients != n {
            return Err(wrong(format!("{} clients, expected the {n} of `topology.nodes`", setup.clients)));
        }

        let shares = ClientShards::from_spec(spec, train, n)?;
        let model = model_for(spec, train).map_err(|error| wrong(error.to_string()))?;
        let model = model.with_placement(&setup.placement);
        let shapes: Vec<Vec<usize>> = model.tensors().iter().map(|tensor| tensor.shape.clone()).collect();
        let form = WireFormat::new(&mixing, &shapes).map_err(|error| wrong(error.to_string()))?;
        let given = setup.own.as_ref().map(|own| Arc::clone(&own.1.initial));
        let origin = given.unwrap_or_else(|| Arc::new(model.initial_weights(spec.seed)));
        let mut nodes = Vec::with_capacity(n);
        let member = |share: usize| Member { id: peer_id(&client_name(share)), incarnation: 0 };
        let mut members = Membership::new((0..n).map(member));
        if mixing.config.weighted {
            (0..n).for_each(|share| members.set_examples(member(share), shares.size(share) as u64));
        }
        for share in 0..n {
            let config = mixing.config.clone();
            let model = origin.as_ref().clone();
            let machine = PeerMachine::begin(config, member(share), members.clone(), 0, model);
            let machine = machine.map_err(|error| wrong(error.to_string()))?;
            let machine = machine.from_origin(&origin).with_custom_algorithm(mixing.extra_vectors());
            let name = client_name(share);
            let trained = (Vec::new(), 0.0);
            nodes.push(SimulatedPeer { machine, name, share, last_end: None, trained });
        }
        nodes.sort_by_key(|node| node.machine.me().id);
        let places = nodes.iter().enumerate().map(|(at, node)| (node.machine.me().id, at)).collect();
        Ok(Self {
            spec: Arc::new(spec.clone()),
            schedule: mixing.schedule(),
            mixing,
            model,
            processes: setup.own.clone(),
            shares,
            threads: setup.threads.max(1),
            nodes: nodes.into_iter().map(Mutex::new).collect(),
            places,
            form,
            origin,
        })
    }

    /// Calls `write` with the durable state of all peers.
    pub(super) fn with_snapshots<T>(&self, write: impl FnOnce(&[PeerSnapshot<&PeerState<f32>>]) -> T) -> T {
        let nodes: Vec<MutexGuard<'_, SimulatedPeer>> = (0..self.len()).map(|at| self.node(at)).collect();
        let memory = |node: &'_ SimulatedPeer| (node.last_end.clone(), node.trained.clone());
        let all = nodes.iter().map(|node| {
            let (last_end, trained) = memory(node);
            PeerSnapshot { machine: node.machine.state(), last_end, trained }
        });
        write(&all.collect::<Vec<_>>())
    }

    /// Restores all peers from a checkpoint.
    pub(super) fn restore(&mut self, memories: Vec<PeerSnapshot>) -> Result<(), SimulationError> {
        for (node, PeerSnapshot { machine, last_end, trained }) in self.nodes.iter_mut().zip(memories) {
            let node = node.get_mut().unwrap_or_else(PoisonError::into_inner);
            let machine = PeerMachine::resume(self.mixing.config.clone(), machine);
            node.machine = machine.map_err(|error| SimulationError::Failed(error.to_string()))?;
            (node.last_end, node.trained) = (last_end, trained);
        }
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn node(&self, at: usize) -> MutexGuard<'_, SimulatedPeer> {
        self.nodes[at].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the index of the peer with this id.
    pub(super) fn index_of(&self, id: u64) -> Option<usize> {
        self.places.get(&id).copied()
    }

    /// Returns the work that a peer's state machine requests, or `None` if the peer has no push-sum weight.
    pub(super) fn next_task(&self, at: usize, round: u64) -> Option<PeerTask> {
        let node = self.node(at);
        if let Some(request) = node.machine.custom_request() {
            return Some(PeerTask::Own(round, Box::new(request)));
        }
        Some(PeerTask::Local(round, Box::new(node.machine.train_request()?)))
    }

    /// Returns the duration of a peer's local training, in virtual milliseconds.
    pub(super) fn duration(&self, at: usize, round: u64) -> u64 {
        let examples = self.shares.size(self.node(at).share);
        u64::from(steps_due(&self.spec, round, examples)) * STEP_MS
    }

    /// Handles the events of several peers in parallel, and returns each peer's actions.
    pub(super) fn wave(
        &self,
        now: u64,
        events: BTreeMap<usize, Vec<PeerEvent<f32>>>,
    ) -> Vec<(usize, Vec<PeerAction<f32>>)> {
        let all: Vec<(usize, Mutex<Vec<PeerEvent<f32>>>)> =
            events.into_iter().map(|(at, events)| (at, Mutex::new(events))).collect();
        parallel_map(self.threads, all.len(), |index| {
            let (at, events) = &all[index];
            let events = std::mem::take(&mut *events.lock().unwrap_or_else(PoisonError::into_inner));
            let mut node = self.node(*at);
            (*at, events.into_iter().flat_map(|event| node.machine.handle(event, now)).collect())
        })
    }

    /// Performs the work of several peers in parallel.
    pub(super) fn work(
        &self,
        todo: Vec<(usize, PeerTask)>,
    ) -> Vec<(usize, Result<PeerTaskResult, TrainError>)> {
        let all: Vec<(usize, Mutex<Option<PeerTask>>)> =
            todo.into_iter().map(|(at, work)| (at, Mutex::new(Some(work)))).collect();
        parallel_map(self.threads, all.len(), |index| {
            let (at, work) = &all[index];
            let work = work.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap_or(PeerTask::Idle);
            (*at, self.one(*at, work))
        })
    }

    fn one(&self, at: usize, work: PeerTask) -> Result<PeerTaskResult, TrainError> {
        let (round, mut request) = match work {
            PeerTask::Idle => {
                return Ok(PeerTaskResult { done: vec![0.0; self.origin.len()].into(), facts: None });
            }
            PeerTask::Own(round, request) => return self.own(at, round, &request),
            PeerTask::Local(round, request) => (round, request),
        };
        let (name, share, last_end) = {
            let node = self.node(at);
            (node.name.clone(), node.share, node.last_end.clone())
        };
        let spec = &self.spec;
        let local = &self.mixing.local;
        let model = std::mem::take(&mut request.model);
        let peer_round = PeerRound { spec, local, round, last_end: last_end.as_deref() };
        let job = peer_round.job(&model, request.shift.clone());
        let LocalResult { run, loss, .. } = self.train(share, &name, &job)?;
        let mut change: Vec<f32> = run.end.iter().zip(model.iter()).map(|(end, z)| end - z).collect();
        request.weigh(&mut change);
        let sketch = self.sketch(round, &change);
        let seed = difference_seed(packing_seed(spec.seed, &name), round);
        let pack = |off: Vec<f32>| self.form.pack(&off, seed);
        let step = spec.lr(round).into();
        let steps = run.steps.into();
        let done = answer(*request, &model, change, step, steps, &self.origin, pack)?;
        let end = (local.relax != 0.0).then_some(run.end);
        Ok(PeerTaskResult { done, facts: Some((sketch, loss, end)) })
    }

    fn train(&self, shard: usize, name: &str, job: &TrainJob) -> Result<LocalResult, TrainError> {
        let examples = self.shares.shard(shard);
        let report = &mut |_| ControlFlow::Continue(());
        match self.processes.as_deref() {
            None => local_run(&self.model, &examples, job, name, report),
            Some((pool, info)) => {
                pool.train(info, job, ClientRows { name, number: shard, rows: &examples.rows() }, report)
            }
        }
    }

    /// Evaluates weights on the held-out examples.
    pub(super) fn evaluate(&self, weights: &[f32], test: &Dataset) -> Result<EvaluationScores, TrainError> {
        let Some((pool, info)) = self.processes.as_deref() else {
            return scores(&self.model, test, weights, &mut |_| ControlFlow::Continue(()));
        };
        let job =
            EvaluateJob { spec: Arc::clone(&self.spec), model: Arc::new(weights.to_vec()), buffers: None };
        Ok(pool.evaluate(info, &job, None)?.scores)
    }

    /// Runs one round of a custom algorithm.
    fn own(&self, at: usize, round: u64, request: &CustomRequest<f32>) -> Result<PeerTaskResult, TrainError> {
        let program = self.mixing.own.as_ref();
        let program = program.ok_or_else(|| TrainError::Training("the run has no formulas".into()))?;
        let (name, share) = {
            let node = self.node(at);
            (node.name.clone(), node.share)
        };
        let own = CustomPeerRound { program, request, spec: &self.spec, round };
        let start = own.start();
        let job = PeerRound { spec: &self.spec, local: &self.mixing.local, round, last_end: None };
        let job = job.job(&start, None);
        let LocalResult { run, loss, .. } = self.train(share, &name, &job)?;
        let done = own.answer(&start, run.end, run.steps);
        let sketch = self.sketch(round, &done.change[..request.parameters]);
        Ok(PeerTaskResult { done, facts: Some((sketch, loss, None)) })
    }

    /// Returns true if models are evaluated after `round`.
    pub(super) fn is_due(&self, round: u64) -> bool {
        let every = self.spec.evaluation.every;
        every > 0 && ((round + 1).is_multiple_of(every) || round + 1 == self.spec.rounds)
    }

    /// Returns true if the consensus distance is measured after `round`. Small models are always measured.
    /// Large models are measured only in the `WINDOW` rounds up to an evaluation, unless evaluation is off.
    pub(super) fn is_measured(&self, round: u64) -> bool {
        let near = || (round..round + WINDOW).any(|round| self.is_due(round));
        self.origin.len() <= SMALL || self.spec.evaluation.every == 0 || near()
    }

    /// Returns a sketch of `x`, or an empty vector if `round` is not measured.
    pub(super) fn sketch(&self, round: u64, x: &[f32]) -> Vec<f32> {
        if self.is_measured(round) { sketch(self.spec.seed, x) } else { Vec::new() }
    }

    /// Stores the driver's part of a training result, and returns the part for the state machine.
    pub(super) fn record_result(&self, at: usize, finished: PeerTaskResult) -> TrainResult<f32> {
        let mut node = self.node(at);
        if let Some((sketch, loss, end)) = finished.facts {
            node.trained = (sketch, loss);
            node.last_end = end.or_else(|| node.last_end.take());
        }
        finished.done
    }
}
