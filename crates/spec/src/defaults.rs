//! The defaults of a new run whose keys mean something else if a stored run lacks them.
//!
//! They are written into the run when its file is read, so approvals, signatures and stored runs keep their meaning.

use crate::{
    ModelSpec, RunMode, RunSpec, SpecError, held_out,
    plan::{Noise, RunPlan, Target},
    schema::{DeclaredVariables, SchemaContent},
    timeouts,
};
use algorithms::evaluation::{BestMetric, LOSS};
use privacy::spec::NoiseLevel;
use serde_json::{Map, Value, json};

/// The value of `evaluation.best` that makes the last round the result.
const NO_BEST: &str = "none";
/// The local steps of a run that states no length. With one epoch each, a site with k times the rows would take k times the
/// steps and also have k times the weight, so the model would fit that site alone.
const EQUAL_STEPS: u32 = 10;

/// The server's rate of FedYogi for a table. The paper's 0.01 suits deep networks and thousands of rounds: no weight moves
/// by more than about the rate in a round.
const YOGI_RATE: f64 = 0.1;
/// The largest ε of a run of DP-SGD that is evaluated by default. A site's default policy accepts that evaluation's noise.
const EVALUATED_EPSILON: f64 = 10.0;

/// Validates a parsed run file, and adds the defaults that depend on which keys it writes.
pub(crate) fn complete(mut spec: RunSpec, file: &toml::Table) -> Result<RunSpec, SpecError> {
    let is_written = |section: &str, key: &str| file.get(section).and_then(|keys| keys.get(key)).is_some();
    spec.evaluation.best.take_if(|best| best.metric == NO_BEST);
    let pipeline = spec.pipeline();
    if pipeline.is_gossip() && !is_written("cohort", "min_updates") {
        spec.cohort.min_updates = majority(&spec);
    }
    if has_equal_steps_by_default(&spec) && !is_written("local", "epochs") {
        spec.local.steps.get_or_insert(EQUAL_STEPS);
    }
    if has_yogi_rate_by_default(&spec) {
        spec.algorithm.params.entry("server_lr").or_insert(json!(YOGI_RATE));
    }
    if pipeline.is_peer_sum() && spec.evaluation.federated {
        spec.evaluation.share_scores.get_or_insert(true);
    }
    let is_written = |key: &str| is_written("evaluation", key);
    let evaluated = with_evaluation(&spec, is_written).or_else(|| with_noised_evaluation(&spec, is_written));
    let evaluated = evaluated.and_then(|evaluated| {
        // Some ways of training cannot be evaluated at the sites.
        let evaluated = evaluated.completed().ok()?;
        RunPlan::compile(evaluated.clone(), Target::Simulator).is_ok().then_some(evaluated)
    });
    evaluated.map_or_else(|| spec.completed(), Ok)
}

/// Returns the fewest peers of which a network partition leaves at most one group.
pub(crate) fn majority(spec: &RunSpec) -> usize {
    spec.topology.as_ref().map_or(0, |section| section.nodes) / 2 + 1
}

/// Returns whether the run trains a model for tables on the sites' own data without noise.
fn has_equal_steps_by_default(spec: &RunSpec) -> bool {
    matches!(spec.model, ModelSpec::Linear { .. } | ModelSpec::Mlp { .. })
        && spec.privacy.is_none()
        && spec.data.partition.is_none()
        && !spec.evaluation.only
}

fn has_yogi_rate_by_default(spec: &RunSpec) -> bool {
    spec.algorithm.kind == "fedyogi" && has_equal_steps_by_default(spec)
}

