//! Validates and applies requests that change a project.

use super::{GROUP, PERSON, Project, person_name};
use privacy::PrivacyBudget;
use proto::v1::ChangeProjectRequest;
use spec::{names::WorkerName, nearest::suggestion};
use std::{collections::BTreeSet, num::NonZeroU32};

/// The most sites, data sets or allowances of one project.
const ENTRIES_MAX: usize = 4_096;
const DESCRIPTION_CHARS: usize = 2_000;
/// The longest group or subject. OpenID Connect limits a subject to this length.
const CLAIM_CHARS: usize = 255;

/// Returns the project after a change, or why the change is invalid.
pub(crate) fn apply_change(mut project: Project, change: &ChangeProjectRequest) -> Result<Project, String> {
    if let Some(description) = &change.description {
        let length = description.chars().count();
        if length > DESCRIPTION_CHARS {
            return Err(format!(
                "the description has {length} characters; expected at most {DESCRIPTION_CHARS}"
            ));
        }
        project.description.clone_from(description);
    }
    change_patterns(&mut project.sites, &change.add_sites, &change.remove_sites, "site")?;
    change_patterns(&mut project.datasets, &change.add_datasets, &change.remove_datasets, "data set")?;
    for dataset in &change.remove_allowances {
        if project.allowances.remove(dataset).is_none() {
            let near = suggestion(dataset, project.allowances.keys().map(String::as_str));
            return Err(format!(
                "the project has no allowance for `{dataset:.80}`{near}; see `starling project show`"
            ));
        }
    }
    for allowance in &change.set_allowances {
        let dataset = &allowance.dataset;
        if dataset.parse::<WorkerName>().is_err() || !project.has_dataset(dataset) {
            return Err(format!(
                "an allowance needs the name of one data set of the project, but got `{dataset:.80}`"
            ));
        }
        let budget = PrivacyBudget::new(allowance.epsilon, allowance.delta)
            .map_err(|error| format!("the allowance for `{dataset}`: {error}"))?;
        project.allowances.insert(dataset.clone(), budget);
    }
    if let Some(runs_max) = change.runs_max {
        project.runs_max = NonZeroU32::new(runs_max);
    }
    let most = project.sites.len().max(project.datasets.len()).max(project.allowances.len());
    if most > ENTRIES_MAX {
        return Err(format!(
            "{most} sites, data sets or allowances; expected at most {ENTRIES_MAX}, so use `*` in names"
        ));
    }
    Ok(project)
}

fn change_patterns(
    patterns: &mut BTreeSet<String>,
    added: &[String],
    removed: &[String],
    what: &str,
) -> Result<(), String> {
    if let Some(unknown) = removed.iter().find(|pattern| !patterns.contains(*pattern)) {
        let near = suggestion(unknown, patterns.iter().map(String::as_str));
        return Err(format!(
            "the project does not list the {what} `{unknown:.80}`{near}; see `starling project show`"
        ));
    }
    patterns.retain(|pattern| !removed.contains(pattern));
    if let Some(invalid) =
        added.iter().find(|pattern| pattern.replace('*', "x").parse::<WorkerName>().is_err())
    {
        return Err(format!(
            "`{invalid:.80}` can match no {what}; expected 1 to 64 letters, digits, `-`, `_`, `.` and the wildcard `*`"
        ));
    }
    patterns.extend(added.iter().cloned());
    Ok(())
}

/// Describes a valid change for the audit log.
pub(crate) fn describe_change(change: &ChangeProjectRequest) -> String {
    let allowances = change.set_allowances.iter();
    let allowances =
        allowances.map(|set| format!("{} (epsilon {}, delta {:e})", set.dataset, set.epsilon, set.delta));
    let lists = [
        ("added sites", change.add_sites.clone()),
        ("removed sites", change.remove_sites.clone()),
        ("added data sets", change.add_datasets.clone()),
        ("removed data sets", change.remove_datasets.clone()),
        ("set allowances", allowances.collect()),
        ("removed allowances", change.remove_allowances.clone()),
        ("set runs_max", change.runs_max.iter().map(u32::to_string).collect()),
    ];
    let lists = lists.into_iter().filter(|(_, items)| !items.is_empty());
    let parts = lists.map(|(what, items)| format!("{what} {}", items.join(", ")));
    let description = change.description.as_ref().map(|_| "set the description".to_owned());
    std::iter::once("ok".to_owned()).chain(parts).chain(description).collect::<Vec<_>>().join("; ")
}

/// Returns the key under which a project lists a member, and a person's subject if `name` gives it.
pub(crate) fn member_key(name: &str, issuer: Option<&str>) -> Result<(String, String), String> {
    let is_claim =
        |text: &str| (1..=CLAIM_CHARS).contains(&text.chars().count()) && !text.contains(char::is_control);
    let is_digest =
        |text: &str| text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if let Some(subject) = name.strip_prefix("subject:").filter(|subject| is_claim(subject)) {
        let issuer = issuer
            .ok_or("`subject:` needs an identity provider; add [oidc] to the coordinator's configuration")?;
        return Ok((person_name(issuer, subject), subject.to_owned()));
    }
    if name.strip_prefix(GROUP).is_some_and(is_claim)
        || name.strip_prefix(PERSON).is_some_and(is_digest)
        || name.parse::<WorkerName>().is_ok()
    {
        return Ok((name.to_owned(), String::new()));
    }
    Err(format!(
        "`{:.80}` is not a member; expected the name in a member's certificate, `group:NAME` or `subject:SUBJECT`",
        name.escape_debug().to_string()
    ))
}
