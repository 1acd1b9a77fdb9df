//! Checks a run file against the sites, without creating a run or charging a budget.
//!
//! Each site first checks the file as it was submitted. If the run has to negotiate a schema, the sites also describe
//! their data, and then check their rows against the agreed schema. A site with a problem does not hold up the others.

mod requests;

pub(crate) use requests::PendingChecks;

use super::{
    CoordinatorService,
    cohort_checks::check_connected_workers,
    draining,
    ledger::admit_private_run,
    signature::check_submission,
    submit::{authorised_plan, privacy_mechanism},
};
use crate::{
    access::Caller,
    fleet::{
        Fleet,
        eligibility::{Ineligibility, check_offers},
    },
    run::{RunContext, joining::schema_negotiation::adopt_schema, memory},
    store::audit::AuditAction,
};
use futures::future::join_all;
use proto::{
    csv_header,
    site_check::{DEFAULT_TIMEOUT_S, MAX_TIMEOUT_S, check_id},
    v1::{
        CheckFinding, CheckSeverity, CheckSitesRequest, CodeArchive, CoordinatorMessage, ErrorCode,
        SiteCheckReply, SiteCheckReport, SiteCheckRequest, SiteFindings, coordinator_message::Body,
    },
};
use spec::{RunSpec, plan::RunPlan, schema::merge::negotiate_for_run};
use std::collections::BTreeMap;
use tokio::task::spawn_blocking;
use tonic::Status;

/// The latest reply of each site, or what the coordinator knows about a site that it cannot ask.
type Replies = BTreeMap<String, SiteCheckReply>;

/// Serves `CheckSites`.
pub(super) async fn check_sites(
    service: &CoordinatorService,
    caller: &Caller,
    request: CheckSitesRequest,
) -> Result<SiteCheckReport, Status> {
    let CheckSitesRequest { spec, signature, timeout_s, requests_approval } = request;
    let (plan, _) = authorised_plan(&service.parts, caller, &spec, false).await?;
    let spec = RunSpec::clone(plan.spec());
    if let Some(signature) = &signature {
        check_submission(signature, &spec)?;
    }
    let code = super::code::archive_for(service, caller, &spec).await?;
    let json = spec.for_workers().to_json();
    let id = check_id(&json);
    service
        .parts
        .access
        .audit(caller.note(AuditAction::Submitted, format!("{id}: site check of `{}`", spec.name)))
        .await?;
    let request = SiteCheckRequest {
        number: 0,
        id,
        spec: json,
        signature,
        wants_description: spec.asks_for_schema()
            && (spec.pipeline().is_analysis()
                || service.fleet().needs_schema_negotiation(&spec) != Some(false)),
        timeout_s: if timeout_s == 0 { DEFAULT_TIMEOUT_S } else { timeout_s.min(MAX_TIMEOUT_S) },
        requests_approval,
    };
    service
        .parts
        .stop
        .run_until_cancelled(collect(service, &plan, request, code))
        .await
        .ok_or_else(draining)?
}

