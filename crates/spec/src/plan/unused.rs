//! Finds the keys that a run file sets but its plan does not use.
//!
//! Where a kind of run ignores a section, the section is named as a whole. A key that is added to it later is then
//! reported until it is listed as used.

use super::{Noise, RunKind, RunPlan, Target, short_runs};
use crate::{
    AttackKind, BarrierSpec, CohortSpec, DataSpec, EvaluationSpec, LocalSpec, MixingSpec, ModelSpec,
    PartitionSpec, RunSpec, SpecError, TopologySpec, UpdateValidationSpec,
    schema::{Schema, SchemaContent},
    timeouts,
};
use algorithms::compress::Compressor;
use gossip::{machine::RoundBarrier, report::MixingMode};
use privacy::spec::StopRule;
use serde_json::json;
use std::fmt;

/// The keys that `evaluation.share_scores` sets or enables.
const SHARING: [&str; 5] = [
    "evaluation.share_scores",
    "evaluation.federated",
    "evaluation.budget_share",
    "evaluation.bounds",
    "evaluation.classes",
];

/// A key that has no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnusedKey {
    key: String,
    reason: &'static str,
}

impl UnusedKey {
    /// Returns the dotted path of the key, in released names.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns why the key has no effect.
    pub fn reason(&self) -> &str {
        self.reason
    }
}

impl fmt::Display for UnusedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: has no effect, because {}",
            crate::aliases::RUN_FILE.standard_path(&self.key),
            self.reason
        )
    }
}

impl From<UnusedKey> for SpecError {
    fn from(UnusedKey { key, reason }: UnusedKey) -> Self {
        Self::new(&key, format!("has no effect, because {reason}; remove the key"))
    }
}

/// The keys that a run file sets, divided into those that are known to be unused and the rest.
struct KeyReport {
    remaining: Vec<String>,
    unused: Vec<UnusedKey>,
}

impl KeyReport {
    /// Collects the keys that differ from their defaults. A stored run does not record whether a default was written.
    fn new(spec: &RunSpec) -> Self {
        let defaults = json!({
            "data": DataSpec::default(),
            "local": LocalSpec { omitted_lr: crate::OmittedLr(false), ..LocalSpec::default() },
            "cohort": CohortSpec { deadline_s: Some(timeouts::WAIT_S), ..CohortSpec::default() },
            "evaluation": EvaluationSpec { deadline_s: Some(timeouts::EVALUATION_S), ..EvaluationSpec::default() },
            "vetting": UpdateValidationSpec::default(),
            "topology": TopologySpec::new("", 0),
            "privacy": { "hidden_state": false, "stop": StopRule::default() },
            "compression": { "feedback": false },
            "stragglers": { "fraction": 0.0, "slowdown": 1.0 },
            "model": { "tensors": [], "buffers": [], "frozen": [] },
            "seed": 0,
        });
        let mut file = json!(spec);
        crate::remove_training_keys(&mut file);
        let mut remaining = Vec::new();
        for (name, section) in file.as_object().into_iter().flatten() {
            if let Some(keys) = section.as_object() {
                let changed = keys.iter().filter(|(key, value)| defaults[name][key] != **value);
                remaining.extend(changed.map(|(key, _)| format!("{name}.{key}")));
            } else if defaults[name] != *section {
                remaining.push(name.clone());
            }
        }
        Self { remaining, unused: Vec::new() }
    }

    /// Reports these keys or whole sections if `applies`.
    fn add(&mut self, applies: bool, paths: &[&str], reason: &'static str) {
        self.add_where(|key| applies && paths.iter().any(|path| is_within(key, path)), reason);
    }

    fn is_set(&self, key: &str) -> bool {
        self.remaining.iter().any(|set| set == key)
    }

    fn add_where(&mut self, is_unused: impl Fn(&str) -> bool, reason: &'static str) {
        let keys = self.remaining.extract_if(.., |key| is_unused(key));
        self.unused.extend(keys.map(|key| UnusedKey { key, reason }));
    }
}

