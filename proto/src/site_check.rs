//! Limits and findings of `starling run check --sites`, which asks the sites about a run file without starting a run.

/// Seconds that a site has for each reply, unless the operator sets another limit.
pub const DEFAULT_TIMEOUT_S: u32 = 60;
/// The longest time that an operator can allow for a reply, in seconds.
pub const MAX_TIMEOUT_S: u32 = 3_600;
/// The most findings that one site reports. A further one counts the rest.
pub const MAX_FINDINGS: usize = 200;

/// Returns the id under which sites record and approve the check of a run file, which is given as JSON. An approval must
/// not extend to the same file with a schema that the analyst adds later, so the id depends on the whole file.
pub fn check_id(run_file: &str) -> String {
    format!("check.{}", &crate::digest::Digest::hash(run_file.as_bytes()).to_string()[..32])
}

/// Returns whether an id is that of a check. The id of a run always has a hyphen.
pub fn is_check_id(id: &str) -> bool {
    id.starts_with("check.") && !id.contains('-')
}

impl crate::v1::CheckFinding {
    /// Creates a finding whose message is short and safe to print.
    pub fn new(severity: crate::v1::CheckSeverity, topic: &str, message: &str) -> Self {
        let printable = |text: &str, length| {
            text.chars().take(length).map(|c| if c.is_control() { ' ' } else { c }).collect()
        };
        let message = if topic == crate::code::TRACEBACK {
            crate::code::tail(&crate::code::printable_lines(message), 16_000).to_owned()
        } else {
            printable(message, 2_000)
        };
        Self { severity: severity.into(), topic: printable(topic, 32), message, cause: None }
    }

    /// Creates a finding that would stop the site or the run.
    pub fn problem(topic: &str, message: &str) -> Self {
        Self::new(crate::v1::CheckSeverity::Problem, topic, message)
    }

    /// Creates a finding that would not stop the run.
    pub fn warning(topic: &str, message: &str) -> Self {
        Self::new(crate::v1::CheckSeverity::Warning, topic, message)
    }

    /// Creates a finding that explains what was not checked.
    pub fn unchecked(topic: &str, message: &str) -> Self {
        Self::new(crate::v1::CheckSeverity::Unchecked, topic, message)
    }

    /// Returns whether the finding would stop the site or the run. An unknown severity counts as a problem.
    pub fn is_problem(&self) -> bool {
        use crate::v1::CheckSeverity::{Problem, Unspecified};
        matches!(self.severity(), Problem | Unspecified)
    }
}

impl crate::v1::CheckFinding {
    /// Returns whether the run cannot start at a site as long as this finding holds.
    pub fn is_blocking(&self) -> bool {
        self.is_problem() || self.severity() == crate::v1::CheckSeverity::Unanswered
    }
}

impl crate::v1::SiteCheckReport {
    /// Returns whether nothing is known to stop the run.
    pub fn is_ready(&self) -> bool {
        !self
            .findings
            .iter()
            .chain(self.sites.iter().flat_map(|site| &site.findings))
            .any(crate::v1::CheckFinding::is_blocking)
    }

    /// States at how many sites nothing stops the run, and how many of those could be checked only in part.
    pub fn headline(&self) -> String {
        use crate::v1::{CheckFinding, CheckSeverity::Unchecked};
        let ready: Vec<_> =
            self.sites.iter().filter(|site| !site.findings.iter().any(CheckFinding::is_blocking)).collect();
        let partly = ready
            .iter()
            .filter(|site| site.findings.iter().any(|finding| finding.severity() == Unchecked))
            .count();
        let partly =
            if partly > 0 { format!(", {partly} of them checked only in part") } else { String::new() };
        let whole = if self.findings.iter().any(CheckFinding::is_blocking) {
            "; the run as a whole is not"
        } else {
            ""
        };
        format!("{} of {} ready{partly}{whole}", ready.len(), self.sites.len())
    }
}