/// Adds one evaluation to DP-SGD on the sites' own tables. It shows the bias of a `clip_norm` that is too small.
fn with_noised_evaluation(spec: &RunSpec, is_written: impl Fn(&str) -> bool) -> Option<RunSpec> {
    let NoiseLevel::Epsilon(epsilon) = spec.privacy.as_ref()?.noise() else { return None };
    let schema = spec.data.schema.as_ref();
    let has_table =
        schema.map_or(spec.data.variables.is_some(), |it| matches!(it.content(), SchemaContent::Table(_)));
    let is_default = has_table
        && epsilon <= EVALUATED_EPSILON
        && spec.pipeline().noise() == Some(Noise::Records)
        && matches!(spec.model, ModelSpec::Linear { .. } | ModelSpec::Mlp { .. })
        && spec.mode == RunMode::Federated
        && spec.data.partition.is_none()
        && !["federated", "central", "every", "details", "best"].into_iter().any(is_written);
    let mut spec = is_default.then(|| spec.clone())?;
    // Without a survey, only the details show a bias.
    let details = schema.is_some_and(|schema| schema.quantity().is_none());
    (spec.evaluation.federated, spec.evaluation.every, spec.evaluation.details) =
        (true, spec.rounds, details);
    Some(spec)
}

/// Returns whether the run trains a built-in model on the sites' own data without noise.
fn is_evaluated_by_default(spec: &RunSpec) -> bool {
    let is_other = matches!(
        spec.model,
        ModelSpec::External(_) | ModelSpec::BlackBox { .. } | ModelSpec::Flat { .. } | ModelSpec::None
    );
    // A partition divides a benchmark, whose test set must not select the model.
    !is_other
        && spec.privacy.is_none()
        && spec.data.partition.is_none()
        && spec.evaluation.every > 0
        && !spec.pipeline().is_gossip()
}

fn with_evaluation(spec: &RunSpec, is_written: impl Fn(&str) -> bool) -> Option<RunSpec> {
    let keys = &spec.evaluation;
    let is_declined = is_written("federated") || is_written("central") && keys.central;
    let is_federated = keys.share_scores.unwrap_or(keys.federated || !is_declined);
    if !is_federated || !is_evaluated_by_default(spec) {
        return None;
    }
    let mut spec = spec.clone();
    let (shares, keys) = (spec.pipeline().is_peer_sum() && !keys.only, &mut spec.evaluation);
    keys.federated |= shares || spec.mode == RunMode::Federated;
    keys.share_scores = keys.share_scores.or(shares.then_some(true));
    keys.details |= !is_written("details");
    if !is_written("best") && !keys.only {
        keys.best = Some(BestMetric { metric: LOSS.to_owned(), goal: None });
    }
    Some(spec)
}

/// Makes the file of a stored run give that run again when [`complete`] reads it.
pub(crate) fn state_in_file(spec: &RunSpec, file: &mut Value) {
    // No new run may lack the survey.
    if lacks_survey(spec) {
        file["privacy"]["survey"] = Value::Null;
    }
    // Written steps would override the `local.epochs` that a user gives to a copy.
    if has_equal_steps_by_default(spec) && (spec.local.steps, spec.local.epochs) == (Some(EQUAL_STEPS), 1) {
        (file["local"]["steps"], file["local"]["epochs"]) = (Value::Null, Value::Null);
    }
    if is_evaluated_by_default(spec) && spec.evaluation.federated {
        file["evaluation"]["details"] = json!(spec.evaluation.details);
        if spec.evaluation.best.is_none() && !spec.evaluation.only {
            file["evaluation"]["best"] = json!(NO_BEST);
        }
    }
}

/// Gives `errors` a value in each exact regression that has none.
fn fill_errors(spec: &mut RunSpec, value: impl Fn(&Map<String, Value>) -> &'static str) {
    if spec.analysis.is_none() || spec.privacy.is_some() {
        return;
    }
    let mut definitions = crate::study::definitions(spec);
    let lacks = |keys: &&mut Map<String, Value>| {
        !keys.contains_key("errors") && keys.get("kind").is_some_and(|kind| kind == "glm" || kind == "cox")
    };
    let filled =
        definitions.values_mut().filter(lacks).map(|keys| keys.insert("errors".into(), json!(value(keys))));
    if filled.count() > 0 {
        (spec.analysis, spec.analyses) = (Some(crate::study::placeholder()), Some(definitions));
    }
}

