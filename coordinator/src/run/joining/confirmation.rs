//! Collects the sites' confirmations of a run that is charged to their own privacy or query budgets.
//!
//! The first round opens only if enough sites have confirmed their policy, their budget and their table's header.
//! Otherwise some sites would be charged for a run that cannot have a result. Nothing here is stored, because confirming
//! again costs nothing.

use super::query_check::QueryCheck;
use crate::machine::{MachineSettings, Millis, declines::SiteDeclines, masked_updates_needed};
use algorithms::cohort;
use causes::{Cause, Code, PublicMessage};
use proto::v1::DeclineReason;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

/// The most sites that a status line names.
const NAMED: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq)]
enum SiteReply {
    Pending,
    Confirmed,
    /// Confirmed, but the query budget covers only this many updates, for this reason.
    Limited(RangeInclusive<u64>, String),
    Declined(String),
}

/// What the confirmations so far mean for the first round.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StartDecision {
    /// Wait, for this reason.
    Wait(String),
    /// Open the round after removing these sites from the run.
    Start { without: Vec<String> },
    /// Fail the run, for this reason.
    Fail(PublicMessage),
}

/// The replies of the sites that were asked to confirm a run.
#[derive(Debug, Default)]
pub(crate) struct SiteConfirmations {
    /// `None` if the site has reconnected and must be asked again.
    replies: BTreeMap<String, Option<SiteReply>>,
    /// The time from which training starts without the sites that have not replied, if enough others have confirmed.
    deadline: Option<Millis>,
    /// The sites whose confirmation says nothing about their query budgets.
    outdated: BTreeSet<String>,
    pub(crate) queries: QueryCheck,
}

impl SiteConfirmations {
    fn reply(&self, site: &str) -> Option<&SiteReply> {
        self.replies.get(site)?.as_ref()
    }

    pub(super) fn has_asked(&self, site: &str) -> bool {
        self.reply(site).is_some()
    }

    /// Records a request. Returns the deadline for all replies, which is the `deadline` of the first request.
    pub(crate) fn ask(&mut self, site: &str, deadline: Millis) -> Millis {
        self.replies.insert(site.to_owned(), Some(SiteReply::Pending));
        *self.deadline.get_or_insert(deadline)
    }

    /// Counts a site whose release cannot confirm runs as confirmed.
    pub(crate) fn exempt(&mut self, site: &str) {
        self.replies.insert(site.to_owned(), Some(SiteReply::Confirmed));
    }

    /// Records that a site's release cannot report its query budget.
    pub(super) fn note_outdated(&mut self, site: &str) {
        self.outdated.insert(site.to_owned());
    }

    /// Returns how many updates a site can afford in the remaining `rounds`, and why not more.
    pub(crate) fn updates(&self, site: &str, rounds: u64) -> (RangeInclusive<u64>, &str) {
        match self.reply(site) {
            Some(SiteReply::Declined(why)) => (0..=0, why),
            Some(SiteReply::Limited(updates, why)) => {
                (rounds.min(*updates.start())..=rounds.min(*updates.end()), why)
            }
            Some(SiteReply::Confirmed) if self.outdated.contains(site) => {
                (0..=rounds, "its version of starling does not report its budget")
            }
            Some(SiteReply::Confirmed) => (rounds..=rounds, ""),
            Some(SiteReply::Pending) | None => (0..=rounds, "it has not replied"),
        }
    }

    /// Makes a black-box run ask all sites again, because other runs may use their budgets meanwhile.
    pub(super) fn repeat_query_check(&mut self) {
        self.replies.values_mut().for_each(|reply| *reply = None);
        (self.deadline, self.queries) = (None, QueryCheck::default());
    }

    /// Discards a site's reply, because its configuration may have changed.
    pub(crate) fn reconnected(&mut self, site: &str) {
        self.outdated.remove(site);
        if let Some(reply) = self.replies.get_mut(site) {
            *reply = None;
        }
    }

    /// Records a site's reply. Returns whether one was pending.
    pub(crate) fn record(&mut self, site: &str, reason: DeclineReason, detail: &str, cause: &Cause) -> bool {
        let Some(Some(reply @ SiteReply::Pending)) = self.replies.get_mut(site) else { return false };
        // A worker starts a transfer only after all of its checks.
        let has_passed = reason == DeclineReason::Transfer;
        *reply = match proto::cause::affordable_updates(cause) {
            _ if !has_passed => SiteReply::Declined(detail.to_owned()),
            Some((updates, cause)) => SiteReply::Limited(updates, cause.to_owned()),
            None => SiteReply::Confirmed,
        };
        true
    }

    /// Forgets all replies, and returns the sites that may have reserved budget for the run.
    pub(crate) fn reset(&mut self) -> impl Iterator<Item = String> + use<> {
        std::mem::take(self).replies.into_keys()
    }

