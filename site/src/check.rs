//! Decides how much of its data a site examines for `starling run check --sites`.
//!
//! A check is free and can be repeated. It therefore reads rows only if the site would also do the run itself, without
//! noise. Otherwise filters and ranges would let an analyst query records without an approval or a charge.

use super::{JobError, budget};
use crate::{
    Config,
    admission::JobRefusal,
    config::policy::{AllowedChecks, SitePolicy},
    consent::ConsentVerdict,
};
use causes::{Code, PublicMessage};
use proto::v1::CheckFinding;
use spec::{RunSpec, names::RunId, plan::RunPlan};
use training::TrainError;

/// What one check examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckDepth {
    Settings,
    Header,
    Rows,
    /// One step of delivered code, on synthetic data.
    Code,
}

/// Returns the findings that need no data file, and how far the check may go.
pub(crate) fn check_settings(
    config: &Config,
    policy: &SitePolicy,
    id: &RunId,
    plan: &RunPlan,
    refusals: &[JobRefusal],
    consent: &ConsentVerdict,
) -> (Vec<CheckFinding>, CheckDepth) {
    let mut findings: Vec<_> =
        refusals.iter().map(|refusal| CheckFinding::problem("policy", &refusal.detail)).collect();
    let withheld = crate::admission::withheld_parts(config, policy, plan);
    findings.extend(withheld.iter().map(|text| CheckFinding::warning("policy", text)));
    match consent {
        ConsentVerdict::Refused(why) => {
            findings.push(CheckFinding::failure("approval", why));
            findings.push(CheckFinding::unchecked("header", "no data is opened without the owner's consent"));
            return (findings, CheckDepth::Settings);
        }
        _ if policy.runs == crate::config::policy::AllowedRuns::Approved => {
            findings.push(CheckFinding::warning(
                "approval",
                "the run will wait for the approval of this site's owner",
            ));
        }
        _ => {}
    }
    let overdrawn = budget::preview(config, id.as_str(), plan)
        .map_or_else(|error| Some(error.to_string()), |preview| preview?.refusal);
    findings.extend(overdrawn.map(|why| CheckFinding::problem("budget", &why)));

    let allowed = policy.checks;
    let unadmitted = if allowed == AllowedChecks::Run { CheckDepth::Settings } else { CheckDepth::Header };
    if plan.code_digest().is_some() {
        let why = if allowed == AllowedChecks::Settings {
            "the site's owner allows checks of the settings only (`policy.checks`)"
        } else if !refusals.is_empty() {
            "the site's policy must allow the run first"
        } else if super::code::needs_review(config, plan) {
            "the site's owner has not approved this code yet; --request-approval asks for that, and a check after the approval runs it"
        } else {
            return (findings, CheckDepth::Code);
        };
        findings.push(CheckFinding::unchecked("code", why));
        return (findings, CheckDepth::Settings);
    }
    let (depth, why) = if plan.external().is_some() {
        (CheckDepth::Settings, "a custom or pretrained model opens its data only in a run")
    } else if allowed == AllowedChecks::Settings {
        (CheckDepth::Settings, "the site's owner allows no check of the data (`policy.checks`)")
    } else if !refusals.is_empty() {
        (unadmitted, "the site's policy must allow the run first")
    } else if allowed == AllowedChecks::Header {
        (CheckDepth::Header, "the site's owner allows no check of the rows (`policy.checks`)")
    } else if *consent == ConsentVerdict::Pending {
        (
            unadmitted,
            "the site's owner has not approved this check; ask with --request-approval in `starling run check --sites`, and repeat it afterwards",
        )
    } else if plan.pipeline().is_private() {
        (
            CheckDepth::Header,
            "the rows of a private run are never checked, because the result would have no noise",
        )
    } else {
        return (findings, CheckDepth::Rows);
    };
    findings.push(CheckFinding::unchecked(if depth == CheckDepth::Header { "rows" } else { "header" }, why));
    (findings, depth)
}

