//! A Cox model with all keys of its run file.

use super::local_strata::{StrataColumns, WithLocalStrata};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    CoxSettings,
    follow_up::{FollowUp, Strata},
    likelihood::PartialLikelihood,
    questions::Cox,
};
use crate::{
    Analysis, AnalysisError, AnalysisKind, AnalysisSettings,
    formula::{Formula, ModelTerms, Quantity},
    regression::{Design, LocalModel, Regression, StandardErrors},
    section::SectionContext,
    settings::KindSettings,
    study::{Earlier, Keys, Method},
    time_grid,
    variables::{Survival, Variable},
};

/// Which rows share a baseline hazard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Baseline {
    /// The rows of one site.
    #[default]
    Site,
    /// The rows of all sites.
    Common,
}

/// How events at the same time are handled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Ties {
    /// Efron's method, as in R and lifelines.
    #[default]
    Efron,
    /// Breslow's method.
    Breslow,
}

/// The function of time in the test of proportional hazards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum TimeTransform {
    /// Time itself.
    #[default]
    Identity,
    /// The logarithm of time.
    Log,
    /// The pooled Kaplan-Meier curve.
    Km,
}

impl TimeTransform {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Identity => "time",
            Self::Log => "log time",
            Self::Km => "the Kaplan-Meier curve",
        }
    }
}

/// The keys that [`CoxSettings`] lacks.
#[derive(Debug, Default, Deserialize, JsonSchema)]
pub(crate) struct CoxOptions {
    /// An R-style formula, such as `"Surv(months, died) ~ treatment + log(bili)"`. It replaces `columns`. With a left
    /// side, it also replaces `entry`, `time` and `event`.
    formula: Option<String>,
    /// The column with the time after which a row is at risk, for delayed entry or start-stop rows.
    entry: Option<String>,
    /// Categorical columns. Each combination of their values has its own baseline hazard.
    #[serde(default)]
    strata: Vec<String>,
    /// A column with each row's weight, which must not be negative.
    weights: Option<String>,
    /// The standard errors: `"person"`, `"model"`, `"robust"` or `{ cluster = "COLUMN" }`. Each cluster must lie within one
    /// site. Default: `"person"`. Unless a person has several rows, that equals `"robust"` with `weights`, and otherwise `"model"`.
    errors: Option<StandardErrors>,
    /// The default, `"site"`, stratifies by site. `"common"` compares rows across sites, in time intervals with at
    /// least `min_count` events. It needs `[secure]`.
    #[serde(default)]
    baseline: Baseline,
    /// The method for tied times. The default is `"efron"`.
    #[serde(default)]
    ties: Ties,
    /// The function of time in the test of proportional hazards. The default is `"identity"`. `"km"` needs `[secure]`.
    #[serde(default)]
    time_transform: TimeTransform,
    /// The spacing of the time grid for `baseline = "common"` and `time_transform = "km"`. The default is the smallest
    /// power of ten that gives at most 10,000 intervals.
    step: Option<f64>,
}

#[derive(Debug)]
pub(crate) struct CoxMethod {
    settings: CoxSettings,
    options: CoxOptions,
    formula: Option<Formula>,
}

impl From<CoxSettings> for CoxMethod {
    fn from(settings: CoxSettings) -> Self {
        Self { settings, options: CoxOptions::default(), formula: None }
    }
}

pub(crate) fn parse(mut keys: Keys, _: &Earlier) -> Result<Arc<dyn Method>, AnalysisError> {
    let mut options: CoxOptions = keys.take()?;
    let formula = options.formula.as_deref().map(Formula::parse).transpose()?;
    if let Some(formula) = &formula {
        apply_formula(formula, &mut keys, &mut options)?;
    }
    Ok(Arc::new(CoxMethod { settings: keys.finish()?, options, formula }))
}

/// Sets the keys that follow from a formula, and fails if the run file sets them too.
fn apply_formula(formula: &Formula, keys: &mut Keys, options: &mut CoxOptions) -> Result<(), AnalysisError> {
    let replaced = |key| Err(AnalysisError::setting(key, "`formula` replaces this key: remove one of them"));
    if keys.contains("columns") {
        return replaced("columns");
    }
    if let Some(left) = formula.survival() {
        let event_value = left.event_value.iter().map(|value| ("event_value", value));
        for (key, value) in [("time", &left.time), ("event", &left.event)].into_iter().chain(event_value) {
            if keys.contains(key) {
                return replaced(key);
            }
            keys.insert(key, value.as_str());
        }
        if left.entry.clone().and_then(|entry| options.entry.replace(entry)).is_some() {
            return replaced("entry");
        }
    } else if formula.has_response() {
        let problem = "the left side must be Surv(time, event) or Surv(start, stop, event)";
        return Err(AnalysisError::setting("formula", problem));
    }
    if let Some(column) = formula.cluster() {
        let earlier = options.errors.replace(StandardErrors::Cluster(column.to_owned()));
        if earlier.is_some_and(|errors| ![StandardErrors::Robust, StandardErrors::Person].contains(&errors)) {
            return replaced("errors");
        }
    }
    options.strata.extend_from_slice(formula.strata());
    Ok(())
}

