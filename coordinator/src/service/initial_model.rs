//! Finds a run's initial weights: uploaded by an operator, taken from another run, or generated from the
//! seed.

use super::{
    CoordinatorService, run_by_id,
    submit::{invalid_key, invalid_spec},
};
use crate::{
    HostError,
    fleet::Fleet,
    run::{RunContext, memory},
    store::{RunRecord, StoredRunState, newest_model, read_run},
};
use proto::{
    digest::Digest,
    model::{InitialModelData, ModelParts, Tensors},
    v1::{ErrorCode, submit_run_from_request as wire},
};
use spec::{
    ModelSpec, RunSpec, held_out,
    plan::{RunPlan, Target},
    pretrained::FineTunedNetwork,
};
use std::{collections::BTreeMap, ops::Range};
use tonic::Status;

/// The source of a run's initial weights.
#[derive(Debug)]
pub(super) enum InitialWeights {
    /// The model's default initialisation.
    Own,
    /// Weights that an operator has uploaded.
    Offered(Digest),
    /// The result of the run with this id or name, or its last round. `submit` authorises it and replaces a name by the id.
    Run { run: String, is_last: bool },
    /// The initial model of a run that is being retrained.
    Kept(Box<RunRecord>),
}

impl InitialWeights {
    pub(super) fn read(first: wire::First) -> Result<Self, Status> {
        match first {
            wire::First::Run(run) => Ok(Self::Run { run, is_last: false }),
            wire::First::LastOfRun(run) => Ok(Self::Run { run, is_last: true }),
            wire::First::Weights(digest) => Digest::from_bytes(&digest)
                .map(Self::Offered)
                .map_err(|error| ErrorCode::Malformed.status(error.to_string())),
        }
    }
}

/// Returns a run's initial model, or `None` if it depends on information from workers.
pub(super) fn initial_model(
    service: &CoordinatorService,
    spec: &RunSpec,
    first: InitialWeights,
) -> Result<Option<InitialModelData>, Status> {
    let given = match first {
        InitialWeights::Own => None,
        InitialWeights::Offered(digest) => {
            let gone = "the uploaded weights are no longer available; submit the run again";
            Some(service.arrivals.take(digest).ok_or_else(|| ErrorCode::NotFound.status(gone))?)
        }
        InitialWeights::Run { run, is_last } => Some(model_of_run(&service.parts, spec, &run, is_last)?),
        InitialWeights::Kept(record) => {
            let model = newest_model(service.parts.store.blobs(), &record);
            model.map_err(|error| ErrorCode::Store.status(error.to_string()))?
        }
    };
    if let ModelSpec::External(model) = &spec.model {
        // The initial adapters of a pretrained model follow from the seed, and never from a worker's data.
        let refused =
            spec.pipeline().is_private() && given.is_none() && !spec::pretrained::is_pretrained(spec);
        return if refused { Err(unpaid(&model.name)) } else { Ok(given) };
    }
    memory::check_hosted_model(&service.parts, spec)?;
    let own = match service.parts.host.open(spec) {
        Ok(own) => own,
        Err(error) if given.is_none() && spec.asks_for_schema() => {
            return check_workers_can_describe(service.fleet(), spec, &error).map(|()| None);
        }
        Err(error) => return Err(ErrorCode::Spec.status(error.to_string())),
    };
    let Some(given) = given else {
        let parts = ModelParts { tensors: own.tensors, ..ModelParts::default() };
        return Ok(Some(InitialModelData { parts, weights: own.initial, ..InitialModelData::default() }));
    };
    arrange(&given, own.tensors)
        .map(Some)
        .map_err(|detail| ErrorCode::Spec.status(format!("initial weights: {detail}")))
}

/// Makes a run hold out the same rows as the run that it starts from.
pub(super) fn inherit_split(spec: &mut RunSpec, source: &RunSpec, is_signed: bool) -> Result<(), Status> {
    let rule = held_out::inherited_rule(spec, source.data.schema.as_ref(), held_out::rule_of_run(source));
    if is_signed && rule != spec.data.held_out {
        let step = format!("write `held_out = {}`", serde_json::json!(rule));
        let why = format!(
            "the model was trained with other held-out rows, and a signed file cannot be adjusted; {step}"
        );
        return Err(invalid_key("data.held_out", why));
    }
    spec.data.held_out = rule;
    Ok(())
}

