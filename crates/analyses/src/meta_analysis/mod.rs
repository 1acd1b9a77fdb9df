//! Two-stage meta-analysis: a regression is fitted at each site, and each coefficient is pooled with random effects.

mod local_fits;
mod random_effects;
mod report;
mod site_fits;
mod suppression;

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;

pub(crate) use report::rules_out_one_stage;

use crate::{
    Analysis, AnalysisError, AnalysisKind,
    refit::{Procedure, RefitMethod},
    section::SectionContext,
    study::{Earlier, Keys, Method, SITE, local_model_without},
};

/// Settings of `kind = "meta-analysis"`.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
pub(crate) struct MetaAnalysisSettings {
    /// The name of the `glm` or `cox` analysis that is fitted at each site.
    model: String,
    /// The column with each row's centre. Default: `site`.
    by: Option<String>,
    /// The estimator of the variance between sites. Default: `reml`.
    #[serde(default)]
    estimator: VarianceEstimator,
    /// Uses the modified Knapp-Hartung standard error and a t distribution, which suit a small number of sites.
    #[serde(default)]
    knapp_hartung: bool,
    /// With `false`, `model` is not fitted to the pooled rows, so no second site has to withhold a term. Default: `true`.
    one_stage: Option<bool>,
}

/// An estimator of the variance between sites.
#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum VarianceEstimator {
    /// Restricted maximum likelihood.
    #[default]
    Reml,
    /// The method of moments.
    DersimonianLaird,
}

impl MetaAnalysisSettings {
    fn by(&self) -> &str {
        self.by.as_deref().unwrap_or(SITE)
    }
}

#[derive(Debug)]
struct MetaAnalysis {
    settings: MetaAnalysisSettings,
    model: Arc<dyn Method>,
}

pub(crate) fn parse(keys: Keys, earlier: &Earlier) -> Result<Arc<dyn Method>, AnalysisError> {
    let settings: MetaAnalysisSettings = keys.finish()?;
    let (name, model) = (&settings.model, earlier.get("model", &settings.model)?);
    let problem = if !matches!(earlier.kind_name(name), "glm" | "cox") {
        format!("`{name}` is not a regression: name an analysis of the kind `glm` or `cox`")
    } else if model.needs_secure_aggregation() {
        let cause = if model.kind() == AnalysisKind::Cox {
            "a common `baseline`, the `km` time transform or "
        } else {
            ""
        };
        format!(
            "the sums of `{name}` can describe single rows, and masks do not hide a fit at one site: name a model \
             without {cause}`weights.truncate`"
        )
    } else {
        return Ok(RefitMethod::shared(MetaAnalysis { settings, model }));
    };
    Err(AnalysisError::setting("model", problem))
}

impl Procedure for MetaAnalysis {
    fn models(&self) -> Vec<&dyn Method> {
        vec![&*self.model]
    }

    fn build(&self, context: &SectionContext) -> Result<Box<dyn Analysis>, AnalysisError> {
        let of_model = SectionContext::new(&self.settings.model, context);
        Ok(Box::new(local_fits::LocalFits {
            summed: site_fits::SiteFits::new(&self.settings, &*self.model, context)?,
            model: local_model_without(&*self.model, &of_model, &[self.settings.by()])?,
            starts_summed: context.sums_site_fits,
            section: context.section.clone(),
        }))
    }

    fn privacy_refusal(&self) -> &'static str {
        "a meta-analysis publishes each site's exact estimates"
    }

    fn grouping(&self) -> Option<(&'static str, &str)> {
        Some(("by", self.settings.by()))
    }
}
