//! `[policy]` in a worker's configuration: the site owner's limits on what runs may do at this site.

pub mod code;
mod noise_exemption;
pub(crate) mod projects;

use super::submitters::invalid_submitter;
use crate::ConfigError;
use algorithms::evaluation::ScorePolicy;
use analyses::{
    AnalysisKind, SiteRules,
    disclosure::{Comparison, CountScope, ROWS_PER_PARAMETER, SiteLimits},
};
use code::CodePolicy;
use projects::ProjectPolicy;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::{RunSpec, names::RunId};
use std::{collections::BTreeMap, num::NonZeroU64};

/// Name under which a script's unnamed model is offered. It matches every model name in a run.
pub const ANY_MODEL: &str = "*";
/// Ledger name of an unnamed model, unless the owner sets one.
const UNNAMED_LEDGER: &str = "model";

/// The site owner's limits on runs. Unknown keys are errors.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[allow(clippy::struct_excessive_bools, reason = "independent configuration keys")]
pub struct SitePolicy {
    /// Runs that the worker takes part in: `all` (the default), or `approved` to require the owner's
    /// approval.
    pub runs: AllowedRuns,
    /// Public keys of trusted submitters. If any are listed, one of them must have signed the run file. Empty
    /// by default.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub submitters: Vec<String>,
    /// Minimum number of distinct records, or of people if the data set has a `person` column, behind each figure
    /// that leaves the site. Results to which this worker adds enough noise are exempt. Defaults to 5.
    #[serde(alias = "least_examples")]
    #[schemars(extend("x-alias" = "least_examples"))]
    pub min_records: u64,
    /// Memory limit for a job: a size such as `8 GB`, or a percentage of the memory available to the process.
    /// Defaults to `80%`.
    pub memory: String,
    /// Time limit for a job in seconds, after which it is stopped and declined. No limit by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_seconds: Option<NonZeroU64>,
    /// Allows this worker to supply a run's initial weights. Runs on data with a privacy budget get them only
    /// for a pretrained model. Defaults to true.
    #[serde(alias = "first_weights")]
    #[schemars(extend("x-alias" = "first_weights"))]
    pub initial_weights: bool,
    /// Kinds of analysis that may run on this site's tables, such as `["describe", "glm"]`. Empty by default,
    /// which allows none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub analyses: Vec<AnalysisKind>,
    /// Allows analyses without secure aggregation in which the coordinator sees this site's sums over fewer than
    /// `min_records` rows. Defaults to false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub trusts_coordinator: bool,
    /// Limits for custom models, by the name that runs use.
    #[serde(rename = "model", skip_serializing_if = "BTreeMap::is_empty")]
    pub models: BTreeMap<String, ModelPolicy>,
    /// Data sets with a privacy budget on which the kinds in `analyses` may also run without noise. The budget then caps
    /// only the noised runs, and is no longer a guarantee for the data set. Empty by default.
    pub exact_analysis_data: Vec<String>,
    /// Largest ε of a run, at δ = 1e-5, at which noise replaces `min_records`. With less noise, the minimum applies to updates,
    /// and private analyses are declined. Defaults to 10.
    pub max_exempt_epsilon: f64,
    /// Declines an exact analysis or a cohort whose rows differ by fewer than `min_records` from those of another one, or
    /// from the table. Defaults to true.
    pub compare_analyses: bool,
    /// Also declines if missing values alone cause that difference, as between a summary and a model of the complete rows.
    /// Defaults to true.
    pub compare_incomplete_rows: bool,
    /// Accepts runs with filters, derived variables, formula terms or weights. Defaults to false.
    pub expressions: bool,
    /// Accepts runs that use the built-in variable `site`, which reveals this site's own sums even under secure
    /// aggregation. Defaults to false.
    pub site_variable: bool,
    /// The rows to which `min_records` and `rows_per_parameter` apply in a masked analysis: `site` (the default), or `pooled`
    /// for all sites together. `pooled` trusts the coordinator and the other sites to report the totals honestly.
    /// `pooled-across-runs` also counts the differences from earlier masked analyses of the same sites over all of them.
    pub counts: CountScope,
    /// With `counts = "pooled-across-runs"`, also pools the differences in each level of a category, so that results hide
    /// less. The other sites then learn each level's total difference, and at how many sites it is rare. Defaults to false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pool_levels: bool,
    /// Rows that a regression needs for each parameter, or events for a Cox model. At least 1. Defaults to 3.
    pub rows_per_parameter: f64,
    /// Lets an evaluation send histograms of a classifier's scores by class, from which AUROC and calibration are pooled.
    /// A bin can hold a single record, so a reader who knows that record's inputs can learn its class. With `"pooled"`,
    /// the site sends only sums by class, or under masks a few bins whose `min_records` applies to all sites together.
    /// Noised histograms within `max_exempt_epsilon` are always allowed. Defaults to `"pooled"`.
    pub score_histograms: ScorePolicy,
    /// What `starling run check --sites` may examine and report: `settings`, `header`, `run` or `causes`. Defaults to `run`.
    pub checks: AllowedChecks,
    /// Sends a rounded profile of each column, with its correlation with the outcome, so that a run can find a faulty outcome,
    /// a leak or a repeated table. In training, it is part of the schema statistics. Masks cover it if the run has them. Defaults to false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub send_profiles: bool,
    /// Tells the analyst which disclosure rule declines a run, in which analysis and column, even if the site hides the causes
    /// of other failures. The message has no count and no value. Defaults to false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub explain_refusals: bool,
    /// Lets runs deliver code, which runs in a sandbox. Without this section, such runs are declined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<CodePolicy>,
    /// What each signature must carry: any of `expiry`, `single_use` and `weights`. Needs `submitters`. Empty by default.
    pub signature_terms: Vec<RequiredTerm>,
    /// The projects that this site serves, by name. A run file without `project` belongs to `default`. By default, the site
    /// serves every project.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub projects: Option<std::collections::BTreeMap<String, ProjectPolicy>>,
}

