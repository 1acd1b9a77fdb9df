//! Warnings about updates that are valid but probably not what the user intended.
//!
//! They go to the local log only, because they depend on the site's records. A simulation prints them.

use crate::{TrainError, integer_encoding::CoarseScalar};
use algorithms::{LocalRun, Vector, fold::ELEMENT_MAX};
use platform::sync::lock;
use spec::RunSpec;
use std::sync::Mutex;

/// The `tracing` target of warnings about the quality of an update.
pub const UPDATE_WARNINGS: &str = "training::update_warnings";

/// A scaled buffer change of this magnitude was clipped by `algorithms::model_buffers`.
const CLIPPED: f64 = ELEMENT_MAX - 1.0;
/// A scaled buffer change, times its weight, below which the fixed-point sum resolves fewer than 64 steps.
const COARSE: f64 = 1.0 / 131_072.0;
/// Buffer changes below BatchNorm's default ε do not affect its output.
const NEGLIGIBLE: f64 = 1e-5;

/// Suppresses repeats of a warning within a round, because a simulation has many clients in one process.
struct OncePerRound(Mutex<Option<(String, u64, u64)>>);

impl OncePerRound {
    const fn new() -> Self {
        Self(Mutex::new(None))
    }

    fn warn(&self, spec: &RunSpec, round: u64, text: &str) {
        let key = Some((spec.name.clone(), spec.seed, round));
        let mut last = lock(&self.0);
        if *last != key {
            *last = key;
            tracing::warn!(target: UPDATE_WARNINGS, "round {round} of `{}`: {text}", spec.name);
        }
    }
}

/// Warns if a local run ended at the weights from which it started.
pub(crate) fn warn_if_unchanged(spec: &RunSpec, round: u64, run: &LocalRun) {
    static WARNING: OncePerRound = OncePerRound::new();
    // The last steps of a decaying schedule can be too small to change an `f32`.
    let has_decayed = spec.lr(round) < spec.local.lr / 100.0;
    if *run.start == run.end && !has_decayed {
        let text = "local training changed nothing, so the update is all zeros; check that the training loop takes \
                    steps in every round, that its optimiser holds the model's parameters, and the learning rate";
        WARNING.warn(spec, round, text);
    }
    if spec.algorithm.kind == "qfedavg" && run.start_loss.is_some_and(|loss| loss < 0.0) {
        let text = "the loss is negative, so `qfedavg` gives this site no weight; add a constant to the loss";
        WARNING.warn(spec, round, text);
    }
}

/// Warns, once for each run, that `secure.weight` caps this site's weight.
pub(crate) fn warn_if_capped(spec: &RunSpec) {
    static WARNING: OncePerRound = OncePerRound::new();
    if let Some(weight) = spec.secure.and_then(|secure| secure.weight) {
        let text = format!(
            "this site counts as only `secure.weight` = {weight} examples; raise that key, or set `secure.bits = 64`"
        );
        WARNING.warn(spec, 0, &text);
    }
}

/// Warns that the fixed-point sum changes an uploaded number.
pub(crate) fn warn_if_rounded(spec: &RunSpec, scalar: &CoarseScalar) {
    static WARNED: Mutex<Option<(String, u64, String)>> = Mutex::new(None);
    let text = scalar.describe(spec);
    let key = Some((spec.name.clone(), spec.seed, text.clone()));
    if std::mem::replace(&mut *lock(&WARNED), key.clone()) != key {
        tracing::warn!(target: UPDATE_WARNINGS, "run `{}`: {text}", spec.name);
    }
}

/// A client's buffers before and after a local run, and the scaled change that it uploads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BufferUpdate<'a> {
    pub(crate) received: &'a Vector,
    pub(crate) trained: &'a Vector,
    pub(crate) uploaded: &'a Vector,
    pub(crate) examples: u64,
}