/// Returns whether a private run has declared ranges whose scales a survey could measure, and no survey.
fn lacks_survey(spec: &RunSpec) -> bool {
    if spec.privacy.is_none() || crate::survey::has_survey(spec) {
        return false;
    }
    // A written schema gives the scales itself. Only a regression and trees need more than those.
    let declared = DeclaredVariables::from_spec(spec).to_schema(spec.analysis.is_some()).ok();
    let has_only_ranges = declared.is_some() && declared == spec.data.schema;
    if let Some(study) = crate::study(spec) {
        let has_model = study
            .analyses()
            .iter()
            .any(|one| matches!(one.kind(), analyses::AnalysisKind::Glm | analyses::AnalysisKind::Trees));
        return (has_only_ranges || has_model) && study.with_survey(false).has_survey();
    }
    if !has_only_ranges {
        return false;
    }
    let mut surveyed = spec.clone();
    set_survey(&mut surveyed, true);
    spec.pipeline().noise() == Some(Noise::Records)
        && !spec.evaluation.only
        && crate::survey::is_pending(&surveyed)
}

fn set_survey(spec: &mut RunSpec, survey: bool) {
    spec.privacy = spec.privacy.take().map(|privacy| privacy.with_survey(survey));
    if let Some(releases) = crate::study(spec).and_then(|study| study.private_releases()) {
        spec.rounds = releases.into();
    }
}

/// Writes the defaults of a new run that do not depend on its file.
pub(crate) fn resolve(mut spec: RunSpec) -> Result<RunSpec, SpecError> {
    held_out::resolve_default(&mut spec);
    crate::personal::resolve_selection(&mut spec)?;
    crate::weighting::resolve_default(&mut spec)?;
    if spec.mode == RunMode::Decentralised {
        // Peers apply this limit to a lack of progress.
        timeouts::state_defaults(&mut spec);
    }
    if spec.analysis.is_some() {
        spec.cohort.require_all.get_or_insert(true);
    }
    fill_errors(&mut spec, |_| "person");
    if lacks_survey(&spec) {
        let is_declined = spec.privacy.as_ref().is_some_and(|privacy| privacy.survey().is_some());
        crate::check::require(!is_declined, "privacy.survey", || {
            "a new private run always measures the scales of its declared ranges, because a wide range would otherwise spoil \
             the result; remove the key"
                .into()
        })?;
        set_survey(&mut spec, true);
        spec.check()?;
    }
    Ok(spec)
}