/// Lists the mistakes that follow from the header of a run's table. Every site may report them.
pub fn header_problems(config: &Config, spec: &RunSpec) -> Result<Vec<String>, JobError> {
    let config = super::snapshots::redirected(config);
    let Some(source) = config.datasets.get(&spec.data.name).filter(|_| spec.external().is_none()) else {
        return Ok(Vec::new());
    };
    let is_private = spec.charges_workers() || config.budgeted_ledger(spec).is_some();
    Ok(data::header_problems(source, spec, is_private).map_err(TrainError::from)?)
}

/// Returns the part of a hidden failure that follows from the header, if there is one.
pub(crate) fn public_cause(config: &Config, spec: &RunSpec) -> Option<PublicMessage> {
    let problems = header_problems(config, spec).ok()?;
    (!problems.is_empty()).then(|| PublicMessage::new(Code::HeaderMismatch, problems.join("; ")))
}

/// Reports a use of the built-in variable `site` that the owner does not allow. This needs only the header.
pub fn site_variable_refusal(config: &Config, spec: &RunSpec) -> Option<CheckFinding> {
    match super::expressions::check_site_variable(&super::snapshots::redirected(config), &config.policy, spec)
    {
        Err(JobError::Declined(_, why)) => Some(CheckFinding::failure("policy", &why)),
        _ => None,
    }
}

/// Reports declared values and ranges as unchecked, for a site that hides failures. It reads only the run file.
pub fn unchecked_declarations(plan: &RunPlan) -> Option<CheckFinding> {
    let declared = spec::schema::DeclaredVariables::from_spec(plan);
    let has_limits =
        declared.iter().any(|(_, variable)| !variable.values().is_empty() || variable.range().is_some());
    let why = "this site hides failures, so it does not report on declared values and ranges; its owner can set \
               `policy.checks = \"causes\"`";
    has_limits.then(|| CheckFinding::unchecked("values", why))
}

/// Reports size limits that apply to the total over all sites as unchecked. It reads no data.
pub fn unchecked_pooled_limits(config: &Config, spec: &RunSpec) -> Option<CheckFinding> {
    let is_pooled =
        spec.pipeline().is_analysis() && spec.pipeline().is_masked() && config.policy.counts.is_pooled();
    let why =
        "the size limits apply to the total over all sites (`policy.counts`), which only the run computes";
    is_pooled.then(|| CheckFinding::unchecked("rows", why))
}

/// Flags each column whose cells do not fit the run. A table that cannot be opened is left to the job's own steps.
pub fn column_findings(config: &Config, spec: &RunSpec) -> Vec<CheckFinding> {
    let config = super::snapshots::redirected(config);
    let source = config
        .datasets
        .get(&spec.data.name)
        .and_then(|source| source.for_run(spec, Some(config.name.as_str())).ok());
    let Some(tables) = source.and_then(|source| data::AnalysisTables::open(&source).ok()) else {
        return Vec::new();
    };
    let finding = |problem: data::TableProblem| {
        let new = if problem.is_fatal() { CheckFinding::problem } else { CheckFinding::warning };
        new("values", problem.message())
    };
    // The run reveals only fatal problems. Expressions could aim a warning at one person.
    let warns = spec::Cohort::for_run(spec).is_empty();
    tables
        .problems(spec)
        .into_iter()
        .filter(|problem| problem.depends_on_rows() && (warns || problem.is_fatal()))
        .map(finding)
        .collect()
}

/// Flags the columns of the whole table, apart from the `known` findings. No expression takes part, so this also works if
/// the cohort cannot be selected.
pub fn unfiltered_warnings(config: &Config, spec: &RunSpec, known: &[CheckFinding]) -> Vec<CheckFinding> {
    let config = super::snapshots::redirected(config);
    let tables = config
        .datasets
        .get(&spec.data.name)
        .and_then(|source| data::AnalysisTables::open(&source.with_nominal_columns(spec).ok()?).ok());
    let derived: Vec<String> =
        spec::Cohort::for_run(spec).derived().keys().map(|name| spec::schema::normalise_name(name)).collect();
    let problems = tables.into_iter().flat_map(|tables| tables.problems(spec));
    problems
        .filter(|problem| {
            problem.depends_on_rows() && !derived.contains(&spec::schema::normalise_name(problem.column()))
        })
        .filter(|problem| known.iter().all(|finding| finding.message != problem.message()))
        .map(|problem| CheckFinding::warning("values", &format!("in the whole table, {}", problem.message())))
        .collect()
}
