//! The run-file keys `project`, `purpose`, `share_result`, `start_from`, `description` and `tags`.
//!
//! The project is sent to sites and signed, so that a site need not trust the coordinator's label. `default` is never
//! written out. The description and the tags stay at the coordinator.

use crate::{RunSpec, SpecError, check::require, names::RunId};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// The project of every run whose file names none.
pub const DEFAULT: &str = "default";
const DESCRIPTION_CHARS: usize = 2_000;
const TAGS_MAX: usize = 32;

/// Returns the project of a run.
pub fn project(spec: &RunSpec) -> &str {
    spec.project.as_deref().unwrap_or(DEFAULT)
}

/// Returns `share_result`.
pub fn shares_result(spec: &RunSpec) -> bool {
    spec.share_result == Some(true)
}

/// Returns `start_from`.
pub fn start_from(spec: &RunSpec) -> Option<RunId> {
    spec.start_from.as_ref()?.parse().ok()
}

/// Returns the run with `start_from` set.
///
/// # Errors
/// Fails if the run cannot start from another one.
pub fn starting_from(spec: RunSpec, earlier: &RunId) -> Result<RunSpec, SpecError> {
    let spec = RunSpec { start_from: Some(earlier.to_string()), ..spec };
    spec.check().map(|()| spec)
}

/// Returns the names that select a run's records at a site: its data set, and its custom model if it has one. A model
/// that a site installed reads its own data, whatever `data.name` is.
pub fn data_names(spec: &RunSpec) -> impl Iterator<Item = &str> {
    let model = spec
        .external()
        .filter(|_| !crate::pretrained::is_pretrained(spec) && crate::code::digest(spec).is_none());
    std::iter::once(spec.data.name.as_str()).chain(model.map(|model| model.name.as_str()))
}

/// Returns whether one of `patterns` matches `name`. In a pattern, `*` stands for any number of characters.
pub fn matches_any<'a>(patterns: impl IntoIterator<Item = &'a String>, name: &str) -> bool {
    patterns.into_iter().any(|pattern| crate::worker_selection::matches(pattern, name))
}

/// A text that cannot name a project.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{:.80}` is not a valid project name: expected 1 to 64 letters, digits, `-`, `_` or `.`, not starting with `.`", .0.escape_debug().to_string())]
pub struct InvalidProjectName(String);

/// Validates the name of a project.
///
/// # Errors
/// States the value and the allowed form.
pub fn check_name(name: &str) -> Result<(), InvalidProjectName> {
    name.parse::<crate::names::RunId>().map(drop).map_err(|_| InvalidProjectName(name.to_owned()))
}

/// Replaces top-level keys in the text of a run file. A key that is `None` or has no tags keeps its value.
///
/// # Errors
/// Fails if a key is given and the text is not TOML.
pub fn relabel(text: &str, keys: &[(&str, Option<&str>)], tags: &[String]) -> Result<String, SpecError> {
    let strings = keys.iter().filter_map(|(key, value)| Some((*key, toml::Value::from((*value)?))));
    let changes: Vec<_> = strings.chain((!tags.is_empty()).then(|| ("tags", tags.to_vec().into()))).collect();
    if changes.is_empty() {
        return Ok(text.to_owned());
    }
    let invalid = |error: &dyn std::fmt::Display| SpecError::new("run file", error.to_string());
    let mut file: toml::Table = toml::from_str(text).map_err(|error| invalid(&error))?;
    file.extend(changes.into_iter().map(|(key, value)| (key.to_owned(), value)));
    toml::to_string(&file).map_err(|error| invalid(&error))
}

