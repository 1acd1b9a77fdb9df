//! Decides on a relay's sum of updates. A sum cannot be split, so it is accepted or rejected as a whole.

use super::{UpdateRejection, UploadDecision};
use proto::v1::RejectReason;
use std::collections::BTreeSet;

/// Decides whether a relay may upload the sum of these workers' updates. `offer` gives the decision for one
/// worker.
pub(super) fn offer_sum<'a>(
    workers: impl IntoIterator<Item = &'a str>,
    offer: impl Fn(&str) -> UploadDecision,
) -> UploadDecision {
    let mut wanted = None;
    let mut counted = None;
    let mut names = BTreeSet::new();
    for worker in workers {
        if !names.insert(worker) {
            return UploadDecision::reject(RejectReason::Facts, format!("`{worker}` appears twice in a sum"));
        }
        match offer(worker) {
            UploadDecision::Accept => wanted = Some(worker),
            UploadDecision::Duplicate => counted = Some(worker),
            UploadDecision::Reject(UpdateRejection { reason, detail }) => {
                return UploadDecision::reject(
                    reason,
                    format!("the update of `{worker}` in a sum: {detail}"),
                );
            }
        }
        if let (Some(_), Some(twice)) = (wanted, counted) {
            let detail =
                format!("the update of `{twice}` in a sum was already accepted, but others in it were not");
            return UploadDecision::reject(RejectReason::NotAssigned, detail);
        }
    }
    if wanted.is_some() { UploadDecision::Accept } else { UploadDecision::Duplicate }
}
