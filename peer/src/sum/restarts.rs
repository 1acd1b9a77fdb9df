//! Keeps a member that restarts again and again from renewing the others' wait.
//!
//! A member may restart once in a step. After that it counts as unreachable for the rest of the step, so the others continue
//! after `cohort.rejoin_s`. It gets that one restart back when it has completed a step.

use gossip::sum::Names;
use std::collections::BTreeMap;

/// The restarts that this member has seen.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    /// The latest process of each member, and its restarts since it last completed a step.
    members: BTreeMap<String, (u64, u32)>,
    excluded: Names,
}

impl Restarts {
    /// Records the process of a member that answers.
    pub(super) fn observe(&mut self, name: &str, process: u64) {
        let (known, restarts) = self.members.entry(name.to_owned()).or_insert((process, 0));
        if std::mem::replace(known, process) != process {
            *restarts += 1;
            self.excluded.extend((*restarts > 1).then(|| name.to_owned()));
        }
    }

    /// Begins a step after one that these members have completed.
    pub(super) fn begin_step(&mut self, completed: &Names) {
        for (_, (_, restarts)) in self.members.iter_mut().filter(|(name, _)| completed.contains(*name)) {
            *restarts = 0;
        }
        self.readmit();
    }

    /// Lets all members take part again.
    pub(super) fn readmit(&mut self) {
        self.excluded.clear();
    }

    /// Returns the members that count as unreachable.
    pub(super) fn excluded(&self) -> &Names {
        &self.excluded
    }

    /// Names the members that keep restarting.
    pub(super) fn warning(&self) -> Option<String> {
        let repeated = self.members.iter().filter(|(_, (_, restarts))| *restarts > 1);
        let texts: Vec<String> = repeated
            .map(|(name, (_, restarts))| format!("`{name}` has restarted {restarts} times"))
            .collect();
        (!texts.is_empty()).then(|| {
            format!("{} without completing a round; check its log and its memory", texts.join(", and "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_may_restart_once_until_it_completes_a_step() {
        let mut restarts = Restarts::default();
        let is_excluded_after = |restarts: &mut Restarts, process| {
            restarts.observe("a", process);
            restarts.excluded().contains("a")
        };
        assert_eq!(
            [1, 1, 2, 2, 3, 3].map(|process| is_excluded_after(&mut restarts, process)),
            [false, false, false, false, true, true]
        );
        restarts.begin_step(&Names::new());
        assert_eq!([3, 4].map(|process| is_excluded_after(&mut restarts, process)), [false, true]);
        assert!(restarts.warning().unwrap().starts_with("`a` has restarted 3 times"));
        restarts.begin_step(&Names::from(["a".to_owned()]));
        assert!(!is_excluded_after(&mut restarts, 5) && restarts.warning().is_none());
    }
}
