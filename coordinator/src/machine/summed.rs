//! Decides on a relay's sum of updates. A sum cannot be split, so it is accepted or rejected as a whole.

use super::{Decision, Refusal};
use proto::v1::RejectReason;
use std::collections::BTreeSet;

/// Decides whether a relay may upload the sum of these workers' updates. `offer` gives the decision for one
/// worker.
pub(super) fn offer_sum<'a>(
    workers: impl IntoIterator<Item = &'a str>,
    offer: impl Fn(&str) -> Decision,
) -> Decision {
    let mut wanted = None;
    let mut counted = None;
    let mut names = BTreeSet::new();
    for worker in workers {
        if !names.insert(worker) {
            return Decision::reject(RejectReason::Facts, format!("`{worker}` appears twice in a sum"));
        }
        match offer(worker) {
            Decision::Accept => wanted = Some(worker),
            Decision::Duplicate => counted = Some(worker),
            Decision::Reject(Refusal { reason, detail }) => {
                return Decision::reject(reason, format!("the update of `{worker}` in a sum: {detail}"));
            }
        }
        if let (Some(_), Some(twice)) = (wanted, counted) {
            let detail =
                format!("the update of `{twice}` in a sum was already accepted, but others in it were not");
            return Decision::reject(RejectReason::NotAssigned, detail);
        }
    }
    if wanted.is_some() { Decision::Accept } else { Decision::Duplicate }
}