    /// Decides whether the first round may open with `sites` as its candidates.
    pub(crate) fn decide(
        &self,
        sites: &[String],
        spec: &spec::RunSpec,
        rules: &MachineSettings,
        now: Millis,
    ) -> StartDecision {
        let (mut pending, mut declined, mut confirmed) = (Vec::new(), BTreeMap::new(), 0);
        for site in sites {
            match self.reply(site) {
                Some(SiteReply::Confirmed | SiteReply::Limited(..)) => confirmed += 1,
                Some(SiteReply::Declined(why)) => drop(declined.insert(site.clone(), why.clone())),
                Some(SiteReply::Pending) | None => pending.push(site.as_str()),
            }
        }
        // A masking group has no substitutes, so it is formed without the declining sites if the run file allows that.
        let excludes = rules.secure && !rules.fixed_members && confirmed >= rules.min_workers;
        let needed = if excludes {
            confirmed
        } else {
            // Released run files train without the sites that decline. None of them has `run_epsilon`.
            let is_strict = serde_json::json!(spec.privacy).get(proto::RUN_EPSILON).is_some();
            needed_confirmations(sites.len(), rules).max(if is_strict { rules.min_workers } else { 0 })
        };
        let is_overdue = self.deadline.is_some_and(|deadline| now >= deadline);
        if !declined.is_empty() {
            let declines = SiteDeclines::from(declined.clone());
            if rules.fixed_members {
                let reason = format!("{}; no site was charged", declines.analysis_failure(&pending));
                return if pending.is_empty() || is_overdue {
                    StartDecision::Fail(PublicMessage::new(Code::NotConfirmed, reason))
                } else {
                    StartDecision::Wait(reason)
                };
            }
            if pending.is_empty() && confirmed < needed {
                return StartDecision::Fail(PublicMessage::new(
                    Code::NotConfirmed,
                    format!(
                        "too few sites confirmed the run ({confirmed}, but `[cohort]` needs {needed}), so no site was charged; {}",
                        declines.describe("site", "declined", "")
                    ),
                ));
            }
        }
        if pending.is_empty() || (is_overdue && confirmed >= needed) {
            let without = declined.into_keys().filter(|_| excludes);
            return StartDecision::Start { without: without.collect() };
        }
        let more = if pending.len() > NAMED { " and others" } else { "" };
        pending.truncate(NAMED);
        StartDecision::Wait(format!(
            "waiting for {}{more} to confirm their data and budgets",
            pending.join(", ")
        ))
    }
}

/// Returns how many of `sites` candidates must confirm, so that the first round can finish whichever cohort is sampled.
fn needed_confirmations(sites: usize, rules: &MachineSettings) -> usize {
    if rules.fixed_members {
        return sites;
    }
    if !rules.secure {
        return rules.min_updates;
    }
    let size = cohort::cohort_size(sites, rules.fraction, rules.size);
    let size = cohort::limit_cohort_size(size, rules.min_updates).min(sites);
    sites - size + masked_updates_needed(size, rules)
}

#[cfg(test)]
mod tests {
    use super::*;
    use spec::RunSpec;

    /// Decides for sites that have confirmed (`+`), declined (`-`) or not replied (`?`). The deadline is at 10.
    fn decide(keys: &str, replies: &str, now: Millis) -> StartDecision {
        let text = format!("name = 'r'\nrounds = 1\nmodel.kind = 'linear'\ndata.name = 'd'\n{keys}");
        let mut confirmations = SiteConfirmations::default();
        let sites: Vec<String> = (0..replies.len()).map(|index| format!("s{index}")).collect();
        for (site, reply) in sites.iter().zip(replies.chars()) {
            confirmations.ask(site, 10);
            if reply != '?' {
                confirmations.record(
                    site,
                    if reply == '+' { DeclineReason::Transfer } else { DeclineReason::Data },
                    "",
                    &Code::Confirmed.into(),
                );
            }
        }
        let spec = RunSpec::from_toml(&text).unwrap();
        confirmations.decide(&sites, &spec, &MachineSettings::from(&spec), now)
    }

    #[test]
    fn training_starts_only_if_the_confirmed_sites_can_finish_a_round() {
        let private = "cohort.min_workers = 3\n[privacy]\nunit = 'client'\nadjacency = 'replace_one'\n\
            mechanism = 'local_gaussian'\nsampling.kind = 'everyone'\nclip_norm = 1.0\ndelta = 1e-5\n";
        assert!(matches!(decide(&format!("{private}run_epsilon = 1.0"), "++-", 0), StartDecision::Fail(_)));
        assert!(matches!(decide(&format!("{private}epsilon = 1.0"), "++-", 0), StartDecision::Start { .. }));
        let two = "cohort = { min_workers = 2, min_updates = 2 }";
        assert_eq!(decide(two, "++-", 0), StartDecision::Start { without: Vec::new() });
        assert!(matches!(decide(two, "+--", 0), StartDecision::Fail(_)));
        assert!(matches!(decide(two, "++?", 9), StartDecision::Wait(_)));
        assert!(matches!(decide(two, "++?", 10), StartDecision::Start { .. }));
        assert!(matches!(decide(two, "+-?", 10), StartDecision::Wait(_)));
        let masked = "cohort.min_workers = 3\n[secure]";
        assert_eq!(decide(masked, "+++-", 0), StartDecision::Start { without: vec!["s3".to_owned()] });
        assert!(matches!(decide(masked, "++-", 0), StartDecision::Fail(_)));
    }
}
