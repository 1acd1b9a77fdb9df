//! `lora.alternate`: rounds train the matrices B and A in turn (RoLoRA, Chen et al. 2025).
//!
//! All sites share the factor that a round freezes, so the product of the means equals the mean of the products.

use crate::{ExternalModel, RunSpec, SpecError, check::require};
use algorithms::personal::IndexRanges;

/// A part of the name of each A matrix.
const LORA_A: &str = ".lora_A.";
/// A part of the name of each B matrix.
pub const LORA_B: &str = ".lora_B.";

pub(crate) fn alternates(spec: &RunSpec) -> bool {
    spec.external().and_then(ExternalModel::fine_tuning).is_some_and(|model| model.lora.alternate)
}

/// Returns the parameters that a round does not train, or `None` if the run does not alternate.
pub fn frozen_factor(spec: &RunSpec, round: u64) -> Option<IndexRanges> {
    let model = spec.external().filter(|_| alternates(spec))?;
    // B starts at zero, where A has no gradient.
    let factor = if round.is_multiple_of(2) { LORA_A } else { LORA_B };
    let mut end = 0;
    let ranges = model.tensors.iter().filter_map(|(name, shape)| {
        let start = end;
        end += shape.iter().product::<usize>();
        name.contains(factor).then_some(start..end)
    });
    Some(ranges.collect())
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let kind = spec.algorithm.kind.as_str();
    // The plan explains why peers and asynchronous runs cannot alternate.
    let has_rounds = !spec.pipeline().is_gossip() && !spec.pipeline().is_asynchronous();
    require(
        !alternates(spec) || !has_rounds || matches!(kind, "fedavg" | "fedprox"),
        "model.lora.alternate",
        || {
            format!(
                "needs an algorithm that is known to leave the frozen factor unchanged, which `{kind}` is not; use `fedavg` \
             or `fedprox`, or set `freeze_a` instead"
            )
        },
    )
}
