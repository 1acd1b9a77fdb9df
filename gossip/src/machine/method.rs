//! Mixing methods: what a node computes between training and mixing, and the state that it keeps between
//! rounds. That state is part of [`super::PeerState`], so one record holds it together with the model, the mass
//! and the ledger.
//!
//! **Gradient tracking** mixes (x, y), of length 2d, over one ledger. Local steps add `c = y − g` to each
//! gradient, where g is the node's mean gradient in the previous round. After K steps of size η, the new mean
//! gradient is `−change/(ηK) − c`. Its difference from the previous one is added to y, so Σy = Σg up to
//! rounding, whatever c was during the steps. One step per round gives the textbook algorithm, and several
//! steps give the correction form.
//!
//! Tracking restarts in each epoch. An evicted peer's part of y cannot be recovered, and reversing a link's
//! past transfers would return all of a circulating y to one node at once. So y and g are reset, y from
//! another epoch is void, and a share from an older epoch is refunded with only its x and w. A message from a
//! newer epoch waits until the receiver reaches that epoch.
//!
//! The machine owns this state, and the driver only trains and compresses on request. A compressed payload
//! holds both the decoded vector, which the machine computes with, and the encoded form, which is sent.

use super::{
    CowVector, Payload, PeerMachineConfig, PeerState, RoundPhase, custom::CustomState, graph::EpochGraph,
    link::PendingPayload, link_payloads::owe, vector::BufferPool, weights,
};
use crate::kernel::{Scalar, add, axpy};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The mixing method, which determines the vectors that nodes exchange. d is the number of model parameters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum MixingMethod {
    /// Exchanges models, or shares of them. Sends d values to each neighbour.
    #[default]
    Average,
    /// Exchanges models, and adds a quasi-global momentum to the local steps (Lin et al. 2021,
    /// arXiv:2102.04761). After each round, `m ← θ m + (1 − θ) (x − x⁺)/η`.
    Momentum {
        /// Momentum coefficient θ.
        theta: f64,
    },
    /// Exchanges the model and a vector `y` that tracks the mean gradient (gradient tracking and Push-DIGing;
    /// Nedić, Olshevsky and Shi 2017, arXiv:1607.03218). Sends 2d values to each neighbour.
    ///
    /// Local steps add `c = y − g` to each gradient, where `g` is the node's mean gradient in the previous
    /// round (for several steps per round, see Liu et al. 2023, arXiv:2301.01313). `Σ y = Σ g` always holds.
    Tracking,
    /// Exchanges compressed updates to each node's public copy `x̂` of its model (CHOCO-SGD; Koloskova, Stich
    /// and Jaggi 2019, arXiv:1902.00340). The mixing step is `x ← x + γ Σ_j W_ij (x̂_j − x̂_i)`.
    Compressed {
        /// Consensus step γ.
        gamma: f64,
    },
    /// Relays sums of models along a tree, each with a count (RelaySum; Vogels et al. 2021,
    /// arXiv:2110.04175). Sends d + 1 values to each neighbour.
    Relay,
}

impl MixingMethod {
    /// Returns the number of values sent to each neighbour for a model of `d` parameters, before compression.
    pub fn scalars(self, d: usize) -> usize {
        match self {
            Self::Tracking => 2 * d,
            Self::Relay => d + 1,
            Self::Average | Self::Momentum { .. } | Self::Compressed { .. } => d,
        }
    }

    /// Returns whether each link has its own payload, rather than all links sharing the model.
    pub(super) fn has_per_link_payload(self) -> bool {
        matches!(self, Self::Compressed { .. } | Self::Relay)
    }
}

/// A node's method-specific state, excluding per-link state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum MethodState<T> {
    Nothing,
    Momentum {
        m: CowVector<T>,
        /// The model at the start of the round.
        before: CowVector<T>,
        /// The round's learning rate, once training has finished.
        step: Option<f64>,
    },
    /// The node's last mean gradient, which equals its total contribution to Σ y in this epoch.
    Gradient(CowVector<T>),
    /// The public copy, as an offset from the initial model that all nodes share.
    Copy(CowVector<T>),
    /// The state of a custom algorithm, whose formulas the driver evaluates.
    Own(CustomState<T>),
    /// The inertia that a node in push mode has added, because its mass was low. See `weights`.
    Reserve(f64),
}

/// A request for the driver to run local training. See [`super::PeerMachine::train_request`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainRequest<T> {
    /// The d weights at which the local steps start.
    pub model: Arc<Vec<T>>,
    /// A correction of length d to add to each gradient.
    pub shift: Option<Arc<Vec<T>>>,
    copy: Option<CowVector<T>>,
    tracks: bool,
    weight: f64,
}

