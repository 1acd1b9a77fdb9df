//! `starling doctor`: read-only checks of a configuration and its environment, for use before starting a
//! process or when troubleshooting one.

mod certificates;
mod clock;
mod connectivity;
mod disk;
mod exposure;
mod link;
mod people;
mod providers;
mod secure;
#[cfg(test)]
mod tests;

use crate::{
    client::DEFAULT_URL,
    daemons::tls_hosts,
    runtime::{config::ConfigLayers, lifecycle},
    terminal::output,
};
use ::worker::access::CoordinatorRoute;
use causes::{CommandError, FailureCode};
use identity::{ProxyDialer, Role};
use serde::Serialize;
use std::{
    fmt::Display,
    io::ErrorKind,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Diagnoses problems with configuration, certificates, clock, disk and connectivity.
///
/// Prints one line per check with its result (`ok`, `warn` or `fail`), details and advice. For a worker, it
/// also measures the link in both directions, and reports what an operator can learn about the worker's records.
/// Exits with 1 if any check fails.
///
/// JSON fields (one object per check): check, result, detail, advice.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("subject").required(true).multiple(true)))]
pub(crate) struct DoctorArgs {
    /// Configuration file of a coordinator on this machine
    #[arg(long, value_name = "FILE", group = "subject")]
    coordinator_config: Option<PathBuf>,
    /// Configuration file of a worker or a peer on this machine
    #[arg(long, visible_alias = "peer-config", value_name = "FILE", group = "subject")]
    worker_config: Option<PathBuf>,
    /// Coordinator to connect to as a client, or several separated by commas
    #[arg(long, value_name = "URL", env = "STARLING_COORDINATOR", group = "subject")]
    coordinator: Option<String>,
    /// Your client key and certificate
    #[arg(long, value_name = "FILE", env = "STARLING_IDENTITY", group = "subject")]
    identity: Option<PathBuf>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum CheckOutcome {
    Ok,
    Warn,
    Fail,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct CheckResult {
    check: String,
    result: CheckOutcome,
    detail: String,
    /// The suggested fix, or empty if no action is needed.
    advice: String,
}

impl CheckResult {
    fn text(&self) -> String {
        let result = match self.result {
            CheckOutcome::Ok => "ok  ",
            CheckOutcome::Warn => "warn",
            CheckOutcome::Fail => "fail",
        };
        let advice = if self.advice.is_empty() { String::new() } else { format!(" → {}", self.advice) };
        // The JSON values of `check` are released, so only the text output uses the clearer label.
        // Allowed text match: a check's name, which is a stable identifier in JSON output.
        let label = self.check.replace("'s life", " validity");
        format!("{result}  {label}: {}{advice}", self.detail)
    }
}

/// All checks of one subject: the coordinator, the worker or the client.
#[derive(Debug)]
struct DoctorReport {
    subject: &'static str,
    findings: Vec<CheckResult>,
}

impl DoctorReport {
    fn new(subject: &'static str) -> Self {
        Self { subject, findings: Vec::new() }
    }

    fn ok(&mut self, what: &str, detail: impl Display) {
        self.push(CheckOutcome::Ok, what, &detail, "");
    }

    fn warn(&mut self, what: &str, detail: impl Display, advice: &str) {
        self.push(CheckOutcome::Warn, what, &detail, advice);
    }

    fn fail(&mut self, what: &str, detail: impl Display, advice: &str) {
        self.push(CheckOutcome::Fail, what, &detail, advice);
    }

    fn push(&mut self, result: CheckOutcome, what: &str, detail: &dyn Display, advice: &str) {
        // Collapse multi-line errors, so that each check prints one line.
        let detail = detail.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        let check = format!("{} {what}", self.subject);
        self.findings.push(CheckResult { check, result, detail, advice: advice.to_owned() });
    }

    /// Records whether the configuration could be read, and returns it if so.
    fn configuration<T>(&mut self, file: &Path, read: Result<T, CommandError>) -> Option<T> {
        match read {
            Ok(config) => {
                self.ok("configuration", file.display());
                Some(config)
            }
            Err(failure) => {
                let advice = format!("correct it; deploy/samples/{}.toml explains every key", self.subject);
                self.fail("configuration", failure, &advice);
                None
            }
        }
    }

    /// Checks that a local address can be bound.
    fn check_bind(&mut self, what: &str, address: SocketAddr) {
        match std::net::TcpListener::bind(address) {
            Ok(_) => self.ok(what, format!("{address} is free")),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                let advice = format!(
                    "this is expected if this {} runs already; otherwise stop the other program or choose \
                     another port",
                    self.subject
                );
                self.warn(what, format!("{address} is in use"), &advice);
            }
            Err(error) => {
                let advice = "give an address of this machine, and a port that this user may use";
                self.fail(what, format!("{address} cannot be listened on: {error}"), advice);
            }
        }
    }
}

/// Runs `starling doctor`.
pub(crate) fn main(args: &DoctorArgs) -> Result<(), CommandError> {
    let findings = lifecycle::runtime()?.block_on(examine(args));
    for finding in &findings {
        if args.json {
            output::line(serde_json::to_string(finding).map_err(CommandError::internal)?)?;
        } else {
            output::line(finding.text())?;
        }
    }
    match findings.iter().filter(|finding| finding.result == CheckOutcome::Fail).count() {
        0 => Ok(()),
        failed => Err(CommandError::new(
            FailureCode::Failed,
            format!("{failed} of {} checks failed", findings.len()),
        )),
    }
}

async fn examine(args: &DoctorArgs) -> Vec<CheckResult> {
    let mut findings = Vec::new();
    if let Some(file) = &args.coordinator_config {
        findings.extend(coordinator(file));
        findings.extend(sign_in(file).await);
    }
    if let Some(file) = &args.worker_config {
        findings.extend(match ConfigLayers::read(file) {
            Ok(layers) if layers.is_peer() => peer(file, &layers),
            _ => worker(file, args.coordinator_config.is_some()).await,
        });
    }
    if args.coordinator.is_some() || args.identity.is_some() {
        let url = coordinator_url(args);
        let identity = args.identity.clone().or_else(|| crate::client::sign_in::default_identity(&url));
        findings.extend(client(&url, identity.as_deref()).await);
    }
    findings
}

/// Returns the coordinator URL for the client checks: from the flag, the worker's configuration or the
/// default.
fn coordinator_url(args: &DoctorArgs) -> String {
    let of_worker = |file: &PathBuf| {
        let config = ConfigLayers::read(file)
            .and_then(|layers| crate::runtime::worker_config::configure(&layers))
            .ok()?;
        Some(config.coordinator.clone())
    };
    let named = args.coordinator.clone().or_else(|| args.worker_config.as_ref().and_then(of_worker));
    named.unwrap_or_else(|| DEFAULT_URL.to_owned())
}

fn coordinator(file: &Path) -> Vec<CheckResult> {
    let mut report = DoctorReport::new("coordinator");
    let read = ConfigLayers::read(file).and_then(|layers| crate::daemons::coordinator::configure(&layers));
    let Some((settings, config)) = report.configuration(file, read) else { return report.findings };
    let now = clock::now();
    match &config.tls {
        Some(tls) => certificates::authority(&mut report, tls, now),
        None if settings.listen.ip().is_loopback() => {
            report.ok("encryption", "none; only this machine can reach it");
        }
        None => {
            let advice = "use [tls], or be sure that you trust everyone on this network";
            report.warn("encryption", "none; anyone who can reach it can read and change models", advice);
        }
    }
    if let Some(problem) =
        config.tls.as_ref().and_then(|tls| tls_hosts::unreachable_by_name(settings.listen, tls))
    {
        report.warn("hosts", problem, tls_hosts::ADVICE);
    }
    report.check_bind("address", settings.listen);
    if let Some(page) = &config.page {
        report.check_bind("page", page.listen);
    }
    clock::check(&mut report, now, None, None);
    disk::folder(&mut report, "data directory", &config.data_dir);
    let data_sets: Vec<String> = settings.data.keys().cloned().collect();
    match coordinator::store::inspect_shared_store(&config, Some(&data_sets)) {
        Ok(Some((state, warnings))) if warnings.is_empty() => {
            report.ok("store", format!("PostgreSQL and object storage answer, and {state}"));
        }
        Ok(Some((_, warnings))) => {
            for warning in warnings {
                report.fail(
                    "store",
                    warning,
                    "this coordinator can still lead, and warns until that is fixed",
                );
            }
        }
        Err(error) => {
            report.fail("store", error.problem(), "this coordinator cannot lead until that is fixed");
        }
        Ok(None) => match coordinator::store::check_database_present(&config.data_dir) {
            Ok(()) => {}
            Err(error) if error.is_misconfiguration() => {
                report.fail("database", error, "correct the configuration");
            }
            Err(error) => report.fail("database", error, "restore the directory from a backup"),
        },
    }
    disk::data_sets(&mut report, &settings.data);
    report.findings
}

/// Checks a coordinator's OpenID Connect provider, if it has one.
async fn sign_in(file: &Path) -> Vec<CheckResult> {
    let mut report = DoctorReport::new("coordinator");
    if let Ok(config) =
        ConfigLayers::read(file).and_then(|layers| crate::daemons::coordinator::service_settings(&layers))
    {
        match coordinator::check_provider(&config).await {
            Ok(Some(issuer)) => report.ok("sign-in", format!("{issuer} answers")),
            Ok(None) => {}
            Err(error) => {
                report.fail("sign-in", error, "sign-ins through the provider fail until that is fixed");
            }
        }
    }
    report.findings
}

/// Checks what workers and peers have in common. `config.state_dir` is the directory with the ledgers.
fn site(report: &mut DoctorReport, file: &Path, config: &::site::Config) {
    disk::data_sets(report, &config.datasets);
    people::check(report, &config.datasets);
    if let Err(error) = ::site::ledger::PrivacyLedgers::open(&config.state_dir) {
        report.fail(
            "privacy ledger",
            error,
            &format!("the {} does not start until this is fixed", report.subject),
        );
    }
    for loss in ::site::ledger_loss::describe(Some(file), config) {
        report.fail("privacy ledger", loss, "private runs are declined until this is fixed");
    }
}

fn peer(file: &Path, layers: &ConfigLayers) -> Vec<CheckResult> {
    let mut report = DoctorReport::new("peer");
    let Some(config) = report.configuration(file, crate::daemons::peer::configure(layers)) else {
        return report.findings;
    };
    match identity::IdentityBundle::load(&config.identity) {
        Ok(Some(bundle)) if bundle.identity().not_after > clock::now() => {
            report.ok("certificate", bundle.identity());
        }
        Ok(Some(_)) => report.fail(
            "certificate",
            "it has expired",
            "renew it with `starling peer key` or `starling ca peer`",
        ),
        Ok(None) => {
            report.fail("certificate", "there is none", "run `starling peer init` or `starling ca peer`");
        }
        Err(error) => report.fail("certificate", error, "correct `identity`"),
    }
    report.check_bind("address", config.listen);
    disk::folder(&mut report, "state directory", &config.state_dir);
    let state_dir = config.ledger_dir.clone().unwrap_or_else(|| config.state_dir.clone());
    let as_site = ::site::Config { state_dir, ..::peer::review_config(&config) };
    site(&mut report, file, &as_site);
    exposure::check(&mut report, &as_site);
    report.findings
}

/// Checks a worker. `beside_coordinator` is true if a coordinator also runs on this machine.
async fn worker(file: &Path, beside_coordinator: bool) -> Vec<CheckResult> {
    let mut report = DoctorReport::new("worker");
    let read = ConfigLayers::read(file).and_then(|layers| crate::runtime::worker_config::configure(&layers));
    let Some(config) = report.configuration(file, read) else { return report.findings };
    let now = clock::now();
    let bundle = if config.is_encrypted() { certificates::worker(&mut report, &config, now) } else { None };
    disk::folder(&mut report, "state directory", &config.state_dir);
    site(&mut report, file, &config);
    let advice = "the worker does not start until this is fixed";
    if let Some(settings) = &config.secure {
        if let Err(error) = ::site::secure::check_files(&config.state_dir) {
            report.fail("secure aggregation state", error, advice);
        }
        secure::check(&mut report, settings, beside_coordinator || secure::has_local_coordinator(&config));
    }
    let confinement = ::site::code::explain_confinement(&config);
    match &confinement {
        Some(Ok(name)) => report.ok("delivered code", format!("a test process ran confined by {name}")),
        Some(Err(why)) => {
            report.fail("delivered code", why, "runs with delivered code are declined until this is fixed");
        }
        None => {}
    }
    if config.datasets.is_empty() && confinement.is_none() {
        let advice = "add a [data.NAME] section for each data set that this machine has";
        report.warn("data", "no data set is configured, so no run can train here", advice);
    }
    if let Some(address) = config.health {
        report.check_bind("health address", address);
    }
    providers::check(&mut report, &config);
    exposure::check(&mut report, &config);
    let url = &config.coordinator;
    let (route, role) = match (&bundle, &config.token) {
        _ if !config.is_encrypted() => {
            (Ok(CoordinatorRoute::plain(url, Arc::new(ProxyDialer::from_environment()))), Some(Role::Worker))
        }
        (Some(bundle), _) => {
            let route =
                CoordinatorRoute::with_certificate(url, Arc::new(ProxyDialer::from_environment()), bundle)
                    .map(|(route, _)| route)
                    .map_err(|error| error.to_string());
            (route, Some(bundle.identity().role))
        }
        (None, Some(token)) => {
            let route = CoordinatorRoute::for_enrolment(
                url,
                Arc::new(ProxyDialer::from_environment()),
                token.authority(),
            );
            (route.map_err(|error| error.to_string()), None)
        }
        (None, None) => (Err("there is neither a certificate nor a token".to_owned()), None),
    };
    let clock_reading = connectivity::check(&mut report, url, route.clone(), role).await;
    if let Ok(route) = &route {
        link::check(&mut report, route).await;
    }
    let clock_reading = clock::or_without_certificate(clock_reading, url, route.ok(), bundle.as_ref()).await;
    clock::check(&mut report, now, bundle.map(|bundle| bundle.identity().issued), clock_reading);
    report.findings
}

async fn client(url: &str, identity: Option<&Path>) -> Vec<CheckResult> {
    let mut report = DoctorReport::new("client");
    let now = clock::now();
    let is_plain = url.starts_with("http://");
    let bundle = match identity {
        Some(file) => certificates::client(&mut report, file, now),
        None if is_plain => None,
        None => {
            let advice = "give --identity FILE: `starling ca init` creates the first operator's \
                certificate, and `starling identity enrol` obtains others";
            report.fail("certificate", "none was given, and the coordinator requires one", advice);
            None
        }
    };
    let (route, role) = match &bundle {
        _ if is_plain => (
            Ok(CoordinatorRoute::plain(url, Arc::new(ProxyDialer::from_environment()))),
            Some(Role::Operator),
        ),
        Some(bundle) => {
            let route =
                CoordinatorRoute::with_certificate(url, Arc::new(ProxyDialer::from_environment()), bundle)
                    .map(|(route, _)| route)
                    .map_err(|error| error.to_string());
            (route, Some(bundle.identity().role))
        }
        None => (Err("there is no certificate".to_owned()), None),
    };
    let clock_reading = connectivity::check(&mut report, url, route.clone(), role).await;
    let clock_reading = clock::or_without_certificate(clock_reading, url, route.ok(), bundle.as_ref()).await;
    clock::check(&mut report, now, bundle.map(|bundle| bundle.identity().issued), clock_reading);
    report.findings
}
