//! A generalised linear model with all keys of its run file: a formula, weights, offsets, totals and standard errors.

use std::{collections::BTreeMap, sync::Arc};

use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    Family, GlmLikelihood, GlmSettings,
    private::{self, PrivateGlm},
};
use crate::{
    Analysis, AnalysisError, AnalysisKind, AnalysisSettings,
    formula::{Formula, ModelTerms, Quantity},
    regression::{Design, LocalModel, Regression, StandardErrors},
    section::SectionContext,
    settings::KindSettings,
    study::{Earlier, Keys, Method},
    surveyed::with_survey,
    variables::Variable,
};

/// The keys that [`GlmSettings`] lacks.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
pub(crate) struct GlmOptions {
    /// An R-style formula, such as `"died ~ treatment * sex + log(bili)"`. It replaces `outcome` and `columns`.
    formula: Option<String>,
    /// A column with each row's weight, which must not be negative. Sampling weights also need `errors`.
    weights: Option<String>,
    /// A column that is added to the linear predictor with a coefficient of 1.
    offset: Option<String>,
    /// For logistic regression, a column with each row's number of trials. The outcome then counts the successes.
    totals: Option<String>,
    /// The standard errors: `"person"`, `"model"`, `"robust"` or `{ cluster = "COLUMN" }`. Each cluster must lie within one
    /// site. Default: `"person"`, which equals `"model"` unless a person has several rows.
    #[serde(default)]
    #[schemars(extend("default" = "person"))]
    errors: StandardErrors,
}

#[derive(Debug, Clone)]
pub(crate) struct GlmMethod {
    /// `outcome` is empty if the formula computes it.
    settings: GlmSettings,
    options: GlmOptions,
    formula: Option<Formula>,
}

pub(crate) fn parse(mut keys: Keys, _: &Earlier) -> Result<Arc<dyn Method>, AnalysisError> {
    let options: GlmOptions = keys.take()?;
    let formula = options.formula.as_deref().map(Formula::parse).transpose()?;
    if let Some(formula) = &formula {
        if let Some(key) = ["outcome", "columns"].into_iter().find(|key| keys.contains(key)) {
            return Err(AnalysisError::setting(key, "`formula` replaces this key: remove one of them"));
        }
        keys.insert("outcome", formula.outcome_column().unwrap_or_default());
    }
    Ok(Arc::new(GlmMethod { settings: keys.finish()?, options, formula }))
}

impl From<GlmSettings> for GlmMethod {
    fn from(settings: GlmSettings) -> Self {
        Self { settings, options: GlmOptions::default(), formula: None }
    }
}

impl GlmMethod {
    /// Returns a regression in this form, whether or not it has only the released keys.
    pub(crate) fn from_method(method: &dyn Method) -> Option<Self> {
        match method.downcast() {
            Some(crate::AnalysisSettings::Glm(settings)) => Some(settings.clone().into()),
            _ => method.downcast().cloned(),
        }
    }

    pub(crate) fn family(&self) -> Family {
        self.settings.family
    }

    pub(crate) fn weights(&self) -> Option<&str> {
        self.options.weights.as_deref()
    }

    pub(crate) fn has_totals(&self) -> bool {
        self.options.totals.is_some() || self.formula.as_ref().is_some_and(Formula::has_totals)
    }

    /// Returns the rounds of a private fit that follows a survey of its columns.
    pub(crate) fn rounds_after_survey(&self) -> u32 {
        private::rounds_after_survey(self.formula.is_some())
    }

    /// Returns the columns that have a role but no coefficient, with their keys.
    fn auxiliary_columns(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let GlmOptions { weights, offset, totals, .. } = &self.options;
        let all = [
            ("weights", weights),
            ("offset", offset),
            ("totals", totals),
            ("exposure", &self.settings.exposure),
        ];
        all.into_iter().filter_map(|(key, name)| Some((key, name.as_deref()?)))
    }