fn is_within(key: &str, path: &str) -> bool {
    key.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns the keys that have no effect wherever the run is executed.
pub(super) fn on_every_target(plan: &RunPlan) -> Vec<UnusedKey> {
    report(plan).unused
}

/// Returns the keys of `spec` that turn out to have no effect once its data is known to have this schema.
pub fn unused_with_schema(spec: &RunSpec, schema: &Schema) -> Vec<UnusedKey> {
    let mut report = KeyReport::new(spec);
    data(spec, spec.data.schema.as_ref(), &mut report);
    report.unused.clear();
    data(spec, Some(schema), &mut report);
    report.unused
}

/// Returns the keys without effect on the plan's target, including those that only another target uses.
pub(super) fn on_target(plan: &RunPlan) -> Vec<UnusedKey> {
    let mut report = report(plan);
    // This is never an error, so that `[privacy]` can be added to a generated file.
    let spec = plan.spec();
    let is_ignored = spec.analysis.is_some() && !crate::survey::has_survey(spec);
    let reason = "a private analysis holds out rows only with `privacy.survey`";
    report.add(spec.privacy.is_some() && is_ignored, &[crate::held_out::KEY], reason);
    if plan.target() == Target::Simulator {
        simulator(plan, &mut report);
    } else {
        real_sites(plan, &mut report);
    }
    // These are never errors, because earlier releases ran such files, and `run extend` can add rounds.
    for (key, reason) in short_runs::unused_keys(plan) {
        if !report.unused.iter().any(|known| is_within(key, &known.key)) {
            report.unused.push(UnusedKey { key: key.to_owned(), reason });
        }
    }
    report.unused
}

fn report(plan: &RunPlan) -> KeyReport {
    let spec = plan.spec();
    let mut report = KeyReport::new(spec);
    match plan.kind() {
        RunKind::Training(_) => {
            algorithm(plan, &mut report);
            peer_sum(plan, &mut report);
        }
        RunKind::Gossip(mixing) => gossip(spec, mixing, &mut report),
        RunKind::Evaluation => {
            let keys = [
                "local",
                "vetting",
                "data.augment",
                "data.class_weights",
                "evaluation.every",
                "cohort.sampler",
            ];
            report.add(true, &keys, "the run evaluates its model once and trains nothing");
            let is_skewed =
                !matches!(spec.data.partition, Some(PartitionSpec::Iid {} | PartitionSpec::Natural {}));
            report.add(
                is_skewed && !spec.evaluation.matched,
                &["data.partition"],
                "held-out examples are divided evenly unless `evaluation.matched` is set",
            );
        }
        RunKind::Analysis(_) => {
            let is_trees = crate::study(spec).is_some_and(|study| !study.targets().is_empty());
            report.add(!is_trees, &["data.predicts"], "only `trees` chooses between classes and a number");
            return report;
        }
    }
    data(spec, spec.data.schema.as_ref(), &mut report);
    training(plan, &mut report);
    privacy(&mut report);
    experiment(spec, &mut report);
    report
}

fn peer_sum(plan: &RunPlan, report: &mut KeyReport) {
    report.add(plan.pipeline().has_peers(), &["prefer_secure"], "masks need a coordinator");
    let applies = plan.pipeline().is_peer_sum();
    let mixing = ["barrier", "lag", "w_min", "deadline_s", "retry_ms", "evict_after_s"];
    report.add_where(
        |key| applies && key.strip_prefix("topology.").is_some_and(|key| mixing.contains(&key)),
        "an exact sum waits for its members as `cohort.timeout_s` and `cohort.rejoin_s` specify",
    );
    report.add(applies, &["cohort.min_workers"], "the run starts with `topology.nodes` peers");
    report.add(
        applies,
        &["evaluation.central", "evaluation.matched", "evaluation.deadline_s"],
        "peers evaluate on their own held-out sets, within `cohort.timeout_s`",
    );
}

fn gossip(spec: &RunSpec, mixing: &MixingSpec, report: &mut KeyReport) {
    report.add_where(
        |key| {
            is_within(key, "cohort")
                && !["cohort.min_updates", "cohort.deadline_s", "cohort.rejoin_s"].contains(&key)
        },
        "every peer takes part in every round",
    );
    let is_evaluation = spec.pipeline().is_evaluation();
    report.add(
        is_evaluation,
        &["local", "vetting", "data.augment", "data.class_weights"],
        "the run evaluates its model once and trains nothing",
    );
    report.add_where(
        |key| {
            is_within(key, "evaluation")
                && !["evaluation.every", "evaluation.only", "evaluation.details"].contains(&key)
                && !(crate::peer_sum::shares_scores(spec) && SHARING.contains(&key))
                && !((is_evaluation || spec.evaluation.details) && key == "evaluation.federated")
        },
        "peers evaluate on their own held-out sets, and pool only the final model's metrics",
    );
    let asked = spec.topology.as_ref().map(|topology| topology.barrier);
    let used = match mixing.config.barrier {
        RoundBarrier::Synchronous => BarrierSpec::Synchronous,
        RoundBarrier::Bounded { .. } => BarrierSpec::Bounded,
        RoundBarrier::Asynchronous => BarrierSpec::Asynchronous,
    };
    report.add(
        asked != Some(used),
        &["topology.barrier", "topology.lag"],
        "the algorithm has its own barrier",
    );
    report.add(used != BarrierSpec::Bounded, &["topology.lag"], "`topology.barrier` is not `bounded`");
    let is_symmetric = mixing.config.mode == MixingMode::Symmetric;
    report.add(is_symmetric, &["topology.w_min"], "the algorithm does not use push-sum");
}

fn data(spec: &RunSpec, schema: Option<&Schema>, report: &mut KeyReport) {
    report.add(
        spec.external().is_some(),
        &["data.size", "data.fit", "data.sequence", "data.schema", "data.predicts"],
        "a custom model loads and prepares its own data",
    );
    let reads_text = matches!(spec.model, ModelSpec::CharLstm { .. } | ModelSpec::CharGpt { .. });
    report.add(!reads_text, &["data.sequence"], "the model does not read text");
    let content = schema.map(Schema::content);
    report.add(
        reads_text || matches!(content, Some(SchemaContent::Table(_))),
        &["data.size", "data.fit", "data.augment"],
        "the data does not consist of images",
    );
}

fn training(plan: &RunPlan, report: &mut KeyReport) {
    let RunSpec { local, evaluation, personal, .. } = plan.spec().as_ref();
    report.add(local.steps.is_some(), &["local.epochs"], "`local.steps` overrides it");
    report.add(local.clip.is_none(), &["local.clip_mode"], "`local.clip` is not set");
    report.add(
        plan.pipeline().noise() == Some(Noise::Records),
        &["local.batch"],
        "`dp_sgd` samples each batch at the rate of `privacy.sampling`",
    );
    if let Some(personal) = personal {
        report.add(personal.steps.is_some(), &["personal.epochs"], "`personalisation.steps` overrides it");
        let phase = ["personal.epochs", "personal.steps", "personal.lr", "personal.momentum"];
        report.add(personal.tensors.is_empty(), &phase, "`personalisation.tensors` is empty");
    }
    report.add(!evaluation.federated, &["evaluation.deadline_s"], "`evaluation.federated` is not set");
    report.add(
        evaluation.every == 0,
        &["evaluation.federated", "evaluation.details", "evaluation.deadline_s"],
        "`evaluation.every = 0` disables evaluation",
    );
}

fn algorithm(plan: &RunPlan, report: &mut KeyReport) {
    let (algorithm, pipeline) = (&plan.spec().algorithm, plan.pipeline());
    let has = |key: &str, value: &str| algorithm.params.get(key).is_some_and(|given| given == value);
    report.add(
        report.is_set("algorithm.personal_steps"),
        &["algorithm.personal_epochs"],
        "`algorithm.personal_steps` overrides it",
    );
    report.add(
        algorithm.uses("fedspeed") && !has("form", "paper"),
        &["algorithm.alpha"],
        "`algorithm.form` is not `paper`",
    );
    report.add(
        pipeline.ignores_weights() && has("weighting", "examples"),
        &["algorithm.weighting"],
        "the combiner weights all updates equally",
    );
    let has_plain_gradient = plan.algorithm().is_some_and(|algorithm| {
        let has_state =
            algorithm.has_client_state() || algorithm.effort().is_some() || !algorithm.down().is_empty();
        let first = crate::derived::first_plan(algorithm.as_ref());
        !has_state && first.prox == 0.0 && first.shift.is_none()
    });
    report.add(
        has_plain_gradient && !algorithm.is_custom(),
        &["local.clip_mode"],
        "the algorithm has no proximal or correction term",
    );
    let is_lossless = pipeline.compression().is_some_and(|keys| keys.compressor == Compressor::None {});
    report.add(is_lossless, &["compression.feedback"], "`none` has no compression error");
}

fn privacy(report: &mut KeyReport) {
    report.add(
        report.is_set("privacy.noise_multiplier"),
        &["privacy.stop", "privacy.accountant"],
        "a run with `privacy.noise_multiplier` has no budget to calibrate or enforce",
    );
    report.add(true, &["privacy.hidden_state"], "the accounting assumes that every round's model is seen");
}

fn experiment(spec: &RunSpec, report: &mut KeyReport) {
    let has_slow_clients = report.is_set("stragglers.fraction") && report.is_set("stragglers.slowdown");
    report.add(
        !has_slow_clients,
        &["stragglers.fraction", "stragglers.slowdown"],
        "slow clients need both `fraction` and `slowdown`",
    );
    let flips = spec.attack.is_some_and(|attack| attack.kind == AttackKind::LabelFlip);
    report.add(
        flips && spec.external().is_some(),
        &["attack"],
        "a custom or pretrained model reads its own labels, which are not flipped",
    );
}

fn real_sites(plan: &RunPlan, report: &mut KeyReport) {
    let spec = plan.spec();
    report.add(spec.data.partition.is_none(), &["data.partition_seed"], "`data.partition` is not set");
    report.add(
        plan.target() == Target::Peer,
        &["description", "tags"],
        "only a coordinator lists runs by it",
    );
    let is_submitted = plan.target() != Target::Peer && !crate::pretrained::is_pretrained(spec);
    report.add(
        is_submitted,
        &["model.tensors", "model.buffers", "model.frozen"],
        "the coordinator takes it from the initial weights",
    );
    report.add(
        spec.external().is_some(),
        &["evaluation.matched"],
        "a worker evaluates a custom or pretrained model on its whole held-out set",
    );
    let is_random = crate::study(spec).is_some_and(|study| {
        study.analyses().iter().any(|analysis| matches!(analysis.kind_name(), "trees" | "validate"))
    });
    report.add(
        plan.pipeline().is_analysis() && !is_random,
        &["seed"],
        "this analysis uses no random numbers from it",
    );
}

fn simulator(plan: &RunPlan, report: &mut KeyReport) {
    let spec = plan.spec();
    report.add(
        true,
        &[
            "cohort.rejoin_s",
            "evaluation.deadline_s",
            "topology.retry_ms",
            "topology.evict_after_s",
            "topology.deadline_s",
        ],
        "simulated clients never disconnect or lose a message",
    );
    let (is_gossip, reason) = (plan.pipeline().is_gossip(), "simulated peers never disconnect or stall");
    report.add(
        is_gossip && spec.cohort.min_updates != crate::defaults::majority(spec),
        &["cohort.min_updates"],
        reason,
    );
    report.add(is_gossip, &["cohort.deadline_s"], reason);
    report.add(plan.pipeline().is_analysis(), &["cohort.deadline_s"], "a simulated analysis has no clock");
    report.add(true, &["project", "description", "tags"], "only a coordinator lists runs by it");
    report.add(spec.history.is_some(), &["history"], "only a coordinator keeps these checkpoints");
}
