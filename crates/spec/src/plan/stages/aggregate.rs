//! Declarations of the last stage: how updates are validated and combined, and what is done with the new model.

use super::{Property, Stage::Aggregate, Steps, kind_name};
use crate::{AsyncSpec, RunSpec, plan::Aggregation};
use algorithms::combine::Combiner;

pub(super) fn declare(spec: &RunSpec, steps: &mut Steps) {
    let pipeline = spec.pipeline();
    if !pipeline.is_gossip() {
        inspection(spec, steps);
    } else if let Some(norm) = spec.vetting.max_norm {
        let step = steps.add_key(Aggregate, "vetting.max_norm");
        step.describe(format!("each peer rejects its own updates with a norm above {norm}"));
    }
    if pipeline.has_peers() {
        let exchange = if pipeline.is_gossip() { "mixing with neighbours" } else { "exact sum over a tree" };
        let graph = spec.topology.as_ref().map_or("", |topology| &topology.kind);
        steps
            .add(Aggregate, "mode", "a decentralised run")
            .describe(format!("{exchange} on the `{graph}` graph"))
            .removes(Property::Coordinator, "has only peers")
            .remedy("remove the setting, or use a coordinator");
    }
    let has_equal_weights = pipeline.is_private() && !crate::private::weights_private_sites(spec);
    let description = match pipeline.aggregation() {
        Aggregation::Mean if spec.combiner.is_none() && has_equal_weights => {
            "mean of the updates, with equal weights"
        }
        Aggregation::Mean if spec.combiner.is_none() => "mean of the updates",
        Aggregation::Answers => "sum of the answers",
        Aggregation::Scores => "sum of the scores",
        _ => "",
    };
    steps.add_key(Aggregate, "algorithm").describe(description);
    if let Some(asynchronous) = spec.asynchronous {
        let name = kind_name(&asynchronous);
        let step = steps.add_key(Aggregate, "async").describe(format!("{name}, as updates arrive"));
        step.needs(Property::Coordinator, "belongs to federated runs").remedy("use `topology.barrier`");
        step.removes(Property::SynchronousRounds, "lets workers train on different models at their own pace");
        if matches!(asynchronous, AsyncSpec::FedAsync { .. }) {
            steps
                .add(Aggregate, "async", name)
                .removes(Property::ServerStep, "mixes in one model at a time")
                .remedy("use `fedbuff`");
        }
    }
    combiner(spec, steps);
    global_model(spec, steps);
}

/// Declares the settings that look at one worker's update or scores.
fn inspection(spec: &RunSpec, steps: &mut Steps) {
    if let Some(norm) = spec.vetting.max_norm {
        let step = steps.add_key(Aggregate, "vetting.max_norm");
        step.describe(format!("updates with a norm above {norm} are rejected"));
        // Workers cannot check it instead: declining would reveal on which side of the limit the norm is.
        step.needs(Property::IndividualUpdates, "measures each update");
        step.needs(Property::RealValues, "measures each update").remedy("leave the key out");
    }
    if spec.evaluation.federated {
        let step = steps.add(Aggregate, "evaluation.federated", "federated evaluation");
        let remedy = "evaluate on the coordinator's held-out set, or use `starling evaluate` at each site";
        step.needs(Property::HeldOutSums, "adds only enough noise to hide one record").not_built().remedy("use `dp_sgd`, evaluate on the coordinator's held-out set, or use `starling evaluate` at each site");
        step.needs(Property::SynchronousRounds, "pauses all workers").not_built().remedy(remedy);
    }
}

fn combiner(spec: &RunSpec, steps: &mut Steps) {
    let Some(combiner) = spec.combiner else { return };
    let name = format!("the {} combiner", kind_name(&combiner));
    let step = steps.add(Aggregate, "combiner", &name).describe(name);
    step.needs(Property::Coordinator, "belongs to federated runs").not_built();
    step.needs(Property::ServerStep, "combines several updates");
    let replaces_sum = step.removes(Property::PlainSum, "replaces that sum").at("combiner");
    if matches!(combiner, Combiner::Mean {} | Combiner::WeightedMean {}) {
        replaces_sum.not_built();
    } else {
        step.needs(Property::IndividualUpdates, "must see single updates");
        step.removes(Property::Linear, "is not a plain mean").at("combiner");
    }
    if combiner == (Combiner::WeightedMean {}) {
        step.needs(Property::ExampleWeights, "weights updates by their number of examples")
            .remedy("leave the section out");
    }
    if spec.spooled_combiner().is_some() {
        step.needs(Property::SynchronousRounds, "compares the updates of one round").not_built();
    }
}

fn global_model(spec: &RunSpec, steps: &mut Steps) {
    if spec.average.is_some() {
        let step = steps.add_key(Aggregate, "average");
        step.needs(Property::Coordinator, "needs a coordinator and belongs to federated runs").not_built();
    }
    if spec.evaluation.best.is_some() && !spec.pipeline().is_peer_sum() {
        steps
            .add_key(Aggregate, "evaluation.best")
            .needs(Property::Coordinator, "needs a coordinator or an exact sum")
            .not_built()
            .remedy("use an algorithm such as `fedavg`, or remove the setting");
    }
    if spec.history.is_some() {
        let step = steps.add_key(Aggregate, "history");
        let remedy = "leave the section out; such a run can only be retrained from its start";
        step.needs(Property::Coordinator, "has its checkpoints kept by a coordinator").not_built();
        step.needs(Property::SynchronousRounds, "retrains from a past round").not_built().remedy(remedy);
        step.needs(Property::SiteMetrics, "retrains from a past round without one worker")
            .not_built()
            .remedy(remedy);
        step.needs(Property::IndividualUpdates, "reveals a worker's updates by retraining without it");
    }
    if let Some(format) = spec.download {
        let step = steps.add_key(Aggregate, "download");
        step.describe(format!("the new model is rounded to `{}` for download", format.name()));
        step.needs(Property::Coordinator, "compresses a coordinator's model")
            .remedy("remove the section, or use `choco-sgd`");
        step.removes(Property::ExactModel, "would destroy it by rounding").at("download");
        if format.is_difference() {
            step.needs(
                Property::SynchronousRounds,
                format!("needs the previous model for `{}`", format.name()),
            )
            .not_built()
            .at("download.kind")
            .remedy("use `bf16`");
        }
    }
}
