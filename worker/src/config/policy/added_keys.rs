//! Keys of `[policy]` for which the released [`SitePolicy`] has no field.
//!
//! Released functions take the policy as part of a bare `Config`, and must not lose a key on the way. In memory, the
//! added keys are therefore held in its one open map, under a name that no model can have.

use super::{
    AllowedChecks, ModelPolicy, RequiredTerm, SitePolicy, code::CodePolicy, projects::ProjectPolicy,
};
use analyses::disclosure::{CountScope, ROWS_PER_PARAMETER};
use proto::spec::added_keys::split;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The entry of [`SitePolicy::models`] whose `data` holds the added keys as JSON.
const ENTRY: &str = "$added";
const KEYS: &[&str] = &[
    "exact_analysis_data",
    "max_exempt_epsilon",
    "compare_analyses",
    "score_histograms",
    "checks",
    "code",
    "expressions",
    "site_variable",
    "compare_incomplete_rows",
    "counts",
    "rows_per_parameter",
    "signature_terms",
    "projects",
];

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "independent configuration keys")]
pub(crate) struct AddedPolicyKeys {
    /// Data sets with a privacy budget on which the kinds in `analyses` may also run without noise. The budget then caps
    /// only the noised runs, and is no longer a guarantee for the data set. Empty by default.
    pub(crate) exact_analysis_data: Vec<String>,
    /// Largest ε of a run, at δ = 1e-5, at which noise replaces `min_records`. With less noise, the minimum applies to updates,
    /// and private analyses are declined. Defaults to 10.
    pub(crate) max_exempt_epsilon: f64,
    /// Declines an exact analysis or a cohort whose rows differ by fewer than `min_records` from those of another one, or
    /// from the table. Defaults to true.
    pub(crate) compare_analyses: bool,
    /// Also declines if missing values alone cause that difference, as between a summary and a model of the complete rows.
    /// Defaults to true.
    pub(crate) compare_incomplete_rows: bool,
    /// Accepts runs with filters, derived variables, formula terms or weights. Defaults to false, unless the site has no
    /// policy, no budget and no `[secure]`, and describes its data.
    pub(crate) expressions: bool,
    /// Accepts runs that use the built-in variable `site`, which reveals this site's own sums even under secure
    /// aggregation. The default is as for `expressions`.
    pub(crate) site_variable: bool,
    /// The rows to which `min_records` and `rows_per_parameter` apply in a masked analysis: `site` (the default), or `pooled`
    /// for all sites together. `pooled` trusts the coordinator and the other sites to report the totals honestly.
    pub(crate) counts: CountScope,
    /// Rows that a regression needs for each parameter, or events for a Cox model. At least 1. Defaults to 3.
    pub(crate) rows_per_parameter: f64,
    /// Lets an evaluation send histograms of a classifier's scores by class, from which AUROC and calibration are pooled.
    /// A bin can hold a single record, so a reader who knows that record's inputs can learn its class. Defaults to true.
    pub(crate) score_histograms: bool,
    /// What `starling run check --sites` may examine and report: `settings`, `header`, `run` or `causes`. Defaults to `run`.
    pub(crate) checks: AllowedChecks,
    /// Lets runs deliver code, which runs in a sandbox. Without this section, such runs are declined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<CodePolicy>,
    /// What each signature must carry: any of `expiry`, `single_use` and `weights`. Needs `submitters`. Empty by default.
    pub(crate) signature_terms: Vec<RequiredTerm>,
    /// The projects that this site serves, by name. A run file without `project` belongs to `default`. By default, the site
    /// serves every project.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) projects: Option<std::collections::BTreeMap<String, ProjectPolicy>>,
}

impl Default for AddedPolicyKeys {
    fn default() -> Self {
        Self {
            exact_analysis_data: Vec::new(),
            max_exempt_epsilon: 10.0,
            compare_analyses: true,
            compare_incomplete_rows: true,
            expressions: false,
            site_variable: false,
            counts: CountScope::Site,
            rows_per_parameter: ROWS_PER_PARAMETER,
            score_histograms: true,
            checks: AllowedChecks::default(),
            code: None,
            signature_terms: Vec::new(),
            projects: None,
        }
    }
}

