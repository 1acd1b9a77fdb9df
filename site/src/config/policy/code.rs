//! `[policy.code]`: whether a site runs delivered code, and which data that code may read.

use crate::{Config, ConfigError};
use sandbox::CodeSettings;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use spec::{all_keys::AllKeys, code::is_digest, names::RunId};
use std::{collections::BTreeMap, path::PathBuf};

/// The most data sets that delivered code can be granted. The worker announces each.
const GRANTS_MAX: usize = 64;

/// The owner's settings for delivered code.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct CodePolicy {
    #[serde(flatten)]
    pub access: CodeAccess,
    #[serde(flatten)]
    pub(crate) sandbox: CodeSettings,
}

impl<'de> Deserialize<'de> for CodePolicy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let keys = AllKeys::<CodeSettings, CodeAccess>::deserialize(deserializer)?;
        Ok(Self { access: keys.extra, sandbox: keys.main })
    }
}

impl CodePolicy {
    /// Returns the site's settings, or `None` if its owner has not opted in.
    pub fn from_config(config: &Config) -> Option<Self> {
        let code = config.policy.code.clone()?;
        (code.access.accept != AcceptedCode::Rule(AcceptanceRule::Refused)).then_some(code)
    }

    /// Validates the constraints that the types do not enforce.
    pub fn check(&self, submitters: &[String]) -> Result<(), ConfigError> {
        let wrong =
            |key, value, expected: &str| Err(ConfigError { key, value, expected: expected.to_owned() });
        let CodeAccess { accept, data, .. } = &self.access;
        match accept {
            AcceptedCode::Rule(AcceptanceRule::Refused) => return Ok(()),
            AcceptedCode::Rule(AcceptanceRule::Signed) if submitters.is_empty() => {
                let expected = "at least one key, because `policy.code.accept` is \"signed\"";
                return wrong("policy.submitters", "empty".to_owned(), expected);
            }
            AcceptedCode::Digests(digests) if !digests.iter().all(|digest| is_digest(digest)) => {
                return wrong(
                    "policy.code.accept",
                    format!("{digests:?}"),
                    "digests of 64 hexadecimal digits",
                );
            }
            _ => {}
        }
        if data.is_empty() || data.len() > GRANTS_MAX {
            let expected =
                format!("1 to {GRANTS_MAX} names with a path each, such as `{{ scans = \"/data/scans\" }}`");
            return wrong("policy.code.data", format!("a table of {} entries", data.len()), &expected);
        }
        if let Some(name) = data.keys().find(|name| name.parse::<RunId>().is_err()) {
            return wrong(
                "policy.code.data",
                format!("`{name}`"),
                "letters, digits, `-`, `_` and `.`, at most 64",
            );
        }
        if let Some((name, _)) = data.iter().find(|(_, grant)| grant.paths().is_empty()) {
            return wrong("policy.code.data", format!("an empty list for `{name}`"), "at least one path");
        }
        self.sandbox.validate().or_else(|error| {
            wrong("policy.code", "invalid".to_owned(), &format!("this to be corrected: {error}"))
        })
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CodeAccess {
    /// Code that may run: `approved` after the owner's review, `signed` by one of `policy.submitters`, a list of digests, or
    /// `refused`. Data with a privacy budget always needs approved or listed code. Defaults to `approved`.
    #[serde(default = "approved")]
    pub accept: AcceptedCode,
    /// The file or folder that the code can read, by the name that runs give as `data.name`. A run gets only the one that it
    /// names. In a list, the first is the data set, and the others hold the targets of its symbolic links.
    #[serde(default)]
    pub data: BTreeMap<String, Grant>,
    /// Files and folders that the code must not see, in addition to the worker's configuration, keys and state directory.
    #[serde(default)]
    pub(crate) hide: Vec<PathBuf>,
}

/// The paths of one data set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a path or a list of paths")]
pub enum Grant {
    One(PathBuf),
    Several(Vec<PathBuf>),
}

impl Grant {
    pub(crate) fn paths(&self) -> &[PathBuf] {
        match self {
            Self::One(path) => std::slice::from_ref(path),
            Self::Several(paths) => paths,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected \"approved\", \"signed\", \"refused\" or a list of digests")]
pub enum AcceptedCode {
    Rule(AcceptanceRule),
    Digests(Vec<String>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AcceptanceRule {
    /// Code that the owner has reviewed and approved.
    Approved,
    /// Any code in a run that one of `policy.submitters` has signed.
    Signed,
    /// No code.
    Refused,
}

fn approved() -> AcceptedCode {
    AcceptedCode::Rule(AcceptanceRule::Approved)
}
