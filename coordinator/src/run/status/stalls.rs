//! Names the workers that an open round waits for, in the run's summary and in alerts.

use super::list_workers;
use crate::machine::{
    RoundMachine, RunPhase,
    stalls::{delaying_workers, disconnected_workers, is_gone, long_wait, missing_workers},
};
use proto::{alert::AlertKind, event::RunEvent, v1::RunAlert};
use std::collections::BTreeSet;

/// The workers that the event log has reported a problem of since the last commit. The status is recomputed after
/// every event, so it examines only these instead of the whole cohort.
#[derive(Debug, Default)]
pub(crate) struct StallTracker {
    reported: BTreeSet<String>,
}

impl StallTracker {
    /// Follows the run's event log.
    pub(crate) fn observe(&mut self, event: &RunEvent) {
        match event {
            RunEvent::WorkerStuck { worker, .. }
            | RunEvent::WorkerDeclined { worker, .. }
            | RunEvent::UpdateRejected { worker, .. } => drop(self.reported.insert(worker.clone())),
            RunEvent::Late { workers, .. } => self.reported.extend(workers.iter().cloned()),
            RunEvent::UpdateApplied { worker, .. } => drop(self.reported.remove(worker)),
            RunEvent::RoundCommitted { .. } => self.reported.clear(),
            _ => {}
        }
    }

    /// Explains what the open round waits for. Leaves out the workers that `alerts` report as busy or shut out.
    pub(crate) fn reason(
        &self,
        machine: &RoundMachine,
        alerts: &[RunAlert],
        hides_cohort: bool,
    ) -> Option<String> {
        let waited = || {
            let (minutes, workers) = long_wait(machine)?;
            let (what, round) = match machine.phase() {
                RunPhase::Evaluating => ("the evaluation of round", machine.round() - 1),
                _ => ("round", machine.round()),
            };
            Some(format!("{what} {round} has waited {minutes} min for {}", list_workers(workers)?))
        };
        if *machine.phase() != RunPhase::Training {
            return waited();
        }
        let is_unexplained = |worker: &str| {
            let explains =
                |alert: &RunAlert| alert.is(AlertKind::WorkerBusy) || alert.is(AlertKind::WorkerExcluded);
            !alerts.iter().any(|alert| alert.worker == worker && explains(alert))
        };
        if hides_cohort {
            let workers = disconnected_workers(machine).filter(|worker| is_unexplained(worker));
            return Some(format!("disconnected: {}", list_workers(workers)?));
        }
        let causes = missing_workers(machine)
            .map(|worker| (worker, "disconnected"))
            .chain(delaying_workers(machine, self.reported.iter()))
            .filter(|(worker, _)| is_unexplained(worker))
            .map(|(worker, cause)| format!("{worker} ({cause})"));
        list_workers(causes)
            .map(|causes| format!("round {} waits for {causes}", machine.round()))
            .or_else(waited)
    }
}

/// Returns an alert for each awaited worker whose time to reconnect has passed, so a quick restart raises none.
/// Examines at most `limit` workers, because all of them are missing after the coordinator has restarted.
pub(super) fn missing_alerts(machine: &RoundMachine, hides_cohort: bool, limit: usize) -> Vec<RunAlert> {
    if hides_cohort && *machine.phase() != RunPhase::Waiting {
        return Vec::new();
    }
    let alert = |worker: &String| {
        let detail = format!("waiting for worker `{worker}`, which is disconnected");
        let remedy = "ask its owner to start it, or to run `starling doctor`; it rejoins when it reconnects";
        RunAlert::new(AlertKind::WorkerMissing, worker, detail, remedy)
    };
    missing_workers(machine).take(limit).filter(|worker| is_gone(machine, worker)).map(alert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::{Action, Event, MachineSettings, MachineTimer, RestoredState};
    use proto::v1::DeclineReason;
    use spec::RunSpec;

    /// Opens the first round with `a`, `b` and `c`, and handles the events a minute later.
    fn after(cohort: &str, events: Vec<Event>) -> (RoundMachine, StallTracker) {
        let text = "name='r'\nrounds=3\nmodel.kind='linear'\ndata.name='digits'\n[cohort]\nmin_workers=3\n";
        let spec = RunSpec::from_toml(&format!("{text}{cohort}")).unwrap();
        let mut machine = RoundMachine::new(MachineSettings::from(&spec), RestoredState::default());
        let mut stalls = StallTracker::default();
        machine.handle(Event::Start, 0);
        for worker in ["a", "b", "c"] {
            machine.handle(Event::Joined { worker: worker.into() }, 0);
        }
        for action in events.into_iter().flat_map(|event| machine.handle(event, 60_000)) {
            if let Action::Publish(event) = action {
                stalls.observe(&event);
            }
        }
        (machine, stalls)
    }

    fn lose(worker: &str) -> Vec<Event> {
        let timeout = MachineTimer::Rejoin { worker: worker.into(), since: 60_000 };
        vec![Event::Left { worker: worker.into() }, Event::Timer(timeout)]
    }

    #[test]
    fn a_round_names_only_the_workers_that_it_waits_for() {
        let shown = |cohort, events| {
            let (machine, stalls) = after(cohort, events);
            (
                stalls.reason(&machine, &[], false).unwrap_or_default(),
                missing_alerts(&machine, false, 9).len(),
            )
        };
        let waiting = "round 0 waits for c (disconnected)".to_owned();
        assert_eq!(shown("min_updates=2", lose("c")[..1].to_vec()), (waiting.clone(), 0));
        assert_eq!(shown("min_updates=2", lose("c")), ("round 0 has waited 1 min for a, b".to_owned(), 0));
        assert_eq!(shown("min_updates=3", lose("c")), (waiting, 1));
        let events = vec![
            Event::Declined {
                worker: "a".into(),
                round: 0,
                reason: DeclineReason::Transfer,
                detail: String::new(),
                cause: causes::Code::DataUnusable.into(),
            },
            Event::Progress { worker: "c".into(), round: 0, mark: (2, 1) },
            Event::Timer(MachineTimer::Motion { round: 0 }),
        ];
        assert_eq!(shown("min_updates=3", events).0, "round 0 waits for a (declined), b (no progress)");
    }

    #[test]
    fn the_status_of_a_secret_cohort_does_not_depend_on_who_was_sampled() {
        for worker in ["a", "b", "c"] {
            let (machine, stalls) = after("size=2\nmin_updates=2", lose(worker));
            assert_eq!(stalls.reason(&machine, &[], true).unwrap(), format!("disconnected: {worker}"));
            assert_eq!(missing_alerts(&machine, true, 9), []);
        }
    }
}
