//! Keys of `[policy]` for which the released [`SitePolicy`] has no field.
//!
//! Released functions take the policy as part of a bare `Config`, and must not lose a key on the way. In memory, the
//! added keys are therefore held in its one open map, under a name that no model can have. The worker
//! decodes them into a [`ResolvedPolicy`].

use super::{
    AllowedChecks, ModelPolicy, RequiredTerm, ResolvedPolicy, SitePolicy, code::CodePolicy,
    projects::ProjectPolicy,
};
use algorithms::evaluation::ScorePolicy;
use analyses::disclosure::{CountScope, ROWS_PER_PARAMETER};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use spec::all_keys::AllKeys;

/// The entry of [`SitePolicy::models`] whose `data` holds the added keys as JSON.
const ENTRY: &str = "$added";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "independent configuration keys")]
pub struct AddedPolicyKeys {
    /// Data sets with a privacy budget on which the kinds in `analyses` may also run without noise. The budget then caps
    /// only the noised runs, and is no longer a guarantee for the data set. Empty by default.
    pub(crate) exact_analysis_data: Vec<String>,
    /// Largest ε of a run, at δ = 1e-5, at which noise replaces `min_records`. With less noise, the minimum applies to updates,
    /// and private analyses are declined. Defaults to 10.
    pub(crate) max_exempt_epsilon: f64,
    /// Declines an exact analysis or a cohort whose rows differ by fewer than `min_records` from those of another one, or
    /// from the table. Defaults to true.
    pub compare_analyses: bool,
    /// Also declines if missing values alone cause that difference, as between a summary and a model of the complete rows.
    /// Defaults to true.
    pub(crate) compare_incomplete_rows: bool,
    /// Accepts runs with filters, derived variables, formula terms or weights. Defaults to false, unless the site has no
    /// policy, no budget and no `[secure]`, and describes its data.
    pub expressions: bool,
    /// Accepts runs that use the built-in variable `site`, which reveals this site's own sums even under secure
    /// aggregation. The default is as for `expressions`.
    pub(crate) site_variable: bool,
    /// The rows to which `min_records` and `rows_per_parameter` apply in a masked analysis: `site` (the default), or `pooled`
    /// for all sites together. `pooled` trusts the coordinator and the other sites to report the totals honestly.
    /// `pooled-across-runs` also counts the differences from earlier masked analyses of the same sites over all of them.
    pub counts: CountScope,
    /// Rows that a regression needs for each parameter, or events for a Cox model. At least 1. Defaults to 3.
    pub(crate) rows_per_parameter: f64,
    /// Lets an evaluation send histograms of a classifier's scores by class, from which AUROC and calibration are pooled.
    /// A bin can hold a single record, so a reader who knows that record's inputs can learn its class. With `"pooled"`,
    /// the site sends only sums by class, or under masks a few bins whose `min_records` applies to all sites together.
    /// Noised histograms within `max_exempt_epsilon` are always allowed. Defaults to true.
    pub(crate) score_histograms: ScorePolicy,
    /// What `starling run check --sites` may examine and report: `settings`, `header`, `run` or `causes`. Defaults to `run`.
    pub checks: AllowedChecks,
    /// Sends a rounded profile of each column, with its correlation with the outcome, so that a run can find a faulty outcome,
    /// a leak or a repeated table. In training, it is part of the schema statistics, which are not masked. Defaults to false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) send_profiles: bool,
    /// Lets runs deliver code, which runs in a sandbox. Without this section, such runs are declined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<CodePolicy>,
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
            score_histograms: ScorePolicy::Histograms,
            checks: AllowedChecks::default(),
            send_profiles: false,
            code: None,
            signature_terms: Vec::new(),
            projects: None,
        }
    }
}

/// The reserved entry of a policy cannot be decoded, because a program has changed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this site's policy is damaged; its owner must parse it again and leave the entry `{ENTRY}` of `models` unchanged"
)]
pub struct DamagedPolicy;

impl AddedPolicyKeys {
    pub(super) fn from_policy(policy: &SitePolicy) -> Result<Self, DamagedPolicy> {
        let Some(entry) = policy.models.get(ENTRY) else { return Ok(Self::default()) };
        serde_json::from_str(entry.data.as_deref().ok_or(DamagedPolicy)?).map_err(|_| DamagedPolicy)
    }

    /// Returns `policy` with these keys.
    pub fn attach_to(&self, mut policy: SitePolicy) -> SitePolicy {
        policy.models.remove(ENTRY);
        if *self != Self::default() {
            let data = Some(serde_json::json!(self).to_string());
            policy.models.insert(ENTRY.to_owned(), ModelPolicy { data, options: None });
        }
        policy
    }
}

impl SitePolicy {
    /// Returns the policy of a site whose owner has set no protection at all.
    pub(crate) fn unrestricted() -> Self {
        let added = AddedPolicyKeys { expressions: true, site_variable: true, ..AddedPolicyKeys::default() };
        added.attach_to(Self { min_records: 1, ..Self::default() })
    }

