//! The site owner's secure aggregation settings, and the checks of runs against them.

use crate::ConfigError;
use masks::{FederationSecret, Fingerprint};
use platform::files;
use privacy::PrivacySpec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    path::{Path, PathBuf},
};

/// Refusal that a worker without a `[secure]` section sends to a secure run.
pub const NO_SECRET: &str = "the run has [secure], and this worker has no secret to mask its updates with; its owner \
    gets one from the owners of the other workers (one of them calls `starling worker secret`) and writes it as `secret` \
    under [secure] in its configuration";

/// The site owner's settings for secure aggregation. Unknown keys are errors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SecureConfig {
    /// Secret shared by the workers' owners. The coordinator's operator must not know it.
    #[schemars(with = "String")]
    pub secret: FederationSecret,
    /// File with the names and fingerprints of all workers that may share a round with this one. By default,
    /// the first key seen under each name is trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub known: Option<PathBuf>,
    /// Minimum number of updates in a sum. Set it to two more than the number of workers that might collude
    /// with the coordinator. It must be at least 2 and defaults to 3.
    #[serde(default = "default_least")]
    pub least: usize,
    /// Declines runs that do not use secure aggregation. Defaults to true.
    #[serde(default = "yes")]
    pub required: bool,
}

impl SecureConfig {
    /// Creates the settings with the default value of every optional key.
    pub fn new(secret: FederationSecret) -> Self {
        Self { secret, known: None, least: default_least(), required: true }
    }

    /// Validates the constraints that the types do not enforce.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.least >= 2 {
            return Ok(());
        }
        Err(ConfigError {
            key: "secure.min_updates",
            value: self.least.to_string(),
            expected: "at least 2: the sum of one update is that update".into(),
        })
    }

    /// Reads the allowed workers' keys from the `known_keys` file. Returns `None` if no file is configured.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains anything other than names and fingerprints.
    pub fn read_known(&self) -> Result<Option<BTreeMap<String, Fingerprint>>, ConfigError> {
        let Some(file) = &self.known else { return Ok(None) };
        let read = || -> Result<BTreeMap<String, Fingerprint>, String> {
            let text = files::read_settings(file).map_err(|error| error.to_string())?;
            toml::from_str(&text).map_err(|error| error.message().to_owned())
        };
        read().map(Some).map_err(|error| wrong_file(file, &error))
    }
}

fn wrong_file(file: &Path, error: &str) -> ConfigError {
    ConfigError {
        key: "secure.known_keys",
        value: format!("`{}` ({error})", file.display()),
        expected: "a file with a line `\"NAME\" = \"FINGERPRINT\"` for each worker, as `starling worker fingerprint` \
                   prints it there"
            .into(),
    }
}

/// Checks a run against the owner's secure aggregation settings, and returns the reason for a refusal.
pub(crate) fn admit(spec: &RunSpec, secure: Option<&SecureConfig>) -> Result<(), String> {
    match (spec.secure, secure) {
        (Some(_), None) => Err(NO_SECRET.into()),
        (None, Some(SecureConfig { required: true, .. })) => Err(
            "the run has no [secure], so the coordinator would see this worker's updates, and its owner does \
             not allow that; add [secure] to the run file, or ask the owner to set `required = false` under \
             [secure]"
                .into(),
        ),
        (Some(_), Some(own)) if !spec.pipeline().is_analysis() => check_shares(spec, own),
        _ => Ok(()),
    }
}

/// Rejects a masked analysis that may start with fewer sites than the owner accepts. Its sites are fixed, so
/// repeating a round could not help.
pub(crate) fn admit_analysis(spec: &RunSpec, secure: Option<&SecureConfig>) -> Result<(), String> {
    let Some(SecureConfig { least, .. }) = spec.secure.and(secure) else { return Ok(()) };
    let sites = spec.cohort.min_workers.max(spec.required_updates());
    if masks::participant::is_large_enough(sites, sites, *least) {
        return Ok(());
    }
    Err(format!(
        "{sites} sites are too few to hide this site's answers from the others (`secure.min_updates` is {least}); add sites \
         and raise `cohort.min_workers`, or ask the owners to lower `min_updates` under [secure]"
    ))
}

