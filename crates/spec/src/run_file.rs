//! Parses a run file, or its stored form.

use crate::{
    RunSpec, SpecError,
    aliases::RUN_FILE,
    analysis, json_schema,
    key_faults::{self, Diagnosis, KeyFault},
};
use serde::{Deserialize, Deserializer, de::Error};
use toml::{Value, de::DeTable};

/// The name that errors give to the whole file.
const WHOLE_FILE: &str = "run file";

/// Why a text is not a run file.
pub(crate) enum ParseError {
    Syntax(toml::de::Error),
    /// The fault, and the position of its key in the text.
    Key(KeyFault, Option<std::ops::Range<usize>>),
}

impl ParseError {
    pub(crate) fn into_spec_error(self, text: &str) -> SpecError {
        match self {
            Self::Syntax(error) => SpecError::new(WHOLE_FILE, error.to_string()),
            Self::Key(fault, None) => SpecError::new(WHOLE_FILE, fault.problem),
            Self::Key(fault, Some(span)) => {
                let line = key_faults::line_at(text, span.start);
                SpecError::new(&fault.path.join("."), format!("{} (line {line})", fault.problem))
            }
        }
    }
}

/// Explains why scikit-learn's `"balanced"` is not accepted, and what has the same effect.
fn balanced_weights_fault(file: &Value) -> Option<KeyFault> {
    (file.get("data")?.get("class_weights")?.as_str()? == "balanced").then(|| {
        let problem = "\"balanced\" needs the number of rows in each class, which sites do not send before training; give each \
            class the weight 1 / (number of classes × its share of the rows), as in `{ no = 0.56, yes = 5 }` for 10 % yes, or \
            train without weights and use `starling predict --threshold` with the rare class's share";
        KeyFault::new(vec!["data".to_owned(), "class_weights".to_owned()], problem.to_owned())
    })
}

/// Parses either spelling of a run file. The keys of an algorithm, a topology or an analysis are left to validation.
pub(crate) fn parse(text: &str) -> Result<RunSpec, ParseError> {
    let mut document = DeTable::parse(text).map_err(ParseError::Syntax)?;
    RUN_FILE.translate(document.get_mut(), &[]).map_err(|error| ParseError::Syntax(Error::custom(error)))?;
    let file = key_faults::to_value(document.get_ref());
    let parsed = deserialize(is_analysis(&file), toml::de::Deserializer::from(document.clone()));
    let fault = match (ignored_fault(&file).or_else(|| balanced_weights_fault(&file)), parsed) {
        (Some(fault), _) => fault,
        (None, Ok(spec)) => return Ok(spec),
        (None, Err(error)) => {
            parser_fault(&file).unwrap_or_else(|| KeyFault::new(Vec::new(), explain(&error)))
        }
    };
    let span = key_faults::key_span(document.get_ref(), &fault.path);
    Err(ParseError::Key(fault, span))
}

/// Returns the key that is unknown, has the wrong type or cannot be parsed. `file` has released names.
pub fn find_run_file_fault(file: &Value) -> Option<KeyFault> {
    let validate = |file: &Value| match deserialize(is_analysis(file), file.clone()) {
        Ok(spec) => spec.completed().err().map(|error| error.to_string()),
        Err(error) => Some(explain(&error)),
    };
    ignored_fault(file)
        .or_else(|| parser_fault(file))
        .or_else(|| Diagnosis::new(file, &validate)?.schema_fault(json_schema::run_file_keys()))
}

fn is_analysis(file: &Value) -> bool {
    file.get("analysis").or(file.get("analyses")).is_some()
}

fn deserialize<'de, D: Deserializer<'de>>(is_analysis: bool, file: D) -> Result<RunSpec, D::Error> {
    if is_analysis { analysis::deserialize(file) } else { <RunSpec as Deserialize>::deserialize(file) }
}

fn explain(error: &toml::de::Error) -> String {
    RUN_FILE.explain(error.message().trim())
}

/// Returns a mistake that the parser would accept.
fn ignored_fault(file: &Value) -> Option<KeyFault> {
    key_faults::non_finite_number(file, json_schema::run_file_keys).or_else(|| {
        // A data schema may have the keys of a later release, so only misspellings are errors.
        file.get("data")?.get("schema")?;
        key_faults::misspelt_key(file, json_schema::run_file_keys(), &["data", "schema"])
    })
}

