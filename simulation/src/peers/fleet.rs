//! The simulated peers: their state machines, driver state and local training.

use crate::{
    parallel::parallel_map,
    replicas::ModelReplicas,
    training::{
        ByzantineClients, ClientRows, ClientShards, CustomModelInfo, CustomModelPool, STEP_MS,
        SimulationError, SimulationSetup, client_name,
    },
};
use algorithms::Vector;
use data::Dataset;
use engine::Model;
use gossip::{
    MixingSchedule,
    machine::{
        CustomRequest, Member, Membership, PeerAction, PeerEvent, PeerHistory, PeerMachine, PeerState,
        RoundBarrier, TrainRequest, TrainResult, WeightingRule,
    },
    sketch::sketch,
};
use peer::{
    WireFormat,
    step::{
        PeerStep, StepOutcome, StepRequest, TrainedStep, UpdateSize, UpdateStatus, check_buffer_names,
        train_with_buffers,
    },
};
use proto::peers::peer_id;
use serde::{Deserialize, Serialize};
use spec::{
    MachineStart, MixingSpec, RunSpec,
    plan::{RunKind, RunPlan, Target},
};
use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};
use training::{
    EvaluateJob, EvaluationResult, LocalResult, TrainError, TrainJob, local_run, model_for, scores, steps_due,
};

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
    /// The opaque state that the peer's last step returned.
    step_state: Option<Vec<f32>>,
    /// Sketch of the last local update, and its mean loss.
    pub(super) trained: (Vec<f32>, f64),
    /// Not in a checkpoint, because it matters only for an update that is far larger than the model.
    largest_update: Option<UpdateSize>,
}

/// Durable state of a peer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PeerSnapshot<M = PeerState<f32>> {
    machine: M,
    step_state: Option<Vec<f32>>,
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
    /// Sketch of the update, mean loss, and the state for the next step.
    facts: Option<(Vec<f32>, f64, Option<Vec<f32>>)>,
}

/// A peer's work after its local run.
pub(super) enum PeerProgress {
    Done(PeerTaskResult),
    /// The update is so large that it must be compared with those of the others, in the given round.
    Unvalidated(u64, Box<TrainedStep>),
}

/// All peers, sorted by id as the topology expects.
#[derive(Debug)]
pub(super) struct SimulatedPeers {
    pub(super) spec: Arc<RunSpec>,
    pub(super) mixing: MixingSpec,
    pub(super) schedule: MixingSchedule,
    pub(super) model: Model,
    replicas: ModelReplicas,
    /// The processes that train a custom or pretrained model, for which `model` has only the layout.
    pub(super) processes: Option<Arc<(CustomModelPool, CustomModelInfo)>>,
    pub(super) shares: ClientShards,
    /// Each shard's row numbers for a custom model. Listing them in every round would take longer than a simple training.
    rows: Vec<OnceLock<Vec<usize>>>,
    pub(super) threads: usize,
    nodes: Vec<Mutex<SimulatedPeer>>,
    places: BTreeMap<u64, usize>,
    form: WireFormat,
    attackers: Option<ByzantineClients>,
    /// The initial model of every peer.
    origin: Vector,
}

/// Returns the name of each shard's peer. A graph with names of its own assigns them in alphabetical order.
fn peer_names(mixing: &MixingSpec) -> Vec<String> {
    let mut names: Vec<String> = (0..mixing.nodes).map(client_name).collect();
    if let Some(given) =
        mixing.config.topology.names().filter(|given| given.iter().any(|name| !names.contains(name)))
    {
        names = given.to_vec();
        names.sort();
    }
    names
}

