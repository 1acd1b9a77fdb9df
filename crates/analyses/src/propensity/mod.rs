//! Inverse probability of treatment weights for a GLM or a Cox model, from a logistic model of the same run.
//!
//! Each site computes its rows' weights from the fitted coefficients. The outcome model reads them as one more column.

mod balance;
mod rounds;
mod weights;

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    Analysis, AnalysisError,
    glm::{Family, GlmMethod},
    refit::{Procedure, RefitMethod},
    regression::LocalModel,
    section::SectionContext,
    settings::KindSettings,
    study::{Earlier, Keys, Method, Parser},
};

/// The name of the column that holds the weights.
pub(crate) const COLUMN: &str = "propensity weights";

/// Weights from a model of the treatment.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PropensitySettings {
    /// The name of a logistic `glm` analysis whose outcome is the treatment.
    propensity: String,
    /// The population whose average treatment effect is estimated. Default: `ate`.
    #[serde(default)]
    estimand: Estimand,
    /// Scales the weights of each treatment group to an expected mean of 1.
    #[serde(default)]
    stabilise: bool,
    /// Limits the weights to two of their quantiles, such as `[0.01, 0.99]`. It needs `[secure]`.
    truncate: Option<[f64; 2]>,
    /// The largest weight. Larger ones are lowered to it.
    max: Option<f64>,
}

/// The population of a treatment effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Estimand {
    /// All rows.
    #[default]
    Ate,
    /// The treated rows.
    Att,
}

/// Returns the schema of the key `weights` in both of its forms.
pub(crate) fn weights_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "properties": { "weights": {
        "description": "A column with each row's weight, or `{ propensity = \"NAME\" }` for inverse probability of \
                        treatment weights from the logistic model `[analyses.NAME]`.",
        "anyOf": [{ "type": "string" }, generator.subschema_for::<PropensitySettings>()],
    } } })
}

impl PropensitySettings {
    fn describe(&self) -> String {
        let estimand = if self.estimand == Estimand::Ate { "ATE" } else { "ATT" };
        let parts = [
            Some(format!("{estimand} weights from `{}`", self.propensity)),
            self.stabilise.then(|| "stabilised".to_owned()),
            self.truncate.map(|[low, high]| format!("truncated at the quantiles {low} and {high}")),
            self.max.map(|max| format!("at most {max}")),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    fn validate(&self) -> Result<(), AnalysisError> {
        if let Some([low, high]) = self.truncate
            && !((0.0..0.5).contains(&low) && high > 0.5 && high <= 1.0)
        {
            let problem =
                format!("is [{low}, {high}], expected quantiles below and above 0.5, such as [0.01, 0.99]");
            return Err(AnalysisError::setting("weights.truncate", problem));
        }
        match self.max {
            Some(max) if max <= 1.0 => {
                Err(AnalysisError::setting("weights.max", format!("is {max}, expected above 1")))
            }
            _ => Ok(()),
        }
    }
}

#[derive(Debug)]
struct PropensityWeighting {
    settings: PropensitySettings,
    treatment: GlmMethod,
    outcome: Arc<dyn Method>,
}

/// Parses a regression with `parse_model`, and adds propensity weights if its key `weights` is a table.
pub(crate) fn parse(
    mut keys: Keys,
    earlier: &Earlier,
    parse_model: Parser,
) -> Result<Arc<dyn Method>, AnalysisError> {
    const KEY: &str = "weights.propensity";
    let Some(table @ Value::Object(_)) = keys.clone().remove("weights") else {
        return parse_model(keys, earlier);
    };
    let settings = PropensitySettings::deserialize(table)
        .map_err(|error| AnalysisError::setting("weights", error.to_string()))?;
    settings.validate()?;
    keys.insert("weights", COLUMN);
    if !keys.contains("errors") {
        keys.insert("errors", "robust");
    }
    let outcome = parse_model(keys, earlier)?;
    let (name, method) = (&settings.propensity, earlier.get(KEY, &settings.propensity)?);
    let is_plain =
        |glm: &&GlmMethod| glm.family() == Family::Logistic && glm.weights().is_none() && !glm.has_totals();
    let problem = match method.downcast::<GlmMethod>().filter(is_plain).cloned() {
        None => format!("`{name}` must be a logistic `glm` of the treatment, without weights or totals"),
        Some(treatment) if treatment.uses_all_columns() => {
            format!("`{name}` uses all columns, and so would adjust for the outcome: list its confounders")
        }
        Some(treatment) => {
            return Ok(RefitMethod::shared(PropensityWeighting { settings, treatment, outcome }));
        }
    };
    Err(AnalysisError::setting(KEY, problem))
}

impl Procedure for PropensityWeighting {
    fn models(&self) -> Vec<&dyn Method> {
        vec![&*self.outcome, &self.treatment]
    }

    fn build(&self, context: &SectionContext) -> Result<Box<dyn Analysis>, AnalysisError> {
        Ok(Box::new(rounds::WeightedRegression::new(self, context)?))
    }

    fn local_model(&self, context: &SectionContext) -> Result<LocalModel, AnalysisError> {
        rounds::WeightedRegression::local_model(self, context)
    }

    fn privacy_refusal(&self) -> &'static str {
        "propensity weighting lets one row change the weights of all others"
    }

    fn needs_secure_aggregation(&self) -> bool {
        self.settings.truncate.is_some()
    }

    fn computed_column(&self) -> Option<(&'static str, String)> {
        Some((COLUMN, self.settings.describe()))
    }
}
