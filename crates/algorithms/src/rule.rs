//! The [`Algorithm`] trait and its registry.
//!
//! An algorithm plans the local steps, turns a finished local run into an upload and the next client state,
//! and updates the server state from the aggregate. Each file in [`crate::rules`] defines both the worker
//! side and the server side, so that they cannot disagree.

use crate::{
    MODEL, Vector, Vectors, custom,
    fold::Fold,
    local::LocalPlan,
    parts::mean::upload_delta,
    personal::{PersonalPlan, PersonalTraining},
    rules::RULES,
    scalar::{AlgorithmConstructor, Scalar},
    weighted::{self, WeightingKey},
};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::Arc;

/// Hyperparameters by name, from the `[algorithm]` table of a run file.
pub type Params = serde_json::Map<String, serde_json::Value>;

/// Prefix of the client state entries that are valid only in the round after the one that stored them.
pub const OVERLAP_PREFIX: &str = "overlap.";
/// Name of the client state entry from which the next round starts, if the algorithm [overlaps](Algorithm::overlaps).
pub const OVERLAP_START: &str = "overlap.start";

/// An entry in the algorithm registry.
#[derive(Debug, Clone, Copy)]
pub struct Rule {
    /// The `kind` that selects the algorithm in a run file.
    pub name: &'static str,
    /// Citation of the algorithm's paper.
    pub citation: &'static str,
    /// Builds the algorithm, or returns an error that names the invalid key.
    pub make: AlgorithmConstructor<f32>,
    /// Builds the algorithm in `f64`.
    pub make_f64: AlgorithmConstructor<f64>,
    /// Returns the default hyperparameters, in run file form.
    pub defaults: fn() -> Params,
}

impl Rule {
    /// Creates the entry for an algorithm whose type is also its configuration. The citation is left empty.
    pub const fn new<A: Settings + Algorithm<f32> + Algorithm<f64> + 'static>() -> Self {
        Self {
            name: A::NAME,
            citation: "",
            make: build::<A, f32>,
            make_f64: build::<A, f64>,
            defaults: || params_of(&A::default()),
        }
    }

    /// Like [`Self::new`], for an algorithm that weights all workers equally. It adds the key `weighting`.
    pub const fn with_weighted_form<A: Settings + Algorithm<f32> + Algorithm<f64> + 'static>() -> Self {
        Self {
            make: |params| weighted::build(A::NAME, params, build::<A, f32>),
            make_f64: |params| weighted::build(A::NAME, params, build::<A, f64>),
            defaults: || {
                params_of(&A::default()).into_iter().chain(params_of(&WeightingKey::default())).collect()
            },
            ..Self::new::<A>()
        }
    }
}

/// An algorithm's hyperparameters under `[algorithm]`, with their defaults.
pub trait Settings: Default + Serialize + DeserializeOwned {
    /// The `kind` that selects the algorithm in a run file.
    const NAME: &'static str;

    /// Validates the range of every hyperparameter.
    fn check(&self) -> Result<(), ParamError>;
}

fn build<A: Settings + Algorithm<S> + 'static, S: Scalar>(
    params: &Params,
) -> Result<Box<dyn Algorithm<S>>, ParamError> {
    let settings: A = parse(A::NAME, params)?;
    settings.check()?;
    Ok(Box::new(settings))
}

/// An error from building an algorithm from a run file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParamError {
    /// No algorithm has this name.
    #[error("unknown algorithm `{name}`, expected one of {known}")]
    Unknown {
        /// The requested name.
        name: String,
        /// Comma-separated names of all algorithms.
        known: String,
    },
    /// A key is unknown or its value has the wrong type.
    #[error("algorithm `{rule}`: {detail}")]
    Key {
        /// Name of the algorithm.
        rule: &'static str,
        /// Description of the problem, usually from serde.
        detail: String,
    },
    /// A value is out of range.
    #[error("algorithm `{rule}`: `{key}` is {value}, expected {expected}")]
    Range {
        /// Name of the algorithm.
        rule: &'static str,
        /// Name of the hyperparameter.
        key: &'static str,
        /// The configured value.
        value: String,
        /// Description of the allowed values.
        expected: &'static str,
    },
}

/// Builds the algorithm called `name`.
pub fn make(name: &str, params: &Params) -> Result<Box<dyn Algorithm>, ParamError> {
    make_as(name, params)
}

