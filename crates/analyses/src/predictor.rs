//! Predictions and their errors for the models that analyses export: boosted trees and regressions.

use crate::{
    AnalysisError, Column, ColumnKind, Columns, MISSING, UNLISTED, Values,
    cox::CoxModel,
    glm::{Family, GlmModel},
    model_schema,
    model_structure::ModelStructure,
    trees::xgboost::TreeModel,
};

/// An exported model of any kind.
#[derive(Debug, Clone)]
pub struct Predictor {
    inputs: Vec<Column>,
    outcome: Column,
    model: FittedModel,
}

#[derive(Debug, Clone)]
enum FittedModel {
    Trees(TreeModel),
    Glm(GlmModel),
    Cox(CoxModel),
}

/// The errors of numeric predictions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RegressionErrors {
    /// The mean absolute error.
    pub mae: f64,
    /// The root mean squared error.
    pub rmse: f64,
    /// The coefficient of determination, or `None` if the outcome is constant.
    pub r2: Option<f64>,
}

impl RegressionErrors {
    /// Compares predictions with their outcomes. The errors are NaN if there are none.
    pub fn new(predictions: &[f64], outcomes: &[f64]) -> Self {
        let rows = outcomes.len() as f64;
        let errors = || predictions.iter().zip(outcomes).map(|(prediction, outcome)| prediction - outcome);
        let squares: f64 = errors().map(|error| error * error).sum();
        let mean = outcomes.iter().sum::<f64>() / rows;
        let total: f64 = outcomes.iter().map(|outcome| (outcome - mean) * (outcome - mean)).sum();
        Self {
            mae: errors().map(f64::abs).sum::<f64>() / rows,
            rmse: libm::sqrt(squares / rows),
            r2: outcomes.windows(2).any(|pair| pair[0] != pair[1]).then(|| 1.0 - squares / total),
        }
    }
}

impl Predictor {
    /// Returns whether a model file is JSON. A safetensors file has zero bytes in its first field.
    pub fn is_json(bytes: &[u8]) -> bool {
        let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        text.trim_ascii_start().starts_with(b"{") && !bytes.iter().take(8).any(|&byte| byte == 0)
    }

    /// Parses and validates a model file.
    pub fn from_json(text: &str) -> Result<Self, AnalysisError> {
        #[derive(serde::Deserialize)]
        struct Keys {
            learner: Option<serde::de::IgnoredAny>,
            format: Option<serde_json::Value>,
        }
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let keys: Keys =
            serde_json::from_str(text).map_err(|error| AnalysisError::Model(error.to_string()))?;
        if keys.learner.is_some() {
            let model = TreeModel::parse(text).map_err(AnalysisError::Model)?;
            let (inputs, outcome) = (model.features.clone(), model.outcome.clone());
            return Ok(Self { inputs, outcome, model: FittedModel::Trees(model) });
        }
        if keys.format.is_none() {
            let problem = "it holds neither trees nor a regression: write the model with `starling run export --model`, or at a site with `starling worker export --model`";
            return Err(AnalysisError::Model(problem.to_owned()));
        }
        if keys.format.is_some_and(|format| format == CoxModel::FORMAT) {
            let model = CoxModel::from_json(text)?;
            let outcome = CoxModel::outcome_column();
            return Ok(Self { inputs: model.columns(), outcome, model: FittedModel::Cox(model) });
        }
        GlmModel::from_json(text).map(Self::from_glm)
    }

    fn from_glm(model: GlmModel) -> Self {
        let outcome = model.outcome_column();
        Self { inputs: model.columns(), outcome, model: FittedModel::Glm(model) }
    }

    /// Returns the columns that the model reads.
    pub fn inputs(&self) -> &[Column] {
        &self.inputs
    }

    /// Returns [`Self::inputs`] with the scales that the model file records.
    pub fn scaled_inputs(&self) -> Vec<Column> {
        let schema = match &self.model {
            FittedModel::Trees(model) => model.schema.as_ref(),
            FittedModel::Glm(model) => model.schema(),
            FittedModel::Cox(model) => model.schema.as_ref(),
        };
        model_schema::with_stored_scales(&self.inputs, schema)
    }

