//! Mixing methods: the work of a node between training and mixing, and its memory between rounds. All of it
//! is part of [`super::State`], so that one record holds the model, the mass, the ledger and this.
//!
//! **Tracking**: the machine mixes (x, y) of length 2d over one ledger. Local steps have `c = y − g` added to
//! each gradient, with g the node's own mean gradient of the last round. After K steps of size η the mean
//! gradient is `−change/(ηK) − c`, and y gets its difference from the last one, so that Σy = Σg to rounding,
//! whatever c was when the steps were taken. One step a round is the textbook rule, more is the correction
//! form.
//!
//! Tracking begins anew with each epoch. What a peer that is gone had of y cannot be had back, and to take
//! back what a link had carried would return all of a circulating y to one node at once. So y and g are
//! dropped, y of another epoch is void, and a share of an older epoch goes back to its sender with its x and
//! w. A message of a newer epoch waits until the receiver knows it.
//!
//! What is kept here belongs to the machine rather than to its driver: a driver trains what it is asked for
//! and packs what it is given. Compressed payloads hold the decoded vector and its words: the machine
//! computes with the one, the wire carries the other.

use super::{
    Config, Payload, Phase, State, Vector, graph::Graph, link::Owed, own::OwnMemory, public::owe,
    vector::Pool,
};
use crate::kernel::{Scalar, add, axpy};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Mixing method: the vectors that nodes exchange, and how.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum Method {
    /// Models, or shares of them: d parameters to each neighbour.
    #[default]
    Average,
    /// Models; local steps are pulled along by a quasi-global momentum (Lin et al. 2021, arXiv:2102.04761):
    /// `m ← θ m + (1 − θ) (x − x⁺)/η` over the whole round.
    Momentum {
        /// θ.
        theta: f64,
    },
    /// The model and a second vector `y` that follows the mean gradient (gradient tracking, Push-DIGing:
    /// Nedić, Olshevsky and Shi 2017, arXiv:1607.03218): 2d to each neighbour. Local steps have
    /// `c = y − g` added to each gradient, where `g` is the node's own mean gradient of the last round
    /// (for several steps a round: Liu et al. 2023, arXiv:2301.01313). `Σ y = Σ g` always.
    Tracking,
    /// Differences of public copies, compressed (CHOCO-SGD: Koloskova, Stich and Jaggi 2019,
    /// arXiv:1902.00340): `x ← x + γ Σ_j W_ij (x̂_j − x̂_i)`.
    Compressed {
        /// Consensus step γ.
        gamma: f64,
    },
    /// Sums of models along a tree, with how many they are (RelaySum: Vogels et al. 2021,
    /// arXiv:2110.04175): d + 1 to each neighbour.
    Relay,
}

impl Method {
    /// Scalars to each neighbour, for a model of d; what is compressed has fewer on the wire.
    pub fn scalars(self, d: usize) -> usize {
        match self {
            Self::Tracking => 2 * d,
            Self::Relay => d + 1,
            Self::Average | Self::Momentum { .. } | Self::Compressed { .. } => d,
        }
    }

    /// Whether each link has a payload of its own, instead of one model for all.
    pub(super) fn by_link(self) -> bool {
        matches!(self, Self::Compressed { .. } | Self::Relay)
    }
}

/// Memory of a node for its method, beside the memory of its links.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Memory<T> {
    Nothing,
    Momentum {
        m: Vector<T>,
        /// The model when the round began.
        before: Vector<T>,
        /// The learning rate of the round, once it was trained.
        step: Option<f64>,
    },
    /// The node's last mean gradient: what it has added to Σ y since the epoch began.
    Gradient(Vector<T>),
    /// The public copy, counted from the model that all nodes start from.
    Copy(Vector<T>),
    /// Memory of an algorithm whose driver computes.
    Own(OwnMemory<T>),
}

/// Training that is to be done, see [`super::Machine::train_request`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainRequest<T> {
    /// Start of the local steps: d parameters.
    pub model: Arc<Vec<T>>,
    /// Vector that is added to each gradient; d parameters.
    pub shift: Option<Arc<Vec<T>>>,
    copy: Option<Vector<T>>,
    tracks: bool,
    weight: f64,
}