/// Makes each site of a run start from its own model of a personalised `source`.
pub(super) fn inherit_personalisation(
    spec: &mut RunSpec,
    source: Option<(&str, &RunSpec)>,
    is_signed: bool,
) -> Result<(), Status> {
    let plain = RunSpec { start_from: None, ..spec.clone() };
    let continued = match source {
        Some((id, source)) => spec::personal::continuing(&plain, source, id).map_err(invalid_spec)?,
        None => plain,
    };
    if spec.start_from.is_some() && spec.start_from != continued.start_from {
        return Err(invalid_key("start_from", "must name the personalised run of `--from`; remove the key"));
    }
    if let Some(id) = continued.start_from.as_ref().filter(|_| continued != *spec) {
        if is_signed {
            let why = format!(
                "the sites start from their own models, and a signed file cannot be adjusted; write `start_from = \"{id}\"`, \
                 and copy that run's `[personalisation]` or `[algorithm]`"
            );
            return Err(invalid_key("start_from", why));
        }
        RunPlan::compile(continued.clone(), Target::Coordinator).map_err(invalid_spec)?;
    }
    *spec = continued;
    Ok(())
}

/// Checks that an evaluation-only run is given a model.
pub(super) fn check_model_to_evaluate(spec: &RunSpec, first: &InitialWeights) -> Result<(), Status> {
    let problem = match first {
        _ if !spec.pipeline().is_evaluation() => return Ok(()),
        InitialWeights::Own => {
            "the run has no model to evaluate; submit it with `--from RUN` or `--weights FILE`"
        }
        _ if spec.is_personalised() && spec.start_from.is_none() => {
            "the sites have no personalised models of these weights; submit it with `--from` and a personalised run, or remove \
             `[personalisation]` and `[algorithm]`"
        }
        _ => return Ok(()),
    };
    Err(invalid_key("evaluation.only", problem))
}

/// Compares a run file's schema and derived variables with those of the run that it starts from. Returns warnings about
/// any differences.
pub(super) fn check_schema_of_source(
    fleet: &Fleet,
    spec: &RunSpec,
    first: &InitialWeights,
) -> Result<Vec<String>, Status> {
    use spec::Cohort;
    let (InitialWeights::Run { run, .. }, None) = (first, spec.external()) else { return Ok(Vec::new()) };
    let source = run_by_id(fleet, run)?.shared;
    let Some(trained) = source.spec.data.schema.as_ref().filter(|_| !spec.pipeline().is_analysis()) else {
        return Ok(Vec::new());
    };
    let compared = spec::survey::final_schema(spec)
        .map(|schema| spec::schema::continuation::check_continuation(trained, schema));
    let difference = compared.transpose().map_err(|why| ErrorCode::Spec.status(why.to_string()))?.flatten();
    Ok(difference
        .into_iter()
        .chain(spec::schema::continuation::derivation_warning(&Cohort::for_run(&source.spec), trained, spec))
        .collect())
}

/// Checks that workers can be expected to describe the dataset: either the connected ones can, or none is
/// connected and the coordinator does not know the dataset.
fn check_workers_can_describe(fleet: &Fleet, spec: &RunSpec, error: &HostError) -> Result<(), Status> {
    let is_unknown = matches!(error, HostError::Data(_));
    match fleet.needs_schema_negotiation(spec) {
        Some(true) => Ok(()),
        None if is_unknown && fleet.count_selected(spec) == 0 => Ok(()),
        None if is_unknown => {
            let unoffered = super::cohort_checks::unoffered_dataset(fleet, spec);
            Err(ErrorCode::Spec.status(unoffered.unwrap_or_else(|| error.to_string())))
        }
        Some(false) if is_unknown => {
            let reasons = super::cohort_checks::reasons_for_no_schema(fleet, spec);
            Err(ErrorCode::Spec.status(reasons.unwrap_or_else(|| error.to_string())))
        }
        _ => Err(ErrorCode::Spec.status(error.to_string())),
    }
}

fn model_of_run(
    parts: &RunContext,
    spec: &RunSpec,
    run: &str,
    is_last: bool,
) -> Result<InitialModelData, Status> {
    let run = run_by_id(&parts.fleet, run)?;
    super::submit::check_loadable(parts, &run)?;
    let id = &run.shared.id;
    if run.shared.plan.pipeline().is_analysis() {
        return Err(
            ErrorCode::Spec.status(format!("run `{id}` is an analysis, so it has no weights to start from"))
        );
    }
    if spec.pipeline().is_private() && run.shared.privacy.mechanism().is_none() {
        return Err(invalid_key(
            "privacy",
            format!(
                "run `{id}` is not private, so its model may reveal its data; if the data is public, \
             export it and give the file with `--weights`"
            ),
        ));
    }
    let failed = |error: crate::StoreError| ErrorCode::Store.status(error.to_string());
    let record = read_run(&parts.store, id).map_err(failed)?;
    let record =
        record.ok_or_else(|| ErrorCode::NotFound.status(format!("run `{id}` is not in the store")))?;
    let selected = record.as_of_selected_round();
    let is_result =
        matches!(record.state, StoredRunState::Finished { .. } | StoredRunState::Exhausted { .. })
            && !(is_last && selected.as_ref().is_some_and(|selected| selected.round != record.round));
    if spec.start_from.is_some() && !is_result {
        return Err(ErrorCode::Spec.status(format!(
            "the sites keep their personalised models only of the result of a finished run, and this model of run `{id}` is \
             not that; to start from the shared model alone, export it and give the file with `--weights`"
        )));
    }
    let record = selected.filter(|_| !is_last).unwrap_or(record);
    let model = newest_model(parts.store.blobs(), &record).map_err(failed)?;
    let mut model = model.ok_or_else(|| ErrorCode::State.status(record.why_no_model()))?;
    if let Some((from, to)) = FineTunedNetwork::from_spec(&record.spec).zip(FineTunedNetwork::from_spec(spec))
    {
        proto::adapter::convert(&mut model, &from, &to).map_err(|key| {
            invalid_key(key.0, format!("differs from that of run `{id}`; use the same value, or export the model and submit with \
                 `--weights FILE`, which converts it if that is possible"))
        })?;
    }
    Ok(model)
}