    /// Returns how the model computes its outputs.
    pub fn structure(&self) -> ModelStructure<'_> {
        match &self.model {
            FittedModel::Trees(model) => ModelStructure::Trees { base: &model.base, trees: &model.trees },
            FittedModel::Glm(model) => {
                ModelStructure::Regression { family: model.family, terms: model.terms() }
            }
            FittedModel::Cox(model) => {
                ModelStructure::Regression { family: Family::Poisson, terms: model.terms() }
            }
        }
    }

    /// Returns the predicted column. Its levels are the classes.
    pub fn outcome(&self) -> &Column {
        &self.outcome
    }

    /// Returns a model that computes a transformed outcome, such as `log(y)`, or `None` if the outcome is a column. Fails for
    /// a model with binomial totals.
    pub fn outcome_transformation(&self) -> Result<Option<Self>, AnalysisError> {
        let FittedModel::Glm(model) = &self.model else { return Ok(None) };
        Ok(model.outcome_transformation()?.map(Self::from_glm))
    }

    /// Returns whether this is a Cox model. It predicts a relative hazard, which no table holds as an outcome.
    pub fn predicts_hazard(&self) -> bool {
        matches!(self.model, FittedModel::Cox(_))
    }

    pub(crate) fn kind(&self) -> crate::AnalysisKind {
        match self.model {
            FittedModel::Trees(_) => crate::AnalysisKind::Trees,
            FittedModel::Glm(_) => crate::AnalysisKind::Glm,
            FittedModel::Cox(_) => crate::AnalysisKind::Cox,
        }
    }

    pub(crate) fn has_formula(&self) -> bool {
        matches!(&self.model, FittedModel::Glm(model) if model.has_formula())
    }

    /// Returns the number of values for each row: one for each class, or one for a numeric outcome.
    pub fn width(&self) -> usize {
        self.outcome.levels().len().max(1)
    }

    /// Returns [`Self::width`] values for each row: the logit of each class, or the expected outcome.
    ///
    /// `rows` has the columns of [`Self::inputs`]. A regression gives NaN for a row with a missing value.
    pub fn outputs(&self, rows: &Columns) -> Vec<f64> {
        match &self.model {
            FittedModel::Trees(model) if self.width() == 2 => {
                model.margins(rows).into_iter().flat_map(|margin| [0.0, margin]).collect()
            }
            FittedModel::Trees(model) => model.margins(rows),
            FittedModel::Glm(model) if model.family == Family::Logistic => {
                let logits = |p: f64| [1.0 - p, p].map(|p| libm::log(p.clamp(f64::MIN_POSITIVE, 1.0)));
                model.predict(rows).into_iter().flat_map(logits).collect()
            }
            FittedModel::Glm(model) => model.predict(rows),
            FittedModel::Cox(model) => model.predict(rows),
        }
    }

    /// Returns the same as [`Self::outputs`], with probabilities in place of logits.
    pub fn predict(&self, rows: &Columns) -> Vec<f64> {
        let mut outputs = self.outputs(rows);
        outputs.chunks_exact_mut(self.width()).filter(|row| row.len() > 1).for_each(softmax);
        outputs
    }
}

/// Replaces one row's logits by its probabilities.
pub(crate) fn softmax(logits: &mut [f64]) {
    let largest = logits.iter().copied().fold(f64::MIN, f64::max);
    for logit in logits.iter_mut() {
        *logit = libm::exp(*logit - largest);
    }
    let total: f64 = logits.iter().sum();
    for weight in logits {
        *weight /= total;
    }
}

/// Converts a column of a run's schema to a model's input, whose type and order of levels may differ.
#[derive(Debug)]
pub(crate) struct InputMapping {
    /// The index of the column in the run's schema.
    pub(crate) column: usize,
    is_numeric: bool,
    /// The input's number or code for each level of the column. It is NaN if the input has no such value.
    by_level: Vec<f64>,
}

impl InputMapping {
    pub(crate) fn new(input: &Column, index: usize, column: &Column) -> Result<Self, AnalysisError> {
        let levels = column.levels();
        let input_levels = input.levels();
        let by_level: Vec<f64> = match (&column.kind, &input.kind) {
            (ColumnKind::Number { .. }, ColumnKind::Number { .. }) => Vec::new(),
            (ColumnKind::YesNo, ColumnKind::Number { .. } | ColumnKind::YesNo) => vec![0.0, 1.0],
            (ColumnKind::Category { .. }, ColumnKind::Number { .. }) => {
                levels.iter().map(|level| level.parse().unwrap_or(f64::NAN)).collect()
            }
            _ => {
                let codes: std::collections::BTreeMap<String, f64> = input_levels
                    .iter()
                    .zip(0..)
                    .map(|(level, code)| (level.to_lowercase(), f64::from(code)))
                    .collect();
                levels
                    .iter()
                    .map(|level| codes.get(&level.to_lowercase()).copied().unwrap_or(f64::NAN))
                    .collect()
            }
        };
        let is_numeric = input_levels.is_empty();
        if !(is_numeric && levels.is_empty()) && by_level.iter().all(|value| value.is_nan()) {
            let problem = format!(
                "column `{}` has other values at the sites than in the model: declare it in [data.schema] as it was \
                 for training",
                column.name
            );
            return Err(AnalysisError::setting("model", problem));
        }
        Ok(Self { column: index, is_numeric, by_level })
    }

    pub(crate) fn convert(&self, rows: &Columns) -> Values {
        let source = &rows.values()[self.column];
        let Values::Codes(codes) = source else { return source.clone() };
        let values = codes.iter().map(|&code| self.by_level.get(usize::from(code)).copied());
        if self.is_numeric {
            return Values::Numbers(values.map(|value| value.unwrap_or(f64::NAN)).collect());
        }
        let code = |value: f64| if value.is_nan() { UNLISTED } else { value as u16 };
        Values::Codes(values.map(|value| value.map_or(MISSING, code)).collect())
    }
}
