//! Declarations of the first stage: which sites take part, and what they compute.

use super::{Property, Stage::Train, Steps};
use crate::{AttackKind, PartitionSpec, RunSpec, buffers};
use algorithms::{cohort::sampler::CohortSampler, combine::attacks::ByzantineAttack};

pub(super) fn declare(spec: &RunSpec, steps: &mut Steps) {
    if let Some(study) = crate::study(spec) {
        steps
            .add_key(Train, "analysis")
            .describe(format!("sums over each site's rows for `{}`", study.kind_names()));
    } else if spec.evaluation.only {
        steps
            .add_key(Train, "evaluation.only")
            .describe("no training; each site evaluates the given model")
            .needs(Property::RealSites, "is for real workers")
            .remedy("use `starling run submit`, or `starling evaluate` for local data");
    } else {
        local_training(spec, steps);
        model(spec, steps);
        alternation(spec, steps);
    }
    if crate::project::start_from(spec).is_some() {
        steps
            .add_key(Train, "start_from")
            .needs(Property::RealSites, "names a run that real sites have finished")
            .remedy("leave the key out");
    }
    if crate::code::digest(spec).is_some() {
        let step = steps.add_key(Train, crate::code::KEY);
        step.describe("delivered code, which runs in a sandbox at each site");
        step.needs(Property::Coordinator, "is delivered by a coordinator")
            .not_built()
            .remedy("install the script at each peer");
        step.needs(Property::RealSites, "delivers code to real workers")
            .remedy("leave it out, and give the folder with --code");
    }
    simulation(spec, steps);
    if spec.cohort.workers.is_some() {
        let step = steps.add_key(Train, "cohort.workers");
        step.needs(Property::Coordinator, "selects among a coordinator's workers")
            .remedy("leave the key out, because all peers take part");
        step.needs(Property::RealSites, "selects real workers")
            .remedy("leave it out, and set the number of clients with `--clients`");
    }
    // Peers report these keys as unused.
    if !spec.pipeline().is_gossip() {
        sampling(spec, steps);
    }
}

fn local_training(spec: &RunSpec, steps: &mut Steps) {
    let local = &spec.local;
    let (count, unit) = local.steps.map_or((local.epochs, "epoch"), |count| (count, "step"));
    let plural = if count == 1 { "" } else { "s" };
    steps
        .add_key(Train, "local")
        .describe(format!("{count} local {unit}{plural} of `{}`", spec.algorithm.label()));
    if !local.optimizer.is_plain() {
        steps.add_key(Train, "local.optimizer").removes(Property::PlainSgd, "selects another optimiser");
    }
    for (key, is_set, reason) in [
        ("data.augment", spec.data.augment, "makes a record's input depend on the records before it"),
        ("local.growth", local.growth.is_some(), "changes the batch size"),
        ("local.accumulate", local.accumulate > 1, "splits batches in its own way"),
    ] {
        if is_set {
            let step = steps.add_key(Train, key);
            step.removes(Property::PerRecordGradients, reason)
                .not_built()
                .at(key)
                .remedy("leave the key out");
        }
    }
    if local.estimate.is_some() {
        steps
            .add_key(Train, "local.estimate")
            .needs(Property::BuiltInLoss, "is for built-in models and for `black-box`")
            .not_built();
        steps
            .add_key(Train, "local.estimate")
            .removes(Property::PerRecordGradients, "uses only the losses of a whole batch")
            .not_built()
            .remedy("use a mechanism for whole updates, such as `central_gaussian` or `local_gaussian`");
    }
}

fn model(spec: &RunSpec, steps: &mut Steps) {
    let is_gossip = spec.pipeline().is_gossip();
    if spec.personal.is_some() {
        let step = steps.add_key(Train, "personal");
        step.needs(Property::Coordinator, "belongs to federated runs").not_built();
        step.removes(Property::WholeModel, "keeps part of the model local");
        step.removes(Property::EarlyStart, "merges its layers with the round's model").not_built();
        if spec.has_personal_tensors() {
            step.describe("personalised tensors stay at each site");
            step.removes(Property::SingleModel, "trains personal models");
            step.needs(Property::SynchronousRounds, "keeps per-round client state").not_built().at("async");
        }
    }
    if spec.provider().is_some() {
        let step = steps.add(Train, "model.kind", "a black-box model");
        step.needs(Property::Coordinator, "belongs to federated runs").not_built().at("mode");
        step.needs(Property::FixedSteps, "counts its queries in advance").at("local.steps");
        step.removes(Property::EarlyStart, "would spend its query budget on discarded training");
    }
    if !spec.data.class_weights.is_empty() {
        steps
            .add_key(Train, "data.class_weights")
            .needs(Property::BuiltInLoss, "is only supported for built-in models that predict classes")
            .not_built();
    }
    if spec.external().is_some() {
        steps
            .add(Train, "model", "a custom or pretrained model")
            .removes(Property::BuiltInLoss, "computes its own loss");
    }
    // Peers learn of buffers only when they open the model, and check them then.
    let is_shared = !is_gossip && buffers::are_shared(spec) == Ok(true);
    if let Some((first, _)) = buffers::lengths(spec).next().filter(|_| is_shared) {
        let step = steps.add(Train, "model", "the model");
        let has = |which: &str| format!("has buffers (`{first}`), {which}");
        step.removes(Property::OnlyWeights, has("which are averaged separately")).not_built();
        step.needs(Property::Linear, has("which only have a mean"))
            .not_built()
            .remedy("use GroupNorm, or keep them local to each worker with `[personalisation] tensors`");
        step.needs(Property::SynchronousRounds, has("which are aggregated once per round"))
            .not_built()
            .at("async")
            .remedy("use GroupNorm");
    }
}

