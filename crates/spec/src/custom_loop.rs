//! What a model's own training loop must report for a run's algorithm, and which of the run's keys it never receives.

use crate::{LocalSpec, RunSpec};
use algorithms::{
    LocalRun, MODEL, Vectors,
    custom::client_numbers::{LOSS, LR, reads},
    fold::Scale,
    initial_server_state,
};
use causes::{Code, Note, Severity};
use std::sync::Arc;

/// The key of the options that a model receives.
pub const OPTIONS: &str = "model.options";
/// The keys by which the run chooses the batches.
const BATCH_KEYS: [&str; 5] =
    ["local.epochs", "local.steps", "local.batch", "local.growth", "local.accumulate"];
/// The keys by which the run chooses the learning rate.
const RATE_KEYS: [&str; 4] = ["local.lr", "local.lr_decay", "local.schedule", "local.warmup"];

/// What a custom training loop knows about its round.
#[derive(Debug, Clone, Copy)]
pub struct LoopReport {
    /// Whether it has counted its steps.
    pub has_steps: bool,
    /// Whether it has reported its loss.
    pub has_loss: bool,
    /// Whether it trains on the batches that the run chooses.
    pub follows_batches: bool,
}

fn rule_reads(spec: &RunSpec, number: &str) -> bool {
    spec.algorithm.program().is_some_and(|program| reads(&program, number))
}

/// Returns whether the server divides a mean by the number of steps, and whether a client's result depends on it.
fn uses_steps(spec: &RunSpec) -> [bool; 2] {
    // Between peers, only algorithms that a custom loop cannot run use the number.
    let algorithm = spec.algorithm.make().ok().filter(|_| !spec.pipeline().is_gossip());
    let Some(algorithm) = algorithm else { return [false; 2] };
    let down = initial_server_state(algorithm.as_ref(), Arc::new(vec![0.0]));
    let finish = |steps| {
        algorithm.finish(
            LocalRun::new(Arc::clone(&down[MODEL]), vec![0.5], steps, 0.1),
            &down,
            &Vectors::new(),
        )
    };
    // The formulas are inspected, because a term may be 0 or undefined at the probed values.
    let in_client = if spec.algorithm.is_custom() {
        rule_reads(spec, algorithms::custom::client_numbers::STEPS)
    } else {
        finish(1) != finish(2)
    };
    [algorithm.folds().iter().any(|fold| fold.scale != Scale::One), in_client]
}

/// Returns why the run's algorithm cannot use a round of a custom loop, with the remedy.
pub fn missing_report(spec: &RunSpec, report: LoopReport) -> Option<String> {
    let has_public_steps = spec.pipeline().is_private() && !report.follows_batches;
    let problem = if has_public_steps && uses_steps(spec)[0] {
        "divides by `local.steps` in a private run, but the model's own loop chooses its steps; divide in `finish` \
         instead of `folds`"
    } else if !report.has_steps && uses_steps(spec).contains(&true) {
        "needs the number of local steps, which the model's training code does not report; return `steps` from `fit` \
         or as a Flower metric, set `own.steps`, or use an algorithm such as `fedavg`"
    } else if !report.has_loss && rule_reads(spec, LOSS) {
        "reads `run.loss`, which the model's training code does not report; return `loss` from `fit`, return the \
         Flower metric `train_loss`, or set `own.loss`"
    } else if spec.local.omits_lr() && rule_reads(spec, LR) {
        "reads `run.lr`, but the model's training code has its own learning rate; set `local.lr` to that rate"
    } else {
        return None;
    };
    Some(format!("`{}` {problem}", spec.algorithm.label()))
}

/// Returns the keys that the run sets for a loop that chooses its own batches, and perhaps its own learning rate.
pub fn unreceived_keys(spec: &RunSpec, ignores_lr: bool) -> Vec<&'static str> {
    let (local, usual) = (&spec.local, LocalSpec::default());
    let batches = [
        local.epochs != usual.epochs,
        // A private run may need the key for its accounting.
        local.steps.is_some() && !spec.pipeline().is_private(),
        local.batch != usual.batch,
        local.growth.is_some(),
        local.accumulate != usual.accumulate,
    ];
    let rates = [!local.omits_lr(), local.lr_decay < 1.0, local.schedule.is_some(), local.warmup > 0];
    let rates = rates.map(|is_set| is_set && ignores_lr && !rule_reads(spec, LR));
    let all = BATCH_KEYS.into_iter().zip(batches).chain(RATE_KEYS.into_iter().zip(rates));
    all.filter_map(|(key, is_set)| is_set.then_some(key)).collect()
}

/// Returns the note about keys that a model does not receive. It drops unknown names, which may come from a site.
pub fn unreceived_keys_note(keys: &[impl AsRef<str>]) -> Option<Note> {
    let has = |key: &&str| keys.iter().any(|named| named.as_ref() == *key);
    let local: Vec<&str> = BATCH_KEYS.into_iter().chain(RATE_KEYS).filter(has).collect();
    let options = Some(OPTIONS).filter(has);
    let texts: Vec<String> = [
        (!local.is_empty()).then(|| {
            format!(
                "the model's own training code does not receive `{}`; set such values in that code or in its trainer's \
                 arguments, which can take them from `[model.options]`",
                local.join("`, `")
            )
        }),
        options.map(|_| "the model's training loop does not read `[model.options]`".to_owned()),
    ]
    .into_iter()
    .flatten()
    .collect();
    let note = || Note::new(Code::KeyNotReceived, Severity::Note, texts.join("; "));
    (!texts.is_empty()).then(|| note().with("keys", local.iter().chain(&options)))
}
