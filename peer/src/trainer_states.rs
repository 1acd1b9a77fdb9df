//! What each member publishes about its trainer and its data, and what the others derive from that: the members' weights,
//! the size of a typical update, and whether their models differ.

use super::{
    host::{ActiveRun, PeerHost},
    notices::{Notice, TICK},
    run_view::RunView,
    step::{TrainedStep, UpdateSize},
};
use gossip::machine::WeightingRule;
use proto::peers::peer_id;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, convert::Infallible, sync::Arc};
use tokio::time::sleep;

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct TrainerState {
    /// Whether its job makes no progress while the others wait.
    pub(crate) is_stuck: bool,
    /// Whether others have been waiting for its job for a while. On a sparse graph, they may wait through a neighbour.
    pub(crate) is_awaited: bool,
    /// Whether its jobs keep failing.
    pub(crate) is_failing: bool,
    pub(crate) is_quarantined: bool,
    /// Whether it has contributed to most of the run. Its model is then worth its weight even if it trains no more.
    pub(crate) has_trained_most: bool,
    /// Whether a job has ended, so that `largest_update` is known.
    pub(crate) has_trained: bool,
    pub(crate) largest_update: Option<UpdateSize>,
}

impl TrainerState {
    pub(crate) fn is_idle(self) -> bool {
        self.is_stuck || self.is_failing || self.is_quarantined
    }
}

/// Copies this peer's state from the run's view to its notice, and the other peers' states the other way.
pub(crate) async fn exchange_forever(host: &PeerHost, active: &ActiveRun) -> Infallible {
    loop {
        let own = {
            let view = active.shared.view();
            (view.trainer, view.site_facts.get(&host.name).cloned())
        };
        host.notices.publish(|notice| (notice.progress.trainer, notice.progress.facts) = own);
        let together = host.notices.in_run(&active.run.id);
        {
            let mut view = active.shared.view();
            view.receive_facts(&together);
            view.other_trainers
                .extend(together.into_iter().map(|(name, notice)| (name, notice.progress.trainer)));
        }
        super::final_model::exchange_round_scores(host, active);
        sleep(TICK).await;
    }
}

impl RunView {
    /// Keeps the facts in the members' notices, and warns if the members' models differ.
    pub(crate) fn receive_facts(&mut self, notices: &BTreeMap<String, Arc<Notice>>) {
        for (name, notice) in notices {
            if let Some(facts) = notice.progress.facts.as_ref().filter(|_| self.has_been_member(name)) {
                self.site_facts.entry(name.clone()).or_default().update(facts.clone());
            }
        }
        let sites: Vec<_> = self.site_facts.iter().map(|(name, facts)| (name.as_str(), facts)).collect();
        let differences: Vec<String> =
            summary::compare_setups(&sites).iter().map(summary::SetupDifference::text).collect();
        self.set_warning("setup", (!differences.is_empty()).then(|| differences.join("; ")));
    }

    /// Returns each current member with the last known state of its trainer. `me` is this peer's name.
    pub(crate) fn trainers<'a>(&'a self, me: &'a str) -> impl Iterator<Item = (&'a String, TrainerState)> {
        let other = |name| self.other_trainers.get(name).copied().unwrap_or_default();
        self.live.iter().map(move |name| (name, if name == me { self.trainer } else { other(name) }))
    }

    pub(crate) fn stuck_members<'a>(&'a self, me: &'a str) -> impl Iterator<Item = &'a String> {
        self.trainers(me).filter(|(_, trainer)| trainer.is_stuck).map(|(name, _)| name)
    }

    pub(crate) fn weighting_rule(&self, me: &str) -> WeightingRule {
        let idle = self
            .trainers(me)
            .filter(|(_, trainer)| trainer.is_idle() && !trainer.has_trained_most)
            .map(|(name, _)| peer_id(name));
        WeightingRule { idle: idle.collect() }
    }

    /// Returns the typical size of the members' updates so far.
    pub(crate) fn typical_update(&self, me: &str) -> Option<UpdateSize> {
        UpdateSize::typical(self.trainers(me).filter_map(|(_, trainer)| trainer.largest_update))
    }

    /// Returns the members whose first update could still decide whether `trained` is an outlier.
    pub(crate) fn undecided_by(&self, me: &str, trained: &TrainedStep) -> Vec<String> {
        let is_due = |(_, trainer): &(&String, TrainerState)| !trainer.has_trained && !trainer.is_idle();
        let due: Vec<String> = self.trainers(me).filter(is_due).map(|(name, _)| name.clone()).collect();
        let is_outlier_if = |size| {
            let known = self.trainers(me).filter_map(|(_, trainer)| trainer.largest_update);
            UpdateSize::typical(known.chain(due.iter().map(|_| size)))
                .is_some_and(|typical| trained.is_outlier(typical))
        };
        if is_outlier_if(UpdateSize::default()) == is_outlier_if(UpdateSize::LARGEST) {
            Vec::new()
        } else {
            due
        }
    }
}