fn alternation(spec: &RunSpec, steps: &mut Steps) {
    const KEY: &str = "model.lora.alternate";
    const REMEDY: &str = "set `model.lora.freeze_a` instead, which is also exact";
    if !crate::pretrained::alternates(spec) {
        return;
    }
    steps.add_key(Train, KEY).describe("the LoRA matrices B and A in alternate rounds");
    let step = steps.add_key(super::Stage::Aggregate, KEY);
    for property in [Property::Coordinator, Property::SynchronousRounds, Property::WholeModel] {
        step.needs(property, "needs the same frozen factor at every site").remedy(REMEDY);
    }
    for property in [Property::Unperturbed, Property::Uncompressed] {
        step.needs(property, "must leave the frozen factor unchanged").not_built().remedy(REMEDY);
    }
}

fn sampling(spec: &RunSpec, steps: &mut Steps) {
    let cohort = &spec.cohort;
    for (key, is_set, is_partial) in [
        (
            "cohort.fraction",
            cohort.fraction.is_some(),
            cohort.fraction.is_some_and(|fraction| fraction < 1.0),
        ),
        ("cohort.size", cohort.size.is_some(), true),
        ("cohort.sampler", cohort.sampler.is_some(), false),
    ] {
        if is_set {
            let step = steps.add_key(Train, key);
            step.needs(Property::SynchronousRounds, "samples a cohort for each round")
                .remedy("use `async.concurrency` to limit how many workers train at the same time");
            if is_partial {
                step.removes(Property::FullCohort, "samples a subset").at("cohort");
            }
        }
    }
    let Some(sampler) = cohort.sampler else { return };
    let step = steps.add(Train, "cohort.sampler", super::kind_name(&sampler));
    let need = match sampler {
        CohortSampler::Uniform {} | CohortSampler::Poisson { .. } => return,
        CohortSampler::WithReplacement {} => {
            step.needs(Property::SiteMetrics, "weights each update separately").not_built()
        }
        _ => step.needs(Property::SiteMetrics, "samples by each worker's loss, size or labels"),
    };
    need.remedy("leave the key out; a private run selects its cohort with `privacy.sampling`");
    if matches!(sampler, CohortSampler::Diverse { .. }) {
        step.needs(Property::Simulation, "reads every worker's labels");
    }
}

/// Declares the settings that reproduce the experimental setups of papers.
fn simulation(spec: &RunSpec, steps: &mut Steps) {
    for (key, is_set) in [
        ("data.noise", spec.data.noise > 0.0),
        ("evaluation.tuned", spec.evaluation.tuned > 0),
        ("evaluation.held_out_clients", spec.evaluation.held_out_clients > 0.0),
        ("attack", spec.attack.is_some()),
        ("stragglers", spec.stragglers.is_some()),
    ] {
        if is_set {
            let step = steps.add_key(Train, key);
            step.needs(Property::Simulation, "is for simulations only");
            if key != "attack" {
                step.needs(Property::Coordinator, "belongs to federated runs").not_built();
            }
        }
    }
    if spec.evaluation.held_out_clients > 0.0 {
        steps
            .add_key(Train, "evaluation.held_out_clients")
            .needs(Property::ExampleWeights, "gives some clients of the population no weight")
            .not_built();
    }
    if matches!(spec.data.partition, Some(PartitionSpec::File { .. })) && !spec.pipeline().is_gossip() {
        steps
            .add(Train, "data.partition.kind", "`file`")
            .needs(Property::Simulation, "is for simulations only");
    }
    let Some(attack) = spec.attack else { return };
    let step = steps.add_key(super::Stage::Aggregate, "attack");
    step.needs(Property::Uncompressed, "is not simulated on compressed updates").not_built();
    if let AttackKind::Forge(ByzantineAttack::Alie { .. } | ByzantineAttack::InnerProduct { .. }) =
        attack.kind
    {
        step.needs(Property::SynchronousRounds, "has colluders that need every honest update of a round");
        step.needs(Property::Coordinator, "has colluders that need every honest update of a round")
            .not_built()
            .remedy("use `sign-flip`, `scaled` or `label-flip`");
    }
}
