//! Decides which workers can take part in a run, by comparing its requirements with what each worker offers.

use crate::{aggregation::shared_run::SharedRun, fleet::WorkerOffers};
use spec::{
    ExternalModel, ModelSpec, RunSpec, SpecError, code,
    plan::{RunPlan, Target},
    pretrained::is_pretrained,
};

/// Why a worker cannot take part in a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ineligibility {
    /// The worker does not have the run's data or model, or is excluded from the run.
    Stranger,
    /// The worker is expected to take part, but misses a requirement, as the message explains.
    Lacks(String),
}

/// Checks whether a worker with these offers can train the run.
pub(crate) fn check_eligibility(
    run: &SharedRun,
    worker: &str,
    offers: &WorkerOffers,
) -> Result<(), Ineligibility> {
    let spec = &run.spec;
    if run.without.contains(worker) || !spec.cohort.selects(worker) {
        return Err(Ineligibility::Stranger);
    }
    check_offers(&run.plan, offers)
}

/// Like [`check_eligibility`], for a worker that the run file selects.
pub(crate) fn check_offers(plan: &RunPlan, offers: &WorkerOffers) -> Result<(), Ineligibility> {
    let spec: &RunSpec = plan.spec();
    if plan.code_digest().is_some() {
        check_code_offer(spec, offers)?;
    } else if !has_data_or_model(spec, offers) {
        let (what, name) = spec
            .external()
            .filter(|_| !is_pretrained(spec))
            .map_or(("data set", &spec.data.name), |model| ("model", &model.name));
        return Err(match spec.cohort.workers {
            Some(_) => {
                Ineligibility::Lacks(format!("`cohort.workers` selects it, but it has no {what} `{name}`"))
            }
            None => Ineligibility::Stranger,
        });
    }
    if let Some(Err(error)) = spec.external().and_then(|model| check_model_offer(spec, model, offers)) {
        return Err(Ineligibility::Lacks(error.detail));
    }
    check_relay(spec, offers).map_err(|error| Ineligibility::Lacks(error.detail))?;
    if plan.pipeline().is_masked() && !offers.settings.can_mask {
        let why = "the run uses secure aggregation, but the worker lacks the federation's secret; set `secure.secret` in the worker's configuration";
        return Err(Ineligibility::Lacks(why.to_owned()));
    }
    Ok(())
}

/// Checks that a worker runs delivered code on the run's data. A site that seems to have that data is named if it does not.
fn check_code_offer(spec: &RunSpec, offers: &WorkerOffers) -> Result<(), Ineligibility> {
    let name = &spec.data.name;
    let has_model = |model: &ExternalModel| offers.models.iter().any(|offer| offer.name == model.name);
    let is_expected = spec.cohort.workers.is_some()
        || offers.datasets.contains(name)
        || spec.external().is_some_and(has_model);
    let why = if has_data_or_model(spec, offers) {
        return Ok(());
    } else if !is_expected {
        return Err(Ineligibility::Stranger);
    } else if offers.settings.runs_code {
        format!("its owner has not granted `{name}` to delivered code (`policy.code.data`)")
    } else {
        "it does not run delivered code; its owner must set `[policy.code]`".to_owned()
    };
    Err(Ineligibility::Lacks(why))
}

/// Returns whether a worker offers the run's custom model, or else has its data set.
pub(crate) fn has_data_or_model(spec: &RunSpec, offers: &WorkerOffers) -> bool {
    match &spec.model {
        _ if code::digest(spec).is_some() => offers.settings.code_data.contains(&spec.data.name),
        ModelSpec::External(model) if !is_pretrained(spec) => {
            check_model_offer(spec, model, offers).is_some()
        }
        ModelSpec::Flat { .. } => true,
        _ => offers.datasets.contains(&spec.data.name),
    }
}

/// Rejects a worker behind a relay if the run's plan does not allow relays.
///
/// # Errors
/// The error explains the conflict and how to resolve it.
pub(crate) fn check_relay(spec: &RunSpec, offers: &WorkerOffers) -> Result<(), SpecError> {
    if offers.is_relayed {
        RunPlan::from_validated(spec.clone(), Target::Relay)?;
    }
    Ok(())
}

/// The model name with which a worker offers to train any model.
const ANY: &str = "*";

/// Checks whether a worker's custom model can train the run. Returns `None` if the worker offers no model of
/// that name.
pub(crate) fn check_model_offer(
    spec: &RunSpec,
    model: &ExternalModel,
    offers: &WorkerOffers,
) -> Option<Result<(), SpecError>> {
    if is_pretrained(spec) || code::digest(spec).is_some() {
        // An installed script cannot stand in for a pretrained model or for delivered code.
        return None;
    }
    let offer = offers.models.iter().find(|offer| offer.name == model.name || offer.name == ANY)?;
    Some(spec.check_abilities(&offer.can))
}