impl<T: Scalar> TrainRequest<T> {
    /// The training that is to be done; `None` without mass.
    pub(super) fn of(state: &State<T>, config: &Config) -> Option<Self> {
        let model = state.model(config.method)?;
        let mut shift = None;
        let mut copy = None;
        match (&state.memory, config.method) {
            (Memory::Momentum { m, .. }, Method::Momentum { theta }) => {
                shift = Some(Arc::new(m.iter().map(|m| T::of(theta) * *m).collect()));
            }
            (Memory::Gradient(gradient), _) => {
                let y = &state.x[state.layout(config.method).parameters()..];
                shift = Some(Arc::new(y.iter().zip(&**gradient).map(|(y, g)| *y - *g).collect()));
            }
            (Memory::Copy(public), _) => copy = Some(public.clone()),
            _ => {}
        }
        let tracks = config.method == Method::Tracking;
        let weight = if config.weighted { state.membership.weight(state.me) } else { 1.0 };
        Some(Self { model, shift, copy, tracks, weight })
    }

    /// Gives a change of the model the weight of the node's examples. To be done first, where it is wanted; with
    /// equal numbers of examples it does nothing.
    pub fn weigh(&self, change: &mut [T]) {
        if self.weight != 1.0 {
            let weight = T::of(self.weight);
            for x in change {
                *x = weight * *x;
            }
        }
    }

    /// Correction of the steps, `y − g`, where gradients are tracked: over all nodes it sums up to nothing.
    pub fn correction(&self) -> Option<&[T]> {
        self.shift.as_ref().filter(|_| self.tracks).map(|shift| shift.as_slice())
    }

    /// Difference to compress after that change of `model`: how far it is from the public copy. `origin` is
    /// the model that all nodes start from. `None` where nothing is compressed.
    pub fn difference(&self, model: &[T], change: &[T], origin: &[T]) -> Option<Vec<T>> {
        let copy = self.copy.as_ref()?;
        let moved = model.iter().zip(change).zip(origin).zip(&**copy);
        Some(moved.map(|(((model, change), origin), copy)| *model + *change - *origin - *copy).collect())
    }

    /// The result of the training: `change` is the model's, over `steps` steps of size `step` in all.
    /// `difference` is what neighbours decode of [`Self::difference`].
    pub fn answer(self, change: Vec<T>, step: f64, steps: u64, difference: Option<Payload<T>>) -> Done<T> {
        let far = step * steps as f64;
        let gradient = self.shift.filter(|_| self.tracks && far > 0.0).map(|mut shift| {
            let slope = |(shift, change): (&mut T, &T)| *shift = T::of(-change.wide() / far) - *shift;
            Arc::make_mut(&mut shift).iter_mut().zip(&change).for_each(slope);
            shift.into()
        });
        Done { change, step, gradient, difference }
    }
}

/// Result of a training.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(bound(deserialize = "T: Deserialize<'de>"))]
pub struct Done<T> {
    /// New model minus [`TrainRequest::model`]; d parameters.
    pub change: Vec<T>,
    /// The learning rate of the round.
    pub step: f64,
    /// The mean gradient of the local steps, where it is tracked.
    pub gradient: Option<Vector<T>>,
    /// The compressed difference, where differences travel.
    pub difference: Option<Payload<T>>,
}

impl<T> From<Vec<T>> for Done<T> {
    fn from(change: Vec<T>) -> Self {
        Self { change, step: 1.0, gradient: None, difference: None }
    }
}

impl<T: Scalar> Memory<T> {
    /// The memory of a node that begins with `model`.
    pub(super) fn new(method: Method, model: &[T]) -> Self {
        let zeros = || vec![T::default(); model.len()].into();
        match method {
            Method::Average | Method::Relay => Self::Nothing,
            Method::Momentum { .. } => {
                Self::Momentum { m: zeros(), before: model.to_vec().into(), step: None }
            }
            Method::Tracking => Self::Gradient(zeros()),
            Method::Compressed { .. } => Self::Copy(zeros()),
        }
    }
}

/// Division of a node's numerator into the model and what is mixed beside it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    method: Method,
    /// Scalars of the numerator.
    length: usize,
    /// Parameters of the model, where the driver computes.
    own_parameters: Option<usize>,
}

impl Layout {
    pub(super) fn new<T>(method: Method, length: usize, memory: &Memory<T>) -> Self {
        let own_parameters = match memory {
            Memory::Own(memory) => Some(memory.parameters),
            _ => None,
        };
        Self { method, length, own_parameters }
    }

    /// Parameters of the model, d.
    pub(super) fn parameters(&self) -> usize {
        let all = self.length;
        let tracks = self.method == Method::Tracking;
        self.own_parameters.unwrap_or(if tracks { all / 2 } else { all })
    }

