//! `[policy]` in a worker's configuration: the site owner's limits on what runs may do at this site.

mod added_keys;
pub mod code;
mod noise_exemption;
pub(crate) mod projects;
mod resolved;

pub use added_keys::DamagedPolicy;
pub use resolved::ResolvedPolicy;

use super::submitters::invalid_submitter;
use crate::ConfigError;
use analyses::{AnalysisKind, SiteRules};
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
#[serde(deny_unknown_fields, default, remote = "Self")]
#[schemars(!remote, transform = spec::all_keys::with_keys_of::<added_keys::AddedPolicyKeys>)]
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

    /// Validates the constraints that the types do not enforce.
    pub fn check(&self) -> Result<(), ConfigError> {
        let wrong =
            |key, value, expected: &str| Err(ConfigError { key, value, expected: expected.to_owned() });
        let resolved = ResolvedPolicy::new(self.clone())?;
        if self.min_records == 0 {
            return wrong("policy.min_records", "0".to_owned(), "at least 1, which means no minimum");
        }
        let ratio = resolved.added.rows_per_parameter;
        if ratio < 1.0 {
            return wrong("policy.rows_per_parameter", ratio.to_string(), "at least 1");
        }
        let epsilon = resolved.added.max_exempt_epsilon;
        if epsilon <= 0.0 {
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
        if self.submitters.is_empty() && !resolved.added.signature_terms.is_empty() {
            return wrong(
                "policy.submitters",
                "empty".to_owned(),
                "at least one key, because `signature_terms` is set",
            );
        }
        projects::check_settings(&resolved)?;
        resolved.added.code.as_ref().map_or(Ok(()), |code| code.check(&self.submitters))?;
        // The name of a ledger is a file name.
        let ledgers = self.model_names().filter_map(|name| self.models[name].data.as_ref());
        let mut names = self.model_names().filter(|name| *name != ANY_MODEL).chain(ledgers);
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
pub(crate) enum RequiredTerm {
    /// The signature expires.
    Expiry,
    /// The signature is valid for one run.
    SingleUse,
    /// The signature names the initial weights. An analysis has none.
    Weights,
}
