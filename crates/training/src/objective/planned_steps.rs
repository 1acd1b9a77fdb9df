//! Local runs that a model executes itself, in one request, following the algorithm's plan.
//!
//! The steps match those of `algorithms::local`, but run where the model's weights are stored.

use algorithms::{
    Vector, Vectors,
    local::{ADAM_FIRST, ADAM_SECOND, DUAL, LocalPlan, LocalUpdateRule, Probe, SECOND, StepSettings},
};
use serde_json::{Map, Value, json};

/// A sequence of local steps for the model to execute.
#[derive(Debug, Clone, Copy)]
pub struct PlannedSteps<'a> {
    /// Index of the simulated client that owns the examples, as in [`super::Objective::begin`].
    pub client: Option<usize>,
    /// Example indices of each step's mini-batch.
    pub batches: &'a [Vec<usize>],
    /// Seed for the random operations of the steps.
    pub seed: u64,
    /// The algorithm's step definition. Its offset is already included in the initial weights.
    pub plan: &'a LocalPlan,
    /// Learning rate and regularisation.
    pub size: StepSettings,
}

/// Result of executing `PlannedSteps`.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannedStepsResult {
    /// Weights after the last step.
    pub end: Vec<f32>,
    /// Mean loss. It is non-finite if the run diverged.
    pub loss: f64,
    /// Number of completed steps, which is fewer than planned if the run diverged.
    pub steps: u32,
    /// Plan vectors that the steps updated, named as in [`algorithms::local`].
    pub carried: Vectors,
}

/// A plan encoded for a model's process.
pub(super) struct PlanMessage<'a> {
    /// Hyperparameters by name.
    pub(super) numbers: Value,
    /// Vectors by name.
    pub(super) vectors: Vec<(&'static str, &'a Vector)>,
    /// The vectors that the process updates, each as its protocol name and its name in the client state.
    pub(super) carried: Vec<(&'static str, &'static str)>,
}

impl<'a> PlanMessage<'a> {
    pub(super) fn new(plan: &'a LocalPlan, size: &StepSettings) -> Self {
        let mut numbers = Map::new();
        let mut vectors = Vec::new();
        let mut carried = Vec::new();
        let mut put = |name: &str, value: Value| drop(numbers.insert(name.to_owned(), value));
        put("lr", json!(size.lr));
        put("decay", json!(size.weight_decay));
        put("compat", json!(size.compat));
        put("scale", json!(plan.grad_scale));
        put("prox", json!(plan.prox));
        if let Some(clip) = size.clip {
            put("clip", json!(clip));
        }
        if let Some(frozen) = &plan.frozen {
            put("frozen", frozen.iter().map(|range| json!([range.start, range.end])).collect());
        }
        if let Some(shift) = &plan.shift {
            vectors.push(("shift", shift));
        }
        match &plan.probe {
            Probe::Here => {}
            Probe::Fixed(distance) => {
                put("probe", "fixed".into());
                vectors.push(("probe", distance));
            }
            Probe::Ascent { rho } => {
                put("probe", "ascent".into());
                put("rho", json!(rho));
            }
            Probe::Merged { rho, merge } => {
                put("probe", "merged".into());
                put("rho", json!(rho));
                put("merge", json!(merge));
            }
            Probe::Dynamic { rho, dual, anchor } => {
                put("probe", "dynamic".into());
                put("rho", json!(rho));
                vectors.extend([("dual", dual), ("anchor", anchor)]);
                carried.push(("dual", DUAL));
            }
        }
        match &plan.update {
            // Custom steps are never sent as a plan.
            LocalUpdateRule::Sgd | LocalUpdateRule::Own(_) => {}
            LocalUpdateRule::Sparse { threshold } => put("threshold", json!(threshold)),
            LocalUpdateRule::HeavyBall { momentum } => put("momentum", json!(momentum)),
            LocalUpdateRule::Nesterov { momentum } => {
                put("momentum", json!(momentum));
                put("nesterov", true.into());
            }
            LocalUpdateRule::Adam { beta1, beta2, epsilon, decoupled } => {
                put("beta1", json!(beta1));
                put("beta2", json!(beta2));
                put("epsilon", json!(epsilon));
                put("decoupled", json!(decoupled));
                if let Some(state) = &plan.adam_state {
                    put("adam_steps", json!(state.steps));
                    vectors.extend([(ADAM_FIRST, &state.first), (ADAM_SECOND, &state.second)]);
                    carried.extend([ADAM_FIRST, ADAM_SECOND].map(|name| (name, name)));
                }
            }
            LocalUpdateRule::Amsgrad { beta1, beta2, mix, second, global } => {
                put("beta1", json!(beta1));
                put("beta2", json!(beta2));
                put("mix", json!(mix));
                vectors.extend([("second", second), ("global", global)]);
                carried.push(("second", SECOND));
            }
        }
        Self { numbers: Value::Object(numbers), vectors, carried }
    }
}