    /// Creates the exact fit.
    pub(crate) fn regression(
        &self,
        context: &SectionContext,
    ) -> Result<Regression<GlmLikelihood>, AnalysisError> {
        let Self { settings, options, formula } = self;
        let column = |key, name: &Option<String>| {
            name.as_ref().map(|name| Variable::numeric(context, key, name)).transpose()
        };
        let outcome = self
            .outcome()
            .map(|name| context.find(if formula.is_some() { "formula" } else { "outcome" }, name))
            .transpose()?;
        let is_outcome =
            |name: &str| context.find("reference", name).is_ok_and(|column| Some(column) == outcome);
        let (of_outcome, reference): (BTreeMap<_, _>, _) =
            settings.reference.clone().into_iter().partition(|(name, _)| is_outcome(name));
        let mut levels = of_outcome.iter().chain(formula.iter().flat_map(Formula::references));
        let zero = levels.find(|(name, _)| is_outcome(name)).map(|(_, level)| level.as_str());

        let mut computed =
            formula.as_ref().map_or(Ok(Vec::new()), |formula| formula.bind_response(context))?.into_iter();
        let (computed, totals) =
            (computed.next(), computed.next().or(column("totals", &options.totals)?.map(Quantity::from)));
        let mut likelihood = GlmLikelihood::new(settings, context, zero, computed, totals)?;

        let auxiliary = self.auxiliary_columns().map(|(key, name)| context.find(key, name));
        let mut reserved: Vec<usize> = auxiliary.collect::<Result<_, _>>()?;
        reserved.extend(likelihood.responses().iter().flat_map(Quantity::inputs).map(|input| input.index));
        let mut model = match formula {
            Some(formula) => formula.bind(context, &reserved, true)?,
            None => ModelTerms::from_columns(context, &context.select(&settings.columns, &reserved)?, true)?,
        };
        model.offsets.extend(column("offset", &options.offset)?.map(Quantity::from));
        // Without options, the questions keep the form that unfinished stored analyses have.
        let plain = |errors| GlmOptions { errors, ..GlmOptions::default() };
        let is_extended = ![StandardErrors::Model, StandardErrors::Person].map(plain).contains(options);
        if let Some(exposure) = likelihood.exposure.take_if(|_| is_extended) {
            model.offsets.push(Quantity::logarithm(&exposure, context)?);
        }
        let mut design = Design::from_terms(context, model, &reference, likelihood.responses(), true)?;
        design.sizes.extend(self.has_totals().then_some(1));
        if let Some(name) = self.weights() {
            design.set_weights(context, name)?;
            design.has_sampling_weights = name == crate::propensity::COLUMN;
        }
        (design.errors, design.allows_refinement) = (options.errors.clone(), is_extended);
        Ok(Regression { design, likelihood, min_count: settings.min_count })
    }

    fn validate_formula(&self, formula: &Formula) -> Result<(), AnalysisError> {
        let problem = if !formula.has_response() {
            "has no outcome: write it before `~`"
        } else if formula.survival().is_some() || !formula.strata().is_empty() {
            "Surv() and strata() need `kind = \"cox\"`"
        } else if formula.cluster().is_some() {
            "replace cluster() by the key `errors = { cluster = \"COLUMN\" }`"
        } else if formula.has_totals() && self.options.totals.is_some() {
            "cbind() already gives the totals: remove the key `totals`"
        } else {
            return self.settings.validate();
        };
        Err(AnalysisError::setting("formula", problem))
    }
}

impl KindSettings for GlmMethod {
    fn validate(&self) -> Result<(), AnalysisError> {
        match &self.formula {
            Some(formula) => self.validate_formula(formula)?,
            None => AnalysisSettings::Glm(self.settings.clone()).validate()?,
        }
        let cluster = self.options.errors.cluster();
        let mut named = self.auxiliary_columns().chain(cluster.map(|name| ("errors", name)));
        if let Some((key, _)) = named.find(|(_, name)| name.trim().is_empty()) {
            return Err(AnalysisError::setting(key, "is empty, expected the name of a column"));
        }
        if self.has_totals() && self.family() != Family::Logistic {
            return Err(AnalysisError::setting("family", "binomial totals need `family = \"logistic\"`"));
        }
        if let Some(name) = cluster.filter(|_| self.uses_all_columns()) {
            let problem =
                format!("a model of all columns would include the identifiers in `{name}`: list its columns");
            return Err(AnalysisError::setting("errors", problem));
        }
        Ok(())
    }

