//! The key `data.held_out`, with which every model of a table holds out the same rows.

use crate::{
    RunSpec, SpecError,
    check::require,
    schema::{DeclaredVariables, Schema, SchemaContent},
};
use analyses::study::Definitions;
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
    /// As without the key, but the run starts from a model that may have been trained on those rows.
    Unknown,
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

    /// Adds the run's rule to the JSON of a model or of its schema.
    pub(crate) fn store_in(spec: &RunSpec, json: &mut String) {
        if let Some(split) = Self::for_run(spec) {
            *json = analyses::cohort::with_entry(json, MODEL_KEY, &serde_json::json!(split));
        }
    }
}

/// Returns the rule that a model of this run was trained with. `None` stands for every tenth row.
pub fn rule_of_run(spec: &RunSpec) -> Option<HeldOutRule> {
    active_rule(spec).or(spec.data.held_out.filter(|rule| *rule == HeldOutRule::Unknown))
}

/// Returns the rule that the model in a file was trained with. Without `stored`, it is unknown, because the position of a
/// row says nothing about the table that the model has seen.
pub fn rule_of_file(stored: Option<&ContentSplit>) -> Option<HeldOutRule> {
    Some(stored.map_or(HeldOutRule::Unknown, |split| split.by))
}

/// Returns the value of `data.held_out` for a run that starts from a model with this schema and the rule `trained`.
///
/// A private run cannot split by content, because one changed cell could move other rows.
pub fn inherited_rule(
    spec: &RunSpec,
    schema: Option<&Schema>,
    trained: Option<HeldOutRule>,
) -> Option<HeldOutRule> {
    let schema = spec.data.schema.as_ref().or(schema);
    let is_table = schema.is_some_and(|schema| matches!(schema.content(), SchemaContent::Table(_)));
    match trained {
        _ if !is_table || !spec.model.is_built_in() || rule_of_run(spec) == trained => spec.data.held_out,
        _ if spec.data.held_out == Some(HeldOutRule::Unknown) => spec.data.held_out,
        Some(HeldOutRule::Content) if spec.privacy.is_some() => Some(HeldOutRule::Unknown),
        trained => trained,
    }
}

/// Returns the stored rule of each model that the analyses of a run evaluate, or `None` for an analysis of another kind.
pub(crate) fn given_splits(
    analyses: Option<&Definitions>,
) -> impl Iterator<Item = Option<Option<ContentSplit>>> {
    analyses.into_iter().flat_map(|all| all.iter()).map(|(_, keys)| {
        let model = keys.get("model").filter(|_| keys.get("kind").is_some_and(|kind| kind == "evaluate"))?;
        Some(model.as_str().and_then(ContentSplit::from_model))
    })
}

/// Returns whether the rows that a run scores are known to be held out from its model.
pub fn is_split_known(spec: &RunSpec) -> bool {
    let own = ContentSplit::for_run(spec);
    spec.data.held_out != Some(HeldOutRule::Unknown)
        && given_splits(spec.analyses.as_ref()).flatten().all(|given| given.is_some() && given == own)
}

pub(crate) fn active_rule(spec: &RunSpec) -> Option<HeldOutRule> {
    spec.data.held_out.filter(|rule| *rule == HeldOutRule::Content && spec.privacy.is_none())
}

pub(crate) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    if spec.data.held_out.is_none() {
        return Ok(());
    }
    if let Some(study) = crate::study(spec) {
        let only_evaluates =
            spec.analyses.is_some() && given_splits(spec.analyses.as_ref()).all(|it| it.is_some());
        require(only_evaluates || spec.data.held_out != Some(HeldOutRule::Unknown), KEY, || {
            "`unknown` applies only to a given model; write `content`".into()
        })?;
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
