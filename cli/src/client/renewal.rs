//! Renews operator and observer certificates automatically when they are used.

use crate::{table, terminal::output};
use causes::{Code, CommandError, FailureCode};
use identity::{Identity, IdentityBundle, ProxyDialer, Role, was_search_dropped};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};
use worker::{
    access::{CoordinatorRoute, renew},
    coordinator_clock::coordinator_time,
};

/// Renewal starts at most this many seconds before expiry, because the new certificate may have a shorter
/// lifetime.
const LATEST_S: u64 = 10 * 24 * 3600;

/// A client's key and certificate, with the file that stores them.
#[derive(Debug)]
pub(crate) struct ClientIdentity {
    pub(crate) file: PathBuf,
    pub(crate) bundle: IdentityBundle,
}

impl ClientIdentity {
    /// Renews the certificate if it expires soon. If renewal fails, prints a warning with the expiry time.
    pub(crate) async fn renew_if_due(&self, route: &CoordinatorRoute) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let holder = self.bundle.identity();
        if !is_due(holder, now) || super::sign_in::is_from_sign_in(holder) {
            return;
        }
        if let Err(status) = renew(route, &self.bundle, &self.file).await {
            output::note(format!(
                "the certificate in {} expires at {} and could not be renewed: {}",
                self.file.display(),
                table::instant(holder.not_after),
                status.message()
            ));
        }
    }

    /// Renews the certificate.
    pub(crate) async fn renew(
        &self,
        route: &CoordinatorRoute,
        coordinator: &str,
    ) -> Result<IdentityBundle, CommandError> {
        let renewed = renew(route, &self.bundle, &self.file).await;
        if renewed.is_err() {
            self.check_coordinator_clock(route, coordinator).await?;
        }
        renewed.map_err(|status| crate::client::failure(coordinator, &status))
    }

    /// Fails if the coordinator has closed the connections of `route`, and the certificate has expired by its clock.
    pub(super) async fn check_coordinator_clock(
        &self,
        route: &CoordinatorRoute,
        url: &str,
    ) -> Result<(), CommandError> {
        let expiry = self.bundle.identity().not_after;
        let theirs = time_if_dropped(route, url, &self.bundle).await;
        let Some(theirs) = theirs.filter(|theirs| expiry <= *theirs) else { return Ok(()) };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let text = format!(
            "your certificate is valid until {}, and the clock of {url} shows {}, but this machine's shows {}; check both \
             clocks, and set the wrong one",
            table::instant(expiry),
            table::instant(theirs),
            table::instant(now)
        );
        Err(CommandError::new(FailureCode::Unavailable, text).with_cause(Some(Code::CertificateExpired)))
    }
}

/// Asks for the coordinator's time if it has closed the connections of `route`, as it does for an expired certificate.
pub(crate) async fn time_if_dropped(
    route: &CoordinatorRoute,
    url: &str,
    bundle: &IdentityBundle,
) -> Option<u64> {
    if !was_search_dropped(&route.connector()) {
        return None;
    }
    Box::pin(coordinator_time(url, Arc::new(ProxyDialer::from_environment()), bundle)).await
}

/// Describes a certificate that has expired by this machine's clock, and how its holder gets another.
pub(super) fn explain_expiry(file: &Path, holder: &Identity, now: u64) -> String {
    let (ended, (role, name)) = (table::instant(holder.not_after), holder.subject());
    let clock =
        format!("This machine's clock shows {}; if that is wrong, set it instead", table::instant(now));
    if super::sign_in::is_from_sign_in(holder) {
        return format!("your sign-in expired at {ended}; run `starling login` again. {clock}");
    }
    let remedy = if holder.member().is_some() {
        format!(
            "ask an operator for a new invitation (`starling init federation --analyst {name}`) or a token (`starling token \
             create --role member --name {name}`)"
        )
    } else {
        let command = if holder.role == Role::Observer { role } else { "operator" };
        format!(
            "enrol again with a token from another operator, or run `starling ca {command}` on the machine that holds the \
             authority"
        )
    };
    format!("--identity {}: the certificate expired at {ended}; {remedy}. {clock}", file.display())
}

fn is_due(holder: &Identity, now: u64) -> bool {
    let lifetime = holder.not_after.saturating_sub(holder.issued);
    holder.not_after.saturating_sub(now) < (lifetime / 3).min(LATEST_S)
}

#[cfg(test)]
mod tests {
    use super::*;
    use identity::SerialNumberHex;

    #[test]
    fn renewal_is_due_near_the_end_of_short_and_long_validity_periods() {
        const DAY: u64 = 24 * 3600;
        let of = |days: u64| Identity {
            role: Role::Operator,
            name: "anna".into(),
            serial: SerialNumberHex(String::new()),
            issued: 0,
            not_after: days * DAY,
        };
        for (lifetime, day, due) in [(30, 19, false), (30, 21, true), (365, 300, false), (365, 356, true)] {
            assert_eq!(is_due(&of(lifetime), day * DAY), due, "{lifetime} days, day {day}");
        }
    }
}
