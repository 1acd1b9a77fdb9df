//! `cohort.workers`: restricts a run to the workers whose names match a list of names and patterns.

use super::{CohortSpec, RunSpec, SpecError, check::require};
use crate::names::WorkerName;
use std::collections::BTreeSet;

const KEY: &str = "cohort.workers";
/// The most entries in the list. Every connecting worker is compared with all of them.
const ENTRIES_MAX: usize = 4_096;

impl CohortSpec {
    /// Returns whether `cohort.workers` allows this worker to take part.
    pub fn selects(&self, worker: &str) -> bool {
        self.workers.as_ref().is_none_or(|entries| entries.iter().any(|entry| matches(entry, worker)))
    }

    /// Returns the entries of `cohort.workers` that match none of `workers`.
    pub fn unmatched_entries(&self, workers: &[String]) -> Vec<&str> {
        let entries = self.workers.iter().flatten().map(String::as_str);
        entries.filter(|entry| !workers.iter().any(|worker| matches(entry, worker))).collect()
    }
}

/// Returns whether `name` matches `pattern`, in which `*` stands for any number of characters.
pub(crate) fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(rest) = name.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(suffix) = parts.next_back() else { return rest.is_empty() };
    // The earliest occurrence of each part leaves the most room for the others, so no backtracking is needed.
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(suffix))
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(entries) = &spec.cohort.workers else { return Ok(()) };
    require((1..=ENTRIES_MAX).contains(&entries.len()), KEY, || {
        format!(
            "{} entries, expected 1 to {ENTRIES_MAX} names or patterns; leave the key out to allow all workers",
            entries.len()
        )
    })?;
    for entry in entries {
        require(entry.replace('*', "x").parse::<WorkerName>().is_ok(), KEY, || {
            let shown: String = entry.chars().take(80).collect();
            format!(
                "{shown:?} can match no worker; expected 1 to 64 letters, digits, `-`, `_`, `.` and the wildcard `*`, \
                 not starting with `.`"
            )
        })?;
    }
    if entries.iter().any(|entry| entry.contains('*')) {
        return Ok(());
    }
    let named = entries.iter().collect::<BTreeSet<_>>().len();
    let needed = spec.cohort.min_workers.max(spec.required_updates());
    require(named >= needed, KEY, || {
        format!(
            "the run needs {needed} workers but names only {named}, so it could never start; name more workers, or \
             lower `cohort.min_workers` and `cohort.min_updates`"
        )
    })
}

/// Returns `cohort.require_all`.
pub fn requires_all_sites(spec: &RunSpec) -> bool {
    spec.cohort.require_all == Some(true)
}

pub(crate) fn check_site_requirement(spec: &RunSpec) -> Result<(), SpecError> {
    let cohort = &spec.cohort;
    let conflicts = [
        ("peers", spec.mode == crate::RunMode::Decentralised),
        ("[async]", spec.asynchronous.is_some()),
        ("`cohort.size`", cohort.size.is_some()),
        ("`cohort.fraction`", cohort.fraction.is_some_and(|fraction| fraction < 1.0)),
        ("`cohort.sampler`", cohort.sampler.is_some()),
        ("secret sampling", spec.secret_rate().is_some()),
        (
            "`privacy.participation`",
            spec.privacy.as_ref().is_some_and(|privacy| privacy.participation().is_some()),
        ),
    ];
    match conflicts.into_iter().find(|(_, applies)| *applies && requires_all_sites(spec)) {
        Some((other, _)) => {
            let text = format!(
                "cannot be combined with {other}, because a round may then lack sites; remove one of them"
            );
            Err(SpecError::new("cohort.require_all", text))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(cohort: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&format!(
            "name='r'\nrounds=2\nmodel={{kind='linear'}}\ndata={{name='d'}}\nevaluation.federated=false\n{cohort}"
        ))
    }

    #[test]
    fn a_pattern_matches_the_whole_name() {
        for (pattern, name) in
            [("a", "a"), ("*", "a"), ("a*", "a"), ("a-*", "a-1"), ("*.a", "north.a"), ("a*b**c", "abcbc")]
        {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in
            [("a", "ab"), ("a", "A"), ("a*", "ba"), ("a*a", "a"), ("a*b*b", "ab"), ("a.b", "a-b")]
        {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
        assert!(!matches(&format!("{}b", "a*".repeat(31)), &"a".repeat(64)), "no exponential backtracking");
    }

    #[test]
    fn the_selection_is_stored_but_not_sent_to_workers() {
        let named = spec("cohort={workers=['hospital-*','lab']}").unwrap();
        assert_eq!(
            ["hospital-1", "lab", "lab-2"].map(|name| named.cohort.selects(name)),
            [true, true, false]
        );
        assert_eq!(named.cohort.unmatched_entries(&["lab".to_owned()]), ["hospital-*"]);
        assert_eq!(RunSpec::from_json(&named.to_json()).unwrap(), named);
        let all = spec("").unwrap();
        assert!(all.cohort.selects("any"));
        assert_eq!(named.for_workers().to_json(), all.to_json());
        assert!(!all.to_json().contains("\"workers\""), "stored run files keep their bytes");
        assert_eq!(crate::plan::check_target(&named, crate::plan::Target::Simulator).unwrap_err().key, KEY);
    }

    #[test]
    fn a_selection_that_cannot_work_is_rejected() {
        for (keys, expected) in [
            ("cohort={workers=[]}", "0 entries"),
            ("cohort={workers=['']}", "can match no worker"),
            ("cohort={workers=['site-?']}", "\"site-?\" can match no worker"),
            ("cohort={workers=['a','a'],min_workers=2}", "needs 2 workers but names only 1"),
            ("cohort={workers=['a','b']}\n[secure]", "names only 2"),
            ("mode='decentralised'\ntopology={kind='ring',nodes=4}\ncohort={workers=['a']}", "all peers"),
        ] {
            let error = spec(keys).unwrap_err();
            assert!(error.key == KEY && error.detail.contains(expected), "{keys}: {error}");
        }
    }
}
