//! Decides which workers can take part in a run, by comparing its requirements with what each worker offers.

use crate::{aggregation::shared_run::SharedRun, fleet::WorkerOffers};
use spec::{
    ExternalModel, ModelSpec, RunSpec, SpecError, code,
    plan::{RunPlan, Target},
    pretrained::is_pretrained,
    private_evaluation::is_protected,
    project,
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
    check_offers(&run.plan, run.packing.is_some(), offers)
}

/// Like [`check_eligibility`], for a worker that the run file selects. `is_packed` is whether uploads are encoded.
pub(crate) fn check_offers(
    plan: &RunPlan,
    is_packed: bool,
    offers: &WorkerOffers,
) -> Result<(), Ineligibility> {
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
    let pipeline = plan.pipeline();
    let needed = [
        (plan.project() != project::DEFAULT, proto::PROJECTS),
        (serde_json::json!(spec.privacy).get(proto::RUN_EPSILON).is_some(), proto::RUN_EPSILON),
        (pipeline.post_processes_noise(), proto::NOISE_POST_PROCESSING),
        (is_protected(spec) || needs_pooled_scores(spec), proto::score_sums::CAPABILITY),
        (defines_study(spec), proto::analysis::STUDIES),
        (pipeline.is_analysis(), proto::analysis::CAPABILITY),
        (
            spec.data.schema.as_ref().is_some_and(|schema| !schema.also_numeric().is_empty()),
            proto::EXTENDED_STUDIES,
        ),
        (is_pretrained(spec), proto::PRETRAINED),
        (
            is_pretrained(spec) && spec.external().and_then(ExternalModel::pretrained).is_none(),
            proto::FINE_TUNING,
        ),
        (spec.algorithm.uses(proto::DILOCO), proto::DILOCO),
        (spec.external().is_some_and(|model| model.tensors.is_empty()), proto::FIRST_WEIGHTS),
        (spec.data.schema.is_some(), proto::SCHEMA),
        (spec.algorithm.is_custom(), proto::OWN_RULES),
        (spec.secure.and_then(|secure| secure.range).is_some(), proto::NARROW_SUMS),
        (
            spec.secure.is_some_and(|secure| {
                secure.bits == 64 && (secure.range.is_some() || secure.weight.is_some())
            }),
            proto::WIDE_BOUNDS,
        ),
        (pipeline.is_masked() && pipeline.compression().is_some(), proto::COMMON_PLACES),
        (spec::private::weights_private_sites(spec), proto::PRIVATE_WEIGHTS),
        (!project::purpose(spec).is_empty() || spec::cohort::needs_exact_cells(spec), proto::EXACT_CELLS),
        (spec::held_out::has_held_out_key(spec), proto::HELD_OUT_ROWS),
        (spec::survey::has_survey(spec), proto::SCALE_SURVEY),
        (is_packed, proto::COMPRESSION),
        (is_packed && spec.has_personal_tensors(), proto::PERSONAL_PARTS),
    ];
    if pipeline.is_masked() && !has_capability(offers, proto::MASKS) {
        let why = "the run uses secure aggregation, but the worker lacks the federation's secret or runs an \
            older version of starling; set `secure.secret` in the worker's configuration";
        return Err(Ineligibility::Lacks(why.to_owned()));
    }
    let lacking = needed.iter().find(|(is_needed, feature)| *is_needed && !has_capability(offers, feature));
    lacking.map_or(Ok(()), |(_, feature)| refuse_older_worker(spec, feature))
}