impl SitePolicy {
    pub(crate) fn added_keys(&self) -> AddedPolicyKeys {
        let json = self.models.get(ENTRY).and_then(|entry| entry.data.as_deref());
        json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    pub(crate) fn with_added_keys(mut self, added: &AddedPolicyKeys) -> Self {
        if *added != AddedPolicyKeys::default() {
            let data = Some(serde_json::json!(added).to_string());
            self.models.insert(ENTRY.to_owned(), ModelPolicy { data, options: None });
        }
        self
    }

    /// Returns the policy of a site whose owner has set no protection at all.
    pub(crate) fn unrestricted() -> Self {
        let added = AddedPolicyKeys { expressions: true, site_variable: true, ..AddedPolicyKeys::default() };
        Self { min_records: 1, ..Self::default() }.with_added_keys(&added)
    }

    /// Returns whether runs may use filters, derived variables, formula terms and weights.
    pub fn allows_expressions(&self) -> bool {
        self.added_keys().expressions
    }

    /// Returns whether the size limits of a masked analysis apply to all sites together.
    pub fn pools_counts(&self) -> bool {
        self.added_keys().counts == CountScope::Pooled
    }

    /// Returns the names of the custom models that have limits.
    pub fn model_names(&self) -> impl Iterator<Item = &String> {
        self.models.keys().filter(|name| *name != ENTRY)
    }

    /// Returns whether exact analyses may read a data set although it has a privacy budget.
    pub fn allows_exact_analyses(&self, dataset: &str) -> bool {
        self.added_keys().exact_analysis_data.iter().any(|name| name == dataset)
    }
}

/// Adds the keys to the JSON Schema of [`SitePolicy`].
pub(super) fn extend_schema(schema: &mut Schema) {
    // References would point to definitions that the enclosing schema does not have.
    let settings = schemars::generate::SchemaSettings::default().with(|all| all.inline_subschemas = true);
    let added = AddedPolicyKeys::json_schema(&mut SchemaGenerator::new(settings)).to_value();
    for &key in KEYS {
        schema.ensure_object()["properties"][key] = added["properties"][key].clone();
    }
}

/// Only the fields of [`SitePolicy`] itself.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct ReleasedKeys(#[serde(with = "SitePolicy")] SitePolicy);

#[derive(Serialize)]
struct AllKeys {
    #[serde(flatten)]
    released: ReleasedKeys,
    #[serde(flatten)]
    added: Option<AddedPolicyKeys>,
}

impl<'de> Deserialize<'de> for SitePolicy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (ReleasedKeys(policy), added): (_, AddedPolicyKeys) = split(deserializer, KEYS)?;
        if policy.models.contains_key(ENTRY) {
            return Err(de::Error::custom(format!("`{ENTRY}` is not a valid name for a model")));
        }
        // JSON has no infinity, so such a value would reset every added key.
        if !(added.rows_per_parameter.is_finite() && added.max_exempt_epsilon.is_finite()) {
            return Err(de::Error::custom("`rows_per_parameter` and `max_exempt_epsilon` must be finite"));
        }
        Ok(policy.with_added_keys(&added))
    }
}

impl Serialize for SitePolicy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut released = self.clone();
        let added = released.models.remove(ENTRY).map(|_| self.added_keys());
        AllKeys { released: ReleasedKeys(released), added }.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn added_keys_survive_serialisation_and_are_never_a_model() {
        let config: Config = toml::from_str("name = 'w'\npolicy.compare_analyses = false").unwrap();
        assert_eq!(toml::from_str::<Config>(&toml::to_string(&config).unwrap()).unwrap(), config);
        config.check().unwrap();
        let bound = config.bind_models(&["*".to_owned()]).unwrap();
        assert!(!bound.effective_policy().added_keys().compare_analyses);
        assert_eq!(Vec::from_iter(bound.ledger_names()), ["model"]);
    }
}
