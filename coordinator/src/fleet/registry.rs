//! The runs that a coordinator holds, indexed so that routine work does not visit those that have ended.

use super::RunHandle;
use proto::{paging::RunKey, v1::Page};
use std::collections::BTreeMap;

/// The handles of all runs, in order of submission.
#[derive(Debug, Default)]
pub(crate) struct RunRegistry {
    all: BTreeMap<RunKey, RunHandle>,
    /// The runs that may be active. A run that is extended or resumed registers a new handle while it still counts as
    /// ended. Its entry therefore has the length of its log at that time, and stays until the log has grown.
    candidates: BTreeMap<RunKey, Option<u64>>,
    /// For each run that retrains another, the id of that other run.
    replaced: BTreeMap<String, String>,
}

impl RunRegistry {
    /// Registers a run, replacing any earlier handle with the same id.
    pub(crate) fn insert(&mut self, handle: RunHandle) {
        let key = RunKey::from(handle.shared.id.as_str());
        let (events, has_ended) = *handle.log.borrow();
        self.replaced.extend(handle.shared.replaces.clone().map(|old| (handle.shared.id.clone(), old)));
        if self.all.insert(key.clone(), handle).is_some() || !has_ended {
            self.candidates.insert(key, has_ended.then_some(events));
        }
    }

    pub(crate) fn remove(&mut self, id: &str) {
        self.all.remove(&id.into());
        self.replaced.remove(id);
    }

    /// Returns the ids of both runs of each retraining that involves this run.
    pub(crate) fn retrainings(&self, id: &str) -> Vec<String> {
        let pairs = self.replaced.iter().filter(|(new, old)| *new == id || *old == id);
        pairs.flat_map(|(new, old)| [old.clone(), new.clone()]).collect()
    }

    /// Looks up a run by id, or by name if the name is unique.
    pub(crate) fn find(&self, id: &str) -> Option<RunHandle> {
        self.get(id).or_else(|| {
            let mut named = self.iter().filter(|run| run.shared.spec.name == id);
            named.next().filter(|_| named.next().is_none()).cloned()
        })
    }

    /// Looks up a run by id only.
    pub(crate) fn get(&self, id: &str) -> Option<RunHandle> {
        self.all.get(&id.into()).cloned()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &RunHandle> + ExactSizeIterator {
        self.all.values()
    }

    /// Returns the runs that have not ended.
    pub(crate) fn active(&mut self) -> Vec<RunHandle> {
        let mut active = Vec::new();
        self.candidates.retain(|key, reopened_at| {
            let Some(run) = self.all.get(key) else { return false };
            let (events, has_ended) = *run.log.borrow();
            if !has_ended {
                active.push(run.clone());
            }
            !has_ended || *reopened_at == Some(events)
        });
        active
    }

    /// Returns one page of runs, and the start of the next.
    pub(crate) fn page(&self, page: &Page) -> (Vec<RunHandle>, String) {
        let (selected, next) = page.select(&self.all);
        (selected.into_iter().map(|(_, run)| run.clone()).collect(), next)
    }
}
