//! The identity in a certificate: a role and a name. They are stored as a `starling:` URI in the subject
//! alternative names, so that other certificates from the same authority cannot be mistaken for an identity.

use crate::{
    authority::SKEW_S,
    error::{IdentityError, library_error},
};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The role of an identity, which determines its permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Trains on local data.
    Worker,
    /// Manages runs and the fleet.
    Operator,
    /// Has read-only access.
    Observer,
    /// Serves workers and operators.
    Coordinator,
    /// Trains with other peers without a coordinator, acting as both server and client.
    Peer,
    /// Acts for the workers of a region, whose names start with the relay's name and a dot.
    Relay,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 6] =
        [Self::Worker, Self::Operator, Self::Observer, Self::Coordinator, Self::Peer, Self::Relay];

    /// Returns the role's name as used on the command line.
    pub fn label(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Operator => "operator",
            Self::Observer => "observer",
            Self::Coordinator => "coordinator",
            Self::Peer => "peer",
            Self::Relay => "relay",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}

impl FromStr for Role {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let known = || Self::ALL.map(Self::label).join(", ");
        Self::ALL
            .into_iter()
            .find(|role| role.label() == text)
            .ok_or_else(|| IdentityError::Role { name: text.to_owned(), known: known() })
    }
}

/// A certificate's serial number, in lower-case hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SerialNumberHex(pub String);

impl fmt::Display for SerialNumberHex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The holder of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Role, which decides what the holder may do.
    pub role: Role,
    /// Name, unique among live certificates of its role.
    pub name: String,
    /// Serial number of the certificate.
    pub serial: SerialNumberHex,
    /// Seconds since 1970 at which the certificate was issued.
    pub issued: u64,
    /// Expiry time in seconds since 1970.
    pub not_after: u64,
}

const SCHEME: &str = "starling:";
/// The role in the URI of a project member. Releases without projects do not know it, and reject the certificate.
const MEMBER: &str = "member";

impl Identity {
    /// Returns the `role` and `name` that represent a member of projects.
    ///
    /// [`Role`] cannot gain a variant. A member therefore has the one role to which no server grants anything, so code
    /// that does not call [`Self::member`] denies it. Its certificate names the role `member`, and cannot serve.
    pub fn member_subject(member: &str) -> (Role, String) {
        (Role::Coordinator, format!("{MEMBER}/{member}"))
    }

    /// Returns the role's label and the name by which people know a holder.
    pub fn describe_subject(role: Role, name: &str) -> (&'static str, &str) {
        member_name(role, name).map_or((role.label(), name), |member| (MEMBER, member))
    }

    /// Returns the role's label and the name by which people know this holder.
    pub fn subject(&self) -> (&'static str, &str) {
        Self::describe_subject(self.role, &self.name)
    }

    /// Returns the name of a member of projects, or `None` for any other holder.
    pub fn member(&self) -> Option<&str> {
        member_name(self.role, &self.name)
    }

    /// Returns the URI that encodes a role and a name.
    pub(crate) fn uri(role: Role, name: &str) -> String {
        let (role, name) = Self::describe_subject(role, name);
        format!("{SCHEME}{role}/{name}")
    }

    /// Extracts the identity from a certificate. It does not verify the signature, which rustls does.
    ///
    /// # Errors
    /// Fails if the certificate is malformed or has no Starling identity.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(library_error)?;
        let names = parsed.subject_alternative_name().map_err(library_error)?;
        let uri = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .find_map(|name| match name {
                GeneralName::URI(uri) => uri.strip_prefix(SCHEME),
                _ => None,
            })
            .ok_or(IdentityError::Foreign)?;
        let (role, name) = uri.split_once('/').ok_or_else(|| IdentityError::Holder(uri.to_owned()))?;
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let (role, name) =
            if role == MEMBER { Self::member_subject(name) } else { (role.parse()?, name.to_owned()) };
        Ok(Self {
            role,
            name,
            serial: SerialNumberHex(hex(parsed.raw_serial())),
            issued: seconds(parsed.validity().not_before) + SKEW_S,
            not_after: seconds(parsed.validity().not_after),
        })
    }
}

pub(crate) fn member_name(role: Role, name: &str) -> Option<&str> {
    name.strip_prefix(MEMBER)?.strip_prefix('/').filter(|_| role == Role::Coordinator)
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (role, name) = self.subject();
        write!(f, "{role} `{name}`")
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    use fmt::Write;
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IdentityBundle, ValidityPeriod};

    #[test]
    fn a_member_certificate_names_a_role_that_older_releases_reject_and_cannot_serve() {
        let (role, name) = Identity::member_subject("ada");
        let bundle = IdentityBundle::self_issued(role, &name, ValidityPeriod::lasting(1_000, 60)).unwrap();
        assert_eq!(bundle.identity().member(), Some("ada"));
        assert_eq!(bundle.identity().to_string(), "member `ada`");
        assert_eq!(Identity::uri(role, &name), "starling:member/ada");
        assert!(MEMBER.parse::<Role>().is_err());
        let certified = bundle.certified().unwrap();
        let (_, parsed) = X509Certificate::from_der(&certified.cert[0]).unwrap();
        let usage = parsed.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.client_auth && !usage.server_auth);
    }
}