fn parser_fault(file: &Value) -> Option<KeyFault> {
    let is_analysis = is_analysis(file);
    let mode = file.get("mode").and_then(|mode| crate::RunMode::deserialize(mode.clone()).ok());
    if is_analysis && mode == Some(crate::RunMode::Decentralised) {
        return Some(KeyFault::new(vec!["mode".to_owned()], analysis::NEEDS_COORDINATOR.to_owned()));
    }
    let parse = |file: &Value| deserialize(is_analysis, file.clone()).err().map(|error| explain(&error));
    let diagnosis = Diagnosis::new(file, &parse)?;
    let mut fault =
        diagnosis.schema_fault(json_schema::run_file_keys()).unwrap_or_else(|| diagnosis.narrow());
    fault.problem.extend(advice(file, &fault.path.join(".")));
    Some(fault)
}

/// Returns the next step for two common mistakes.
fn advice(file: &Value, key: &str) -> Option<&'static str> {
    const TREES: [&str; 7] = ["trees", "xgboost", "lightgbm", "catboost", "gbdt", "forest", "random-forest"];
    match key {
        "model.kind" if TREES.contains(&file.get("model")?.get("kind")?.as_str()?) => Some(
            "; boosted trees are an analysis, for which `starling init run DATA --model trees` writes a run file",
        ),
        "privacy" if file.get("privacy")?.get("unit").is_none() => Some(
            "; to protect each row, write `unit = \"record\"`, and see the complete example in docs/guides/differential-privacy.md",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAINING: &str = "name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'\n";

    #[test]
    fn an_error_has_one_key_and_its_line() {
        for (keys, key, problem) in [
            ("data.derived={a='b'}", "data.derived", "(did you mean `derive`?) (line 5)"),
            ("project='p'\ntags=['a']\ndata.where='a > 1'", "data.where", "expected an array (line 7)"),
            (
                "data.variables.crp.range=[0,inf]",
                "data.variables.crp.range",
                "expected a finite number (line 5)",
            ),
            ("[cohort]\nsize=2\nmin_workers=-1", "cohort.min_workers", "of at least 0 (line 7)"),
            ("[data.partition]\nkind='dirichlet'", "data.partition", "missing field `alpha` (line 5)"),
            ("[data.partition]\nkind='id'", "data.partition.kind", "(did you mean `iid`?) (line 6)"),
            ("seed=18446744073709551615\nlocal.lr=nan", "local.lr", "(line 6)"),
        ] {
            let text = format!("{TRAINING}{keys}");
            let error = RunSpec::from_toml(&text).unwrap_err();
            assert!(error.key == key && error.detail.ends_with(problem), "{keys}: {error}");
        }
    }

    #[test]
    fn a_limit_that_could_be_infinite_still_can() {
        let spec = RunSpec::from_toml(&format!("{TRAINING}update_validation.max_norm=inf")).unwrap();
        assert_eq!(spec.vetting.max_norm, Some(f64::INFINITY));
        let curve = "name='r'\ndata.name='d'\n[analysis]\nkind='kaplan-meier'\ntime='t'\nevent='e'\n";
        let unlimited = RunSpec::from_toml(&format!("{curve}until=inf")).unwrap();
        assert_eq!(unlimited, RunSpec::from_toml(curve).unwrap());
        assert_eq!(RunSpec::from_toml(&format!("{curve}until=-inf")).unwrap_err().key, "analysis.until");
    }

    #[test]
    fn an_infinite_value_is_refused_instead_of_being_stored_as_null() {
        let error = RunSpec::from_toml(&format!("{TRAINING}evaluation.budget_share=inf")).unwrap_err();
        assert_eq!(error.key, "evaluation.budget_share");
    }

    #[test]
    fn a_data_schema_may_have_unknown_keys_that_are_not_misspellings() {
        let read = |key: &str| {
            RunSpec::from_toml(&format!(
                "{TRAINING}[data.schema]\nversion=1\nkind='table'\nlabel={{name='y',kind='yes-no'}}\n\
                 columns=[{{name='x',kind='number',range=[0,1],{key}='mg'}}]"
            ))
        };
        read("comment").unwrap();
        assert_eq!(read("unti").unwrap_err().key, "data.schema.columns.0.unti");
    }

    #[test]
    fn balanced_class_weights_are_refused_with_a_remedy() {
        let text = "name='r'\nrounds=1\nmodel.kind='linear'\ndata={name='d',class_weights='balanced'}";
        let error = RunSpec::from_toml(text).unwrap_err();
        assert!(error.key == "data.class_weights" && error.detail.contains("--threshold"), "{error}");
    }
}
