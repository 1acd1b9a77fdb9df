//! The key `data.held_out`, with which every model of a table holds out the same rows.

use crate::{
    ModelSpec, PartitionSpec, RunSpec, SpecError,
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
    /// One row of each ten, by a hash of their position, or about one person in ten. It ignores the cells.
    Position,
    /// Every tenth row, or about one person in ten. Runs before 0.2.0 did this unless they had the key.
    EveryTenth,
    /// The run starts from a model that may have been trained on the scored rows.
    Unknown,
}

/// What a reader needs to choose the held-out rows. Exported models store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSplit {
    by: HeldOutRule,
    /// The predicted columns, which are not hashed. If it is empty, the table's label is meant.
    pub outcomes: Vec<String>,
}

impl ContentSplit {
    /// Returns `None` if the run has another rule. A private run must not use this one, because one changed cell could
    /// move other rows.
    pub fn for_run(spec: &RunSpec) -> Option<Self> {
        let by = active_rule(spec)?;
        let outcomes = match (crate::study(spec), spec.data.schema.as_ref().map(Schema::content)) {
            (Some(study), _) => study.predicted_columns().into_iter().map(str::to_owned).collect(),
            (None, Some(SchemaContent::Table(table))) => vec![table.label.name.clone()],
            (None, Some(_)) => return None,
            (None, None) => Vec::from_iter(DeclaredVariables::from_spec(spec).target().map(str::to_owned)),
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
        let by_position = Self { by: HeldOutRule::Position, outcomes: Vec::new() };
        if let Some(split) =
            Self::for_run(spec).or((rule_of_run(spec) == by_position.by).then_some(by_position))
        {
            *json = analyses::cohort::with_entry(json, MODEL_KEY, &serde_json::json!(split));
        }
    }
}

/// Writes the rule of a new run that may train on a table.
pub(crate) fn resolve_default(spec: &mut RunSpec) {
    let reads_table = matches!(spec.model, ModelSpec::Linear {} | ModelSpec::Mlp { .. })
        && spec.data.schema.as_ref().is_none_or(is_table);
    // A partition file lists the rows that remain after every tenth.
    let lists_rows = matches!(spec.data.partition, Some(PartitionSpec::File { .. }));
    if reads_table && spec.data.held_out.map_or(!lists_rows, |rule| rule == HeldOutRule::Content) {
        let is_private = spec.privacy.is_some();
        spec.data.held_out = Some(if is_private { HeldOutRule::Position } else { HeldOutRule::Content });
    }
}

fn is_table(schema: &Schema) -> bool {
    matches!(schema.content(), SchemaContent::Table(_))
}

/// Returns the rule that a model of this run is trained with.
pub fn rule_of_run(spec: &RunSpec) -> HeldOutRule {
    match spec.data.held_out {
        Some(HeldOutRule::Content) if spec.privacy.is_some() => HeldOutRule::EveryTenth,
        rule => rule.unwrap_or(HeldOutRule::EveryTenth),
    }
}

/// Returns whether a training run chooses its held-out rows by a hash of their position.
pub fn is_by_position(spec: &RunSpec) -> bool {
    match rule_of_run(spec) {
        HeldOutRule::Position => true,
        HeldOutRule::Unknown => spec.privacy.is_some(),
        HeldOutRule::Content | HeldOutRule::EveryTenth => false,
    }
}

/// Returns the rule that the model in a file was trained with. It is unknown unless the file has `stored` it.
pub fn rule_of_file(stored: Option<&ContentSplit>) -> HeldOutRule {
    stored.map_or(HeldOutRule::Unknown, |split| split.by)
}

/// Returns the value of `data.held_out` for a run that starts from a model with this schema and the rule `trained`.
///
/// A private run cannot split by content, because one changed cell could move other rows.
pub fn inherited_rule(spec: &RunSpec, schema: Option<&Schema>, trained: HeldOutRule) -> Option<HeldOutRule> {
    let has_table = spec.data.schema.as_ref().or(schema).is_some_and(is_table);
    match trained {
        _ if !has_table || !spec.model.is_built_in() => spec.data.held_out,
        _ if [trained, HeldOutRule::Unknown].contains(&rule_of_run(spec)) => spec.data.held_out,
        HeldOutRule::Content if spec.privacy.is_some() => Some(HeldOutRule::Unknown),
        trained => Some(trained),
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
        let is_allowed =
            |rule| rule == HeldOutRule::Content || only_evaluates && rule == HeldOutRule::Unknown;
        require(spec.data.held_out.is_some_and(is_allowed), KEY, || {
            "an analysis holds out rows by their content; write `content`, or `unknown` for a given model"
                .into()
        })?;
        return study.held_out_refusal().map_or(Ok(()), |problem| Err(SpecError::new(KEY, problem)));
    }
    require(spec.model.is_built_in(), KEY, || {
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
    fn a_new_run_has_the_safe_rule_and_a_stored_one_keeps_its_own() {
        use HeldOutRule::{Content, EveryTenth, Position, Unknown};
        let private = "[privacy]
mechanism = 'local_gaussian'
unit = 'client'
adjacency = 'replace_one'
\
            clip_norm = 1.0
epsilon = 2.0
delta = 1e-5
sampling.kind = 'everyone'";
        for (key, privacy, new, stored) in [
            ("", "", Content, EveryTenth),
            ("", private, Position, EveryTenth),
            ("data.held_out = 'content'", private, Position, EveryTenth),
            ("data.held_out = 'every-tenth'", "", EveryTenth, EveryTenth),
            ("data.held_out = 'unknown'", private, Unknown, Unknown),
        ] {
            let text = format!(
                "name = 'r'
rounds = 1
model.kind = 'linear'
data.name = 'd'
{key}
{privacy}"
            );
            let (spec, earlier) =
                (RunSpec::from_toml(&text).unwrap(), RunSpec::from_stored_toml(&text).unwrap());
            assert_eq!([&spec, &earlier].map(rule_of_run), [new, stored], "{text}");
            assert_eq!(RunSpec::from_json(&earlier.to_json()).unwrap(), earlier);
            assert_eq!(ContentSplit::for_run(&spec).is_some(), new == Content);
            assert_eq!(is_by_position(&spec), !privacy.is_empty());
        }
    }
}