impl BufferUpdate<'_> {
    /// Warns if the upload does not represent the change of the buffers. Fails if it is clipped in the last round,
    /// because no later one can correct it.
    pub(crate) fn check(&self, spec: &RunSpec, round: u64) -> Result<(), TrainError> {
        static WARNING: OncePerRound = OncePerRound::new();
        let Some(text) = self.describe_limit(spec) else { return Ok(()) };
        let is_last = round + 1 == spec.rounds && !spec.pipeline().is_private();
        if is_last && self.uploaded.iter().any(|change| f64::from(change.abs()) >= CLIPPED) {
            return Err(TrainError::Model(format!("{text}, or raise `rounds`")));
        }
        WARNING.warn(spec, round, &text);
        Ok(())
    }

    fn describe_limit(&self, spec: &RunSpec) -> Option<String> {
        let (mut at, problem) = (0..self.uploaded.len()).find_map(|at| Some((at, self.problem_at(at)?)))?;
        let (name, _) = spec
            .external()?
            .buffers
            .iter()
            .find(|(_, shape)| at.checked_sub(shape.iter().product()).map(|rest| at = rest).is_none())?;
        Some(format!(
            "the update of the buffer `{name}` was limited, because {problem}; until later rounds correct it, the \
             shared statistics differ from the local ones; standardise the model's inputs"
        ))
    }

    fn problem_at(&self, at: usize) -> Option<&'static str> {
        let [received, trained, uploaded] =
            [self.received, self.trained, self.uploaded].map(|vector| f64::from(vector[at]));
        if uploaded.abs() >= CLIPPED {
            return Some("it changed by more than the fixed-point range allows in one round");
        }
        let matters = (trained - received).abs() > NEGLIGIBLE.max(0.01 * trained.abs());
        (matters && uploaded.abs() * (self.examples as f64) < COARSE)
            .then_some("its elements differ in scale by more than the fixed-point format resolves")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::{Vectors, model_buffers::BUFFERS};
    use std::sync::Arc;

    /// Describes the limit on an update of two buffers with two elements each, as the real algorithm scales it.
    fn limit(received: [f32; 4], trained: [f32; 4]) -> Option<String> {
        let text = "name='b'\nrounds=1\n[model]\nkind='external'\nname='m'\ntensors=[['w',[1]]]\n\
                    buffers=[['mean',[2]],['var',[2]]]";
        let spec = RunSpec::from_toml(text).unwrap();
        let algorithm = spec.make_algorithm().unwrap();
        let server = spec.initial_server_state(algorithm.as_ref(), vec![0.0], received.to_vec()).unwrap();
        let trained = Arc::new(trained.to_vec());
        let mut run = LocalRun::new(Arc::new(vec![0.0]), vec![0.1], 1, 0.1);
        run.carried.insert(BUFFERS.to_owned(), Arc::clone(&trained));
        let upload = algorithm.finish(run, &server, &Vectors::new()).upload;
        BufferUpdate {
            received: &server[BUFFERS],
            trained: &trained,
            uploaded: &upload[BUFFERS],
            examples: 100,
        }
        .describe_limit(&spec)
    }

    #[test]
    fn buffers_that_arrive_whole_cause_no_warning() {
        assert_eq!(limit([0.0, 0.0, 1.0, 1.0], [1e-9, -120.0, 1e-8, 127.0]), None);
        assert_eq!(limit([0.0, 0.0, 9e4, 9e4], [0.0, 0.0, 9e4, 8e6]), None);
    }

    #[test]
    fn a_clipped_buffer_is_named() {
        let text = limit([0.0, 0.0, 1.0, 1.0], [0.0, 0.0, 7899.0, 1.0]).unwrap();
        assert!(text.contains("`var` was limited") && text.contains("fixed-point range"), "{text}");
        assert!(limit([0.0, 0.0, 1.0, 1.0], [0.0, -300.0, 1.0, 1.0]).unwrap().contains("`mean`"));
    }

    #[test]
    fn a_small_variance_next_to_a_huge_one_is_named() {
        let text = limit([0.0, 0.0, 1e10, 1.0], [0.0, 0.0, 1e10, 0.5]).unwrap();
        assert!(text.contains("`var` was limited") && text.contains("differ in scale"), "{text}");
    }
}
