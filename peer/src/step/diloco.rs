//! The inner and outer optimisers of gossip DiLoCo.
//!
//! The state is the outer velocity, AdamW's two moments and its step count, concatenated. The three vectors cover only
//! the trained weights. Buffers get no outer momentum, which could make a variance negative.

use super::subtract;
use algorithms::{
    Algorithm, LocalRun, MODEL, Vectors,
    local::{ADAM_FIRST, ADAM_SECOND, AdamState, LocalPlan},
    rules::diloco::DiLoCo,
};
use gossip::rules::gossip_diloco::OuterOptimizer;
use std::sync::Arc;
use training::TrainJob;

/// Makes the job train with the inner optimiser of federated DiLoCo, resumed from `state` unless that is empty.
pub(super) fn resume_adamw(job: &mut TrainJob, state: &[f32]) {
    let model = Vectors::from([(MODEL.to_owned(), Arc::clone(&job.model))]);
    let LocalPlan { update, mut adam_state, .. } = DiLoCo::default().plan(&model, &Vectors::new());
    if let [vectors @ .., steps] = state {
        let length = vectors.len() / 3;
        let moment = |index: usize| Arc::new(vectors[index * length..][..length].to_vec());
        adam_state = Some(AdamState { first: moment(1), second: moment(2), steps: *steps as u32 });
    }
    job.plan = job.spec.with_optimizer(LocalPlan { update, adam_state, ..job.plan.clone() });
}

/// Returns the change to `model` after the outer step, and the next state.
pub(super) fn outer_step(
    outer: OuterOptimizer,
    model: &[f32],
    mut run: LocalRun,
    state: &[f32],
) -> (Vec<f32>, Vec<f32>) {
    let moments = AdamState::next_client_state(&mut run, &Vectors::new());
    let trained = moments[ADAM_FIRST].len();
    let mut next = Vec::with_capacity(3 * trained + 1);
    next.extend(state.iter().take(trained));
    next.resize(trained, 0.0);
    let mut change = subtract(run.end, model);
    outer.step(&mut next, &mut change[..trained]);
    next.extend_from_slice(&moments[ADAM_FIRST]);
    next.extend_from_slice(&moments[ADAM_SECOND]);
    next.push(state.last().unwrap_or(&0.0) + run.steps as f32);
    (change, next)
}
