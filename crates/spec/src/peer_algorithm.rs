//! Requirements that a decentralised algorithm places on the rest of the run file.

use super::{
    MixingSpec, RunSpec, SpecError, check::require, external::CORRECTS, optimizer, topology::PeerWeighting,
};
use algorithms::{compress::Compressor, custom::PeerProgram};
use gossip::{
    MixingSchedule,
    kernel::RelaySum,
    machine::{MixingMethod, RoundBarrier},
    report::ByteCost,
    rule::{ConfiguredAlgorithm, LocalStepConfig},
};

/// Model size at which a compressor's bytes per parameter are estimated.
const REFERENCE_PARAMETERS: usize = 1 << 20;

/// Rejects settings that the algorithm does not support, and returns its compressor, if any.
pub(super) fn check(
    spec: &RunSpec,
    chosen: &ConfiguredAlgorithm,
    schedule: &MixingSchedule,
    barrier: RoundBarrier,
) -> Result<Option<Compressor>, SpecError> {
    let name = chosen.row.name;
    let LocalStepConfig { rho, momentum, prox, relax } = chosen.local;
    let method = chosen.rule.method();
    let own_start =
        matches!(method, MixingMethod::Momentum { .. } | MixingMethod::Tracking | MixingMethod::Relay);
    require(!(own_start && relax != 0.0), "algorithm.relax", || {
        format!("`{name}` starts from the model; expected 0")
    })?;
    let plain = rho == 0.0 && momentum == 0.0 && prox == 0.0;
    require(method != MixingMethod::Tracking || plain, "algorithm", || {
        format!("`{name}` tracks the gradients of plain steps: `rho`, `momentum` and `prox` must be 0")
    })?;
    require(method != MixingMethod::Tracking || spec.privacy.is_none(), "privacy", || {
        format!("`{name}` sends gradients, which the privacy guarantee for model updates does not cover")
    })?;
    let own_step =
        momentum != 0.0 || matches!(method, MixingMethod::Tracking | MixingMethod::Momentum { .. });
    require(!own_step || spec.local.optimizer.is_plain(), "local.optimizer", || {
        format!("`{name}` has its own momentum or assumes plain SGD steps; leave the key out")
    })?;
    let weighted =
        spec.topology.as_ref().is_some_and(|topology| topology.weighting == Some(PeerWeighting::Examples));
    require(!weighted || method != MixingMethod::Tracking, "topology.weighting", || {
        format!("`{name}` tracks the mean gradient of the peers, expected \"peers\"")
    })?;
    require(
        !weighted || spec.privacy.is_none() || crate::private::has_public_sizes(spec),
        "topology.weighting",
        || {
            "peers would reveal their number of training examples, which only `dp_sgd` treats as public; expected \"peers\""
            .into()
        },
    )?;
    if chosen.rule.outer_optimizer().is_some() {
        require(spec.local.optimizer.momentum().is_none(), "local.optimizer", || {
            format!("`{name}` keeps the state of `adamw` or `adam` across rounds; expected one of them")
        })?;
        optimizer::check_adam_clipping(spec)?;
    }
    if !matches!(method, MixingMethod::Compressed { .. } | MixingMethod::Relay) {
        require(spec.compression.is_none_or(|keys| keys.feedback), "compression.feedback", || {
            "a peer always keeps its rounding remainder, which preserves the mean model; leave the key out"
                .into()
        })?;
        return Ok(spec.compression.map(|keys| keys.compressor));
    }
    require(spec.compression.is_none(), "compression", || match method {
        MixingMethod::Relay => {
            format!("`{name}` relays sums, which rounding would change; remove the section")
        }
        _ => format!("`{name}` compresses with `algorithm.compressor`; remove the section"),
    })?;
    require(barrier == RoundBarrier::Synchronous, "topology.barrier", || {
        format!("`{name}` needs synchronous rounds, expected \"synchronous\"")
    })?;
    let kind = schedule.topology().name();
    require(schedule.period() == Some(1), "topology.kind", || {
        format!("`{kind}` changes from round to round, but `{name}` needs the same neighbours in all of them")
    })?;
    if method == MixingMethod::Relay {
        let tree = RelaySum::<f32>::new(schedule.mixing(0).graph(), 0);
        let error = |error| SpecError::new("topology.kind", format!("`{kind}`: {error}"));
        return tree.map(|_| None).map_err(error);
    }
    let keys = chosen.rule.compressor().cloned().unwrap_or_default();
    let wrong = |detail: String| SpecError::new("algorithm.compressor", crate::nearest::explain(&detail));
    let compressor: Compressor = serde_json::from_value(keys).map_err(|error| wrong(error.to_string()))?;
    compressor.check().map_err(|error| wrong(error.to_string()))?;
    Ok(Some(compressor))
}

