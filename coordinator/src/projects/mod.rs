//! Projects, which separate the teams of a federation: their members, sites, data sets and limits.
//!
//! [`ProjectRegistry`] is the copy in memory of what `store::projects` has written, so that no authorisation waits for the
//! store.

mod change;

pub(crate) use change::{apply_change, describe_change, member_key};

use privacy::PrivacyBudget;
use proto::v1::CatalogueEntry;
use serde::{Deserialize, Serialize};
use spec::{
    RunSpec, SpecError,
    project::{DEFAULT, data_names, matches_any},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

/// The prefix of a member that is a group of the identity provider.
pub(crate) const GROUP: &str = "group:";
/// The prefix of a member that is a person of the identity provider. No join token can have such a name.
pub(crate) const PERSON: &str = "oidc:";

/// A member's role in a project. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProjectRole {
    Metrics,
    Viewer,
    Analyst,
    Lead,
}

impl ProjectRole {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Metrics => "metrics",
            Self::Viewer => "viewer",
            Self::Analyst => "analyst",
            Self::Lead => "lead",
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let roles = [Self::Lead, Self::Analyst, Self::Viewer, Self::Metrics];
        let found = roles.into_iter().find(|role| role.label() == text);
        found.ok_or_else(|| format!("`{text:.80}` is not a role; expected lead, analyst, viewer or metrics"))
    }
}

/// A member's entry in a project.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Membership {
    pub(crate) role: ProjectRole,
    /// The subject by which a person was added, for display until the person signs in.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) subject: String,
}

/// A project. Unknown fields are errors, because a newer release may have added a limit.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Project {
    pub(crate) name: String,
    pub(crate) description: String,
    /// Patterns of worker names.
    pub(crate) sites: BTreeSet<String>,
    /// Patterns of data set names.
    pub(crate) datasets: BTreeSet<String>,
    pub(crate) members: BTreeMap<String, Membership>,
    pub(crate) allowances: BTreeMap<String, PrivacyBudget>,
    pub(crate) runs_max: Option<NonZeroU32>,
}

impl Project {
    /// Returns `default` as it is until an operator changes it.
    fn unrestricted() -> Self {
        let all = BTreeSet::from(["*".to_owned()]);
        Self { name: DEFAULT.to_owned(), sites: all.clone(), datasets: all, ..Self::default() }
    }

    pub(crate) fn has_site(&self, worker: &str) -> bool {
        matches_any(&self.sites, worker)
    }

    pub(crate) fn has_all_sites(&self) -> bool {
        self.sites.contains("*")
    }

    pub(crate) fn has_dataset(&self, dataset: &str) -> bool {
        matches_any(&self.datasets, dataset)
    }

    /// Returns the highest role that a member has by name or through one of its groups.
    pub(crate) fn role_of(&self, member: &str, groups: &[String]) -> Option<ProjectRole> {
        let by_group = groups.iter().filter_map(|group| self.members.get(&format!("{GROUP}{group}")));
        by_group.chain(self.members.get(member)).map(|membership| membership.role).max()
    }

    /// Checks that a run uses only the project's data sets, and that it cannot avoid an allowance.
    pub(crate) fn check_run(&self, spec: &RunSpec) -> Result<(), SpecError> {
        let project = &self.name;
        for name in data_names(spec) {
            let key = if name == spec.data.name { "data.name" } else { "model.name" };
            if !self.has_dataset(name) {
                let known = self.datasets.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
                let known = if known.is_empty() { "none" } else { &known };
                return Err(SpecError::new(
                    key,
                    format!(
                        "`{name}` is not a data set of project `{project}`, which has {known}; an operator can add it with \
                     `starling project update {project} --dataset {name}`"
                    ),
                ));
            }
            if self.allowances.contains_key(name) && !(spec.pipeline().is_private() && name == spec.data.name)
            {
                return Err(SpecError::new(
                    "privacy",
                    format!(
                        "project `{project}` has a privacy allowance for `{name}`, so the run needs `data.name = \"{name}\"` and \
                     a [privacy] section with `run_epsilon`"
                    ),
                ));
            }
        }
        Ok(())
    }
}

/// The project and the submitter of a run. It outlives the run, because the ledger still names the run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunOwner {
    pub(crate) project: String,
    /// As in the audit log, or empty if unknown.
    pub(crate) submitter: String,
    pub(crate) submitter_name: String,
    /// Milliseconds since 1970, or 0 if unknown.
    pub(crate) submitted_ms: u64,
}

