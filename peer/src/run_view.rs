//! What the tasks of one run know about it: its members, this site's contribution, and what the owner should be told.

use super::{
    final_model::{Contribution, RunResult},
    host::listed,
    schema_negotiation::AgreedSchema,
    trainer_states::TrainerState,
};
use site::privacy_account::PrivacySpent;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

/// A snapshot of a run. Peers are named, and the sets include this one.
#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct RunView {
    /// Peers with this run file that the failure detector reports as alive, whether or not they are members.
    pub(crate) detected: BTreeMap<String, SocketAddr>,
    /// The current members. It is empty until the run has started.
    pub(crate) live: BTreeSet<String>,
    /// The current members that can be reached.
    pub(crate) present: BTreeSet<String>,
    /// Members that have announced that they leave.
    pub(crate) departing: BTreeSet<String>,
    /// Former members, which have left or were evicted.
    pub(crate) departed: BTreeSet<String>,
    /// This peer's contribution, once it has done all rounds and has no transfer in flight.
    pub(crate) settled: Option<Contribution>,
    /// Whether this peer has trained in the last round.
    pub(crate) trained_last: bool,
    /// What each member, including this one, has released about its data and its model.
    pub(crate) site_facts: BTreeMap<String, summary::SiteFacts>,
    /// The result of a run with exact sums, once its weights are stored and until the final step takes it.
    pub(crate) summed: Option<RunResult>,
    /// Whether the run has a final model.
    pub(crate) is_decided: bool,
    /// Whether the other members need nothing more from this peer.
    pub(crate) is_closed: bool,
    /// The description of this site's data, while a schema is being negotiated.
    pub(crate) description: Option<(String, site::description::Contents)>,
    pub(crate) schema: Option<AgreedSchema>,
    /// The total of this site's ledger, in a private run.
    pub(crate) spent: Option<PrivacySpent>,
    /// Whether the privacy budget did not cover the last round.
    pub(crate) is_exhausted: bool,
    /// The site's number of training examples.
    pub(crate) examples: u64,
    /// The number of consecutive local runs that have failed.
    pub(crate) failures: u32,
    /// Whether this peer's model is a sponsor's, to which it has added no update.
    pub(crate) is_copy: bool,
    pub(crate) trainer: TrainerState,
    pub(crate) other_trainers: BTreeMap<String, TrainerState>,
    /// Warnings about how this site's data relate to the run's initial weights, which only its owner sees.
    pub(crate) own_notes: Vec<causes::Note>,
    /// The scores that each member, including this one, has released during the run.
    pub(crate) round_scores: BTreeMap<String, super::final_model::RoundScores>,
    /// The last round whose pooled scores were logged.
    pub(crate) logged_scores: Option<u64>,
    /// Whether the policy lets the status show the last held-out scores to others.
    pub(crate) may_show_scores: bool,
    /// What keeps the run from progressing, by topic.
    pub(crate) blockers: BTreeMap<&'static str, String>,
    /// What else the owner should know, by topic.
    pub(crate) warnings: BTreeMap<&'static str, String>,
    /// The members that this peer waits for, by topic. Waiting is normal, so only a long wait is shown.
    pub(crate) waits: BTreeMap<&'static str, String>,
}

impl RunView {
    pub(crate) fn has_started(&self) -> bool {
        !self.live.is_empty()
    }

    pub(crate) fn has_been_member(&self, name: &str) -> bool {
        self.live.contains(name) || self.departed.contains(name)
    }

    /// Reports the members that are absent. Returns false if the run must pause, because fewer than `quorum` are present.
    pub(crate) fn assess_members(&mut self, me: &str, quorum: usize, is_finished: bool) -> bool {
        let stuck: BTreeSet<String> = self
            .trainers(me)
            .filter(|(_, trainer)| trainer.is_stuck || trainer.is_failing)
            .map(|(name, _)| name.clone())
            .collect();
        let training = self.present.difference(&stuck).count();
        let stuck_text = (!stuck.is_empty()).then(|| {
            format!(
                "the training of {} makes no progress or keeps failing; check its log, and restart the peer",
                listed(&stuck)
            )
        });
        let is_held_up =
            !self.is_decided && !is_finished && self.present.len() >= quorum && training.max(1) < quorum;
        let paused = stuck_text
            .as_ref()
            .filter(|_| is_held_up)
            .map(|text| format!("paused below the quorum: `cohort.min_updates` is {quorum}, but {text}"));
        self.set_blocker("stuck", paused);
        self.set_warning("stuck", stuck_text.filter(|_| !is_held_up && !self.is_decided));
        let has_quorum = self.is_decided || self.present.len().max(1) >= quorum;
        let mut unreachable: Vec<&String> = self.live.difference(&self.present).collect();
        let blocker = if has_quorum {
            unreachable.retain(|name| !self.departing.contains(*name));
            (!unreachable.is_empty()).then(|| format!("{} cannot be reached", listed(unreachable)))
        } else {
            Some(format!(
                "paused below the quorum: `cohort.min_updates` is {quorum}, but only {} can be reached; waiting for {} (`starling worker refuse RUN_ID` gives up the run)",
                listed(&self.present),
                listed(unreachable.into_iter().chain(&self.departed))
            ))
        };
        self.set_blocker("members", blocker);
        let is_reduced = has_quorum && !self.is_decided && !self.departed.is_empty();
        self.set_warning(
            "members",
            is_reduced.then(|| format!("the run continues without {}", listed(&self.departed))),
        );
        has_quorum && !is_held_up
    }

    /// Returns the notes of the schema negotiation, such as columns that differ between the sites.
    pub(crate) fn schema_notes(&self) -> Vec<String> {
        let notes = self.schema.iter().flat_map(AgreedSchema::notes);
        notes.map(|note| spec::escape_control_characters(note.text())).collect()
    }

    pub(crate) fn set_warning(&mut self, topic: &'static str, text: Option<String>) {
        self.warnings.remove(topic);
        self.warnings.extend(text.map(|text| (topic, text)));
    }

    /// Records that `what` waits for the members `names`, if there are any.
    pub(crate) fn set_wait<T: std::fmt::Display>(
        &mut self,
        topic: &'static str,
        what: &str,
        names: impl IntoIterator<Item = T>,
    ) {
        let names = listed(names);
        self.waits.remove(topic);
        self.waits.extend((!names.is_empty()).then(|| (topic, format!("{what} waits for {names}"))));
    }

    pub(crate) fn set_blocker(&mut self, topic: &'static str, text: Option<String>) {
        self.blockers.remove(topic);
        self.blockers.extend(text.map(|text| (topic, text)));
    }
}