/// Builds the algorithm called `name` for the scalar type `S`.
pub fn make_as<S: Scalar>(name: &str, params: &Params) -> Result<Box<dyn Algorithm<S>>, ParamError> {
    if name == custom::NAME {
        return custom::build(params);
    }
    RULES.iter().find(|rule| rule.name == name).map_or_else(
        || {
            let names = RULES.iter().map(|rule| rule.name).chain([custom::STANDARD_NAME]);
            let known = names.collect::<Vec<_>>().join(", ");
            Err(ParamError::Unknown { name: name.to_owned(), known })
        },
        |rule| S::maker(rule)(params),
    )
}

/// Builds the algorithm that a wrapper wraps, which must be built in. Site owners approve runs by their
/// `kind`, so a wrapped custom algorithm would bypass that approval.
pub(crate) fn make_base<S: Scalar>(
    wrapper: &'static str,
    base: &str,
    params: &Params,
) -> Result<Box<dyn Algorithm<S>>, ParamError> {
    if base == custom::NAME {
        let expected = "a built-in algorithm";
        return Err(ParamError::Range { rule: wrapper, key: "base", value: base.to_owned(), expected });
    }
    make_as(base, params)
        .map_err(|error| ParamError::Key { rule: wrapper, detail: format!("`base`: {error}") })
}

/// Returns the default parameters of a wrapper: those of the algorithm `base`, extended by the wrapper's `config`.
pub(crate) fn wrapper_defaults(base: &str, config: &impl Serialize) -> Params {
    let base = RULES.iter().find(|rule| rule.name == base);
    let mut params = base.map_or_else(Params::new, |rule| (rule.defaults)());
    params.extend(params_of(config));
    params
}

/// Parses a run file's parameters into an algorithm's configuration struct. Unknown keys are errors.
pub fn parse<C: DeserializeOwned>(rule: &'static str, params: &Params) -> Result<C, ParamError> {
    serde_json::from_value(serde_json::Value::Object(params.clone()))
        .map_err(|error| ParamError::Key { rule, detail: error.to_string() })
}

/// Converts a configuration struct to parameters, for [`Rule::defaults`].
pub fn params_of<C: Serialize>(config: &C) -> Params {
    match serde_json::to_value(config) {
        Ok(serde_json::Value::Object(map)) => map,
        _ => Params::new(),
    }
}

/// Validates that a hyperparameter, as an `f32`, is finite and at least 0.
pub fn non_negative(rule: &'static str, key: &'static str, value: f64) -> Result<(), ParamError> {
    in_range(rule, key, value, |value| value >= 0.0, "a finite number of at least 0")
}

/// Validates that a hyperparameter, as an `f32`, is finite and above 0.
pub fn positive(rule: &'static str, key: &'static str, value: f64) -> Result<(), ParamError> {
    in_range(rule, key, value, |value| value > 0.0, "a finite number above 0")
}

/// Validates that a hyperparameter, as an `f32`, is a decay rate in `[0, 1)`.
pub fn decay(rule: &'static str, key: &'static str, value: f64) -> Result<(), ParamError> {
    in_range(rule, key, value, |value| (0.0..1.0).contains(&value), "at least 0 and below 1")
}

/// Validates that a hyperparameter, as an `f32`, is finite and satisfies `holds`.
pub fn in_range(
    rule: &'static str,
    key: &'static str,
    value: f64,
    holds: impl Fn(f32) -> bool,
    expected: &'static str,
) -> Result<(), ParamError> {
    if (value as f32).is_finite() && holds(value as f32) {
        return Ok(());
    }
    Err(ParamError::Range { rule, key, value: value.to_string(), expected })
}

/// The result of one worker's local training in one round.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalRun<S = f32> {
    /// The weights before the first step, length `d`: the received model plus the plan's offset.
    pub start: Vector<S>,
    /// The weights after the last local step, length `d`.
    pub end: Vec<S>,
    /// Number of local steps taken, `K_i`.
    pub steps: u32,
    /// Effective number of steps, which is the total weight of all gradients. It is `K_i` for plain SGD and
    /// larger with momentum.
    pub reach: f64,
    /// Learning rate of the round, `η_t`.
    pub lr: S,
    /// Final state vectors of the plan's probe and optimiser, each of length `d`.
    pub carried: Vectors<S>,
    /// Mean loss over the worker's examples at `start`, if the plan asked for it.
    pub start_loss: Option<f64>,
    /// Final weights of the personal model, of length `d`, if one was trained.
    pub personal: Option<Vector<S>>,
}

impl<S: Scalar> LocalRun<S> {
    /// Creates the result of plain SGD steps, without additional state.
    pub fn new(start: Vector<S>, end: Vec<S>, steps: u32, lr: S) -> Self {
        let reach = f64::from(steps);
        Self { start, end, steps, reach, lr, carried: Vectors::new(), start_loss: None, personal: None }
    }

