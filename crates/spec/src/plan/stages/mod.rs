//! What each setting needs and removes, stage by stage.
//!
//! Declarations are made before the ranges of values are validated, so they must accept any value.

mod aggregate;
mod algorithm;
mod encode;
mod noise;
mod train;

use super::{
    Target,
    step::{Property, Stage, Step, Steps},
};
use crate::RunSpec;
use serde::Serialize;

/// Returns all steps of a run, in the order of their stages.
pub(super) fn declare(spec: &RunSpec) -> Vec<Step> {
    let mut steps = Steps::default();
    train::declare(spec, &mut steps);
    noise::declare(spec, &mut steps);
    encode::declare(spec, &mut steps);
    aggregate::declare(spec, &mut steps);
    algorithm::declare(spec, &mut steps);
    steps.0.sort_by_key(Step::stage);
    steps.0
}

/// Returns the steps that stand for a target's own limits.
pub(super) fn declare_target(target: Target) -> Vec<Step> {
    let mut steps = Steps::default();
    if target == Target::Simulator {
        steps
            .add(Stage::Train, "mode", "the simulator")
            .removes(Property::RealSites, "has only simulated clients");
    } else {
        steps
            .add(Stage::Train, "mode", "this run")
            .removes(Property::Simulation, "has real sites")
            .remedy("use `starling simulate FILE`, or remove the setting");
    }
    if target == Target::Relay {
        steps.add(Stage::Aggregate, "mode", "a relay").removes(
            Property::DirectConnection,
            "would see the updates or their sum without noise, and learn who was sampled",
        );
    }
    steps.0
}

/// Returns the name of a variant as the run file spells it.
fn kind_name(setting: &impl Serialize) -> String {
    let value = serde_json::to_value(setting).unwrap_or_default();
    format!("`{}`", value.get("kind").unwrap_or(&value).as_str().unwrap_or_default())
}