    fn named_columns(&self) -> Vec<(&'static str, &str)> {
        let mut named = match &self.formula {
            Some(formula) => formula.columns().into_iter().map(|name| ("formula", name)).collect(),
            None => self.settings.named_columns(),
        };
        for (key, name) in self.auxiliary_columns() {
            if named.iter().all(|&(_, known)| known != name) {
                named.push((key, name));
            }
        }
        named
    }

    fn categorical_columns(&self) -> Vec<&str> {
        self.formula
            .iter()
            .flat_map(Formula::categorical_columns)
            .chain(self.settings.categorical_columns())
            .collect()
    }

    fn uses_all_columns(&self) -> bool {
        self.formula.as_ref().map_or(self.settings.uses_all_columns(), Formula::uses_all_columns)
    }

    fn min_count(&self) -> u64 {
        self.settings.min_count
    }

    fn needs_secure_aggregation(&self) -> bool {
        false
    }

    fn outcome(&self) -> Option<&str> {
        self.formula.as_ref().map_or(self.settings.outcome(), Formula::outcome_column)
    }

    fn private_releases(&self) -> Option<u32> {
        self.settings.private_releases().filter(|_| self.privacy_refusal().is_none())
    }
}

impl Method for GlmMethod {
    fn kind(&self) -> AnalysisKind {
        AnalysisKind::Glm
    }

    fn build(&self, context: &SectionContext) -> Result<Box<dyn Analysis>, AnalysisError> {
        let exact = self.regression(context)?;
        match (context.privacy, self.privacy_refusal()) {
            (None, _) => Ok(Box::new(exact)),
            (Some(_), Some(problem)) => Err(AnalysisError::setting("kind", problem)),
            (Some(privacy), None) => {
                let fit = PrivateGlm::new(exact.design, exact.likelihood, exact.min_count, privacy)?;
                let Some((schedule, _)) = context.survey() else { return Ok(Box::new(fit)) };
                Ok(with_survey(
                    fit.after_survey(self.formula.is_some(), schedule),
                    context,
                    schedule,
                    privacy,
                ))
            }
        }
    }

    fn local_model(&self, context: &SectionContext) -> Result<LocalModel, AnalysisError> {
        Ok(LocalModel::new(self.regression(context)?))
    }

    fn expressions(&self) -> Vec<String> {
        let cluster = self.options.errors.cluster().map(|name| ("cluster", name));
        let columns = self.auxiliary_columns().filter(|&(key, _)| key != "exposure").chain(cluster);
        let formula = self.formula.iter().map(|formula| formula.text().to_owned());
        formula.chain(columns.map(|(key, name)| format!("{key} = {name}"))).collect()
    }

    fn coded_columns(&self) -> Vec<&str> {
        Vec::from_iter(self.outcome().filter(|_| self.family() == Family::Logistic && !self.has_totals()))
    }

    fn identifier_columns(&self) -> Vec<&str> {
        Vec::from_iter(self.options.errors.cluster())
    }

    fn privacy_refusal(&self) -> Option<String> {
        let formula = self.formula.as_ref();
        let features = [
            (self.weights().is_some(), "with weights", "remove `weights`"),
            (
                self.options.offset.is_some() || formula.is_some_and(Formula::has_offset),
                "with an offset",
                "make it a term",
            ),
            (self.has_totals(), "with binomial totals", "use one row for each trial"),
            (
                self.options.errors != StandardErrors::Model,
                "with robust or clustered errors",
                "remove `errors`",
            ),
            (!formula.is_none_or(Formula::has_intercept), "without an intercept", "keep the intercept"),
            (
                self.family() == Family::Linear && self.outcome().is_none(),
                "of a transformed outcome",
                "define the outcome in data.derive and declare its range",
            ),
        ];
        AnalysisSettings::Glm(self.settings.clone()).privacy_refusal().or_else(|| {
            let (_, feature, remedy) = features.into_iter().find(|&(is_used, ..)| is_used)?;
            Some(format!(
                "a regression {feature} has no differentially private form: {remedy}, or remove [privacy]"
            ))
        })
    }
}