impl CoxMethod {
    pub(crate) fn time(&self) -> &str {
        &self.settings.time
    }

    /// Returns the columns that the added keys name, other than the cluster.
    fn auxiliary_columns(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let CoxOptions { entry, strata, weights, .. } = &self.options;
        let all = [("entry", entry.as_slice()), ("strata", strata), ("weights", weights.as_slice())];
        all.into_iter().flat_map(|(key, names)| names.iter().map(move |name| (key, name.as_str())))
    }

    fn cluster(&self) -> Option<(&'static str, &str)> {
        Some(("errors", self.options.errors.as_ref()?.cluster()?))
    }

    /// Also returns the columns from which a site numbers its own strata, if the model has such strata.
    fn regression(
        &self,
        context: &SectionContext,
    ) -> Result<(Regression<PartialLikelihood>, Option<StrataColumns>), AnalysisError> {
        let names = &self.options.strata;
        let agreed: Vec<String> =
            names.iter().filter(|name| context.find("strata", name).is_ok()).cloned().collect();
        if self.local_strata().is_empty() {
            return Ok((self.regression_with(context, Strata::new(context, names)?)?, None));
        }
        Strata::new(context, &agreed)?;
        let (columns, extended) = StrataColumns::new(context, names);
        let name = |name: &String| Ok(extended.columns[extended.find("strata", name)?].name.clone());
        let local = names.iter().map(name).collect::<Result<_, AnalysisError>>()?;
        let strata = Strata { columns: vec![(extended.columns.len() - 1, 1)], count: 1, local };
        Ok((self.regression_with(&context.with(extended), strata)?, Some(columns)))
    }

    fn regression_with(
        &self,
        context: &SectionContext,
        strata: Strata,
    ) -> Result<Regression<PartialLikelihood>, AnalysisError> {
        let Self { settings, options, .. } = self;
        let follow_up = FollowUp {
            survival: Survival::new(
                context,
                &settings.time,
                &settings.event,
                settings.event_value.as_deref(),
            )?,
            entry: options
                .entry
                .as_ref()
                .map(|name| Variable::numeric(context, "entry", name))
                .transpose()?,
            strata,
        };
        Ok(Regression {
            design: self.design(context, &follow_up)?,
            likelihood: PartialLikelihood {
                follow_up,
                baseline: options.baseline,
                ties: options.ties,
                weights: options.weights.clone(),
            },
            min_count: settings.min_count,
        })
    }

    fn design(&self, context: &SectionContext, follow_up: &FollowUp) -> Result<Design, AnalysisError> {
        let FollowUp { survival, entry, strata } = follow_up;
        let mut reserved = vec![survival.event.index, survival.time.index];
        reserved.extend(strata.columns.iter().map(|(column, _)| column));
        for (key, name) in self.auxiliary_columns() {
            reserved.push(context.find(key, name)?);
        }
        let model = match &self.formula {
            Some(formula) => formula.bind(context, &reserved, false)?,
            None => {
                ModelTerms::from_columns(context, &context.select(&self.settings.columns, &reserved)?, false)?
            }
        };
        let responses =
            [&survival.event, &survival.time].into_iter().chain(entry).cloned().map(Quantity::from);
        let mut design =
            Design::from_terms(context, model, &self.settings.reference, responses.collect(), false)?;
        // In R, `x:time` looks like a time-varying effect, but it predicts the outcome from itself.
        if let Some(column) = design.input_columns().into_iter().find(|column| reserved[..2].contains(column))
        {
            let problem = format!(
                "column `{}` is part of the outcome: for an effect that changes over time, use start-stop rows",
                context.columns[column].name
            );
            return Err(AnalysisError::setting(design.key(), problem));
        }
        for &(column, _) in &strata.columns {
            design.also_require(column);
        }
        if let Some(name) = &self.options.weights {
            design.set_weights(context, name)?;
            (design.errors, design.has_sampling_weights) = (StandardErrors::Robust, true);
        }
        if let Some(errors) = &self.options.errors {
            design.errors = errors.clone();
        }
        Ok(design)
    }
}