impl RunOwner {
    /// Returns the owner of a run about which only the project is known.
    pub(crate) fn in_project(project: &str) -> Self {
        Self {
            project: project.to_owned(),
            submitter: String::new(),
            submitter_name: String::new(),
            submitted_ms: 0,
        }
    }
}

/// What the identity provider stated about a person at the latest sign-in.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PersonRecord {
    pub(crate) issuer: String,
    pub(crate) subject: String,
    pub(crate) name: String,
    /// The verified email address, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) email: String,
    pub(crate) groups: Vec<String>,
    /// The digests of recently used ID tokens, each with the time at which it becomes too old.
    pub(crate) used_tokens: BTreeMap<String, u64>,
}

impl PersonRecord {
    /// Returns whether `name` is the person's displayed name or email address.
    pub(crate) fn is_called(&self, name: &str) -> bool {
        !name.is_empty() && [&self.name, &self.email].iter().any(|own| own.eq_ignore_ascii_case(name))
    }
}

/// Returns the member name of a person of the identity provider.
pub(crate) fn person_name(issuer: &str, subject: &str) -> String {
    let digest = blake3::hash(serde_json::json!([issuer, subject]).to_string().as_bytes());
    format!("{PERSON}{}", &digest.to_hex()[..32])
}

/// The rows of one table, by name.
#[derive(Debug)]
pub(crate) struct CachedTable<T>(RwLock<BTreeMap<String, Arc<T>>>);

impl<T> CachedTable<T> {
    pub(crate) fn new(rows: BTreeMap<String, Arc<T>>) -> Self {
        Self(RwLock::new(rows))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, BTreeMap<String, Arc<T>>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<String, Arc<T>>> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<T>> {
        self.read().get(name).cloned()
    }
}

/// The projects, the owners of runs, the people who have signed in, and the catalogue.
#[derive(Debug)]
pub(crate) struct ProjectRegistry {
    pub(crate) projects: CachedTable<Project>,
    pub(crate) owners: CachedTable<RunOwner>,
    pub(crate) people: CachedTable<PersonRecord>,
    /// The published entries, by site.
    pub(crate) catalogue: CachedTable<Vec<CatalogueEntry>>,
}

impl ProjectRegistry {
    /// Adds `default` unless it is stored.
    pub(crate) fn with_default_project(self) -> Self {
        self.projects.write().entry(DEFAULT.to_owned()).or_insert_with(|| Project::unrestricted().into());
        self
    }

    /// Returns a run's project. One that does not exist has no sites and no data sets.
    pub(crate) fn project_of(&self, spec: &RunSpec) -> Arc<Project> {
        let name = spec::project::project(spec);
        self.projects
            .get(name)
            .unwrap_or_else(|| Project { name: name.to_owned(), ..Project::default() }.into())
    }

    /// Returns the owner of a stored or deleted run. A run that an older release accepted belongs to `default`.
    pub(crate) fn owner(&self, run: &str) -> Arc<RunOwner> {
        self.owners.get(run).unwrap_or_else(|| RunOwner::in_project(DEFAULT).into())
    }

    /// Returns a test of whether a worker is a site of a run's project that its `cohort.workers` selects.
    pub(crate) fn selection<'a>(&self, spec: &'a RunSpec) -> impl Fn(&str) -> bool + use<'a> {
        let project = self.project_of(spec);
        move |worker| project.has_site(worker) && spec.cohort.selects(worker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_person_is_identified_by_issuer_and_subject_together() {
        let names = [("https://a", "bc"), ("https://ab", "c"), ("https://b", "bc")];
        assert_eq!(BTreeSet::from(names.map(|(issuer, subject)| person_name(issuer, subject))).len(), 3);
        assert!(person_name("https://a", "bc").parse::<spec::names::WorkerName>().is_err());
    }

    #[test]
    fn a_custom_model_cannot_reach_other_records_or_avoid_an_allowance_under_another_data_name() {
        let spec =
            "name = 'a'\nrounds = 1\nmodel = { kind = 'external', name = 'scans' }\ndata.name = 'heart'";
        let spec = RunSpec::from_toml(spec).unwrap();
        let mut project = Project { datasets: ["heart".to_owned()].into(), ..Project::default() };
        assert!(project.check_run(&spec).unwrap_err().to_string().contains("`scans` is not a data set"));
        project.datasets.insert("scans".to_owned());
        project.check_run(&spec).unwrap();
        project.allowances.insert("scans".to_owned(), PrivacyBudget::new(1.0, 1e-5).unwrap());
        assert!(project.check_run(&spec).unwrap_err().to_string().contains("allowance for `scans`"));
    }
}
