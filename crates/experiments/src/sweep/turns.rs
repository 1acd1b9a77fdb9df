//! Order in which a process comes to the points of a sweep. Those that other processes run are tried once more whenever a
//! point has ended here: whoever has died leaves its point to the others. Points of processes that seem to be dead come
//! last, since those are watched for a while.

use std::collections::VecDeque;

/// Points by their places in the order, from 0.
#[derive(Debug, Default)]
pub(super) struct Turns {
    left: VecDeque<usize>,
    /// Points that others run, and how many had ended here when that was seen.
    elsewhere: Vec<(usize, usize)>,
    silent: VecDeque<usize>,
    ended: usize,
}

impl Turns {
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

    /// Another process runs it.
    pub(super) fn is_elsewhere(&mut self, place: usize) {
        self.elsewhere.push((place, self.ended));
    }

    /// Another process ran it, and seems to be dead.
    pub(super) fn is_silent(&mut self, place: usize) {
        self.silent.push_back(place);
    }

    /// A point has ended here.
    pub(super) fn has_ended(&mut self) {
        self.ended += 1;
    }

    /// Number of points that other processes run.
    pub(super) fn others(&self) -> usize {
        self.elsewhere.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_others_run_is_tried_after_each_point_of_ones_own() {
        let mut turns = Turns::new(0..3);
        assert_eq!(turns.next(), Some(0));
        turns.is_elsewhere(0);
        assert_eq!((turns.next(), turns.next(), turns.next()), (Some(1), Some(2), None));
        turns.has_ended();
        assert_eq!(turns.next(), Some(0));
        turns.is_elsewhere(0);
        assert_eq!((turns.next(), turns.others()), (None, 1));
    }

    #[test]
    fn points_of_silent_processes_come_last() {
        let mut turns = Turns::new(0..2);
        assert_eq!(turns.next(), Some(0));
        turns.is_silent(0);
        assert_eq!((turns.next(), turns.next(), turns.next()), (Some(1), Some(0), None));
    }
}
