//! Collects the sites that decline a run, so that one failure names all of them.

use super::{Action, MachineTimer, Millis};
use causes::{Code, PublicMessage};
use std::collections::BTreeMap;

/// How long an analysis that a site has declined waits for the replies of its other sites.
const DECLINE_GRACE_MS: Millis = 10_000;
/// The most sites that a message names. The event log has all of them.
const NAMED: usize = 50;
/// Follows the reasons if a site hides its own. The text is fixed, so it reveals nothing about that site.
const HIDDEN_CAUSE_HINT: &str = "common causes are a small site or cohort (see `policy.counts`), rows that differ from \
    those of an earlier run by only a few people, an expression with no result, \
    such as the log of a negative number, a column of an unexpected type or coding, and a full disk; unless the run is private, \
    `starling run check FILE --sites` names the cause at sites that set `policy.checks = \"causes\"`";

/// Sites that have declined, each with its reason.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SiteDeclines {
    reasons: BTreeMap<String, String>,
    /// Whether a site hides its reason.
    has_hidden_reason: bool,
    /// The time at which an analysis fails even if some of its sites have not replied.
    deadline: Millis,
}

impl<'a> FromIterator<(&'a String, &'a PublicMessage)> for SiteDeclines {
    fn from_iter<I: IntoIterator<Item = (&'a String, &'a PublicMessage)>>(messages: I) -> Self {
        let mut declines = Self::default();
        messages.into_iter().for_each(|(site, message)| declines.insert_message(site, message));
        declines
    }
}

impl SiteDeclines {
    pub(crate) fn is_empty(&self) -> bool {
        self.reasons.is_empty()
    }

    pub(super) fn contains(&self, site: &str) -> bool {
        self.reasons.contains_key(site)
    }

    pub(crate) fn insert(&mut self, site: &str, reason: &str) {
        self.reasons.insert(site.to_owned(), reason.to_owned());
    }

    pub(super) fn insert_message(&mut self, site: &str, message: &PublicMessage) {
        self.has_hidden_reason |= message.cause.is(Code::Hidden);
        self.insert(site, &message.text);
    }

    pub(super) fn remove(&mut self, site: &str) {
        self.reasons.remove(site);
    }

    /// Starts the wait for the other sites, unless an earlier decline has started it.
    pub(super) fn start_waiting(&mut self, now: Millis, out: &mut Vec<Action>) {
        if self.is_empty() {
            self.deadline = now + DECLINE_GRACE_MS;
            // No negotiation starts at this time, so the timer only wakes the machine.
            out.push(Action::Arm { token: MachineTimer::Census { since: Millis::MAX }, at: self.deadline });
        }
    }

    pub(super) fn is_overdue(&self, now: Millis) -> bool {
        now >= self.deadline
    }

    /// Formats one clause for each reason, such as "sites `a`, `b` declined: REASON". `first` follows the first verb.
    pub(crate) fn describe(&self, noun: &str, verb: &str, first: &str) -> String {
        let mut groups: Vec<(&String, Vec<String>)> = Vec::new();
        for (site, reason) in self.reasons.iter().take(NAMED) {
            match groups.iter_mut().find(|(known, _)| *known == reason) {
                Some((_, sites)) => sites.push(format!("`{site}`")),
                None => groups.push((reason, vec![format!("`{site}`")])),
            }
        }
        let clauses = groups.iter().enumerate().map(|(index, (reason, sites))| {
            let plural = if sites.len() > 1 { "s" } else { "" };
            format!(
                "{noun}{plural} {} {verb}{}: {reason}",
                sites.join(", "),
                if index == 0 { first } else { "" }
            )
        });
        let more = self.reasons.len().saturating_sub(NAMED);
        clauses.chain((more > 0).then(|| format!("and {more} more"))).collect::<Vec<_>>().join("; ")
    }

    /// Explains why an analysis cannot continue. The `silent` sites may have a problem too.
    pub(crate) fn analysis_failure(&self, silent: &[&str]) -> String {
        let mut declined = self.describe("site", "declined", ", and an analysis needs all of its sites");
        if self.has_hidden_reason {
            declined = format!("{declined}; {HIDDEN_CAUSE_HINT}");
        }
        if silent.is_empty() {
            return declined;
        }
        format!("{declined}; no reply yet from {}", silent[..silent.len().min(NAMED)].join(", "))
    }
}