impl<T: Scalar> TrainRequest<T> {
    /// Builds the request for the current round. Returns `None` if the node has no mass.
    pub(super) fn from_state(state: &PeerState<T>, config: &PeerMachineConfig, weight: f64) -> Option<Self> {
        let model = state.model(config.method)?;
        let mut shift = None;
        let mut copy = None;
        match (&state.memory, config.method) {
            (MethodState::Momentum { m, .. }, MixingMethod::Momentum { theta }) => {
                shift = Some(Arc::new(m.iter().map(|m| T::of(theta) * *m).collect()));
            }
            (MethodState::Gradient(gradient), _) => {
                let y = &state.x[state.layout(config.method).parameters()..];
                shift = Some(Arc::new(y.iter().zip(&**gradient).map(|(y, g)| *y - *g).collect()));
            }
            (MethodState::Copy(public), _) => copy = Some(public.clone()),
            _ => {}
        }
        let tracks = config.method == MixingMethod::Tracking;

        Some(Self { model, shift, copy, tracks, weight })
    }

    /// Scales a model change by the node's example weight. Call it before any other use of the change. It has
    /// no effect in unweighted runs or with equal example counts.
    pub fn weigh(&self, change: &mut [T]) {
        if self.weight != 1.0 {
            let weight = T::of(self.weight);
            for x in change {
                *x = weight * *x;
            }
        }
    }

    /// Returns the gradient correction `y − g` if gradients are tracked. The corrections of all nodes sum to
    /// zero.
    pub fn correction(&self) -> Option<&[T]> {
        self.shift.as_ref().filter(|_| self.tracks).map(|shift| shift.as_slice())
    }

    /// Returns the vector to compress: `model + change` minus the public copy. `origin` is the initial model
    /// that all nodes share. Returns `None` if the method does not compress.
    pub fn difference(&self, model: &[T], change: &[T], origin: &[T]) -> Option<Vec<T>> {
        let copy = self.copy.as_ref()?;
        let moved = model.iter().zip(change).zip(origin).zip(&**copy);
        Some(moved.map(|(((model, change), origin), copy)| *model + *change - *origin - *copy).collect())
    }

    /// Builds the training result. `change` is the model's total change over `steps` steps at learning rate
    /// `step`. `difference` is [`Self::difference`] as the neighbours will decode it.
    pub fn answer(
        self,
        change: Vec<T>,
        step: f64,
        steps: u64,
        difference: Option<Payload<T>>,
    ) -> TrainResult<T> {
        let far = step * steps as f64;
        let gradient = self.shift.filter(|_| self.tracks && far > 0.0).map(|mut shift| {
            let slope = |(shift, change): (&mut T, &T)| *shift = T::of(-change.wide() / far) - *shift;
            Arc::make_mut(&mut shift).iter_mut().zip(&change).for_each(slope);
            shift.into()
        });
        TrainResult { change, step, gradient, difference }
    }
}

/// The result of local training.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(bound(deserialize = "T: Deserialize<'de>"))]
pub struct TrainResult<T> {
    /// The trained model minus [`TrainRequest::model`], of length d.
    pub change: Vec<T>,
    /// The learning rate of the round.
    pub step: f64,
    /// The mean gradient of the local steps, if gradients are tracked.
    pub gradient: Option<CowVector<T>>,
    /// The compressed difference from the public copy, if the method compresses.
    pub difference: Option<Payload<T>>,
}

impl<T> From<Vec<T>> for TrainResult<T> {
    fn from(change: Vec<T>) -> Self {
        Self { change, step: 1.0, gradient: None, difference: None }
    }
}

impl<T: Scalar> MethodState<T> {
    pub(super) fn reserve(&self) -> f64 {
        if let Self::Reserve(reserve) = self { *reserve } else { 0.0 }
    }

    /// Creates the initial state for a node that starts with `model`.
    pub(super) fn new(method: MixingMethod, model: &[T]) -> Self {
        let zeros = || vec![T::default(); model.len()].into();
        match method {
            MixingMethod::Average | MixingMethod::Relay => Self::Nothing,
            MixingMethod::Momentum { .. } => {
                Self::Momentum { m: zeros(), before: model.to_vec().into(), step: None }
            }
            MixingMethod::Tracking => Self::Gradient(zeros()),
            MixingMethod::Compressed { .. } => Self::Copy(zeros()),
        }
    }
}

/// How a node's numerator is divided into the model and the auxiliary vectors that are mixed with it.
#[derive(Debug, Clone, Copy)]
pub(super) struct NumeratorLayout {
    method: MixingMethod,
    /// Length of the numerator.
    length: usize,
    /// Number of model parameters, if a custom algorithm is running.
    own_parameters: Option<usize>,
}

impl NumeratorLayout {
    pub(super) fn new<T>(method: MixingMethod, length: usize, memory: &MethodState<T>) -> Self {
        let own_parameters = match memory {
            MethodState::Own(memory) => Some(memory.parameters),
            _ => None,
        };
        Self { method, length, own_parameters }
    }

    /// Returns the number of model parameters, d.
    pub(super) fn parameters(&self) -> usize {
        let all = self.length;
        let tracks = self.method == MixingMethod::Tracking;
        self.own_parameters.unwrap_or(if tracks { all / 2 } else { all })
    }

    /// Returns the number of values sent to each neighbour, before compression.
    pub(super) fn scalars(&self) -> usize {
        match self.own_parameters {
            Some(_) => self.length,
            None => self.method.scalars(self.parameters()),
        }
    }