fn unpaid(model: &str) -> Status {
    invalid_key(
        "privacy",
        format!(
            "the initial weights of `{model}` would come from a worker and could depend on its data, \
         which the privacy guarantee does not cover; give them with `starling run submit FILE --weights \
         INIT.safetensors`"
        ),
    )
}

/// Reorders the given weights to match `tensors`, by tensor name.
fn arrange(given: &InitialModelData, tensors: Tensors) -> Result<InitialModelData, String> {
    let mut places: BTreeMap<&str, (Range<usize>, &[usize])> = BTreeMap::new();
    let mut end = 0;
    for (name, shape) in &given.parts.tensors {
        let start = end;
        end += shape.iter().product::<usize>();
        places.insert(name, (start..end, shape));
    }
    let mut weights = Vec::with_capacity(given.weights.len());
    for (name, shape) in &tensors {
        let Some((place, own)) = places.remove(name.as_str()) else {
            return Err(format!(
                "tensor `{name}` is missing; the run's model has {} tensors, these weights {}",
                tensors.len(),
                given.parts.tensors.len()
            ));
        };
        if own != shape.as_slice() {
            return Err(format!("tensor `{name}` is {own:?}, but {shape:?} in the run's model"));
        }
        weights.extend_from_slice(&given.weights[place]);
    }
    let others = given.parts.buffers.iter().map(|(name, _)| name.as_str());
    let frozen = given.parts.frozen.iter().map(|(name, _)| name.as_str());
    match places.into_keys().chain(others).chain(frozen).next() {
        Some(name) => Err(format!("tensor `{name}` is not one of the run's model")),
        None => Ok(InitialModelData {
            parts: ModelParts { tensors, ..ModelParts::default() },
            weights,
            ..InitialModelData::default()
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tensors(named: &[(&str, &[usize])]) -> Tensors {
        named.iter().map(|(name, shape)| ((*name).to_owned(), shape.to_vec())).collect()
    }

    fn given(named: &[(&str, &[usize])], weights: &[f32]) -> InitialModelData {
        let parts = ModelParts { tensors: tensors(named), ..ModelParts::default() };
        InitialModelData { parts, weights: weights.to_vec(), ..InitialModelData::default() }
    }

    #[test]
    fn tensors_are_matched_by_name() {
        let file = given(&[("b", &[2]), ("a", &[1, 3])], &[1.0, 2.0, 3.0, 4.0, 5.0]);
        let known = tensors(&[("a", &[1, 3]), ("b", &[2])]);
        let arranged = arrange(&file, known.clone()).unwrap();
        assert_eq!((arranged.weights, arranged.parts.tensors), (vec![3.0, 4.0, 5.0, 1.0, 2.0], known));
    }

    #[test]
    fn weights_of_another_model_are_refused_by_tensor() {
        let known = || tensors(&[("a", &[2]), ("b", &[])]);
        for (file, want) in [
            (
                given(&[("a", &[2])], &[0.0; 2]),
                "`b` is missing; the run's model has 2 tensors, these weights 1",
            ),
            (given(&[("a", &[1]), ("b", &[])], &[0.0; 2]), "`a` is [1], but [2] in the run's model"),
            (given(&[("a", &[2]), ("b", &[]), ("c", &[1])], &[0.0; 4]), "`c` is not one of"),
        ] {
            let error = arrange(&file, known()).unwrap_err();
            assert!(error.contains(want), "{error}");
        }
        let mut with_buffers = given(&[("a", &[2]), ("b", &[])], &[0.0; 3]);
        with_buffers.parts.buffers = tensors(&[("bn.mean", &[1])]);
        assert!(arrange(&with_buffers, known()).unwrap_err().contains("`bn.mean`"));
    }
}
