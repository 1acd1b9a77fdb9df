//! `starling run check --sites`: asks the sites about a run file, and reports their findings.

use crate::{
    client::{CoordinatorTarget, OperatorConnection},
    inputs::{
        run_file::{locate, read_spec},
        weights,
    },
    run::{adopt_schema_of_weights, signing},
    table::pluralise,
};
use causes::{CommandError, FailureCode};
use proto::{
    limits,
    site_check::{DEFAULT_TIMEOUT_S, MAX_TIMEOUT_S},
    v1::{CheckFinding, CheckSeverity, CheckSitesRequest, SiteCheckReport},
};
use serde::Serialize;
use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

/// The flags for asking the sites.
#[derive(Debug, clap::Args)]
pub(super) struct SiteCheckArgs {
    /// Also asks the coordinator's sites, and lists their problems as far as each owner allows
    #[arg(long)]
    pub(super) sites: bool,
    /// Time that a site has for each of its one or two replies
    #[arg(long, value_name = "SECONDS", requires = "sites", default_value_t = DEFAULT_TIMEOUT_S,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_TIMEOUT_S)))]
    timeout: u32,
    /// Asks owners who approve each run to approve this check, so that repeating it also checks their rows
    #[arg(long, requires = "sites")]
    request_approval: bool,
    /// Project of the run, instead of `project` in the run file
    #[arg(long, value_name = "NAME", requires = "sites")]
    project: Option<String>,
    /// Signs the check with this key from `run key create`, for sites that list their submitters
    #[arg(long, value_name = "FILE", env = signing::KEY_VARIABLE)]
    signing_key: Option<PathBuf>,
    #[command(flatten)]
    terms: crate::run::signature_terms::TermsArgs,
    #[command(flatten)]
    connection: CoordinatorTarget,
}

impl SiteCheckArgs {
    /// Sends the run file as `run submit` would, and waits for the findings.
    pub(super) async fn ask(
        &self,
        file: &Path,
        weights: Option<&Path>,
        base: &crate::models::pretrained::BaseModelArgs,
        code: Option<&bundle::Bundle>,
    ) -> Result<SiteCheck, CommandError> {
        let (mut text, mut spec) = read_spec(file)?;
        crate::run::metadata::LabelArgs::from_project(self.project.clone()).apply(&mut text, &mut spec)?;
        if let Some(weights) = weights.filter(|_| !spec::pretrained::is_pretrained(&spec)) {
            adopt_schema_of_weights(&mut text, &mut spec, weights, weights::read(weights)?.schema)?;
        }
        code.map_or(Ok(()), |code| crate::run::code::name_in_run_file(code, &mut text, &mut spec))?;
        let key = self.signing_key.as_deref().map(signing::load_key).transpose()?;
        let mut request = tonic::Request::new(CheckSitesRequest {
            spec: text,
            signature: key.map(|key| self.terms.sign_with_file(&key, &spec, weights, base)).transpose()?,
            timeout_s: self.timeout,
            requests_approval: self.request_approval,
        });
        request.set_timeout(2 * (Duration::from_secs(self.timeout.into()) + limits::CALL));
        let mut operator = OperatorConnection::connect(&self.connection).await?;
        if let Some(code) = code {
            crate::run::code::upload(&mut operator, code).await?;
        }
        match operator.client.check_sites(request).await {
            Ok(reply) => Ok(SiteCheck::new(reply.into_inner())),
            Err(status) if crate::client::is_unknown_call(&status) => Err(CommandError::new(
                FailureCode::Unavailable,
                format!(
                    "{} cannot check sites: it is a relay, a peer, or a coordinator that must be upgraded",
                    self.connection.coordinator
                ),
            )),
            Err(status) => Err(locate(file, operator.failure(&status))),
        }
    }
}

/// The severity of a finding, or the highest one among several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "&'static str")]
enum Severity {
    Ready,
    Unchecked,
    Warning,
    Unanswered,
    Problem,
}

impl From<Severity> for &'static str {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Ready => "ready",
            Severity::Unchecked => "unchecked",
            Severity::Warning => "warning",
            Severity::Unanswered => "unanswered",
            Severity::Problem => "problem",
        }
    }
}

#[derive(Debug, Serialize)]
struct Finding {
    /// `None` if the finding concerns the run as a whole.
    site: Option<String>,
    severity: Severity,
    topic: String,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<causes::Cause>,
}

impl Finding {
    fn new(site: Option<&str>, finding: CheckFinding) -> Self {
        let severity = match finding.severity() {
            CheckSeverity::Unchecked => Severity::Unchecked,
            CheckSeverity::Warning => Severity::Warning,
            CheckSeverity::Unanswered => Severity::Unanswered,
            CheckSeverity::Problem | CheckSeverity::Unspecified => Severity::Problem,
        };
        let cause = finding.cause.and_then(|cause| cause.parse());
        Self {
            site: site.map(str::to_owned),
            severity,
            topic: finding.topic,
            message: finding.message,
            cause,
        }
    }
}

fn highest_severity(findings: &[Finding]) -> Severity {
    findings.iter().map(|finding| finding.severity).max().unwrap_or(Severity::Ready)
}

/// The result of asking the sites.
#[derive(Debug, Serialize)]
pub(super) struct SiteCheck {
    id: String,
    status: Severity,
    sites: std::collections::BTreeMap<String, Severity>,
    findings: Vec<Finding>,
    /// Whether nothing is known to stop the run.
    ready: bool,
    #[serde(skip)]
    headline: String,
}

impl SiteCheck {
    fn new(report: SiteCheckReport) -> Self {
        let (ready, headline) = (report.is_ready(), report.headline());
        let mut findings = Vec::new();
        let sites = report.sites.into_iter().map(|reply| {
            let first = findings.len();
            findings
                .extend(reply.findings.into_iter().map(|finding| Finding::new(Some(&reply.site), finding)));
            (reply.site, highest_severity(&findings[first..]))
        });
        let sites = sites.collect();
        findings.extend(report.findings.into_iter().map(|finding| Finding::new(None, finding)));
        Self { id: report.id, status: highest_severity(&findings), sites, findings, ready, headline }
    }

    /// Converts the most severe finding to the command's exit code.
    pub(super) fn outcome(&self, is_strict: bool) -> Result<(), CommandError> {
        let count = self.findings.iter().filter(|finding| finding.severity == self.status).count();
        let (code, message) = match self.status {
            Severity::Problem => {
                (FailureCode::Failed, format!("the check found {}", pluralise(count, "problem")))
            }
            Severity::Unanswered => {
                (FailureCode::Unfinished, format!("{} did not answer", pluralise(count, "site")))
            }
            Severity::Warning | Severity::Unchecked if is_strict => (
                FailureCode::Failed,
                "the check has warnings or unchecked parts, which --strict does not allow".to_owned(),
            ),
            _ => return Ok(()),
        };
        Err(CommandError::new(code, message))
    }
}

impl fmt::Display for SiteCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sites ({})", self.headline)?;
        for site in self.sites.keys().map(|site| Some(site.as_str())).chain([None]) {
            let mut findings =
                self.findings.iter().filter(|finding| finding.site.as_deref() == site).peekable();
            match (site, findings.peek()) {
                (None, None) => {}
                (Some(site), None) => write!(f, "\n  {site}: ready")?,
                (_, Some(_)) => write!(f, "\n  {}:", site.unwrap_or("the run as a whole"))?,
            }
            for Finding { severity, topic, message, .. } in findings {
                let message = message.replace('\n', "\n      ");
                write!(f, "\n    {} ({topic}): {message}", <&str>::from(*severity))?;
            }
        }
        Ok(())
    }
}