/// Rejects a run that would have too few noise shares after excluding those of possibly colluding workers.
fn check_shares(spec: &RunSpec, SecureConfig { least, .. }: &SecureConfig) -> Result<(), String> {
    let shares = spec.privacy.as_ref().and_then(PrivacySpec::least_shares).map_or(0, NonZeroU64::get);
    let updates = spec.required_updates();
    let feared = least.saturating_sub(2);
    if updates as u64 >= shares + feared as u64 {
        return Ok(());
    }
    Err(format!(
        "a sum of {updates} updates (`cohort.min_updates`) has fewer than the required {shares} honest noise \
         shares (`privacy.min_shares`) if {feared} of its workers collude with the coordinator, as this \
         site assumes (`secure.min_updates` is {least}); raise `cohort.min_updates` or lower `privacy.min_shares`"
    ))
}

fn default_least() -> usize {
    3
}

fn yes() -> bool {
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secure() -> SecureConfig {
        SecureConfig::new(FederationSecret([7; 32]))
    }

    fn run(secure: &str) -> RunSpec {
        let text = format!("name='r'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='d'\n{secure}");
        RunSpec::from_toml(&text).unwrap()
    }

    #[test]
    fn the_secret_is_the_only_required_setting_and_is_never_logged() {
        let text = format!("secret = \"{}\"", secure().secret.text());
        let read: SecureConfig = toml::from_str(&text).unwrap();
        assert_eq!((&read, read.least, read.required), (&secure(), 3, true));
        assert!(!format!("{read:?}").contains(&read.secret.text()));
    }

    #[test]
    fn a_passphrase_is_not_accepted_as_a_secret() {
        let error = toml::from_str::<SecureConfig>("secret = \"hospitals\"").unwrap_err().to_string();
        assert!(error.contains("`starling worker secret`"), "{error}");
    }

    #[test]
    fn a_minimum_group_size_of_one_is_refused() {
        let error = SecureConfig { least: 1, ..secure() }.check().unwrap_err().to_string();
        assert!(error.contains("`secure.min_updates` is 1; expected at least 2"), "{error}");
    }

    #[test]
    fn an_unmasked_run_is_declined_unless_the_owner_allows_it() {
        let error = admit(&run(""), Some(&secure())).unwrap_err();
        assert!(error.contains("`required = false`"), "{error}");
        assert_eq!(admit(&run(""), Some(&SecureConfig { required: false, ..secure() })), Ok(()));
        assert_eq!(admit(&run(""), None), Ok(()));
    }

    #[test]
    fn a_secure_run_needs_the_secret() {
        let error = admit(&run("[secure]"), None).unwrap_err();
        assert!(error.contains("`starling worker secret`"), "{error}");
        assert_eq!(admit(&run("[secure]"), Some(&secure())), Ok(()));
    }

    #[test]
    fn noise_must_suffice_without_the_shares_of_tolerated_colluders() {
        let shares = "[secure]\n[cohort]\npopulation=6\nmin_updates=5\n[privacy]\nunit='client'\nleast_shares=3\n\
                      adjacency='zero_out'\nmechanism='skellam'\nclip_norm=1.0\nepsilon=2.0\ndelta=1e-5\n\
                      sampling={kind='everyone'}";
        let with = |least| admit(&run(shares), Some(&SecureConfig { least, ..secure() }));
        assert_eq!(with(4), Ok(()));
        let error = with(5).unwrap_err();
        assert!(
            error.contains("a sum of 5 updates") && error.contains("`secure.min_updates` is 5"),
            "{error}"
        );
    }

    #[test]
    fn known_workers_are_read_from_their_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("known.toml");
        let settings = SecureConfig { known: Some(file.clone()), ..secure() };
        let key = Fingerprint([9; 32]);
        std::fs::write(&file, format!("charite = \"{key}\"\n\"dul.wich\" = \"{key}\"\n")).unwrap();
        let known = settings.read_known().unwrap().unwrap();
        assert_eq!(
            known.into_iter().collect::<Vec<_>>(),
            [("charite".into(), key), ("dul.wich".into(), key)]
        );
        std::fs::write(&file, "charite = \"7K3F\"").unwrap();
        let error = settings.read_known().unwrap_err().to_string();
        assert!(error.contains("known.toml") && error.contains("starling worker fingerprint"), "{error}");
    }
}