impl SimulatedPeers {
    /// Creates all peers in their initial state.
    pub(super) fn new(setup: &SimulationSetup) -> Result<Self, SimulationError> {
        let SimulationSetup { spec, train, .. } = setup;
        let wrong = |text: String| SimulationError::Setup(text);
        let RunKind::Gossip(mixing) =
            RunPlan::from_validated(spec.clone(), Target::Simulator)?.kind().clone()
        else {
            return Err(SimulationError::key(
                "mode",
                "this run has a coordinator; peers need `decentralised` and [topology]",
            ));
        };
        let n = mixing.nodes;
        if setup.clients != n {
            return Err(wrong(format!("{} clients, expected the {n} of `topology.nodes`", setup.clients)));
        }

        let mut shares = ClientShards::from_spec(spec, train, n)?;
        let attackers = ByzantineClients::from_spec(spec, n, train)?;
        if let Some(attackers) = &attackers {
            if (0..n).all(|shard| attackers.contains(shard)) {
                return Err(SimulationError::key(
                    "attack.fraction",
                    format!("all {n} peers would attack; lower the fraction"),
                ));
            }
            shares.flip(attackers.flipped());
        }
        if let Some(layout) = spec.external() {
            check_buffer_names(spec, &layout.buffers).map_err(|error| wrong(error.to_string()))?;
        }
        let model = model_for(spec, train).map_err(|error| wrong(error.to_string()))?;
        let model = model.with_placement(&setup.placement);
        let shapes: Vec<Vec<usize>> = model.tensors().iter().map(|tensor| tensor.shape.clone()).collect();
        let form = WireFormat::new(&mixing, &shapes).map_err(|error| wrong(error.to_string()))?;
        let given = setup.own.as_ref().map(|own| Arc::new([&own.1.initial[..], &own.1.buffers].concat()));
        let origin = given.unwrap_or_else(|| Arc::new(model.initial_weights(spec.seed)));
        let mut nodes = Vec::with_capacity(n);
        let names = peer_names(&mixing);
        let member = |share: usize| Member { id: peer_id(&names[share]), incarnation: 0 };
        let mut members = Membership::new((0..n).map(member));
        if mixing.config.weighted {
            (0..n).for_each(|share| members.set_examples(member(share), shares.size(share) as u64));
        }
        for (share, name) in names.iter().cloned().enumerate() {
            let (me, membership, model) = (member(share), members.clone(), origin.to_vec().into());
            let start = MachineStart::New { me, membership, round: 0, model, origin: &origin };
            let machine = mixing.machine(spec, start).map_err(|error| wrong(error.to_string()))?;
            let trained = (Vec::new(), 0.0);
            nodes.push(SimulatedPeer {
                machine,
                name,
                share,
                step_state: None,
                trained,
                largest_update: None,
            });
        }
        nodes.sort_by_key(|node| node.machine.me().id);
        let places = nodes.iter().enumerate().map(|(at, node)| (node.machine.me().id, at)).collect();
        Ok(Self {
            spec: Arc::new(spec.clone()),
            schedule: mixing.schedule(),
            mixing,
            replicas: ModelReplicas::new(setup, &model)?,
            model,
            processes: setup.own.clone(),
            shares,
            rows: vec![OnceLock::new(); n],
            threads: setup.threads.max(1),
            nodes: nodes.into_iter().map(Mutex::new).collect(),
            places,
            form,
            attackers,
            origin,
        })
    }

    /// Calls `write` with the durable state of all peers.
    pub(super) fn with_snapshots<T>(&self, write: impl FnOnce(&[PeerSnapshot<&PeerState<f32>>]) -> T) -> T {
        let nodes: Vec<MutexGuard<'_, SimulatedPeer>> = (0..self.len()).map(|at| self.node(at)).collect();
        let memory = |node: &'_ SimulatedPeer| (node.step_state.clone(), node.trained.clone());
        let all = nodes.iter().map(|node| {
            let (step_state, trained) = memory(node);
            PeerSnapshot { machine: node.machine.state(), step_state, trained }
        });
        write(&all.collect::<Vec<_>>())
    }

    /// Restores all peers from a checkpoint.
    pub(super) fn restore(
        &mut self,
        memories: Vec<PeerSnapshot>,
        histories: Vec<PeerHistory<f32>>,
    ) -> Result<(), SimulationError> {
        let mut histories = histories.into_iter();
        for (node, PeerSnapshot { machine, step_state, trained }) in self.nodes.iter_mut().zip(memories) {
            let node = node.get_mut().unwrap_or_else(PoisonError::into_inner);
            let machine = self.mixing.machine(&self.spec, MachineStart::Resumed(machine.into()));
            let machine = machine.map_err(|error| SimulationError::Failed(error.to_string()))?;
            node.machine = machine.with_history(histories.next().unwrap_or_default());
            (node.step_state, node.trained) = (step_state, trained);
        }
        self.update_weighting();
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
        // Real peers keep in step by estimating the updates that they miss. Here, small sites would finish alone instead.
        let config = &self.mixing.config;
        let examples = if config.weighted && config.barrier == RoundBarrier::Asynchronous {
            (0..self.len()).map(|share| self.shares.size(share)).max().unwrap_or(0)
        } else {
            self.shares.size(self.node(at).share)
        };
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
    ) -> Vec<(usize, Result<PeerProgress, TrainError>)> {
        let all: Vec<(usize, Mutex<Option<PeerTask>>)> =
            todo.into_iter().map(|(at, work)| (at, Mutex::new(Some(work)))).collect();
        parallel_map(self.threads, all.len(), |index| {
            let (at, work) = &all[index];
            let work = work.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap_or(PeerTask::Idle);
            (*at, self.one(*at, work))
        })
    }

    fn one(&self, at: usize, work: PeerTask) -> Result<PeerProgress, TrainError> {
        let (round, request) = match work {
            PeerTask::Idle => {
                return Ok(PeerProgress::Done(PeerTaskResult {
                    done: vec![0.0; self.origin.len()].into(),
                    facts: None,
                }));
            }
            PeerTask::Own(round, request) => (round, StepRequest::Custom(*request)),
            PeerTask::Local(round, request) => (round, StepRequest::BuiltIn(*request)),
        };
        let (name, share, stored) = {
            let node = self.node(at);
            (node.name.clone(), node.share, node.step_state.clone())
        };
        let mut train = |job: &TrainJob| {
            train_with_buffers(job, self.model.parameters(), |job| {
                let result = self.train(share, &name, job);
                match self.attackers.as_ref().filter(|attackers| attackers.contains(share)) {
                    Some(attackers) => attackers.forge_local_run(job, result),
                    None => result,
                }
            })
        };
        let step = PeerStep::new(&self.spec, &self.mixing, &self.form, &self.origin, &name);
        let trained = step.train(round, request, stored.as_deref(), &mut train)?;
        let largest = self.node(at).largest_update.max(trained.size());
        self.node(at).largest_update = largest;
        // A Byzantine peer does not compare its own update.
        if trained.is_outlier(UpdateSize::default()) && self.is_honest(at) {
            return Ok(PeerProgress::Unvalidated(round, Box::new(trained)));
        }
        self.complete(at, round, trained, None).map(PeerProgress::Done)
    }