async fn collect(
    service: &CoordinatorService,
    plan: &RunPlan,
    request: SiteCheckRequest,
    code: Option<Vec<u8>>,
) -> Result<SiteCheckReport, Status> {
    let (mut replies, mut findings) = select_sites(service, plan);
    if let Some(archive) = code {
        let message = CoordinatorMessage { body: Some(Body::Code(CodeArchive { archive })) };
        for (site, _) in replies.iter().filter(|(_, reply)| reply.findings.is_empty()) {
            service.fleet().send(site, message.clone());
        }
    }
    ask(service, &mut replies, |reply| reply.findings.is_empty(), &request).await;
    let invited = crate::run::joining::expected_sites::invitation_warning(&service.parts, plan.spec());
    findings.extend(invited.map(|text| CheckFinding::warning("cohort", &text)));
    findings.extend(secret_conflict(&replies));
    if !request.wants_description && csv_header::reads_by_position(plan.spec()) {
        findings.extend(header_conflicts(service.fleet(), &plan.spec().data.name, &replies));
    }
    let has_description = |reply: &SiteCheckReply| !reply.description.is_empty();
    let descriptions: BTreeMap<String, String> = replies
        .iter()
        .filter(|(_, reply)| has_description(reply))
        .map(|(site, reply)| (site.clone(), reply.description.clone()))
        .collect();
    let is_partial = descriptions.len() < replies.len();
    let (parts, submitted, negotiates) =
        (service.parts.clone(), RunSpec::clone(plan.spec()), request.wants_description);
    let checking = spawn_blocking(move || {
        let agreed = if negotiates {
            negotiate(submitted.clone(), descriptions, is_partial, &mut findings)
        } else {
            None
        };
        let problems = coordinator_problems(
            &parts,
            agreed.as_ref().unwrap_or(&submitted),
            !negotiates || agreed.is_some(),
        );
        findings.extend(problems);
        (agreed, findings)
    });
    let (agreed, findings) = checking.await.map_err(|error| ErrorCode::Store.status(error.to_string()))?;
    let id = request.id.clone();
    if let Some(agreed) = agreed {
        let request =
            SiteCheckRequest { spec: agreed.for_workers().to_json(), wants_description: false, ..request };
        ask(service, &mut replies, has_description, &request).await;
    } else {
        for reply in replies.values_mut().filter(|reply| has_description(reply)) {
            reply.findings.push(CheckFinding::unchecked(
                "rows",
                "the size limits can be checked only with an agreed schema",
            ));
        }
    }
    let sites = replies.into_iter().map(|(site, reply)| SiteFindings { site, findings: reply.findings });
    Ok(SiteCheckReport { id, findings, sites: sites.collect() })
}

/// Asks the selected sites concurrently, and adds their new findings.
async fn ask(
    service: &CoordinatorService,
    replies: &mut Replies,
    is_asked: fn(&SiteCheckReply) -> bool,
    request: &SiteCheckRequest,
) {
    service.checks.prune();
    let mut asking = Vec::new();
    for (site, known) in replies {
        if is_asked(known) {
            asking.push(async move {
                let mut reply = service.checks.ask(service.fleet(), site, request).await;
                reply.findings.retain(|finding| !known.findings.contains(finding));
                known.findings.extend(reply.findings);
                (known.description, known.secret_tag) = (reply.description, reply.secret_tag);
            });
        }
    }
    join_all(asking).await;
}

/// Returns the sites of a run, with a finding for each one that cannot be asked, and the findings about the cohort.
fn select_sites(service: &CoordinatorService, plan: &RunPlan) -> (Replies, Vec<CheckFinding>) {
    let (fleet, spec) = (service.fleet(), plan.spec());
    let quarantined = fleet.quarantined();
    let (mut replies, mut findings, mut connected) = (Replies::new(), Vec::new(), 0);
    for (site, offers, is_connected) in fleet.known_offers(spec) {
        if !is_connected && service.parts.access.was_revoked(&site) {
            // A run expects a revoked site only if it names it.
            if spec.cohort.workers.iter().flatten().any(|entry| *entry == site) {
                let message = format!("worker `{site}` was revoked; remove it from `cohort.workers`");
                findings.push(CheckFinding::problem("cohort", &message));
            }
            continue;
        }
        let eligibility = check_offers(plan, &offers);
        if !is_connected && !offers.is_announced && spec.cohort.workers.is_none() {
            let message = format!(
                "worker `{site}` has not connected since the coordinator started, so its data sets are unknown"
            );
            findings.push(CheckFinding::warning("cohort", &message));
            continue;
        }
        let finding = match eligibility {
            Err(Ineligibility::Stranger) => continue,
            _ if !is_connected => Some(CheckFinding::new(
                CheckSeverity::Unanswered,
                "connection",
                "the worker is offline; ask its owner to start it, or choose other sites with `cohort.workers`",
            )),
            Err(Ineligibility::Lacks(why)) => Some(CheckFinding::problem("worker", &why)),
            Ok(()) if quarantined.contains(&site) => Some(CheckFinding::problem(
                "worker",
                "the worker is quarantined; see `starling worker release`",
            )),
            Ok(()) => None,
        };
        connected += usize::from(is_connected);
        replies
            .insert(site, SiteCheckReply { findings: Vec::from_iter(finding), ..SiteCheckReply::default() });
    }
    let needed = spec.cohort.min_workers.max(spec.required_updates());
    if replies.len() < needed {
        let held = Vec::from_iter(fleet.datasets(spec)).join(", ");
        let hint = if connected == 0 && !held.is_empty() {
            format!("; the connected workers have {held}")
        } else {
            String::new()
        };
        let message = format!(
            "too few workers have the run's data or model ({}, but `[cohort]` needs {needed}){hint}",
            replies.len()
        );
        findings.push(CheckFinding::problem("cohort", &message));
    }
    match check_connected_workers(fleet, spec) {
        Ok(notes) => findings.extend(notes.iter().map(|note| CheckFinding::warning("cohort", note))),
        Err(error) => findings.push(CheckFinding::problem("cohort", &error.to_string())),
    }
    (replies, findings)
}