    /// Returns the step count and learning rate of the equivalent plain SGD run, for [`Algorithm::realign`].
    pub fn plain_steps(&self) -> (u32, S) {
        let longer = self.reach / f64::from(self.steps.max(1));
        // Without momentum, return the learning rate unchanged to avoid rounding it.
        (
            self.steps,
            if self.reach == f64::from(self.steps) { self.lr } else { S::of(self.lr.wide() * longer) },
        )
    }

    /// Returns the local change `Δ_i = w_{i,K} − w_{i,0}`, reusing the memory of the final weights.
    pub fn into_delta(self) -> Vec<S> {
        let mut delta = self.end;
        crate::axpy(&mut delta, -S::ONE, &self.start);
        delta
    }
}

/// A worker's upload, and the client state to store once the coordinator confirms the round.
#[derive(Debug, Clone, PartialEq)]
pub struct Finished<S = f32> {
    /// The vectors to upload, with the names and lengths given by [`Algorithm::upload`].
    pub upload: Vectors<S>,
    /// The complete next client state.
    pub next: Vectors<S>,
}

/// Metadata of a closed round, for use in the server update.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RoundMetadata {
    /// Number of aggregated updates, `|S_t|`.
    pub included: usize,
    /// Number of workers that have ever been members of the run, `N`, including this round's new workers.
    pub population: usize,
    /// `N` at the end of the previous round. New workers start with zero client state, so server vectors that
    /// are means over all workers must be rescaled.
    pub population_before: usize,
}

impl RoundMetadata {
    /// Returns the participation rate `q = |S_t| / N`.
    pub fn share<S: Scalar>(&self) -> S {
        S::of(self.included as f64) / S::of(self.population.max(1) as f64)
    }

    /// Returns `N_before / N`, the factor that rescales a mean over all workers after new workers join.
    pub fn growth<S: Scalar>(&self) -> S {
        S::of(self.population_before.min(self.population) as f64) / S::of(self.population.max(1) as f64)
    }
}