    /// Returns whether there are auxiliary vectors, which are reset in each epoch.
    pub(super) fn resets_each_epoch(&self) -> bool {
        let has_extra_vectors = |parameters| self.length > parameters;
        self.method == MixingMethod::Tracking || self.own_parameters.is_some_and(has_extra_vectors)
    }

    /// Validates that a training result is finite and has exactly the parts that the method needs.
    pub(super) fn validate<T: Scalar>(&self, done: &TrainResult<T>) -> Result<(), String> {
        let is_own = self.own_parameters.is_some();
        let length = if is_own { self.length } else { self.parameters() };
        let kept = done.gradient.as_deref();
        if is_own && !kept.is_none_or(T::all_finite) {
            return Err("the algorithm keeps a vector that is not finite".into());
        }
        let all = [Some(&done.change[..]), kept.filter(|_| !is_own), done.difference.as_deref()];
        if let Some(wrong) = all.into_iter().flatten().find(|vector| vector.len() != length) {
            return Err(format!(
                "the model change has {} values, expected {length} finite values",
                wrong.len()
            ));
        }
        if !all.into_iter().flatten().all(T::all_finite) || !done.step.is_finite() {
            return Err("the model change is not finite, so training has diverged; lower `local.lr`".into());
        }
        let compressed = matches!(self.method, MixingMethod::Compressed { .. });
        if compressed != done.difference.is_some() {
            return Err("a compressed difference is missing, or not expected".into());
        }
        Ok(())
    }
}

/// Applies a training result to the model and to the method's state.
pub(super) fn apply_training<T: Scalar>(
    state: &mut PeerState<T>,
    method: MixingMethod,
    graph: &EpochGraph,
    pool: &mut BufferPool<T>,
    done: TrainResult<T>,
) {
    if let MethodState::Own(memory) = &mut state.memory {
        memory.absorb(&mut state.x, done);
        return;
    }
    let TrainResult { change, step, gradient, difference } = done;
    let d = state.layout(method).parameters();
    let factor = weights::step_factor(state, graph);
    if factor == 1.0 {
        add(&mut state.x.edit()[..d], &change);
    } else {
        axpy(&mut state.x.edit()[..d], T::of(factor), &change);
    }
    pool.recycle(change.into());
    match &mut state.memory {
        MethodState::Nothing | MethodState::Own(_) | MethodState::Reserve(_) => {}
        MethodState::Momentum { step: last, .. } => *last = Some(step),
        MethodState::Gradient(before) => {
            if let Some(gradient) = gradient {
                let y = &mut state.x.edit()[d..];
                add(y, &gradient);
                axpy(y, T::of(-1.0), before);
                *before = gradient;
            }
        }
        MethodState::Copy(copy) => {
            if let Some(difference) = difference {
                let first = copy.iter().all(|value| *value == T::default());
                add(copy.edit(), &difference);
                let all = (!first).then(|| copy.clone());
                owe(&mut state.links, &graph.column(state.round), &difference, all.as_ref());
            }
        }
    }
}

/// Updates the quasi-global momentum at the end of a round, from the model that starts the next round.
pub(super) fn update_momentum<T: Scalar>(state: &mut PeerState<T>, method: MixingMethod) {
    let MixingMethod::Momentum { theta } = method else { return };
    let Some(model) = state.model(method) else { return };
    if let MethodState::Momentum { m, before, step } = &mut state.memory {
        if let Some(step) = step.take().filter(|step| *step > 0.0) {
            for ((m, before), now) in m.edit().iter_mut().zip(&**before).zip(&*model) {
                *m = T::of(theta * m.wide() + (1.0 - theta) * (before.wide() - now.wide()) / step);
            }
        }
        *before = model.into();
    }
}

/// Resets method state after a membership change.
///
/// An evicted peer's part of `y` cannot be recovered, so every node resets `y` and its last gradient.
/// In-flight values of `y` are void because of their epoch. Relayed sums are dropped because they may include
/// evicted models and belong to a different tree.
pub(super) fn begin_epoch<T: Scalar>(state: &mut PeerState<T>, method: MixingMethod) {
    let layout = state.layout(method);
    let d = layout.parameters();
    if layout.resets_each_epoch()
        && let MethodState::Own(memory) = &mut state.memory
    {
        memory.restart(state.phase == RoundPhase::Training);
    }
    if let MethodState::Gradient(gradient) = &mut state.memory {
        gradient.edit().fill(T::default());
    }
    if layout.resets_each_epoch() {
        state.x.edit()[d..].fill(T::default());
        let held = state.held.values_mut().flat_map(|round| round.values_mut());
        held.for_each(|held| held.payload.edit()[d..].fill(T::default()));
        let again = state.base.is_some().then(|| Payload::from(state.x.clone()));
        state.base = again;
    }
    if method == MixingMethod::Relay {
        state
            .links
            .values_mut()
            .for_each(|link| (link.got, link.owed) = (CowVector::default(), PendingPayload::Untold));
    }
}
