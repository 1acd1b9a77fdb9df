//! Collects the sites' confirmations of a run that is charged to their own privacy or query budgets.
//!
//! The first round opens only if enough sites have confirmed their policy, their budget and their table's header.
//! Otherwise some sites would be charged for a run that cannot have a result. Nothing here is stored, because confirming
//! again costs nothing.

use super::query_check::QueryCheck;
use crate::machine::{MachineSettings, Millis, declines::SiteDeclines, masked_updates_needed};
use algorithms::cohort;
use causes::{Code, PublicMessage};
use proto::v1::QueryLimit;
use std::{collections::BTreeMap, ops::RangeInclusive};

/// The most sites that a status line names.
const NAMED: usize = 10;
/// The most characters kept from the explanation of a limit.
const EXPLANATION_CHARS: usize = 512;

/// A site's reply to the request to confirm a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SiteReply {
    Pending,
    Confirmed,
    /// Confirmed, but the query budget covers only this many updates, for this reason.
    Limited(RangeInclusive<u64>, String),
    Declined(PublicMessage),
}

impl From<Option<QueryLimit>> for SiteReply {
    fn from(limit: Option<QueryLimit>) -> Self {
        limit.map_or(Self::Confirmed, |QueryLimit { least, most, explanation }| {
            Self::Limited(
                least..=most,
                spec::escape_control_characters(&explanation).chars().take(EXPLANATION_CHARS).collect(),
            )
        })
    }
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

    /// Returns how many updates a site can afford in the remaining `rounds`, and why not more.
    pub(crate) fn updates(&self, site: &str, rounds: u64) -> (RangeInclusive<u64>, &str) {
        match self.reply(site) {
            Some(SiteReply::Declined(why)) => (0..=0, &why.text),
            Some(SiteReply::Limited(updates, why)) => {
                (rounds.min(*updates.start())..=rounds.min(*updates.end()), why)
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
        if let Some(reply) = self.replies.get_mut(site) {
            *reply = None;
        }
    }

    /// Records a site's reply. Returns whether one was pending.
    pub(crate) fn record(&mut self, site: &str, reply: SiteReply) -> bool {
        let Some(Some(pending @ SiteReply::Pending)) = self.replies.get_mut(site) else { return false };
        *pending = reply;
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
                Some(SiteReply::Declined(why)) => drop(declined.insert(site, why)),
                Some(SiteReply::Pending) | None => pending.push(site.as_str()),
            }
        }
        // A masking group has no substitutes, so it is formed without the declining sites if the run file allows that.
        let excludes = rules.secure && !rules.fixed_members && confirmed >= rules.min_workers;
        let needed = if excludes {
            confirmed
        } else {
            // Without `run_epsilon`, a run trains without the sites that decline.
            let is_strict = spec.privacy.as_ref().is_some_and(|privacy| {
                matches!(privacy.noise(), privacy::spec::NoiseLevel::Epsilon(_)) && !privacy.limits_ledger()
            });
            needed_confirmations(sites.len(), rules).max(if is_strict { rules.min_workers } else { 0 })
        };
        let is_overdue = self.deadline.is_some_and(|deadline| now >= deadline);
        if !declined.is_empty() {
            let declines = declined.clone().into_iter().collect::<SiteDeclines>();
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
            let without = declined.into_keys().filter(|_| excludes).cloned();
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
                let declined = SiteReply::Declined(PublicMessage::new(Code::DataUnusable, ""));
                confirmations.record(site, if reply == '+' { SiteReply::Confirmed } else { declined });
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
