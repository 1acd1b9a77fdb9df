//! `[policy.projects]`: the projects that a site serves.
//!
//! The project is a key of the run file. With `submitters`, it is therefore proved by a signature. Without them, the site
//! trusts the coordinator's label.

use super::SitePolicy;
use crate::ConfigError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::{
    RunSpec,
    project::{check_name, data_names, matches_any, project},
};

/// What one project may do at this site.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ProjectPolicy {
    /// The data sets and custom models that the project may use. `*` matches any number of characters. Defaults to all.
    #[serde(skip_serializing_if = "Option::is_none")]
    datasets: Option<Vec<String>>,
    /// The keys in `policy.submitters` that may sign this project's runs. Defaults to all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    submitters: Option<Vec<String>>,
}

impl ProjectPolicy {
    fn allows(&self, dataset: &str) -> bool {
        self.datasets.as_ref().is_none_or(|patterns| matches_any(patterns, dataset))
    }
}

pub(super) fn check_settings(policy: &SitePolicy) -> Result<(), ConfigError> {
    for (name, limits) in policy.projects.iter().flatten() {
        let wrong = |value, expected: &str| {
            Err(ConfigError { key: "policy.projects", value, expected: expected.to_owned() })
        };
        if check_name(name).is_err() {
            return wrong(format!("{name:?}"), "names of at most 64 letters, digits, `-`, `_` and `.`");
        }
        let is_listed =
            |key: &String| policy.submitters.iter().any(|listed| listed.eq_ignore_ascii_case(key));
        if limits.submitters.as_ref().is_some_and(|keys| keys.is_empty() || !keys.iter().all(is_listed)) {
            let expected = "one or more keys that are also in `policy.submitters`";
            return wrong(format!("invalid in the `submitters` of `{name}`"), expected);
        }
    }
    Ok(())
}

/// Returns the projects that may use a data set, or `None` if all may.
pub(crate) fn serving(policy: &SitePolicy, dataset: &str) -> Option<Vec<String>> {
    let projects = policy.projects.as_ref()?.iter();
    Some(projects.filter(|(_, limits)| limits.allows(dataset)).map(|(name, _)| name.clone()).collect())
}

/// Checks that the site serves a run's project with the run's data. The message names no other project.
pub(crate) fn check_run(policy: &SitePolicy, spec: &RunSpec) -> Result<(), String> {
    let name = project(spec);
    let is_served = |data: &&str| {
        serving(policy, data).is_none_or(|projects| projects.iter().any(|served| served == name))
    };
    data_names(spec).find(|data| !is_served(data)).map_or(Ok(()), |data| {
        Err(format!(
            "this site does not serve project `{name}` with `{data}`; ask its owner to add that to `[policy.projects]`, or \
             choose other sites with `cohort.workers`"
        ))
    })
}

/// Checks that a key from `policy.submitters` may sign for a run's project.
pub(crate) fn check_submitter(policy: &SitePolicy, spec: &RunSpec, key: &str) -> Result<(), String> {
    let name = project(spec);
    let listed = policy.projects.as_ref().and_then(|projects| projects.get(name)?.submitters.as_ref());
    if listed.is_none_or(|keys| keys.iter().any(|listed| listed.eq_ignore_ascii_case(key))) {
        return Ok(());
    }
    Err(format!(
        "this site does not accept the key {key} for project `{name}`; sign it with one of that project's keys, or ask the \
         site's owner to add the key to `policy.projects.{name}.submitters`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(json: serde_json::Value) -> SitePolicy {
        serde_json::from_value(json).unwrap()
    }

    fn run(project: &str, data: &str) -> RunSpec {
        let file =
            format!("name = 'a'\nproject = '{project}'\ndata.name = '{data}'\nanalysis.kind = 'describe'");
        RunSpec::from_toml(&file).unwrap()
    }

    #[test]
    fn a_site_serves_only_the_listed_projects_with_their_data_sets() {
        let listed =
            policy(serde_json::json!({ "projects": { "cardio": { "datasets": ["heart*"] }, "audit": {} } }));
        let runs = [("cardio", "heart2"), ("audit", "lung"), ("cardio", "lung"), ("default", "heart")];
        let served =
            |policy: &SitePolicy| runs.map(|(project, data)| check_run(policy, &run(project, data)).is_ok());
        assert_eq!(served(&listed), [true, true, false, false]);
        assert_eq!(served(&policy(serde_json::json!({}))), [true; 4]);
        assert_eq!(served(&policy(serde_json::json!({ "projects": {} }))), [false; 4]);
    }

    #[test]
    fn a_project_cannot_name_a_key_that_the_site_would_not_demand() {
        let unlisted =
            policy(serde_json::json!({ "projects": { "cardio": { "submitters": ["ed25519:00"] } } }));
        assert!(check_settings(&unlisted).unwrap_err().to_string().contains("policy.submitters"));
    }
}
