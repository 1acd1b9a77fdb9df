//! The choice of workers that can take part in a run: its needs against what workers say of themselves.

use super::Shared;
use crate::fleet::Offers;
use proto::spec::{ExternalModel, ModelSpec, RunSpec, SpecError};

/// Why a worker cannot take part in a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unfit {
    /// The run's data or model are not its: it is for others.
    Stranger,
    /// It has them, but lacks something that the run asks for besides.
    Lacks(String),
}

/// Whether a worker that offers this can train the run.
pub(crate) fn fits(run: &Shared, worker: &str, offers: &Offers) -> Result<(), Unfit> {
    if run.without.contains(worker) {
        return Err(Unfit::Stranger);
    }
    match &run.spec.model {
        ModelSpec::External(model) => trains(&run.spec, model, offers)
            .ok_or(Unfit::Stranger)?
            .map_err(|error| Unfit::Lacks(error.detail))?,
        ModelSpec::Flat { .. } => {}
        _ if offers.datasets.contains(&run.spec.data.name) => {}
        _ => return Err(Unfit::Stranger),
    }
    check_relay(&run.spec, offers).map_err(|error| Unfit::Lacks(error.detail))?;
    let needed = [
        (!run.has_model(), proto::FIRST_WEIGHTS),
        (run.spec.data.schema.is_some(), proto::SCHEMA),
        (run.spec.algorithm.is_own(), proto::OWN_RULES),
        (run.spec.secure.is_some_and(|secure| secure.range.is_some()), proto::NARROW_SUMS),
        (run.spec.secure.is_some() && run.spec.compression.is_some(), proto::COMMON_PLACES),
        (run.packing.is_some(), proto::COMPRESSION),
        (run.packing.is_some() && run.spec.keeps_parts(), proto::PERSONAL_PARTS),
    ];
    let lacks = |(needs, feature): &(bool, &str)| {
        *needs && !offers.capabilities.iter().any(|capability| capability == feature)
    };
    if lacks(&(run.spec.secure.is_some(), proto::MASKS)) {
        let why = "its owner has not given it the federation's secret, or its version of starling is an older one: \
                   the run has secure aggregation, for which `secure.secret` stands in the worker's configuration";
        return Err(Unfit::Lacks(why.to_owned()));
    }
    match needed.iter().find(|needed| lacks(needed)) {
        None => Ok(()),
        Some((_, feature)) => {
            Err(Unfit::Lacks(format!("its version of starling has no `{feature}`; a newer one has")))
        }
    }
}

/// Refuses a worker behind a relay where that would break the run's promise.
///
/// # Errors
/// Says what the run promises, and what to do.
pub(crate) fn check_relay(spec: &RunSpec, offers: &Offers) -> Result<(), SpecError> {
    let is_relayed = offers.capabilities.iter().any(|capability| capability == proto::RELAYED);
    if is_relayed && spec.secure.is_some() {
        let detail = "workers behind a relay cannot mask their updates in this release; connect them to the coordinator \
                      itself, or remove [secure]";
        return Err(SpecError::new("secure", detail));
    }
    if !is_relayed || !spec.has_central_noise() {
        return Ok(());
    }
    let detail = "the coordinator adds the noise of this run, and a relay would see updates without it, and who was \
                  drawn; connect workers to the coordinator itself, or choose a mechanism by which they add the noise";
    Err(SpecError::new("privacy.mechanism", detail))
}

/// A worker that answers for whatever model a run names.
const ANY: &str = "*";

/// Whether a worker's model of that name can train the run; `None` if it offers no such model.
pub(crate) fn trains(
    spec: &RunSpec,
    model: &ExternalModel,
    offers: &Offers,
) -> Option<Result<(), SpecError>> {
    let offer = offers.models.iter().find(|offer| offer.name == model.name || offer.name == ANY)?;
    Some(spec.check_abilities(&offer.can))
}