/// Returns whether the run's gossip algorithm tracks the peers' mean gradient, which cannot be weighted by examples.
pub(super) fn tracks_gradients(spec: &RunSpec) -> bool {
    spec.mixing().is_ok_and(|mixing| mixing.config.method == MixingMethod::Tracking)
}

/// Rejects settings that are incompatible with a custom decentralised algorithm.
pub(super) fn check_custom_algorithm(spec: &RunSpec, program: &PeerProgram) -> Result<(), SpecError> {
    let name = &program.name;
    let weighted =
        spec.topology.as_ref().is_some_and(|topology| topology.weighting == Some(PeerWeighting::Examples));
    require(!weighted, "topology.weighting", || {
        format!("`{name}` takes the mean of the peers, expected \"peers\"")
    })?;
    let has_public_steps = spec.privacy.is_none() || spec.local.steps.is_some();
    require(has_public_steps || !program.takes_gradients(), "local.steps", || {
        format!(
            "`{name}` takes gradients, so in a private run the step count would reveal how many \
             examples a peer has; set a fixed number of steps"
        )
    })?;
    require(!program.takes_gradients() || spec.local.optimizer.is_plain(), "local.optimizer", || {
        format!("`{name}` takes gradients from plain steps; leave the key out")
    })
}

/// Checks that the algorithm needs only the final weights of a local run, which is all that a custom loop provides.
pub(super) fn check_custom_loop(spec: &RunSpec, can_correct: bool) -> Result<(), SpecError> {
    let MixingSpec { config, local, own, .. } = spec.mixing()?;
    let corrects = matches!(config.method, MixingMethod::Momentum { .. } | MixingMethod::Tracking);
    for (applies, key, reason) in [
        (corrects, "kind", CORRECTS),
        (
            own.is_some_and(|program| program.takes_gradients()),
            "kind",
            "takes gradients from plain SGD steps",
        ),
        (spec.peer_outer_optimizer().is_some(), "kind", "keeps the state of its own AdamW optimiser"),
        (local.rho != 0.0, "rho", "with `rho` above 0 takes two gradients in each step"),
        (local.momentum != 0.0, "momentum", "with `momentum` above 0 has its own local update rule"),
        (local.prox != 0.0 && !can_correct, "prox", "with `prox` above 0 corrects each local step"),
    ] {
        require(!applies, &format!("algorithm.{key}"), || {
            format!(
                "`{}` {reason}, which a custom training loop or optimiser does not support; use a model that provides \
                 gradients (`starling.torch.Torch` without `optimizer`), or plain `sgp`, `dfedavg` or `clipped-gossip`",
                spec.algorithm.label()
            )
        })?;
    }
    Ok(())
}

/// Returns the message size as a linear function of the parameter count. For a compressor, the slope is
/// measured on a long vector.
pub(super) fn message_size(method: MixingMethod, compressor: Option<Compressor>) -> ByteCost {
    let plain = |per_parameter, fixed| ByteCost { per_parameter, fixed };
    match (method, compressor) {
        (MixingMethod::Tracking, _) => {
            plain(2.0 * message_size(MixingMethod::Average, compressor).per_parameter, 0.0)
        }
        (MixingMethod::Relay, _) => plain(4.0, 4.0),
        // The size of a low-rank message depends on the tensor shapes, which are unknown here.
        (_, None | Some(Compressor::LowRank { .. })) => plain(4.0, 0.0),
        (_, Some(compressor)) => {
            plain(compressor.size(&[], REFERENCE_PARAMETERS) as f64 / REFERENCE_PARAMETERS as f64, 0.0)
        }
    }
}
