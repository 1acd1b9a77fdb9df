//! The order in which a process attempts the trials of a sweep.
//!
//! Trials claimed by other processes are retried whenever a local trial ends, in case their holder has died.
//! Trials with stale claims come last, because those claims must be watched for a while.

use std::collections::VecDeque;

/// A queue of trials, identified by their zero-based position in execution order.
#[derive(Debug, Default)]
pub(super) struct TrialQueue {
    left: VecDeque<usize>,
    /// Trials claimed by other processes, each with the value of `ended` when the claim was seen.
    elsewhere: Vec<(usize, usize)>,
    silent: VecDeque<usize>,
    ended: usize,
}

impl TrialQueue {
    pub(super) fn new(places: impl Iterator<Item = usize>) -> Self {
        Self { left: places.collect(), ..Self::default() }
    }

    pub(super) fn next(&mut self) -> Option<usize> {
        if let Some(place) = self.left.pop_front() {
            return Some(place);
        }
        match self.elsewhere.iter().position(|(_, seen)| *seen < self.ended) {
            Some(at) => Some(self.elsewhere.remove(at).0),
            None => self.silent.pop_front(),
        }
    }

    /// Records that another process is running the trial.
    pub(super) fn mark_claimed(&mut self, place: usize) {
        self.elsewhere.push((place, self.ended));
    }

    /// Records that the trial has a stale claim.
    pub(super) fn mark_stale(&mut self, place: usize) {
        self.silent.push_back(place);
    }

    /// Records that a local trial has ended.
    pub(super) fn record_completion(&mut self) {
        self.ended += 1;
    }

    /// Returns the number of trials that other processes are running.
    pub(super) fn claimed_count(&self) -> usize {
        self.elsewhere.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claimed_trials_are_retried_after_each_completed_trial() {
        let mut turns = TrialQueue::new(0..3);
        assert_eq!(turns.next(), Some(0));
        turns.mark_claimed(0);
        assert_eq!((turns.next(), turns.next(), turns.next()), (Some(1), Some(2), None));
        turns.record_completion();
        assert_eq!(turns.next(), Some(0));
        turns.mark_claimed(0);
        assert_eq!((turns.next(), turns.claimed_count()), (None, 1));
    }

    #[test]
    fn trials_of_unresponsive_processes_come_last() {
        let mut turns = TrialQueue::new(0..2);
        assert_eq!(turns.next(), Some(0));
        turns.mark_stale(0);
        assert_eq!((turns.next(), turns.next(), turns.next()), (Some(1), Some(0), None));
    }
}
