//! Declarations of a federated algorithm. They are found by probing it, so they also cover custom algorithms.

use super::{Property, Stage, Step, Steps};
use crate::{RunSpec, derived::first_plan, optimizer};
use algorithms::{Algorithm, custom::client_numbers, fold::Scale, local::Probe, rules::diloco};

const KEY: &str = "algorithm.kind";
/// Algorithms that upload second moments, which probing cannot detect.
const UPLOAD_SECOND_MOMENTS: [&str; 1] = ["fedlada"];

pub(super) fn declare(spec: &RunSpec, steps: &mut Steps) {
    let pipeline = spec.pipeline();
    if pipeline.is_analysis() || pipeline.is_evaluation() {
        return;
    }
    // Validation reports an invalid algorithm.
    let Ok(algorithm) = spec.algorithm.make() else { return };
    if algorithm.overlaps() {
        overlap(spec, steps);
    }
    if pipeline.is_gossip() {
        return;
    }
    let name = format!("`{}`", spec.algorithm.label());
    client(spec, algorithm.as_ref(), steps.add(Stage::Train, KEY, &name));
    private_numbers(spec, &name, steps);
    server(spec, algorithm.as_ref(), steps.add(Stage::Aggregate, KEY, &name));
    let asks_for_sizes =
        spec.algorithm.params.get("weighting").is_some_and(|weighting| weighting == "examples");
    if asks_for_sizes && !crate::private::weights_private_sites(spec) {
        steps
            .add(Stage::Aggregate, "algorithm.weighting", "`examples`")
            .needs(Property::ExampleWeights, "weights updates by their number of examples")
            .remedy(if spec.pipeline().noise() == Some(crate::plan::Noise::Records) {
                "expected `uniform`, or a `privacy.adjacency` other than `add_remove`, which hides the sizes"
            } else {
                "expected `uniform`"
            });
    }
}

/// Declares the numbers that a custom algorithm reads, and that a private run does not release.
fn private_numbers(spec: &RunSpec, name: &str, steps: &mut Steps) {
    if !spec.pipeline().is_private() {
        return;
    }
    let Some(program) = spec.algorithm.program() else { return };
    let reads = |number: &&str| client_numbers::reads(&program, number);
    if let Some(loss) = [client_numbers::LOSS, client_numbers::START_LOSS].into_iter().find(reads) {
        steps
            .add(Stage::Aggregate, KEY, name)
            .needs(Property::SiteMetrics, format!("reads `{loss}`"))
            .at(KEY)
            .remedy("use an algorithm that does not read the loss");
    }
    if reads(&client_numbers::EXAMPLES) && !crate::private::weights_private_sites(spec) {
        steps.add(Stage::Aggregate, KEY, name).needs(Property::ExampleWeights, "reads `run.examples`").at(KEY).remedy(
            "only `dp_sgd` with `algorithm.weighting = \"examples\"` and a `privacy.adjacency` other than `add_remove` \
             releases the sites' sizes",
        );
    }
}

fn overlap(spec: &RunSpec, steps: &mut Steps) {
    const OVERLAP: &str = "algorithm.overlap";
    let step =
        steps.add(Stage::Train, OVERLAP, "overlap").describe("the next round trains during the transfers");
    step.needs(Property::EarlyStart, "trains a round before it is assigned");
    step.needs(Property::FullCohort, "must know that the next round includes the worker")
        .not_built()
        .at(OVERLAP);
    step.needs(Property::Coordinator, "belongs to federated runs").not_built();
    if spec.algorithm.kind != diloco::RULE.name {
        steps
            .add(Stage::Train, KEY, "the wrapper around `algorithm.base`")
            .removes(Property::EarlyStart, "needs the round's model to start");
    }
}