impl Default for SitePolicy {
    fn default() -> Self {
        Self {
            runs: AllowedRuns::All,
            submitters: Vec::new(),
            min_records: 5,
            memory: "80%".to_owned(),
            round_seconds: None,
            initial_weights: true,
            analyses: Vec::new(),
            trusts_coordinator: false,
            models: BTreeMap::new(),
            exact_analysis_data: Vec::new(),
            max_exempt_epsilon: 10.0,
            compare_analyses: true,
            compare_incomplete_rows: true,
            expressions: false,
            site_variable: false,
            counts: CountScope::Site,
            rows_per_parameter: ROWS_PER_PARAMETER,
            score_histograms: ScorePolicy::Pooled,
            checks: AllowedChecks::default(),
            send_profiles: false,
            explain_refusals: false,
            pool_levels: false,
            code: None,
            signature_terms: Vec::new(),
            projects: None,
        }
    }
}

impl SitePolicy {
    /// Returns the limits of the custom model that serves runs which request `name`.
    pub fn model(&self, name: &str) -> Option<&ModelPolicy> {
        self.models.get(name).or_else(|| self.models.get(ANY_MODEL))
    }

    /// Returns the ledger name of the custom model that serves runs which request `name`.
    pub fn ledger_of_model<'a>(&'a self, name: &'a str) -> &'a str {
        let is_unnamed = !self.models.contains_key(name) && self.models.contains_key(ANY_MODEL);
        let default = if is_unnamed || name == ANY_MODEL { UNNAMED_LEDGER } else { name };
        self.model(name).and_then(|model| model.data.as_deref()).unwrap_or(default)
    }

    /// Returns the disclosure rules for an analysis.
    pub(crate) fn analysis_rules(&self, spec: &RunSpec) -> SiteRules {
        SiteRules {
            min_count: self.min_records,
            allows_small_counts: spec.pipeline().is_masked() || self.trusts_coordinator,
        }
    }

    /// Returns all limits on the answers of an analysis, and on the rows that a run's expressions select.
    pub fn limits(&self, spec: &RunSpec) -> SiteLimits {
        let mut limits = SiteLimits::new(self.analysis_rules(spec));
        limits.rows_per_parameter = self.rows_per_parameter;
        limits.reveals_site = spec::analyses_site(spec);
        limits.checks_expressions = true;
        limits.scores = self.score_histograms;
        limits.sends_profiles = self.send_profiles;
        if spec.pipeline().is_masked() && spec.pipeline().is_analysis() {
            limits.counts = self.counts;
        }
        limits.may_expose_later = self.site_variable && limits.counts == CountScope::PooledAcrossRuns;
        limits.comparison = match (self.compare_analyses, self.compare_incomplete_rows) {
            (false, _) => Comparison::Off,
            (true, false) => Comparison::CompleteRows,
            (true, true) => Comparison::AllRows,
        };
        limits
    }

    /// Returns whether the site adds the differences in a run's levels to those of the other sites.
    pub fn pools_levels(&self, spec: &RunSpec) -> bool {
        self.pool_levels && self.limits(spec).counts == CountScope::PooledAcrossRuns
    }

