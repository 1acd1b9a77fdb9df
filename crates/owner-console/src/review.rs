//! Describes a run that waits for the owner's decision.

use crate::LocalSite;
use causes::CommandError;
use site::{
    Config,
    consent::{ConsentReview, ReviewState, RunSummary, Submitter},
};

/// The most characters in the reason for a refusal. A coordinator keeps 512 of the whole message.
pub const REASON_CHARS: usize = 400;

/// The number of characters of a reason that exceeds the limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the reason has {0} characters; shorten it to {REASON_CHARS}")]
pub struct ReasonTooLong(usize);

/// Validates the reason for a refusal.
pub fn parse_reason(text: &str) -> Result<String, ReasonTooLong> {
    match text.chars().count() {
        length if length > REASON_CHARS => Err(ReasonTooLong(length)),
        _ => Ok(text.to_owned()),
    }
}

/// Describes a run to the owner. One that is not decided yet includes what it could reveal together with earlier runs.
pub fn run_summary(
    site: &dyn LocalSite,
    config: &Config,
    review: &ConsentReview,
) -> Result<RunSummary, CommandError> {
    let mut summary = RunSummary::for_review(&site.at_ledgers(config)?, review);
    if review.state == ReviewState::Pending {
        let warnings =
            ::worker::driver::jobs::dry_run::disclosure_warnings(config, &review.run, &review.spec);
        let line = |text: &String| {
            format!("Warning (only you see this): {}.", spec::escape_control_characters(text))
        };
        summary.sends.extend(warnings.iter().map(line));
    }
    Ok(summary)
}

/// Returns the reasons to decline, and the table's differences that are not among them.
pub fn local_findings(config: &Config, review: &ConsentReview) -> [Vec<String>; 2] {
    let (obstacles, mut differences) =
        (reasons_to_decline(config, review), table_differences(config, review));
    // Allowed text match: finds a repeated value, whatever its wording.
    differences.retain(|text| !obstacles.iter().any(|reason| reason.contains(text) || text.contains(reason)));
    [obstacles, differences]
}

/// States who has signed a run.
pub fn signature_text(review: &ConsentReview) -> String {
    match &review.submitter {
        Some(Submitter { key, listed: true }) => format!("Signed by {key}, one of your submitters."),
        Some(Submitter { key, listed: false }) => format!("Signed by {key}, a key that you have not listed."),
        None => "No valid signature: the submitter is not verified.".to_owned(),
    }
}

/// Lists how this site's table contradicts the variables of a run that is not decided yet. Nothing of it leaves the site.
pub fn table_differences(config: &Config, review: &ConsentReview) -> Vec<String> {
    let is_due = review.state == ReviewState::Pending && review.spec.external().is_none();
    let source = config.datasets.get(&review.spec.data.name).filter(|_| is_due);
    let found = source.map_or_default(|source| data::table::compare_with_run(source, &review.spec));
    found.iter().map(|text| spec::escape_control_characters(text)).collect()
}

/// Lists why this site would decline a run that is not decided yet. Nothing of it leaves the site.
pub fn reasons_to_decline(config: &Config, review: &ConsentReview) -> Vec<String> {
    if review.state != ReviewState::Pending {
        return Vec::new();
    }
    let found = ::worker::driver::jobs::dry_run::reasons_to_decline(config, &review.run, &review.spec);
    found.iter().map(|text| spec::escape_control_characters(text)).collect()
}
