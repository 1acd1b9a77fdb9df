//! Decides at submission whether a run with `prefer_secure` is masked. No run ever loses its masks.

use crate::{
    fleet::eligibility::has_data_or_model,
    run::{RunContext, joining::expected_sites::invited_sites, status::list_workers},
};
use spec::{
    RunSpec, SecureSpec,
    plan::{RunPlan, Target},
};

/// The fewest sites among which workers accept secure aggregation by default.
const SITES: usize = 3;

/// Adds masks to a run that prefers them if it can have them. Returns a note for the submitter.
pub(super) fn apply(parts: &RunContext, spec: &mut RunSpec, is_signed: bool) -> Option<String> {
    if !spec.prefer_secure || spec.pipeline().is_masked() {
        return None;
    }
    Some(match masked(parts, spec, is_signed) {
        Ok(masked) => {
            *spec = masked;
            "the run uses secure aggregation, because all of its sites have the masking secret".to_owned()
        }
        Err(why) => format!("the run uses no secure aggregation, because {why}"),
    })
}

fn masked(parts: &RunContext, spec: &RunSpec, is_signed: bool) -> Result<RunSpec, String> {
    if is_signed {
        return Err("the signed file has no `[secure]`".to_owned());
    }
    if let Some(sites) = list_workers(invited_sites(parts, spec).into_iter()) {
        return Err(format!("these sites have not joined yet: {sites}"));
    }
    let (holders, offers) = (parts.fleet.holders(spec), parts.fleet.known_offers(spec));
    if holders.len() < SITES {
        return Err(format!("fewer than {SITES} sites have its data"));
    }
    let able =
        offers.iter().filter(|(_, offers, _)| offers.settings.can_mask && has_data_or_model(spec, offers));
    let able: std::collections::BTreeSet<_> = able.map(|(site, ..)| site).collect();
    if let Some(sites) = list_workers(holders.iter().filter(|site| !able.contains(site))) {
        return Err(format!("these sites have not connected with the masking secret: {sites}"));
    }
    let mut masked = RunSpec { secure: Some(SecureSpec::default()), ..spec.clone() };
    masked.cohort.min_workers = masked.cohort.min_workers.max(SITES);
    let checked = masked.check().and_then(|()| RunPlan::compile(masked.clone(), Target::Coordinator));
    checked.and_then(|_| parts.fleet.check_relays(&masked)).map_err(|error| format!("of {error}"))?;
    Ok(masked)
}
