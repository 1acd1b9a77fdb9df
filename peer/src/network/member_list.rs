//! The members file, whose `[[member]]` entries pin certificates. It may be the run file, so other keys are ignored.

use super::dialer::split_address;
use identity::{Fingerprint, IdentityBundle, Role};
use platform::files;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::names::WorkerName;
use std::path::Path;

/// The entries of a members file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MemberList {
    /// The certificates that a peer accepts if its `members` key names this file. `starling peer init` appends them.
    /// They are not part of the run or its digest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    member: Vec<MemberEntry>,
}

/// One pinned certificate. A member has two entries while it changes its key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct MemberEntry {
    /// Name in the certificate.
    name: WorkerName,
    /// Role in the certificate: `peer`, `observer` or `operator`.
    #[schemars(with = "String")]
    role: Role,
    /// BLAKE3 hash of the certificate, as 64 hexadecimal digits.
    fingerprint: String,
    /// `HOST:PORT` at which the peer accepts connections. Default: the peer only dials out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    address: Option<String>,
}

/// A list of members that cannot be read or written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MemberListError(String);

impl MemberList {
    /// Parses and validates the entries in a TOML file.
    ///
    /// # Errors
    /// Names the invalid entry.
    pub fn parse(text: &str) -> Result<Self, MemberListError> {
        let list: Self = toml::from_str(text).map_err(|error| MemberListError(error.to_string()))?;
        for MemberEntry { name, role, fingerprint, address } in &list.member {
            let wrong = |key, value: &str, expected| {
                Err(MemberListError(format!("member `{name}`: `{key}` is `{value}`; expected {expected}")))
            };
            if !matches!(role, Role::Peer | Role::Observer | Role::Operator) {
                return wrong("role", role.label(), "peer, observer or operator");
            }
            if Fingerprint::parse(fingerprint).is_none() {
                return wrong("fingerprint", fingerprint, "64 hexadecimal digits");
            }
            if let Some(address) = address.as_ref().filter(|address| split_address(address).is_none()) {
                return wrong("address", address, "HOST:PORT");
            }
        }
        Ok(list)
    }

    /// Reads a members file. An empty one is an error, because it may be in the middle of being copied.
    pub(super) fn read(file: &Path) -> Result<Self, String> {
        let list = Self::parse(&files::read_settings(file).map_err(|error| error.to_string())?)
            .map_err(|error| error.to_string())?;
        if list.member.is_empty() {
            return Err("it has no [[member]] entry; `starling peer init` appends one".to_owned());
        }
        Ok(list)
    }

    /// Returns the entry that pins the certificate of `bundle`, as TOML.
    ///
    /// # Errors
    /// Fails if the certificate's name is not a valid member name.
    pub fn format_entry(bundle: &IdentityBundle, address: Option<&str>) -> Result<String, MemberListError> {
        let who = bundle.identity();
        let entry = MemberEntry {
            name: who
                .name
                .parse::<WorkerName>()
                .map_err(|error| MemberListError(format!("{who}: {error}")))?,
            role: who.role,
            fingerprint: bundle.fingerprint().to_string(),
            address: address.map(str::to_owned),
        };
        toml::to_string(&Self { member: vec![entry] }).map_err(|error| MemberListError(error.to_string()))
    }

    /// Returns the name and address in each peer's entry.
    pub fn peers(&self) -> Vec<(String, Option<String>)> {
        let peers = self.member.iter().filter(|entry| entry.role == Role::Peer);
        peers.map(|entry| (entry.name.to_string(), entry.address.clone())).collect()
    }

    pub(super) fn pins(&self) -> Vec<(Role, String, Fingerprint)> {
        let pin = |entry: &MemberEntry| {
            Some((entry.role, entry.name.to_string(), Fingerprint::parse(&entry.fingerprint)?))
        };
        self.member.iter().filter_map(pin).collect()
    }
}