/// Fails with the remedy for a worker that lacks a capability.
fn refuse_older_worker(spec: &RunSpec, feature: &str) -> Result<(), Ineligibility> {
    match feature {
        proto::NOISE_POST_PROCESSING => Err(Ineligibility::Lacks(
            "its version of starling cannot use [privacy] with [compression] or [combiner]; upgrade it"
                .into(),
        )),
        proto::score_sums::CAPABILITY => {
            let feature = if is_protected(spec) {
                "`evaluation.federated` with [secure] or [privacy]"
            } else {
                "pooled scores"
            };
            Err(Ineligibility::Lacks(format!("its version of starling cannot use {feature}; upgrade it")))
        }
        proto::HELD_OUT_ROWS => Err(Ineligibility::Lacks(
            "its version of starling cannot use `data.held_out`; upgrade it, or remove that key".into(),
        )),
        proto::SCALE_SURVEY => Err(Ineligibility::Lacks(
            "its version of starling cannot use `privacy.survey`; upgrade it, or remove that key".into(),
        )),
        proto::PROJECTS => Err(Ineligibility::Lacks(
            "its version of starling serves only the project `default`; upgrade it".into(),
        )),
        proto::analysis::STUDIES => Err(Ineligibility::Lacks(
            "its version of starling cannot use this run's filters, variables or analyses; upgrade it".into(),
        )),
        proto::EXTENDED_STUDIES => Err(Ineligibility::Lacks(
            "its version of starling cannot read a column as categories in one analysis and as numbers in another; \
             upgrade it, or list the column's `values` in [data.variables] and use `as.numeric()`".into(),
        )),
        proto::EXACT_CELLS => Err(Ineligibility::Lacks(
            "its version of starling cannot use `purpose`, an analysis's own `where`, small strata, functions on text, or codes \
             such as '250.10'; upgrade it".into(),
        )),
        proto::FINE_TUNING => Err(Ineligibility::Lacks(
            "its version of starling lacks a task or key of this run's `[model]`; upgrade it, or leave out \
             `base_precision`, `activation_checkpointing`, `chat_template` and `lora.alternate`, and set \
             `end_token = false`"
                .into(),
        )),
        _ => {
            Err(Ineligibility::Lacks(format!("its version of starling has no `{feature}`; upgrade it")))
        }
    }
}

/// Checks that a worker runs delivered code on the run's data. A site that seems to have that data is named if it does not.
fn check_code_offer(spec: &RunSpec, offers: &WorkerOffers) -> Result<(), Ineligibility> {
    let name = &spec.data.name;
    let has_model = |model: &ExternalModel| offers.models.iter().any(|offer| offer.name == model.name);
    let is_expected = spec.cohort.workers.is_some()
        || offers.datasets.contains(name)
        || spec.external().is_some_and(has_model);
    let why = if has_data_or_model(spec, offers) {
        if !has_capability(offers, proto::RELAYED) || has_capability(offers, proto::code::RELAYED) {
            return Ok(());
        }
        "its relay's version of starling does not forward code; upgrade the relay".to_owned()
    } else if !is_expected {
        return Err(Ineligibility::Stranger);
    } else if has_capability(offers, proto::code::CAPABILITY) {
        format!("its owner has not granted `{name}` to delivered code (`policy.code.data`)")
    } else {
        "it does not run delivered code; its owner must set `[policy.code]`, and upgrade an older worker"
            .to_owned()
    };
    Err(Ineligibility::Lacks(why))
}

/// Returns whether the run defines its rows, variables or analyses with keys that older workers reject.
fn defines_study(spec: &RunSpec) -> bool {
    let keys = serde_json::json!(spec);
    ["/analyses", "/data/where", "/data/derive", "/data/variables"]
        .iter()
        .any(|key| keys.pointer(key).is_some())
}

/// Returns whether the run uses scores in a way that older workers reject.
fn needs_pooled_scores(spec: &RunSpec) -> bool {
    let selects = |name| spec.evaluation.best.as_ref().is_some_and(|best| best.metric == name);
    spec.evaluation.details
        && (spec.external().is_some()
            || algorithms::evaluation::ScoreMetric::standard().any(|(name, _)| selects(name)))
}

