//! Run-file keys for which the released types have no field.
//!
//! [`RunSpec`] and its sections have only public fields, so a new field would break programs that construct them. A new
//! key is a private field of [`AddedKeys`] instead, in any section of the file.
//!
//! Released types and traits pass a run around as a bare `RunSpec`, and must not lose a key on the way. In memory, the
//! added keys are therefore held in its one open map, `algorithm.params`, under a reserved name. Serialisation puts each
//! key back in its section, so it is stored, signed and approved like any other, and an older machine rejects it by name.

mod config;
mod split;

pub use config::ExtendedConfig;
pub use split::split;

use crate::{RunSpec, SpecError};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

/// The entry of `algorithm.params` that holds the added keys. It never appears in a file.
pub(crate) const ENTRY: &str = "$added";

/// The dotted path of each key in [`AddedKeys`].
pub(crate) const PATHS: &[&str] = &[
    "project",
    "description",
    "tags",
    "analyses",
    crate::schema::variables::KEY,
    crate::code::KEY,
    "privacy.rows_per_person",
    crate::cohort::WHERE,
    crate::cohort::DERIVE,
    crate::private_evaluation::SHARE,
    crate::private_evaluation::BOUNDS,
    crate::private_evaluation::CLASSES,
    #[cfg(test)]
    "cohort.example",
];

/// The run-file keys that are newer than [`RunSpec`]. Each field is renamed to its dotted path, and is not serialised
/// while it has its default, so that the bytes of other runs stay the same.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AddedKeys {
    /// The project that the run belongs to. Signatures and approvals cover it. Default: `default`.
    #[serde(skip_serializing_if = "crate::project::is_default")]
    pub(crate) project: Option<String>,
    /// The purpose of the run, in at most 2,000 characters. It is not sent to sites. Default: none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) description: String,
    /// Up to 32 labels by which runs can be filtered, each of 1 to 64 letters, digits and `-_.:=/`. They are not sent to
    /// sites. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) tags: Vec<String>,
    /// Up to 50 named analyses of the same rows, each with the keys of `[analysis]`. Set either this key or `analysis`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) analyses: Option<analyses::study::Definitions>,
    /// Declares columns of a table by name. Every site must have them. Other columns are still negotiated, except in a
    /// private run, which then uses only the declared ones and needs no `[data.schema]`.
    #[serde(rename = "data.variables", skip_serializing_if = "Option::is_none")]
    pub(crate) variables: Option<std::collections::BTreeMap<String, crate::schema::DeclaredVariable>>,
    /// For a custom model, the digest of the code that the run delivers. `run submit --code DIR` sets it. Default: sites
    /// install the code themselves.
    #[serde(rename = "model.code", skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<String>,
    /// For a private analysis, the most rows of one person that a site with a `person` column uses, from 1 to 1,000. The
    /// noise at every site grows in proportion. Default: 1.
    #[serde(rename = "privacy.rows_per_person", skip_serializing_if = "Option::is_none")]
    pub(crate) rows_per_person: Option<u32>,
    /// Up to 32 SQL-like conditions that a row of a table must meet, as in `["age >= 18"]`. Default: all rows are used.
    #[serde(rename = "data.where", skip_serializing_if = "Vec::is_empty")]
    pub(crate) filters: Vec<String>,
    /// Up to 64 variables that are computed from each row of a table, as in `{ old = "age >= 65" }`. A variable replaces a
    /// column with the same name. Default: none.
    #[serde(rename = "data.derive", skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub(crate) derived: std::collections::BTreeMap<String, String>,
    /// For federated evaluation with `dp_sgd`, the fraction of the run's privacy cost that all evaluations together use, from
    /// 0.01 to 0.5. Default: 0.2.
    #[serde(rename = "evaluation.budget_share", skip_serializing_if = "Option::is_none")]
    pub(crate) budget_share: Option<f64>,
    /// For federated evaluation with `dp_sgd`, the means that sites send, each with the range to which one record's value is
    /// clipped. Default: `{ loss = [0, 5], accuracy = [0, 1] }`.
    #[serde(rename = "evaluation.bounds", skip_serializing_if = "Option::is_none")]
    pub(crate) bounds: Option<std::collections::BTreeMap<String, [f64; 2]>>,
    /// For `details` with `dp_sgd`, the number of classes, from 2 to 20. Default: that of `[data.schema]`.
    #[serde(rename = "evaluation.classes", skip_serializing_if = "Option::is_none")]
    pub(crate) classes: Option<usize>,
    #[cfg(test)]
    #[serde(rename = "cohort.example", skip_serializing_if = "Option::is_none")]
    example: Option<u32>,
}

impl AddedKeys {
    pub(crate) fn from_spec(spec: &RunSpec) -> Result<Self, SpecError> {
        let added = spec.algorithm.params.get(ENTRY).map(Self::deserialize).transpose();
        added.map(Option::unwrap_or_default).map_err(|error| SpecError::new("run file", error.to_string()))
    }