fn client(spec: &RunSpec, algorithm: &dyn Algorithm, step: &mut Step) {
    let plan = first_plan(algorithm);
    if !matches!(plan.probe, Probe::Here | Probe::Fixed(_)) {
        step.removes(Property::PerRecordGradients, "takes two gradients of the same records in a step")
            .not_built()
            .at(KEY)
            .remedy(
                "use an algorithm with one, such as `fedavg`, `fedprox`, `scaffold`, `feddyn` or `fedlesam`",
            );
    }
    if plan.start_loss {
        step.removes(Property::PerRecordGradients, "also uploads the loss of its records")
            .not_built()
            .at(KEY);
    }
    if let Some(reason) = optimizer::unsupported_because(spec, algorithm) {
        step.needs(Property::PlainSgd, reason).at("local.optimizer").remedy(
            "leave the key out, or use an algorithm such as fedavg, fedprox, fedadam, fedsam or feddyn",
        );
    }
    if algorithm.effort().is_some() {
        step.removes(Property::SingleModel, "trains personal models");
        step.needs(Property::WholeModel, "already trains personal models in full").not_built().at("personal");
        step.needs(Property::OnlyWeights, "trains a second model for each worker").remedy("use GroupNorm");
    }
    if algorithm.effort().is_some_and(|effort| effort.epochs.is_some() && effort.steps.is_none()) {
        step.removes(Property::FixedSteps, "adds a training phase measured in epochs")
            .not_built()
            .remedy("use `ditto`, and give that phase a number of steps too");
    }
    if algorithm.packed().is_some() {
        step.needs(Property::ExactModel, "already sends a compact model");
    }
}

fn server(spec: &RunSpec, algorithm: &dyn Algorithm, step: &mut Step) {
    const EXACT_MEAN: &str = "must follow the exact mean of its clients' states";
    if UPLOAD_SECOND_MOMENTS.iter().any(|kind| spec.algorithm.uses(kind)) {
        let reason = "uploads second moments, which must stay positive";
        step.needs(Property::Unperturbed, reason);
        step.needs(Property::Uncompressed, reason).at("compression");
        step.needs(Property::WholeModel, "divides by second moments that all workers must share").not_built();
    }
    if !algorithm.mirrored().is_empty() {
        step.needs(Property::Unperturbed, EXACT_MEAN);
        step.needs(Property::Linear, EXACT_MEAN).remedy("use `mean`");
    }
    if !algorithm.recalled().is_empty() {
        step.needs(Property::Linear, EXACT_MEAN).remedy("use `mean`");
        step.needs(
            Property::IndividualUpdates,
            "sends different vectors to each worker, so that one update could be recovered from the sum",
        );
    }
    // For a model with two parameters, any uploaded vector of another length is a scalar.
    if let Some((name, _)) = algorithm.upload(2).iter().find(|(_, length)| *length != 2) {
        step.needs(
            Property::Unperturbed,
            format!("uploads the scalar `{name}`, which noise would overwhelm"),
        )
        .not_built();
        step.needs(Property::Linear, format!("needs the mean of the scalar `{name}`")).not_built();
    }
    if algorithm.needs_everyone() {
        step.needs(Property::FullCohort, "needs every worker in every round");
    }
    rounds(spec, algorithm, step);
}

/// Declares what ties the algorithm to synchronous rounds.
fn rounds(spec: &RunSpec, algorithm: &dyn Algorithm, step: &mut Step) {
    let sends_more = !algorithm.down().is_empty() || !algorithm.recalled().is_empty();
    for (applies, reason) in [
        (algorithm.needs_everyone(), "needs every worker in every round"),
        (sends_more, "sends workers extra vectors that are tied to the previous round"),
        (!algorithm.mirrored().is_empty(), "averages client state that is tied to a round"),
    ] {
        if applies {
            step.needs(Property::SynchronousRounds, reason).at("async");
        }
    }
    let has_external_step = spec.algorithm.program().is_some_and(|program| program.has_external_step());
    let depends_on_round = spec.algorithm.program().is_some_and(|program| program.depends_on_round());
    for (applies, reason) in [
        (
            algorithm.has_client_state() || algorithm.effort().is_some(),
            "keeps client state that is tied to a round",
        ),
        (algorithm.upload(2) != [("delta", 2)], "uploads more than a model delta"),
        (has_external_step, "runs its server step in a subprocess, once per synchronous round"),
        (depends_on_round, "reads the round number, or noise that is seeded by it"),
    ] {
        if applies {
            step.needs(Property::SynchronousRounds, reason).not_built().at("async");
        }
    }
    if !algorithm.server_vectors().is_empty() {
        step.needs(Property::ServerStep, "keeps state on the server").at("async");
    }
    if !matches!(algorithm.folds().as_slice(), [mean] if mean.scale == Scale::One) {
        step.needs(Property::ServerStep, "normalises the updates of a round").at("async");
    }
}
