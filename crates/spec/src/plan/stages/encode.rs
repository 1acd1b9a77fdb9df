//! Declarations of the stages that encode an update for upload: compression and masking.

use super::{Property, Stage, Steps, kind_name};
use crate::{CompressionSpec, RunSpec};
use algorithms::compress::Compressor;

pub(super) fn declare(spec: &RunSpec, steps: &mut Steps) {
    if let Some(compression) = spec.compression {
        compress(compression, steps);
    }
    let Some(secure) = spec.secure else { return };
    let step = steps.add_key(Stage::Mask, "secure");
    step.describe(format!("pairwise masks on {}-bit integers (secure aggregation)", secure.bits));
    step.needs(Property::Coordinator, "belongs to federated runs").not_built();
    step.needs(Property::SynchronousRounds, "needs a fixed group for each sum").not_built().at("async");
    step.needs(Property::Summable, "adds up masked updates").remedy(
        "only `random-k` compression works with masks, and `secure.bits = 32` also halves the upload size",
    );
    if spec.compression.is_some() {
        step.needs(Property::WholeModel, "samples the indices of `[compression]` from the whole model")
            .not_built()
            .at("compression")
            .remedy("remove one of the three");
    }
    step.removes(Property::IndividualUpdates, "hides individual updates");
    step.removes(Property::SiteMetrics, "hides each worker's contribution");
    step.removes(Property::SecretCohort, "makes the members of a round known to each other");
    step.removes(Property::EarlyStart, "requires that all workers start from the same verified model")
        .not_built();
}

fn compress(compression: CompressionSpec, steps: &mut Steps) {
    let CompressionSpec { compressor, feedback } = compression;
    let step = steps.add_key(Stage::Compress, "compression");
    step.describe(format!(
        "{}{}",
        kind_name(&compressor),
        if feedback { " with error feedback" } else { "" }
    ));
    if compressor != (Compressor::Bf16 {}) {
        step.needs(Property::Coordinator, "belongs to federated runs, except for `bf16`")
            .not_built()
            .remedy("use `bf16`, or remove the section and use `choco-sgd`");
    }
    if feedback {
        step.needs(Property::SynchronousRounds, "keeps its error feedback as per-round client state")
            .not_built()
            .at("async")
            .remedy("set `feedback = false`");
    }
    step.removes(Property::BoundedNorm, "changes that norm")
        .at("compression")
        .remedy("remove one of the two, or use `dp_sgd` or `local_gaussian`");
    step.removes(Property::Uncompressed, "changes the uploaded values");
    if !matches!(compressor, Compressor::RandomK { .. }) {
        step.removes(Property::Summable, "gives each update its own scales or indices").at("compression");
    }
}