    /// Returns `spec` with these keys.
    pub(crate) fn attach_to(&self, mut spec: RunSpec) -> RunSpec {
        let keys = serde_json::to_value(self).expect("a run file has string keys only");
        if keys.as_object().is_some_and(serde_json::Map::is_empty) {
            spec.algorithm.params.remove(ENTRY);
        } else {
            spec.algorithm.params.insert(ENTRY.to_owned(), keys);
        }
        spec
    }
}

/// Returns whether the value at this JSON pointer is an added key.
pub(crate) fn is_at(pointer: &str) -> bool {
    PATHS.iter().any(|path| path.split('.').eq(pointer.split('/').skip(1)))
}

/// A run file, parsed into its released keys and its added keys.
pub(crate) struct WithAddedKeys<Released>(pub(crate) Released, pub(crate) AddedKeys);

impl<'de, Released: Deserialize<'de>> Deserialize<'de> for WithAddedKeys<Released> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        split(deserializer, PATHS).map(|(released, added)| Self(released, added))
    }
}

/// Parses only the fields of `RunSpec` itself.
#[derive(Deserialize)]
#[serde(transparent)]
struct ReleasedKeys(#[serde(deserialize_with = "RunSpec::deserialize")] RunSpec);

impl<'de> Deserialize<'de> for RunSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let WithAddedKeys(ReleasedKeys(spec), added) = WithAddedKeys::deserialize(deserializer)?;
        if spec.algorithm.params.contains_key(ENTRY) {
            return Err(de::Error::custom(format!("unknown field `{ENTRY}` in `[algorithm]`")));
        }
        Ok(added.attach_to(spec))
    }
}

impl Serialize for RunSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(Value::Object(added)) = self.algorithm.params.get(ENTRY) else {
            return Self::serialize(self, serializer);
        };
        let mut released = self.clone();
        released.algorithm.params.remove(ENTRY);
        let mut file = serde_json::to_value(released).map_err(ser::Error::custom)?;
        remove_unset_keys(&mut file);
        for (path, value) in added {
            *path.split('.').fold(&mut file, |section, key| &mut section[key]) = value.clone();
        }
        file.serialize(serializer)
    }
}

/// Removes the nulls of each section, which TOML cannot represent.
fn remove_unset_keys(file: &mut Value) {
    let sections = file.as_object_mut().into_iter().flat_map(|file| file.values_mut());
    sections.filter_map(Value::as_object_mut).for_each(|section| section.retain(|_, value| !value.is_null()));
}

#[cfg(test)]
mod tests {
    use crate::{
        RunSpec,
        plan::{RunPlan, Target},
    };

    const TRAINING: &str = "name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'\n";

    #[test]
    fn an_added_key_reaches_the_plan_of_every_kind_of_run_through_the_wire() {
        for run in [
            TRAINING.to_owned(),
            format!("{TRAINING}evaluation={{only=true,federated=true}}\n"),
            format!(
                "{TRAINING}mode='decentralised'\nalgorithm.kind='dpsgd'\ntopology={{kind='ring',nodes=3}}\n"
            ),
            "name='r'\ndata.name='d'\nanalysis.kind='describe'\n".to_owned(),
        ] {
            let spec = RunSpec::from_toml(&format!("{run}[cohort]\nexample=7")).unwrap();
            let json = spec.to_job_json();
            assert!(json.contains("\"example\":7") && !json.contains(super::ENTRY), "{json}");
            let received = RunSpec::from_json(&json).unwrap();
            assert_eq!(received, spec);
            let plan = RunPlan::from_validated(received, Target::for_mode(spec.mode)).unwrap();
            assert_eq!(plan.added_keys().example, Some(7));
        }
    }

    #[test]
    fn a_run_with_an_added_key_can_be_written_as_toml() {
        let spec = RunSpec::from_toml(&format!("{TRAINING}cohort.example=7")).unwrap();
        assert_eq!(RunSpec::from_toml(&toml::to_string(&spec).unwrap()).unwrap(), spec);
    }

    #[test]
    fn mistakes_next_to_an_added_key_are_still_located() {
        for (keys, expected) in [
            ("[cohort]\nexample=7\nsizee=1", "line 7"),
            ("[cohort]\nexample=7\nsize='x'", "line 7"),
            ("[cohort]\nexample='x'", "cohort.example"),
            ("[local]\nexample=7", "unknown field `example`"),
            ("[algorithm]\nkind='fedavg'\n'$added'={}", "unknown field `$added`"),
        ] {
            let error = RunSpec::from_toml(&format!("{TRAINING}{keys}")).unwrap_err().to_string();
            assert!(error.contains(expected), "{keys}: {error}");
        }
    }
}