/// The worker side and the server side of a federated algorithm. Every method must be deterministic and free
/// of side effects.
pub trait Algorithm<S: Scalar = f32>: Send + Sync + std::fmt::Debug {
    /// Returns the algorithm that this one wraps, if any. Methods that a wrapper does not override delegate
    /// to it.
    fn base(&self) -> Option<&dyn Algorithm<S>> {
        None
    }
    /// Returns the algorithm to use in place of this one for one participant's round, if it reads the round
    /// number or seeded noise. A wrapper that accepts custom algorithms must wrap the result of its base.
    fn for_round(&self, _context: custom::RoundContext) -> Option<Box<dyn Algorithm<S>>> {
        None
    }
    /// Returns the names of the server vectors other than the model. [`Self::length_of`] gives their lengths.
    fn server_vectors(&self) -> &'static [&'static str] {
        self.base().map_or(&[], Algorithm::server_vectors)
    }
    /// Returns the initial value of every element of a server vector.
    fn initial(&self, server_vector: &str) -> S {
        self.base().map_or(S::ZERO, |base| base.initial(server_vector))
    }
    /// Returns the length of a server vector for a model of `d` parameters.
    fn length_of(&self, server_vector: &str, d: usize) -> usize {
        self.base().map_or(d, |base| base.length_of(server_vector, d))
    }
    /// Returns the names of the server vectors that workers receive with the model.
    fn down(&self) -> &'static [&'static str] {
        self.base().map_or(&[], Algorithm::down)
    }
    /// Returns the server vectors of which a returning worker also receives an older copy, from just after
    /// the last round that aggregated its update. Each pair is (server vector, name of the older copy).
    fn recalled(&self) -> &'static [(&'static str, &'static str)] {
        self.base().map_or(&[], Algorithm::recalled)
    }
    /// Returns whether workers keep state between rounds. Such state must survive restarts.
    fn has_client_state(&self) -> bool {
        self.base().is_some_and(Algorithm::has_client_state)
    }
    /// Returns whether training overlaps with transfers. [`Self::finish`] then stores [`OVERLAP_START`], and
    /// [`Self::plan`] receives that vector as the model, without any other server vector.
    fn overlaps(&self) -> bool {
        self.base().is_some_and(Algorithm::overlaps)
    }
    /// Returns the server vectors that must always equal the (weighted) mean, over all members, of the client vectors
    /// with the same name. An update that only one side applies would break this invariant permanently.
    fn mirrored(&self) -> &'static [&'static str] {
        self.base().map_or(&[], Algorithm::mirrored)
    }
    /// Returns whether the algorithm requires full participation in every round.
    fn needs_everyone(&self) -> bool {
        self.base().is_some_and(Algorithm::needs_everyone)
    }
    /// Returns the names and lengths of the uploaded vectors, in name order, for a model of `d` parameters. A
    /// scalar is a vector of length 1.
    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {
        self.base().map_or_else(|| vec![("delta", d)], |base| base.upload(d))
    }
    /// Returns the means that the coordinator accumulates from the uploads.
    fn folds(&self) -> Vec<Fold>;
    /// Returns how this round's local steps differ from plain SGD. The default is plain SGD.
    fn plan(&self, down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        self.base().map_or_else(LocalPlan::default, |base| base.plan(down, state))
    }
    /// Returns the plan for personal training, which runs before the shared training in each round. Its final
    /// weights are passed to [`Self::finish`].
    fn personal(&self, down: &Vectors<S>, state: &Vectors<S>) -> Option<PersonalPlan<S>> {
        self.base()?.personal(down, state)
    }
    /// Returns the length and learning rate of personal training, or `None` if the algorithm has none.
    fn effort(&self) -> Option<PersonalTraining> {
        self.base()?.effort()
    }
    /// Builds a worker's personal model from the shared model and its client state. Returns `None` if the
    /// worker has none yet or the algorithm does not personalise.
    fn personal_model(&self, model: &Vector<S>, state: &Vectors<S>) -> Option<Vector<S>> {
        self.base()?.personal_model(model, state)
    }
    /// Computes the upload and the next client state. The default uploads the local change and keeps no
    /// state.
    fn finish(&self, run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        match self.base() {
            Some(base) => base.finish(run, down, state),
            None => upload_delta(run),
        }
    }
    /// Corrects the next client state when the coordinator decodes something other than the original upload,
    /// as with lossy compression.
    ///
    /// For each uploaded vector, `error` is the decoded value minus the output of [`Self::finish`].
    /// Algorithms whose client and server states must agree add it to the state that they derived from the
    /// upload. `run` is `(K_i, η_t)` of the local run.
    fn realign(&self, next: &mut Vectors<S>, error: &Vectors<S>, run: (u32, S)) {
        if let Some(base) = self.base() {
            base.realign(next, error, run);
        }
    }
    /// Returns whether the algorithm uses [`Self::keep`] instead of [`Self::realign`].
    fn keeps_what_is_read(&self) -> bool {
        self.base().is_some_and(Algorithm::keeps_what_is_read)
    }
    /// Recomputes the next client state from `read`, the upload as the coordinator decodes it. Returns `None`
    /// if the algorithm uses [`Self::realign`] instead.
    fn keep(
        &self,
        run: &LocalRun<S>,
        read: &Vectors<S>,
        down: &Vectors<S>,
        state: &Vectors<S>,
    ) -> Option<Vectors<S>> {
        self.base()?.keep(run, read, down, state)
    }
    /// Provides the shapes of the model's tensors. It is called once, on the side that updates the server
    /// state. Algorithms that treat the model as a flat vector ignore it.
    fn lay_out(&mut self, _shapes: &[Vec<usize>]) {}
    /// Returns the name of the server vector in which [`Self::apply`] stores a compact encoding of the model.
    /// That vector is present only if the encoding is shorter than the model and the tensor shapes are known.
    fn packed(&self) -> Option<&'static str> {
        self.base()?.packed()
    }
    /// Rebuilds the model bit for bit from its compact encoding. Returns `None` if the encoding does not
    /// match `shapes`.
    fn unpack(&self, packed: &[S], shapes: &[Vec<usize>]) -> Option<Vec<S>> {
        self.base()?.unpack(packed, shapes)
    }
    /// Updates the server state from the round's means.
    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata);
    /// Returns whether all server vectors and means have the model's length, and [`Self::apply`] computes each
    /// element only from elements with the same index. The caller may then apply it to one slice at a time.
    ///
    /// Wrappers do not inherit this property from [`Self::base`], because each has its own `apply`.
    fn is_elementwise(&self) -> bool {
        false
    }
}

/// Creates the server vectors for the first round from the initial model.
pub fn initial_server_state<S: Scalar>(algorithm: &dyn Algorithm<S>, model: Vector<S>) -> Vectors<S> {
    let d = model.len();
    let fill = |name: &&'static str| {
        ((*name).to_owned(), Arc::new(vec![algorithm.initial(name); algorithm.length_of(name, d)]))
    };
    let vectors = algorithm.server_vectors().iter().map(fill);
    vectors.chain([(MODEL.to_owned(), model)]).collect()
}
