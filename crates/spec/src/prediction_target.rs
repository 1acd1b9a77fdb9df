//! The `data.predicts` key, which chooses classification or regression when a label column holds integers.
//!
//! The run file decides for all sites, either explicitly or by selecting the best round with a regression
//! metric.

use super::{RunSpec, SpecError, check::require, schema::Schema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Regression metrics of the built-in models.
pub(super) const REGRESSION_METRICS: [&str; 3] = ["mae", "rmse", "r2"];

/// How integers in the label column are interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PredictionTarget {
    /// Classification: each integer identifies a class.
    Classes,
    /// Regression: each integer is a quantity.
    Number,
}

/// Rejects a schema that contradicts `data.predicts`.
pub fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let (Some(predicts), Some(schema)) = (spec.data.predicts, &spec.data.schema) else { return Ok(()) };
    let (specified, found) = match (predicts, schema.quantity().is_some()) {
        (PredictionTarget::Number, false) => ("a number", "classes"),
        (PredictionTarget::Classes, true) => ("classes", "a number"),
        _ => return Ok(()),
    };
    let column = Schema::predicts(schema);
    require(false, "data.predicts", || {
        format!(
            "the run is to predict {specified}, but the data have {found} in `{column}`; correct one of them"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "name='r'\nrounds=9\nmodel={kind='linear'}\n[data]\nname='d'\n";
    const NUMBER: &str = "[data.schema]\nversion=1\nkind='table'\nlabel={name='days',kind='number',mean=1.0,std=2.0}\n\
        columns=[{name='x',kind='number',mean=0.0,std=1.0}]\n";

    #[test]
    fn the_task_follows_from_predicts_or_from_a_regression_metric() {
        let specified =
            |keys: &str| RunSpec::from_toml(&format!("{RUN}{keys}")).unwrap().data_to_read().predicts;
        assert_eq!(specified(""), None);
        assert_eq!(specified("predicts='number'"), Some(PredictionTarget::Number));
        assert_eq!(specified("[evaluation]\nbest='mae'"), Some(PredictionTarget::Number));
        assert_eq!(specified("[evaluation]\nbest='loss'"), None);
    }

    #[test]
    fn a_schema_that_says_something_else_is_refused() {
        let read = |keys: &str| RunSpec::from_toml(&format!("{RUN}{keys}{NUMBER}"));
        read("predicts='number'\n").unwrap();
        let refused = read("predicts='classes'\n").unwrap_err().to_string();
        assert!(
            refused.starts_with("data.predicts: ") && refused.contains("a number in `days`"),
            "{refused}"
        );
    }
}