    pub(super) fn typical_update(&self) -> Option<UpdateSize> {
        UpdateSize::typical((0..self.len()).filter_map(|at| self.node(at).largest_update))
    }

    /// Validates a peer's update.
    pub(super) fn complete(
        &self,
        at: usize,
        round: u64,
        trained: TrainedStep,
        typical: Option<UpdateSize>,
    ) -> Result<PeerTaskResult, TrainError> {
        let (name, stored) = {
            let node = self.node(at);
            (node.name.clone(), node.step_state.clone())
        };
        let step = PeerStep::new(&self.spec, &self.mixing, &self.form, &self.origin, &name);
        let StepOutcome { done, state, loss, .. } = step.complete(trained, stored.as_deref(), typical)?;
        let sketch = self.sketch(round, &done.change[..self.origin.len()]);
        Ok(PeerTaskResult { done, facts: Some((sketch, loss, state)) })
    }

    fn train(&self, shard: usize, name: &str, job: &TrainJob) -> Result<LocalResult, TrainError> {
        let report = &mut |_| ControlFlow::Continue(());
        match self.processes.as_deref() {
            None => self.replicas.with_least_busy(&self.model, |model| {
                local_run(model, &self.shares.shard(shard), job, name, report)
            }),
            Some((pool, info)) => {
                let rows = self.rows[shard].get_or_init(|| self.shares.shard(shard).rows());
                pool.train(info, job, ClientRows { name, number: shard, rows }, report)
            }
        }
    }

    /// Evaluates weights on the held-out examples.
    pub(super) fn evaluate(&self, weights: &[f32], test: &Dataset) -> Result<EvaluationResult, TrainError> {
        let Some((pool, info)) = self.processes.as_deref() else {
            let score = |model: &Model| scores(model, test, weights, &mut |_| ControlFlow::Continue(()));
            return Ok(self.replicas.with_least_busy(&self.model, score)?.into());
        };
        pool.evaluate(info, &self.evaluation_job(info, weights), None)
    }

    /// Evaluates weights at the peer with this shard. `held_out` is its part of the shared held-out examples.
    pub(super) fn evaluate_at_site(
        &self,
        weights: &[f32],
        shard: usize,
        held_out: &Dataset,
    ) -> Result<EvaluationResult, TrainError> {
        let Some((pool, info)) = self.processes.as_deref() else {
            return if held_out.is_empty() {
                Ok(EvaluationResult::default())
            } else {
                self.evaluate(weights, held_out)
            };
        };
        let job = self.evaluation_job(info, weights);
        match info.held_out_rows(&self.shares.shard(shard), held_out) {
            (_, rows) if rows.is_empty() => Ok(EvaluationResult::default()),
            (Some(number), _) => pool.evaluate_client(&job, number),
            (None, rows) => pool.evaluate(info, &job, Some(&rows)),
        }
    }

    fn evaluation_job(&self, info: &CustomModelInfo, weights: &[f32]) -> EvaluateJob {
        let (weights, buffers) = weights.split_at(info.initial.len());
        let (model, buffers) = (Arc::new(weights.to_vec()), Some(Arc::new(buffers.to_vec())));
        EvaluateJob { spec: Arc::clone(&self.spec), model, buffers }
    }

    /// Returns false for a Byzantine peer.
    pub(super) fn is_honest(&self, at: usize) -> bool {
        self.attackers.as_ref().is_none_or(|attackers| !attackers.contains(self.node(at).share))
    }

    /// Counts the peers whose last step had this status.
    pub(super) fn count(&self, status: UpdateStatus) -> usize {
        (0..self.len()).filter(|at| self.status(*at) == status).count()
    }

    pub(super) fn status(&self, at: usize) -> UpdateStatus {
        UpdateStatus::from_state(&self.spec.vetting, self.node(at).step_state.as_deref())
    }

    /// Takes the quarantined peers' weight out of the mixing.
    fn update_weighting(&self) {
        let quarantined = (0..self.len()).filter(|at| self.status(*at) == UpdateStatus::Quarantined);
        let rule = WeightingRule { idle: quarantined.map(|at| self.node(at).machine.me().id).collect() };
        (0..self.len()).for_each(|at| self.node(at).machine.set_weighting(rule.clone()));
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
        let before = self.status(at);
        if let Some((sketch, loss, end)) = finished.facts {
            let mut node = self.node(at);
            node.trained = (sketch, loss);
            node.step_state = end.or_else(|| node.step_state.take());
        }
        if self.status(at) != before {
            self.update_weighting();
        }
        finished.done
    }
}