/// Writes what the omitted keys of a stored run mean, so that it keeps that meaning as the file of a new run.
pub(crate) fn state_stored(stored: &RunSpec) -> RunSpec {
    let (mut spec, mut new) = (stored.clone(), stored.clone());
    held_out::resolve_default(&mut new);
    if new.data.held_out != spec.data.held_out {
        spec.data.held_out = Some(held_out::rule_of_run(stored));
    }
    crate::weighting::state_stored_default(&mut spec);
    if has_yogi_rate_by_default(&spec) {
        spec.algorithm.params.entry("server_lr").or_insert(json!(0.01));
    }
    if spec.analysis.is_some() {
        spec.cohort.require_all.get_or_insert(false);
    }
    fill_errors(
        &mut spec,
        |keys| if crate::methods::is_robust_by_default(keys) { "robust" } else { "model" },
    );
    if lacks_survey(&spec) {
        set_survey(&mut spec, false);
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAINING: &str = "name='r'\nrounds=4\nmodel.kind='linear'\ndata.name='d'\n";
    const PEERS: &str = "mode='decentralised'\ntopology={kind='full',nodes=5}\n";
    const GLM: &str = "name='r'\ndata.name='d'\nanalysis={kind='glm',family='linear',outcome='y'}\n";
    const RANGES: &str = "data.variables={x.range=[0,9],y={range=[0,9],target=true}}\n";
    const DP_SGD: &str = "local.steps=1\nprivacy={unit='record',adjacency='zero_out',mechanism='dp_sgd',clip_norm=1.0,\
        run_epsilon=2.0,delta=1e-5,sampling.kind='everyone'}\n";

    #[test]
    fn a_built_in_model_is_evaluated_and_keeps_its_best_round() {
        for (keys, expected) in [
            ("", [true; 3]),
            ("evaluation.stop.after=2", [true; 3]),
            ("secure={}", [true; 3]),
            (PEERS, [true; 3]),
            ("evaluation={best='none',details=false}", [true, false, false]),
            ("evaluation.federated=false", [false; 3]),
            ("evaluation={central=true,best='loss'}", [false, false, true]),
            ("evaluation.every=0", [false; 3]),
            ("data.partition.kind='iid'", [false; 3]),
            (&format!("{PEERS}evaluation.share_scores=false"), [false; 3]),
            (DP_SGD, [false; 3]),
            (&format!("{RANGES}{DP_SGD}"), [true, false, false]),
            (&format!("{RANGES}{DP_SGD}evaluation.federated=false"), [false; 3]),
        ] {
            let found = RunSpec::from_toml(&format!("{TRAINING}{keys}")).unwrap().evaluation;
            assert_eq!([found.federated, found.details, found.best.is_some()], expected, "{keys}");
        }
    }

    #[test]
    fn sites_take_equal_steps_unless_the_file_states_a_length_or_divides_a_benchmark() {
        let steps = |text: &str| RunSpec::from_toml(text).unwrap().local.steps;
        for (keys, expected) in [
            ("local.lr=0.1", Some(EQUAL_STEPS)),
            (PEERS, Some(EQUAL_STEPS)),
            ("local.steps=3", Some(3)),
            ("local.epochs=1", None),
            ("data.partition.kind='iid'", None),
        ] {
            assert_eq!(steps(&format!("{TRAINING}{keys}")), expected, "{keys}");
        }
        let copy = crate::project::to_run_file(&RunSpec::from_toml(TRAINING).unwrap()).unwrap();
        assert_eq!(steps(&copy.replace("[local]", "[local]\nepochs=2")), None);
    }

    #[test]
    fn a_new_run_gets_each_default_and_a_stored_one_keeps_its_meaning() {
        let private = "privacy={run_epsilon=2.0,delta=1e-5}\ndata.variables={x.range=[0,9],y.range=[0,9]}";
        for (text, written) in [
            (TRAINING.to_owned(), r#""best":{"#),
            (TRAINING.to_owned(), r#""steps":10"#),
            (format!("{TRAINING}algorithm.kind='fedyogi'"), r#""server_lr":0.1"#),
            (format!("{TRAINING}evaluation.federated=true"), r#""details":true"#),
            (format!("{TRAINING}{PEERS}algorithm.kind='sgp'"), r#""min_updates":3"#),
            (format!("{TRAINING}{RANGES}{DP_SGD}"), r#""survey":true"#),
            (format!("{GLM}{private}"), r#""survey":true"#),
            (GLM.to_owned(), r#""errors":"person""#),
            (GLM.to_owned(), r#""require_all":true"#),
        ] {
            let (new, stored) =
                (RunSpec::from_toml(&text).unwrap(), RunSpec::from_stored_toml(&text).unwrap());
            assert!(new.to_json().contains(written) && !stored.to_json().contains(written), "{text}");
            for spec in [new, stored] {
                let copy = RunSpec::from_toml(&crate::project::to_run_file(&spec).unwrap()).unwrap();
                if lacks_survey(&spec) {
                    assert!(crate::survey::has_survey(&copy), "{text}");
                } else {
                    assert_eq!(copy, spec.with_stored_defaults(), "{text}");
                }
                assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
            }
        }
    }
}