/// Writes a stored run as a run file.
///
/// # Errors
/// Fails if a value has no form in TOML.
pub fn to_run_file(spec: &RunSpec) -> Result<String, SpecError> {
    fn remove_nulls(value: &mut Value) {
        if let Value::Object(keys) = value {
            keys.retain(|_, value| !value.is_null());
        }
        match value {
            Value::Object(keys) => keys.values_mut().for_each(remove_nulls),
            Value::Array(items) => items.iter_mut().for_each(remove_nulls),
            _ => {}
        }
    }
    let invalid = |error: &dyn std::fmt::Display| SpecError::new("run file", error.to_string());
    // Parsing the text keeps the short decimal form of single-precision numbers.
    let text = serde_json::to_string(&spec.with_stored_defaults()).map_err(|error| invalid(&error))?;
    let mut file: Value = serde_json::from_str(&text).map_err(|error| invalid(&error))?;
    crate::remove_training_keys(&mut file);
    crate::defaults::state_in_file(spec, &mut file);
    remove_nulls(&mut file);
    toml::to_string(&file).map_err(|error| invalid(&error))
}

/// Parses `project`. Naming the default project is the same as leaving the key out.
pub(crate) fn unless_default<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.filter(|project| project != DEFAULT))
}

pub(crate) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let RunSpec { description, purpose, tags, start_from, .. } = spec;
    if let Some(earlier) = start_from {
        require(spec.mode == crate::RunMode::Decentralised || spec.is_personalised(), "start_from", || {
            "is for peers and personalised runs; use `starling run submit --from RUN`".into()
        })?;
        earlier.parse::<RunId>().map_err(|error| SpecError::new("start_from", error.to_string()))?;
    }
    check_name(project(spec)).map_err(|why| SpecError::new("project", why.to_string()))?;
    for (key, text) in [("description", description), ("purpose", purpose)] {
        let length = text.chars().count();
        require(length <= DESCRIPTION_CHARS, key, || {
            format!("{length} characters, expected at most {DESCRIPTION_CHARS}")
        })?;
    }
    if shares_result(spec) {
        require(spec.mode != crate::RunMode::Decentralised, "share_result", || {
            "peers always keep the final model; remove the key".into()
        })?;
    }
    require(tags.len() <= TAGS_MAX, "tags", || format!("{} tags, expected at most {TAGS_MAX}", tags.len()))?;
    tags.iter().try_for_each(|tag| {
        let is_allowed = |c: char| c.is_alphanumeric() || "-_.:=/".contains(c);
        require((1..=64).contains(&tag.chars().count()) && tag.chars().all(is_allowed), "tags", || {
            let shown: String = tag.chars().take(80).collect();
            format!("{shown:?} is not a valid tag; expected 1 to 64 letters, digits and `-_.:=/`")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAINING: &str =
        "name = 'a'\nrounds = 2\nmodel = { kind = 'flat', parameters = 3 }\ndata.name = 'd'\n";
    const ANALYSIS: &str = "name = 'a'\ndata.name = 'd'\nanalysis.kind = 'describe'\n";

    fn parse(keys: &str, rest: &str) -> RunSpec {
        RunSpec::from_toml(&format!("{keys}\n{rest}")).unwrap()
    }

    #[test]
    fn workers_receive_the_project_but_no_description_or_tags() {
        for file in [TRAINING, ANALYSIS] {
            let plain = parse("", file).to_job_json();
            let annotated = parse("project = 'default'\ndescription = 'Pilot'\ntags = ['a:1']", file);
            assert_eq!((&*annotated.description, &annotated.tags), ("Pilot", &vec!["a:1".to_owned()]));
            assert_eq!(annotated.to_job_json(), plain);
            let sent =
                RunSpec::from_json(&parse("project = 'cardio'\ntags = ['a']", file).to_job_json()).unwrap();
            assert_eq!((project(&sent), sent.tags.len()), ("cardio", 0));
        }
    }

    #[test]
    fn a_stored_run_can_be_written_as_its_run_file() {
        for file in [TRAINING, ANALYSIS] {
            let spec = parse("project = 'cardio'", file);
            assert_eq!(RunSpec::from_toml(&to_run_file(&spec).unwrap()).unwrap(), spec);
        }
    }

    #[test]
    fn invalid_values_are_refused_by_key() {
        let long = format!("description = '{}'", "x".repeat(2_001));
        for (keys, key) in
            [("project = 'a b'", "project"), ("tags = ['a b']", "tags"), (&long, "description")]
        {
            let error = RunSpec::from_toml(&format!("{keys}\n{TRAINING}")).unwrap_err().to_string();
            assert!(error.starts_with(key), "{error}");
        }
    }
}
