//! The key `data.held_out`, with which every model of a table holds out the same rows.

use crate::{
    RunSpec, SpecError,
    check::require,
    schema::{DeclaredVariables, Schema, SchemaContent},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) const KEY: &str = "data.held_out";
/// The key of the rule in a model file.
const MODEL_KEY: &str = "held_out";

/// How the held-out rows of a table are chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum HeldOutRule {
    /// By a hash of each row's cells, or of its person.
    Content,
}

/// What a reader needs to choose the held-out rows by their content. Exported models store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSplit {
    by: HeldOutRule,
    /// The predicted columns, which are not hashed. If it is empty, the table's label is meant.
    pub outcomes: Vec<String>,
}

impl ContentSplit {
    /// Returns `None` if the run lacks the key. A private run must not use this rule, because one changed cell could move
    /// other rows.
    pub fn for_run(spec: &RunSpec) -> Option<Self> {
        let by = active_rule(spec)?;
        let outcomes = match (crate::study(spec), spec.data.schema.as_ref().map(Schema::content)) {
            (Some(study), _) => study.predicted_columns().into_iter().map(str::to_owned).collect(),
            (None, Some(SchemaContent::Table(table))) => vec![table.label.name.clone()],
            (None, _) => Vec::from_iter(DeclaredVariables::from_spec(spec).target().map(str::to_owned)),
        };
        Some(Self { by, outcomes })
    }

    /// Reads the rule from the JSON of a model or of its schema.
    pub fn from_model(json: &str) -> Option<Self> {
        serde_json::from_value(analyses::cohort::stored_entry(json, MODEL_KEY)?).ok()
    }

    /// Returns `spec` with the key of this rule, or without the key.
    pub fn attach_to(split: Option<&Self>, mut spec: RunSpec) -> RunSpec {
        spec.data.held_out = split.map(|split| split.by);
        spec
    }

    /// Warns if a run holds out other rows than the run of its initial weights, which had the rule `trained`.
    pub fn continuation_warning(trained: Option<&Self>, spec: &RunSpec) -> Option<String> {
        let advice = match (trained, Self::for_run(spec)) {
            (Some(_), None) if spec.privacy.is_some() => "evaluate on a `test` table",
            (Some(_), None) => "add `held_out = \"content\"` to `[data]`",
            (None, Some(_)) => "remove the key",
            _ => return None,
        };
        Some(format!(
            "{KEY}: the initial weights were trained with other held-out rows, so scores on the same tables will be too \
             good; {advice}"
        ))
    }

    /// Adds the run's rule to the JSON of a model or of its schema.
    pub(crate) fn store_in(spec: &RunSpec, json: &mut String) {
        if let Some(split) = Self::for_run(spec) {
            *json = analyses::cohort::with_entry(json, MODEL_KEY, &serde_json::json!(split));
        }
    }
}

pub(crate) fn active_rule(spec: &RunSpec) -> Option<HeldOutRule> {
    spec.data.held_out.filter(|_| spec.privacy.is_none())
}

pub(crate) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    if spec.data.held_out.is_none() {
        return Ok(());
    }
    if let Some(study) = crate::study(spec) {
        return study.held_out_refusal().map_or(Ok(()), |problem| Err(SpecError::new(KEY, problem)));
    }
    let is_table =
        spec.data.schema.as_ref().is_none_or(|schema| matches!(schema.content(), SchemaContent::Table(_)));
    require(is_table && spec.model.is_built_in(), KEY, || {
        "applies only to built-in models on tables; remove the key".into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = "name = 'r'\ndata = { name = 'd', held_out = 'content' }\n";

    #[test]
    fn only_models_that_predict_accept_the_key() {
        for (keys, problem) in [
            ("analysis = { kind = 'trees', outcome = 'y' }", ""),
            ("analysis = { kind = 'glm', family = 'linear', formula = 'log(y) ~ x' }", ""),
            ("analysis.kind = 'describe'", "`describe`"),
            ("analyses = { a = { kind = 'trees', outcome = 'y' }, b.kind = 'describe' }", "[analyses.b]"),
            (
                "analysis = { kind = 'trees', outcome = 'y', early_stopping = 5, validation = 0.2 }",
                "`validation`",
            ),
            ("rounds = 1\nmodel = { kind = 'custom', name = 'm' }", "built-in models"),
        ] {
            match RunSpec::from_toml(&format!("{START}{keys}")) {
                Ok(spec) => {
                    assert_eq!(
                        (problem, ContentSplit::for_run(&spec).unwrap().outcomes),
                        ("", vec!["y".into()])
                    );
                }
                Err(error) => assert!(!problem.is_empty() && error.to_string().contains(problem), "{error}"),
            }
        }
    }

    #[test]
    fn a_private_run_does_not_split_by_content_and_warns() {
        let keys = "rounds = 1\nmodel.kind = 'linear'\n[privacy]\nmechanism = 'local_gaussian'\nunit = 'client'\n\
            adjacency = 'replace_one'\nclip_norm = 1.0\nepsilon = 2.0\ndelta = 1e-5\nsampling.kind = 'everyone'";
        let spec = RunSpec::from_toml(&format!("{START}{keys}")).unwrap();
        assert_eq!(ContentSplit::for_run(&spec), None);
        let plan = crate::plan::RunPlan::compile(spec, crate::plan::Target::Simulator).unwrap();
        assert!(plan.warnings().iter().any(|unused| unused.key() == KEY));
    }
}
