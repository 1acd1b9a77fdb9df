//! Keys of `[policy]` for which the released [`SitePolicy`] has no field.
//!
//! Released functions take the policy as part of a bare `Config`, and must not lose a key on the way. In memory, the
//! added keys are therefore held in its one open map, under a name that no model can have.

use super::{ModelPolicy, SitePolicy};
use proto::spec::added_keys::split;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The entry of [`SitePolicy::models`] whose `data` holds the added keys as JSON.
const ENTRY: &str = "$added";
const KEYS: &[&str] = &["exact_analysis_data", "max_exempt_epsilon", "compare_analyses", "score_histograms"];

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct AddedPolicyKeys {
    /// Data sets with a privacy budget on which the kinds in `analyses` may also run without noise. The budget then caps
    /// only the noised runs, and is no longer a guarantee for the data set. Empty by default.
    pub(crate) exact_analysis_data: Vec<String>,
    /// Largest ε of a run, at δ = 1e-5, at which noise replaces `min_records`. With less noise, the minimum applies to updates,
    /// and private analyses are declined. Defaults to 10.
    pub(crate) max_exempt_epsilon: f64,
    /// Declines an exact analysis whose rows differ from those of an earlier one by fewer than `min_records`. Defaults to
    /// true.
    pub(crate) compare_analyses: bool,
    /// Lets an evaluation send histograms of a classifier's scores by class, from which AUROC and calibration are pooled.
    /// A bin can hold a single record, so a reader who knows that record's inputs can learn its class. Defaults to true.
    pub(crate) score_histograms: bool,
}

impl Default for AddedPolicyKeys {
    fn default() -> Self {
        Self {
            exact_analysis_data: Vec::new(),
            max_exempt_epsilon: 10.0,
            compare_analyses: true,
            score_histograms: true,
        }
    }
}

impl SitePolicy {
    pub(crate) fn added_keys(&self) -> AddedPolicyKeys {
        let json = self.models.get(ENTRY).and_then(|entry| entry.data.as_deref());
        json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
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
    let added = AddedPolicyKeys::json_schema(&mut SchemaGenerator::default()).to_value();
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
        let (ReleasedKeys(mut policy), added): (_, AddedPolicyKeys) = split(deserializer, KEYS)?;
        if policy.models.contains_key(ENTRY) {
            return Err(de::Error::custom(format!("`{ENTRY}` is not a valid name for a model")));
        }
        if added != AddedPolicyKeys::default() {
            let data = Some(serde_json::to_string(&added).map_err(de::Error::custom)?);
            policy.models.insert(ENTRY.to_owned(), ModelPolicy { data, options: None });
        }
        Ok(policy)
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