    /// Scalars to each neighbour, before they are compressed.
    pub(super) fn scalars(&self) -> usize {
        match self.own_parameters {
            Some(_) => self.length,
            None => self.method.scalars(self.parameters()),
        }
    }

    /// Whether what travels beside the model begins anew with each epoch.
    pub(super) fn begins_anew(&self) -> bool {
        let beside = |parameters| self.length > parameters;
        self.method == Method::Tracking || self.own_parameters.is_some_and(beside)
    }

    /// Whether training gave what the method needs, and only that.
    pub(super) fn sound<T: Scalar>(&self, done: &Done<T>) -> Result<(), String> {
        let is_own = self.own_parameters.is_some();
        let length = if is_own { self.length } else { self.parameters() };
        let right = |vector: &[T]| vector.len() == length && T::all_finite(vector);
        let kept = done.gradient.as_deref();
        if is_own && !kept.is_none_or(T::all_finite) {
            return Err("the algorithm keeps a vector that is not finite".into());
        }
        let all = [Some(&done.change[..]), kept.filter(|_| !is_own), done.difference.as_deref()];
        if !all.into_iter().flatten().all(right) || !done.step.is_finite() {
            return Err(format!(
                "a change of {} parameters, expected {length} finite ones",
                done.change.len()
            ));
        }
        let compressed = matches!(self.method, Method::Compressed { .. });
        if compressed != done.difference.is_some() {
            return Err("a compressed difference is missing, or not expected".into());
        }
        Ok(())
    }
}

/// Adds what training gave to the model and to what is kept.
pub(super) fn absorb<T: Scalar>(
    state: &mut State<T>,
    method: Method,
    graph: &Graph,
    pool: &mut Pool<T>,
    done: Done<T>,
) {
    if let Memory::Own(memory) = &mut state.memory {
        memory.absorb(&mut state.x, done);
        return;
    }
    let Done { change, step, gradient, difference } = done;
    let d = state.layout(method).parameters();
    add(&mut state.x.edit()[..d], &change);
    pool.recycle(change.into());
    match &mut state.memory {
        Memory::Nothing | Memory::Own(_) => {}
        Memory::Momentum { step: last, .. } => *last = Some(step),
        Memory::Gradient(before) => {
            if let Some(gradient) = gradient {
                let y = &mut state.x.edit()[d..];
                add(y, &gradient);
                axpy(y, T::of(-1.0), before);
                *before = gradient;
            }
        }
        Memory::Copy(copy) => {
            if let Some(difference) = difference {
                let first = copy.iter().all(|value| *value == T::default());
                add(copy.edit(), &difference);
                let all = (!first).then(|| copy.clone());
                owe(&mut state.links, &graph.column(state.round), &difference, all.as_ref());
            }
        }
    }
}

/// The round is over, and the model is what the next one begins with.
pub(super) fn remember<T: Scalar>(state: &mut State<T>, method: Method) {
    let Method::Momentum { theta } = method else { return };
    let Some(model) = state.model(method) else { return };
    if let Memory::Momentum { m, before, step } = &mut state.memory {
        if let Some(step) = step.take().filter(|step| *step > 0.0) {
            for ((m, before), now) in m.edit().iter_mut().zip(&**before).zip(&*model) {
                *m = T::of(theta * m.wide() + (1.0 - theta) * (before.wide() - now.wide()) / step);
            }
        }
        *before = model.into();
    }
}

/// The membership changed. What the gone had of `y` cannot be had back, so everybody drops `y` and the
/// gradient that was added to it; what is under way is void by its epoch. Relayed sums are of models
/// that may be gone, along a tree that is another one.
pub(super) fn begin_epoch<T: Scalar>(state: &mut State<T>, method: Method) {
    let layout = state.layout(method);
    let d = layout.parameters();
    if layout.begins_anew()
        && let Memory::Own(memory) = &mut state.memory
    {
        memory.restart(state.phase == Phase::Training);
    }
    if let Memory::Gradient(gradient) = &mut state.memory {
        gradient.edit().fill(T::default());
    }
    if layout.begins_anew() {
        state.x.edit()[d..].fill(T::default());
        let held = state.held.values_mut().flat_map(|round| round.values_mut());
        held.for_each(|held| held.payload.edit()[d..].fill(T::default()));
        let again = state.base.is_some().then(|| Payload::from(state.x.clone()));
        state.base = again;
    }
    if method == Method::Relay {
        state.links.values_mut().for_each(|link| (link.got, link.owed) = (Vector::default(), Owed::Untold));
    }
}
