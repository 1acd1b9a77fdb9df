//! Checks who could read a worker's updates although they are masked.

use super::DoctorReport;
use ::site::{config::is_loopback, secure::SecureConfig};

/// Returns true if one of the worker's coordinator addresses is a loopback address.
pub(super) fn has_local_coordinator(config: &::site::Config) -> bool {
    let urls = ::site::config::addresses::parse(&config.coordinator).unwrap_or_default();
    urls.iter().any(|url| url.host().is_some_and(is_loopback))
}

/// Checks a worker's `[secure]` section.
pub(super) fn check(report: &mut DoctorReport, settings: &SecureConfig, beside_coordinator: bool) {
    const WHAT: &str = "secure aggregation";
    match settings.read_known() {
        Err(error) => report.fail(WHAT, error, "correct the file that `secure.known_keys` names"),
        Ok(Some(known)) => {
            report.ok(WHAT, format!("only with the {} workers of `secure.known_keys`", known.len()));
        }
        Ok(None) if beside_coordinator => {
            let detail = "the coordinator is on this machine, and its operator may be able to read the \
                secret: with fake workers it could see single updates";
            let advice = "site owners should exchange the output of `starling worker fingerprint` by \
                          telephone or on paper, save it in a file, and set `known_keys` under [secure] to that \
                          file";
            report.warn(WHAT, detail, advice);
        }
        Ok(None) => {
            report.ok(WHAT, "with every worker that has the secret; its key is remembered when first seen");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::doctor::CheckOutcome;
    use masks::FederationSecret;

    fn found(settings: &SecureConfig, is_colocated: bool) -> CheckOutcome {
        let mut report = DoctorReport::new("worker");
        check(&mut report, settings, is_colocated);
        report.findings[0].result
    }

    #[test]
    fn a_worker_on_the_coordinators_host_gets_a_warning_without_known_workers() {
        let folder = tempfile::tempdir().unwrap();
        let open = SecureConfig::new(FederationSecret([3; 32]));
        assert_eq!(
            [true, false].map(|is_colocated| found(&open, is_colocated)),
            [CheckOutcome::Warn, CheckOutcome::Ok]
        );
        let known = SecureConfig { known: Some(folder.path().join("known.toml")), ..open };
        assert_eq!(found(&known, true), CheckOutcome::Fail);
        std::fs::write(folder.path().join("known.toml"), "").unwrap();
        assert_eq!(found(&known, true), CheckOutcome::Ok);
    }

    #[test]
    fn a_local_coordinator_is_detected_from_its_address() {
        let config = |url: &str| ::site::Config {
            coordinator: url.into(),
            ..::site::Config::new("w1".parse().unwrap())
        };
        let is_colocated = ["https://localhost:7077", "https://127.0.0.1:1", "https://fl.example:7077"];
        assert_eq!(is_colocated.map(|url| has_local_coordinator(&config(url))), [true, true, false]);
    }
}
