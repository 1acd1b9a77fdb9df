//! The invitation file, with which a site or an analyst joins a federation.

use crate::{inputs::site_file::Preset, terminal::output};
use causes::{CommandError, FailureCode};
use identity::Token;
use serde::{Deserialize, Serialize};
use spec::names::{RunId, WorkerName};
use std::{path::Path, time::UNIX_EPOCH};

/// Whom an invitation is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Invitee {
    Site,
    Analyst,
}

/// What all invitations of a federation have in common.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FederationTerms {
    pub(crate) coordinator: String,
    pub(crate) dataset: RunId,
    /// The policy that the operator proposes. Only a preset can be proposed, so that no invitation can name a command.
    pub(crate) preset: Preset,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Invitation {
    pub(crate) role: Invitee,
    pub(crate) name: WorkerName,
    #[serde(flatten)]
    pub(crate) terms: FederationTerms,
    /// The single-use join token, which also pins the authority's certificate.
    pub(crate) token: String,
    /// The token's expiry in Unix seconds.
    pub(crate) expires: u64,
}

impl Invitation {
    /// Reads an invitation that is still valid, and returns it with its token.
    pub(crate) fn read(file: &Path, role: Invitee) -> Result<(Self, Token), CommandError> {
        let shown = file.display();
        // The parser's own message would quote the token.
        let invalid = |why: &str| {
            CommandError::usage(format!(
                "{shown} is not an invitation from `starling init federation`: {why}"
            ))
        };
        let invitation: Self =
            toml::from_str(&output::read_settings(file)?).map_err(|error| invalid(error.message()))?;
        let token =
            invitation.token.parse().map_err(|error: identity::TokenError| invalid(&error.to_string()))?;
        if invitation.role != role {
            return Err(CommandError::usage(match invitation.role {
                Invitee::Site => {
                    format!("{shown} invites a site; use `starling init site DATA --invitation {shown}`")
                }
                Invitee::Analyst => format!("{shown} invites an analyst; use `starling login {shown}`"),
            }));
        }
        if !site::config::addresses::split(&invitation.terms.coordinator)
            .all(|url| url.starts_with("https://"))
        {
            return Err(invalid("its address does not start with https://"));
        }
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        if invitation.expires <= now {
            let text = format!(
                "{shown} expired at {}; ask the operator for a new one. This machine's clock shows {}; if that is wrong, set \
                 it instead",
                crate::table::instant(invitation.expires),
                crate::table::instant(now)
            );
            return Err(CommandError::new(FailureCode::Denied, text));
        }
        Ok((invitation, token))
    }

    /// Writes the file, which only its owner can read.
    pub(crate) fn write(&self, file: &Path) -> Result<(), CommandError> {
        let keys = toml::to_string(self).map_err(CommandError::internal)?;
        output::write_secret(
            file,
            &format!(
                "# A Starling invitation. It works once, for anyone who has it, so send it privately.\n{keys}"
            ),
        )
    }
}