impl KindSettings for CoxMethod {
    fn validate(&self) -> Result<(), AnalysisError> {
        AnalysisSettings::Cox(self.settings.clone()).validate()?;
        let mut used = vec![("time", self.settings.time.as_str()), ("event", self.settings.event.as_str())];
        for (key, name) in self.auxiliary_columns() {
            if let Some((first, _)) = used.iter().find(|&&(_, other)| other == name) {
                return Err(AnalysisError::setting(
                    key,
                    format!("column `{name}` is already used in `{first}`: name it only once"),
                ));
            }
            used.push((key, name));
        }
        if let Some((key, _)) =
            used.into_iter().chain(self.cluster()).find(|(_, name)| name.trim().is_empty())
        {
            return Err(AnalysisError::setting(key, "is empty, expected the name of a column"));
        }
        if let Some((key, name)) = self.cluster().filter(|_| self.uses_all_columns()) {
            let problem =
                format!("a model of all columns would include the identifiers in `{name}`: list its columns");
            return Err(AnalysisError::setting(key, problem));
        }
        if self.options.step.is_some() && !self.needs_secure_aggregation() {
            let problem = "a model that is stratified by site uses exact times: remove it, or set `baseline = \"common\"`";
            return Err(AnalysisError::setting("step", problem));
        }
        time_grid::validate(self.options.step, None)
    }

    fn named_columns(&self) -> Vec<(&'static str, &str)> {
        let mut named: Vec<_> =
            self.formula.iter().flat_map(Formula::columns).map(|name| ("formula", name)).collect();
        let in_formula = named.len();
        for column in self.settings.named_columns().into_iter().chain(self.auxiliary_columns()) {
            if named[..in_formula].iter().all(|known| known.1 != column.1) {
                named.push(column);
            }
        }
        named
    }

    fn categorical_columns(&self) -> Vec<&str> {
        let mut names = self.settings.categorical_columns();
        names.extend(self.options.strata.iter().map(String::as_str));
        names.extend(self.formula.iter().flat_map(Formula::categorical_columns));
        names
    }

    fn uses_all_columns(&self) -> bool {
        self.formula.as_ref().map_or(self.settings.uses_all_columns(), Formula::uses_all_columns)
    }

    fn needs_secure_aggregation(&self) -> bool {
        self.options.baseline == Baseline::Common || self.options.time_transform == TimeTransform::Km
    }

    fn min_count(&self) -> u64 {
        self.settings.min_count
    }
}

impl Method for CoxMethod {
    fn kind(&self) -> AnalysisKind {
        AnalysisKind::Cox
    }

    fn build(&self, context: &SectionContext) -> Result<Box<dyn Analysis>, AnalysisError> {
        let (regression, columns) = self.regression(context)?;
        let inner = Box::new(Cox::new(regression, self.options.time_transform, self.options.step)?);
        Ok(match columns {
            None => inner,
            Some(columns) => Box::new(WithLocalStrata { inner, columns }),
        })
    }

    fn local_model(&self, context: &SectionContext) -> Result<LocalModel, AnalysisError> {
        let (regression, columns) = self.regression(context)?;
        let model = LocalModel::new(regression);
        Ok(match columns {
            None => model,
            Some(columns) => model.with_table(move |rows| columns.extend(rows)),
        })
    }

    fn local_strata(&self) -> Vec<&str> {
        self.options
            .strata
            .iter()
            .filter(|_| self.options.baseline == Baseline::Site)
            .map(String::as_str)
            .collect()
    }

    /// Includes the keys that split sums by time. An owner who has only allowed `cox` does not expect such sums.
    fn expressions(&self) -> Vec<String> {
        let common = (self.options.baseline == Baseline::Common).then_some(("baseline", "common"));
        let curve = (self.options.time_transform == TimeTransform::Km).then_some(("time_transform", "km"));
        let cluster = self.cluster().map(|(_, name)| ("cluster", name));
        let keys = self.auxiliary_columns().chain(cluster).chain(common).chain(curve);
        let formula = self.formula.iter().map(|formula| formula.text().to_owned());
        formula.chain(keys.map(|(key, value)| format!("{key} = {value}"))).collect()
    }

    fn coded_columns(&self) -> Vec<&str> {
        vec![&self.settings.event]
    }

    fn identifier_columns(&self) -> Vec<&str> {
        Vec::from_iter(self.cluster().map(|(_, name)| name))
    }

    fn privacy_refusal(&self) -> Option<String> {
        AnalysisSettings::Cox(self.settings.clone()).privacy_refusal()
    }
}