/// Names the groups of sites that share a masking secret, if there are several.
fn secret_conflict(replies: &Replies) -> Option<CheckFinding> {
    let mut groups = BTreeMap::<&str, Vec<&str>>::new();
    for (site, reply) in replies.iter().filter(|(_, reply)| !reply.secret_tag.is_empty()) {
        groups.entry(&reply.secret_tag).or_default().push(site);
    }
    let mut groups: Vec<String> = groups.values().map(|sites| sites.join(", ")).collect();
    groups.sort();
    (groups.len() > 1).then(|| {
        CheckFinding::problem(
            "secure",
            &format!(
                "`secure.secret` differs between {}; compare `starling worker fingerprint --secret`",
                groups.join(" and ")
            ),
        )
    })
}

/// Compares the headers of a `csv` data set that the run would read by position.
fn header_conflicts(fleet: &Fleet, dataset: &str, sites: &Replies) -> Vec<CheckFinding> {
    let mut headers = sites.keys().filter_map(|site| Some((site, fleet.csv_header(site, dataset)?)));
    let Some((first, expected)) = headers.next() else { return Vec::new() };
    let differing = headers.filter(|(_, digest)| *digest != expected);
    differing
        .map(|(site, _)| CheckFinding::problem("schema", &csv_header::mismatch(dataset, first, site)))
        .collect()
}

/// Returns the run file with the schema that the descriptions give, unless they conflict or the run does not fit it.
fn negotiate(
    mut spec: RunSpec,
    descriptions: BTreeMap<String, String>,
    is_partial: bool,
    findings: &mut Vec<CheckFinding>,
) -> Option<RunSpec> {
    if descriptions.is_empty() {
        findings.push(CheckFinding::unchecked(
            "schema",
            "no site described its data, so the sites were not compared",
        ));
        return None;
    }
    if is_partial {
        let sites = descriptions.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        let message = format!("the run's schema may differ, because only these sites were compared: {sites}");
        findings.push(CheckFinding::unchecked("schema", &message));
    }
    let agreed = negotiate_for_run(&spec, descriptions)
        .map_err(|conflicts| {
            findings.extend(conflicts.iter().map(|conflict| CheckFinding::problem("schema", conflict)));
        })
        .ok()?;
    findings.extend(agreed.notes.iter().map(|note| CheckFinding::warning("schema", note.text())));
    adopt_schema(&mut spec, agreed.schema, &[])
        .map_err(|error| findings.push(CheckFinding::problem("schema", &error.to_string())))
        .ok()?;
    Some(spec)
}

/// Returns why the coordinator itself would refuse the run. The model can be built only if `is_shape_known`.
pub(super) fn coordinator_problems(
    parts: &RunContext,
    spec: &RunSpec,
    is_shape_known: bool,
) -> Vec<CheckFinding> {
    let mut problems = Vec::new();
    // Only the cost of noise shares depends on the length, which is unknown for a custom model.
    let mut length = usize::from(!spec.pipeline().is_analysis());
    if is_shape_known && !spec.pipeline().is_analysis() && spec.external().is_none() {
        let built = memory::open_model(parts, spec).map(|model| length = model.initial.len());
        problems.extend(built.err().map(|why| CheckFinding::problem("model", &why.text)));
    }
    let mechanism = parts.config.check_budgeted(spec).and_then(|()| privacy_mechanism(spec, length));
    let refusal = match mechanism {
        Ok(mechanism) => mechanism
            .and_then(|mechanism| admit_private_run(parts, &mechanism, spec).err())
            .map(|status| status.message().to_owned()),
        Err(error) => Some(error.to_string()),
    };
    problems.extend(refusal.map(|why| CheckFinding::problem("budget", &why)));
    problems
}