    /// Returns whether runs may use filters, derived variables, formula terms and weights.
    pub fn allows_expressions(&self) -> bool {
        ResolvedPolicy::or_closed(self.clone()).added.expressions
    }

    /// Returns whether the size limits of a masked analysis apply to all sites together.
    pub fn pools_counts(&self) -> bool {
        ResolvedPolicy::or_closed(self.clone()).added.counts.is_pooled()
    }

    /// Returns whether the differences from earlier masked analyses are counted over all sites too.
    pub fn pools_differences(&self) -> bool {
        ResolvedPolicy::or_closed(self.clone()).added.counts == CountScope::PooledAcrossRuns
    }

    /// Returns the names of the custom models that have limits.
    pub fn model_names(&self) -> impl Iterator<Item = &String> {
        self.models.keys().filter(|name| *name != ENTRY)
    }

    /// Returns whether exact analyses may read a data set although it has a privacy budget.
    pub fn allows_exact_analyses(&self, dataset: &str) -> bool {
        ResolvedPolicy::or_closed(self.clone()).added.exact_analysis_data.iter().any(|name| name == dataset)
    }
}

/// Only the fields of [`SitePolicy`] itself.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct ReleasedKeys(#[serde(with = "SitePolicy")] SitePolicy);

impl<'de> Deserialize<'de> for SitePolicy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let AllKeys { released: ReleasedKeys(policy), added, .. } =
            AllKeys::<_, AddedPolicyKeys>::deserialize(deserializer)?;
        if policy.models.contains_key(ENTRY) {
            return Err(de::Error::custom(format!("`{ENTRY}` is not a valid name for a model")));
        }
        let policy = added.attach_to(policy);
        // JSON has no such numbers, so they do not survive in the reserved entry.
        if AddedPolicyKeys::from_policy(&policy) != Ok(added) {
            return Err(de::Error::custom("a policy cannot have `nan` or `inf`"));
        }
        Ok(policy)
    }
}

impl Serialize for SitePolicy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Written {
            #[serde(flatten)]
            released: ReleasedKeys,
            #[serde(flatten)]
            added: Option<AddedPolicyKeys>,
        }
        let added = AddedPolicyKeys::from_policy(self).map_err(ser::Error::custom)?;
        let mut released = self.clone();
        let added = released.models.remove(ENTRY).map(|_| added);
        Written { released: ReleasedKeys(released), added }.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    fn config(policy: &str) -> Config {
        toml::from_str(&format!("name = 'w'\n[policy]\n{policy}")).unwrap()
    }

    #[test]
    fn added_keys_survive_serialisation_and_are_never_a_model() {
        let config = config("compare_analyses = false");
        assert_eq!(toml::from_str::<Config>(&toml::to_string(&config).unwrap()).unwrap(), config);
        config.check().unwrap();
        let bound = config.bind_models(&["*".to_owned()]).unwrap();
        assert!(!bound.resolved_policy().unwrap().added.compare_analyses);
        assert_eq!(Vec::from_iter(bound.ledger_names()), ["model"]);
    }

    #[test]
    fn a_policy_keeps_its_released_bytes() {
        let written = |policy| serde_json::to_string(&config(policy).policy).unwrap();
        let released = r#"{"runs":"all","min_records":5,"memory":"80%","initial_weights":true"#;
        assert_eq!(written(""), format!("{released}}}"));
        let added = r#""exact_analysis_data":[],"max_exempt_epsilon":10.0,"compare_analyses":true,"compare_incomplete_rows":true,"expressions":true,"site_variable":false,"counts":"site","rows_per_parameter":3.0,"score_histograms":true,"checks":"run","signature_terms":[]"#;
        assert!(written("expressions = true").starts_with(&format!("{released},{added}")));
    }

    #[test]
    fn the_parser_lists_added_keys_and_refuses_numbers_that_json_lacks() {
        let error = |policy| toml::from_str::<SitePolicy>(policy).unwrap_err().to_string();
        assert!(
            ["`expressions`", "`min_records`"].iter().all(|key| error("expression = true").contains(key))
        );
        assert!(error("rows_per_parameter = inf").contains("cannot have"));
    }

    #[test]
    fn a_damaged_entry_refuses_every_run_instead_of_serving_every_project() {
        let mut config = config("expressions = true\nprojects.heart = {}");
        config.policy.as_mut().unwrap().models.get_mut(ENTRY).unwrap().data = Some("{".to_owned());
        assert_eq!(config.check().unwrap_err().key, "policy");
        let run = spec::RunSpec::from_toml("name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'").unwrap();
        let refusal = crate::admission::check_run(&config, &run).unwrap_err();
        assert_eq!(refusal.detail, DamagedPolicy.to_string());
        assert!(!config.effective_policy().allows_expressions());
        assert!(serde_json::to_string(&config).is_err());
    }
}
