//! Checks that key and certificate files exist, are intact and private, belong to the right holder and have
//! not expired.

use super::DoctorReport;
use crate::table::instant;
use ::coordinator::TlsConfig;
use identity::{BundleError, CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use std::path::Path;
use x509_parser::prelude::{FromDer, X509Certificate};

const DAY_S: u64 = 24 * 3600;

/// Advice for an expiring authority.
const NEW_AUTHORITY: &str = "create a new authority with `starling ca init` before this one expires; all \
    members must enrol again";

/// Checks the coordinator's authority file and that it can issue a certificate for the configured hosts.
pub(super) fn authority(report: &mut DoctorReport, tls: &TlsConfig, now: u64) {
    let file = tls.authority.display();
    let authority = match CertificateAuthority::load(&tls.authority) {
        Ok(authority) => authority,
        Err(error) => {
            let otherwise = "set `authority` under [tls] to the file's path; `starling ca init --dir DIR` creates a new \
                 one";
            return report.fail("authority", &error, &advice(&error, otherwise));
        }
    };
    report.ok("authority", format!("{file}, private; the key matches the certificate"));
    if !check_expiry(report, "authority's life", validity(authority.certificate()), now, NEW_AUTHORITY) {
        return;
    }
    let probe = ValidityPeriod { from: now, until: authority.until() };
    match IdentityBundle::issue(&authority, Role::Coordinator, "doctor", &tls.hosts, probe) {
        Ok(_) => report.ok("hosts", tls.hosts.join(", ")),
        Err(error) => report.fail("hosts", error, "correct `hosts` under [tls]"),
    }
}

/// Checks a worker's certificate. Returns `None` if there is no usable certificate.
pub(super) fn worker(report: &mut DoctorReport, config: &::site::Config, now: u64) -> Option<IdentityBundle> {
    let file = config.identity_file();
    if !file.exists() && config.token.is_some() {
        report.ok(
            "certificate",
            format!("{} does not exist yet; the worker will enrol with its token", file.display()),
        );
        return None;
    }
    let get = "ask an operator to run `starling token create --role worker`, and start once with \
        STARLING__TOKEN set \
               to what it prints";
    let bundle = load(report, &file, get)?;
    let holder = bundle.identity();
    if holder.role == Role::Worker && holder.name == config.name.as_str() {
        report.ok("holder", holder);
    } else {
        let text = format!("the certificate is for {holder}, this is worker `{}`", config.name);
        report.fail(
            "holder",
            text,
            "correct `name` or `identity`, or remove the file and enrol with a token",
        );
    }
    let renew = "a running worker renews it automatically after two thirds of its lifetime: start it, or look for \
                 `was not renewed` in its log; if it has expired, enrol with a new token";
    check_expiry_dates(report, &bundle, now, renew);
    Some(bundle)
}

/// Checks the certificate of an operator or observer.
pub(super) fn client(report: &mut DoctorReport, file: &Path, now: u64) -> Option<IdentityBundle> {
    let get = "`starling ca init` creates the first operator's certificate, and `starling identity enrol` \
        obtains others";
    let bundle = load(report, file, get)?;
    let holder = bundle.identity();
    if matches!(holder.role, Role::Operator | Role::Observer) {
        report.ok("holder", holder);
    } else {
        let advice = "use the certificate of an operator or an observer";
        report.fail("holder", format!("{holder} is not allowed to access runs"), advice);
    }
    check_expiry_dates(
        report,
        &bundle,
        now,
        "enrol again with a token from an operator: `starling identity enrol`",
    );
    Some(bundle)
}

fn load(report: &mut DoctorReport, file: &Path, get: &str) -> Option<IdentityBundle> {
    match IdentityBundle::load(file) {
        Ok(Some(bundle)) => {
            report.ok("certificate", format!("{}, private; the key matches the certificate", file.display()));
            return Some(bundle);
        }
        Ok(None) => report.fail("certificate", format!("{}: no such file", file.display()), get),
        Err(error) => report.fail("certificate", &error, &advice(&error, get)),
    }
    None
}

fn advice(error: &BundleError, otherwise: &str) -> String {
    match error {
        BundleError::File { .. } => otherwise.to_owned(),
        BundleError::Content { .. } => format!("restore the file from a backup; otherwise: {otherwise}"),
        BundleError::Readable { file, .. } => format!("run `chmod 600 {}`", file.display()),
    }
}

fn check_expiry_dates(report: &mut DoctorReport, bundle: &IdentityBundle, now: u64, renew: &str) {
    let holder = bundle.identity();
    check_expiry(report, "certificate's life", Ok((holder.issued, holder.not_after)), now, renew);
    check_expiry(report, "authority's life", validity(bundle.authority()), now, NEW_AUTHORITY);
}

/// Returns the start and end of a DER certificate's validity in Unix seconds.
fn validity(certificate: &[u8]) -> Result<(u64, u64), String> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|error| error.to_string())?;
    let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
    Ok((seconds(parsed.validity().not_before), seconds(parsed.validity().not_after)))
}

/// Returns whether a certificate is unexpired. Warns during the last third of its lifetime.
fn check_expiry(
    report: &mut DoctorReport,
    what: &str,
    validity: Result<(u64, u64), String>,
    now: u64,
    advice: &str,
) -> bool {
    let (from, until) = match validity {
        Ok(validity) => validity,
        Err(error) => {
            report.fail(what, error, advice);
            return false;
        }
    };
    let Some(left) = until.checked_sub(now).filter(|left| *left > 0) else {
        report.fail(
            what,
            format!("it expired at {}, and this machine's clock shows {}", instant(until), instant(now)),
            advice,
        );
        return false;
    };
    let left_text =
        if left < 2 * DAY_S { format!("{} hours", left / 3600) } else { format!("{} days", left / DAY_S) };
    let text = format!("{left_text} left, until {}", instant(until));
    if left.saturating_mul(3) < until.saturating_sub(from) {
        report.warn(what, format!("{text}: less than a third of its lifetime"), advice);
    } else {
        report.ok(what, text);
    }
    true
}
