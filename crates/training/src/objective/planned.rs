//! Local runs that a model does by the run's own plan: all steps with one question. What a step does is the same as in
//! `algorithms::local`, computed where the model's weights are.

use algorithms::{
    Vector, Vectors,
    local::{DUAL, LocalPlan, Probe, SECOND, StepSize, Update},
};
use serde_json::{Map, Value, json};

/// Steps over mini-batches.
#[derive(Debug, Clone, Copy)]
pub struct PlannedSteps<'a> {
    /// Client of a simulation whose examples they are, as for [`super::Objective::begin`].
    pub client: Option<usize>,
    /// Mini-batches by the numbers of their examples, one for each step.
    pub batches: &'a [Vec<usize>],
    /// Seed of what is random about them.
    pub seed: u64,
    /// Rule of a step. Its offset is part of the weights that the run begins with.
    pub plan: &'a LocalPlan,
    /// Learning rate and regularisation.
    pub size: StepSize,
}

/// End of a planned run.
#[derive(Debug, Clone, PartialEq)]
pub struct Walked {
    /// Weights after the last step.
    pub end: Vec<f32>,
    /// Mean loss; not finite if the run diverged.
    pub loss: f64,
    /// Steps done: fewer than planned if the run diverged.
    pub steps: u32,
    /// Vectors of the plan that changed, by the names of [`algorithms::local`].
    pub carried: Vectors,
}

/// A plan as a model's process reads it.
pub(super) struct PlanMessage<'a> {
    /// Numbers by name.
    pub(super) numbers: Value,
    /// Vectors by name.
    pub(super) vectors: Vec<(&'static str, &'a Vector)>,
    /// Name of a vector that the process changes, and that of what the client keeps of it.
    pub(super) carried: Option<(&'static str, &'static str)>,
}

impl<'a> PlanMessage<'a> {
    pub(super) fn of(plan: &'a LocalPlan, size: &StepSize) -> Self {
        let mut numbers = Map::new();
        let mut vectors = Vec::new();
        let mut carried = None;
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
                carried = Some(("dual", DUAL));
            }
        }
        match &plan.update {
            // Steps of one's own are never planned.
            Update::Sgd | Update::Own(_) => {}
            Update::Sparse { threshold } => put("threshold", json!(threshold)),
            Update::HeavyBall { momentum } => put("momentum", json!(momentum)),
            Update::Nesterov { momentum } => {
                put("momentum", json!(momentum));
                put("nesterov", true.into());
            }
            Update::Adam { beta1, beta2, epsilon, decoupled } => {
                put("beta1", json!(beta1));
                put("beta2", json!(beta2));
                put("epsilon", json!(epsilon));
                put("decoupled", json!(decoupled));
            }
            Update::Amsgrad { beta1, beta2, mix, second, global } => {
                put("beta1", json!(beta1));
                put("beta2", json!(beta2));
                put("mix", json!(mix));
                vectors.extend([("second", second), ("global", global)]);
                carried = Some(("second", SECOND));
            }
        }
        Self { numbers: Value::Object(numbers), vectors, carried }
    }
}