    /// Returns whether every key has its default.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the policy that the preset `consortium` writes for a worker.
    pub fn consortium() -> Self {
        use AnalysisKind::{Cox, Describe, Glm, KaplanMeier, Thresholds, Trees};
        Self {
            runs: AllowedRuns::Approved,
            analyses: vec![Describe, Glm, Cox, KaplanMeier, Trees, Thresholds],
            expressions: true,
            site_variable: true,
            counts: CountScope::PooledAcrossRuns,
            send_profiles: true,
            explain_refusals: true,
            pool_levels: true,
            ..Self::default()
        }
    }

    /// Returns the policy of a demo, whose sites are all on the user's machine.
    pub fn for_demo() -> Self {
        Self { min_records: 1, score_histograms: ScorePolicy::Histograms, ..Self::default() }
    }

    /// Validates the constraints that the types do not enforce.
    pub fn check(&self) -> Result<(), ConfigError> {
        let wrong =
            |key, value, expected: &str| Err(ConfigError { key, value, expected: expected.to_owned() });
        if self.min_records == 0 {
            return wrong("policy.min_records", "0".to_owned(), "at least 1, which means no minimum");
        }
        let ratio = self.rows_per_parameter;
        if !(1.0..f64::INFINITY).contains(&ratio) {
            return wrong("policy.rows_per_parameter", ratio.to_string(), "at least 1");
        }
        let epsilon = self.max_exempt_epsilon;
        if epsilon <= 0.0 || !epsilon.is_finite() {
            return wrong("policy.max_exempt_epsilon", epsilon.to_string(), "a number above 0");
        }
        if super::memory::limit_bytes(&self.memory).is_err() {
            let expected = "a size above 0 such as \"8 GB\" or \"512 MiB\", or a percentage up to \"100%\"";
            return wrong("policy.memory", format!("{:?}", self.memory), expected);
        }
        // The entry is not shown, because it may be a private key.
        if let Some((position, _)) = invalid_submitter(&self.submitters) {
            return wrong(
                "policy.submitters",
                format!("invalid: entry {position} is not a public key"),
                "`ed25519:` and 64 hexadecimal digits, as `starling run key show` prints them",
            );
        }
        if self.submitters.is_empty() && !self.signature_terms.is_empty() {
            return wrong(
                "policy.submitters",
                "empty".to_owned(),
                "at least one key, because `signature_terms` is set",
            );
        }
        projects::check_settings(self)?;
        self.code.as_ref().map_or(Ok(()), |code| code.check(&self.submitters))?;
        // The name of a ledger is a file name.
        let ledgers = self.models.keys().filter_map(|name| self.models[name].data.as_ref());
        let mut names = self.models.keys().filter(|name| *name != ANY_MODEL).chain(ledgers);
        match names.find(|name| name.parse::<RunId>().is_err()) {
            Some(name) => {
                wrong("policy.model", format!("`{name}`"), "letters, digits, `-`, `_` and `.`, at most 64")
            }
            None => Ok(()),
        }
    }
}

/// Runs in which a worker takes part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AllowedRuns {
    /// Every run that passes the other checks.
    All,
    /// Only runs that the owner has approved with `starling worker approve`.
    Approved,
}

/// Limits for one custom model.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ModelPolicy {
    /// Name of the ledger and budget that the model's runs are charged to. Defaults to the model's name.
    /// Models that train on the same records should use the same name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
    /// Allowed values for each key of `model.options`. Unlisted keys are rejected. By default, all options
    /// are allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<BTreeMap<String, Vec<serde_json::Value>>>,
}

/// What a check of a run file may examine and report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AllowedChecks {
    /// Only the configuration. No data file is opened.
    Settings,
    /// Also the column names, even for a run that is refused or not yet approved. Never the rows.
    Header,
    /// What the run itself could read. A site that hides the causes of failures hides them here too.
    #[default]
    Run,
    /// Both `header` and `run`, and the causes of problems with rows are named.
    Causes,
}

/// A term that the site's owner requires of each signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RequiredTerm {
    /// The signature expires.
    Expiry,
    /// The signature is valid for one run.
    SingleUse,
    /// The signature names the initial weights. An analysis has none.
    Weights,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_survives_serialisation_and_refuses_unknown_keys_and_infinite_numbers() {
        let parse = toml::from_str::<SitePolicy>;
        let policy = parse("compare_analyses = false").unwrap();
        assert_eq!(toml::from_str::<SitePolicy>(&toml::to_string(&policy).unwrap()).unwrap(), policy);
        assert!(parse("expression = true").unwrap_err().to_string().contains("`expressions`"));
        for text in [
            "rows_per_parameter = inf",
            "rows_per_parameter = nan",
            "max_exempt_epsilon = inf",
            "max_exempt_epsilon = nan",
        ] {
            assert!(parse(text).unwrap().check().is_err(), "{text}");
        }
    }
}
