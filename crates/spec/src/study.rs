//! The analyses of a run, whether its file has `[analysis]` or `[analyses.NAME]`.
//!
//! An analysis that `RunSpec::analysis` can hold is stored there. All others are stored in `analyses`, and that field
//! then holds a placeholder.

use crate::{RunSpec, SpecError};
use analyses::{
    AnalysisSettings,
    study::{Definitions, Study, StudyError},
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// Returns the analyses of a validated run, or `None` for a training run.
pub fn study(spec: &RunSpec) -> Option<Study> {
    parse(spec).ok().flatten()
}

/// Adds the titles, the labels and the methods of a run file to its report.
pub fn with_labels(spec: &RunSpec, mut report: analyses::Report) -> analyses::Report {
    if let Some(study) = study(spec) {
        study.apply_labels(&crate::schema::DeclaredVariables::from_spec(spec).labels(), &mut report);
        let methods = crate::methods::paragraph(spec, &report);
        report.notes.push(methods);
    }
    analyses::report::update_parts(&mut report, &mut |_, part| {
        use analyses::report::Model::{Glm, Xgboost};
        if let (Some(Glm(json) | Xgboost(json)), Some(schema)) = (&mut part.model, &spec.data.schema) {
            schema.spellings().store_in(json);
            crate::schema::DeclaredVariables::store_in(spec, json);
            crate::held_out::ContentSplit::store_in(spec, json);
            if let Some(guarantee) = crate::guarantee::model_guarantee(spec) {
                *json = analyses::cohort::with_entry(json, "privacy", &guarantee);
            }
        }
    });
    report
}

pub(crate) fn parse(spec: &RunSpec) -> Result<Option<Study>, SpecError> {
    let holds_out = crate::held_out::active_rule(spec).is_some();
    let study = match (&spec.analyses, &spec.analysis) {
        (None, None) => return Ok(None),
        (None, Some(settings)) => Study::from(settings.clone()),
        (Some(definitions), Some(settings)) if *settings == placeholder() => Study::parse(definitions)?,
        _ => return Err(SpecError::new("analyses", BOTH_FORMS)),
    };
    Ok(Some(
        with_survey(study, spec.privacy.as_ref(), &spec.data)
            .with_held_out_rows(holds_out, spec.secure.is_some()),
    ))
}

/// Applies `privacy.survey`, with which `data.held_out` asks for a noised evaluation.
pub(crate) fn with_survey(
    study: Study,
    privacy: Option<&privacy::PrivacySpec>,
    data: &crate::DataSpec,
) -> Study {
    if privacy.and_then(privacy::PrivacySpec::survey) == Some(true) {
        study.with_survey(data.held_out.is_some())
    } else {
        study
    }
}

const BOTH_FORMS: &str =
    "a run file cannot have both [analysis] and [analyses.NAME]; give every analysis a name";

pub(crate) fn placeholder() -> AnalysisSettings {
    AnalysisSettings::deserialize(&json!({ "kind": "describe" })).expect("all of its keys have defaults")
}

/// Returns the keys of each analysis, in either stored form.
pub(crate) fn definitions(spec: &RunSpec) -> Definitions {
    spec.analyses.clone().unwrap_or_else(|| {
        let mut keys = json!(spec.analysis).as_object().cloned().unwrap_or_default();
        keys.retain(|_, value| !value.is_null());
        Definitions::from([(String::new(), keys)])
    })
}

/// Returns whether a regression of the run clusters its errors by the sites' `person` columns.
pub fn clusters_by_person(spec: &RunSpec) -> bool {
    definitions(spec).values().any(|keys| keys.get("errors").is_some_and(|errors| errors == "person"))
}

/// Converts the sections of a run file to their stored form, and returns the value of `RunSpec::analysis`.
pub(crate) fn store(
    section: Option<Map<String, Value>>,
    analyses: &mut Option<Definitions>,
) -> Result<AnalysisSettings, &'static str> {
    let Some(section) = section else { return Ok(placeholder()) };
    if analyses.is_some() {
        return Err(BOTH_FORMS);
    }
    Ok(AnalysisSettings::deserialize(&section).unwrap_or_else(|_| {
        *analyses = Some(Definitions::from([(String::new(), section)]));
        placeholder()
    }))
}

/// Reverses [`store`] in the JSON of a run.
pub(crate) fn restore_sections(spec: &mut Value) {
    let Some(keys) = spec.as_object_mut() else { return };
    let Some(analyses) = keys.remove("analyses") else { return };
    keys.remove("analysis");
    match analyses.get("") {
        Some(only) => keys.insert("analysis".to_owned(), only.clone()),
        None => keys.insert("analyses".to_owned(), analyses),
    };
}

impl From<StudyError> for SpecError {
    fn from(error: StudyError) -> Self {
        Self::new(&error.key, crate::nearest::explain(&error.problem))
    }
}