/// Returns whether a worker offers the run's custom model, or else has its data set.
pub(crate) fn has_data_or_model(spec: &RunSpec, offers: &WorkerOffers) -> bool {
    match &spec.model {
        _ if code::digest(spec).is_some() => {
            has_capability(offers, &proto::code::data_capability(&spec.data.name))
        }
        ModelSpec::External(model) if !is_pretrained(spec) => {
            check_model_offer(spec, model, offers).is_some()
        }
        ModelSpec::Flat { .. } if !spec.pipeline().is_analysis() => true,
        _ => offers.datasets.contains(&spec.data.name),
    }
}

fn has_capability(offers: &WorkerOffers, name: &str) -> bool {
    offers.capabilities.iter().any(|capability| capability == name)
}

/// Rejects a worker behind a relay if the run's plan does not allow relays, or if this relay is too old for it.
///
/// # Errors
/// The error explains the conflict and how to resolve it.
pub(crate) fn check_relay(spec: &RunSpec, offers: &WorkerOffers) -> Result<(), SpecError> {
    if !has_capability(offers, proto::RELAYED) {
        return Ok(());
    }
    RunPlan::from_validated(spec.clone(), Target::Relay)?;
    if spec.pipeline().is_masked() && !has_capability(offers, proto::RELAYED_MASKS) {
        let detail = "the relay's version of starling does not support secure aggregation; upgrade the relay, or \
            connect its workers directly to the coordinator";
        return Err(SpecError::new("secure", detail));
    }
    if is_protected(spec) && !has_capability(offers, proto::score_sums::RELAYED) {
        let detail =
            "the relay's version of starling does not forward masked or noised metrics; upgrade the relay";
        return Err(SpecError::new("evaluation.federated", detail));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, fleet::RunHandle};
    use proto::v1::{Assignment, VectorRef};

    /// Returns why a worker with the basic capabilities and these cannot take part in a run with these sections.
    fn refusal(sections: &str, capabilities: &[&str]) -> Option<String> {
        let text =
            "name = 'a'\nrounds = 2\nmodel.kind = 'linear'\ndata.name = 'digits'\ncohort.min_workers = 3\n";
        let spec = RunSpec::from_toml(&format!("{text}{sections}")).unwrap();
        let model = VectorRef { name: algorithms::MODEL.into(), length: 10, ..VectorRef::default() };
        let assignment = Assignment { vectors: vec![model], ..Assignment::default() };
        let (run, _) = RunHandle::for_relay(&assignment, spec, &Config::default()).unwrap();
        let offers = WorkerOffers {
            datasets: vec!["digits".into()],
            capabilities: proto::CAPABILITIES.iter().chain(capabilities).map(ToString::to_string).collect(),
            ..WorkerOffers::default()
        };
        check_eligibility(&run.shared, "north.1", &offers).err().map(|why| format!("{why:?}"))
    }

    #[test]
    fn an_older_worker_is_shut_out_of_a_run_that_splits_by_content() {
        let key = "data.held_out = 'content'";
        assert!(refusal(key, proto::ADDED_CAPABILITIES).unwrap().contains("`data.held_out`; upgrade it"));
        assert_eq!(refusal(key, &[proto::HELD_OUT_ROWS]), None);
    }

    #[test]
    fn an_older_worker_is_shut_out_of_a_run_that_combines_noised_updates() {
        let keys = "combiner.kind = 'median'\n[privacy]\nmechanism = 'local_gaussian'\nunit = 'client'\n\
                    adjacency = 'replace_one'\nclip_norm = 1.0\nepsilon = 2.0\ndelta = 1e-5\nsampling.kind = 'everyone'";
        assert!(refusal(keys, &[]).unwrap().contains("[combiner]; upgrade it"));
        assert_eq!(refusal(keys, proto::ADDED_CAPABILITIES), None);
    }

    #[test]
    fn masks_need_a_relay_that_supports_them() {
        let released = [proto::MASKS, proto::RELAYED, proto::RELAYED_OFFERS];
        assert_eq!(refusal("", &released), None);
        assert!(refusal("[secure]", &released).unwrap().contains("upgrade the relay"));
        assert_eq!(refusal("[secure]", &[proto::MASKS, proto::RELAYED, proto::RELAYED_MASKS]), None);
    }
}
