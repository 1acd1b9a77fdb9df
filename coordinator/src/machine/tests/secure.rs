//! Tests of secure rounds in virtual time, with workers that mask, vote and reveal shares like real ones.

use crate::{
    aggregation::masked::tests::{circle, participant, secret},
    machine::{tests::rules, *},
};
use masks::{
    Participant, ShareRequest as Opened, UnmaskingPhase, UploadTrailer, bundle,
    participant::{ParticipantAction as Deed, ParticipantEvent as News},
};
use std::collections::VecDeque;

const NAMES: [&str; 4] = ["w0", "w1", "w2", "w3"];

/// A machine, its driver and four workers.
struct Scenario {
    machine: RoundMachine,
    workers: BTreeMap<String, Participant>,
    /// The encrypted shares attached to each update of the open round, by member index.
    sealed: BTreeMap<usize, Vec<u8>>,
    /// Workers that ignore unmasking requests.
    silent: Vec<&'static str>,
    /// The number of sets to reject for leaving a member with too few neighbours.
    gaps: usize,
    log: Vec<Action>,
}

impl Scenario {
    fn new() -> Self {
        let mut scenario = Self::restored(RestoredState::default());
        scenario.at(Event::Start);
        scenario.join(&NAMES);
        scenario
    }

    fn restored(restored: RestoredState) -> Self {
        let rules = MachineSettings { secure: true, rounds: 9, min_updates: 3, min_workers: 4, ..rules() };
        let workers = (0..4).map(|number| (format!("w{number}"), participant(number, 9)));
        Self {
            machine: RoundMachine::new(rules, restored),
            workers: workers.collect(),
            sealed: BTreeMap::new(),
            silent: Vec::new(),
            gaps: 0,
            log: Vec::new(),
        }
    }

    fn at(&mut self, event: Event) {
        let now = if let Event::Timer(_) = event { self.machine.now + 10_000 } else { self.machine.now };
        let mut due = VecDeque::from(self.machine.handle(event, now));
        while let Some(action) = due.pop_front() {
            let event = self.drive(&action);
            self.log.push(action);
            due.extend(event.into_iter().flat_map(|event| self.machine.handle(event, now)));
        }
    }

    fn join(&mut self, names: &[&str]) {
        for name in names {
            self.at(Event::Joined { worker: (*name).to_owned() });
        }
    }

    /// Uploads these workers' updates for the open round.
    fn upload(&mut self, names: &[&str]) {
        let circle = circle(self.machine.round(), 4);
        for name in names {
            let (index, round) = (circle.index(name).unwrap(), self.machine.round());
            let worker = self.workers.get_mut(*name).unwrap();
            worker.handle(News::Members(Box::new(circle.clone())));
            let trained = News::Trained { round, task: circle.terms().task, secret: secret(index as u8) };
            let deeds = worker.handle(trained);
            let Some(Deed::Upload { masked, .. }) = deeds.last() else { panic!("{deeds:?}") };
            self.sealed.insert(index, masked.sealed.clone());
            self.at(Event::Update { worker: (*name).to_owned(), round, facts: MASKED_METADATA });
        }
    }

    /// Uploads a worker's update if the machine would accept it.
    fn offer(&mut self, name: &str) {
        let is_training = *self.machine.phase() == RunPhase::Training;
        if is_training && self.machine.offer(name, self.machine.round()) == UploadDecision::Accept {
            self.upload(&[name]);
        }
    }

    /// Ends all disturbances: every worker reconnects and answers.
    fn calm(&mut self) {
        self.silent.clear();
        if self.machine.is_paused() {
            self.at(Event::Command(OperatorCommand::Resume));
        }
        self.join(&NAMES);
        for name in NAMES {
            self.offer(name);
        }
    }

    /// Gives the machine the round's set, as the driver would after persisting it.
    fn lend(&mut self) {
        let circle = circle(self.machine.round(), 4);
        let counted: Vec<String> = self.sealed.keys().map(|index| circle.name(*index).to_owned()).collect();
        let receipt = |bytes: &Vec<u8>| UploadTrailer::read(&circle, bytes).unwrap().receipt();
        let receipts = self.sealed.iter().map(|(index, bytes)| (*index, receipt(bytes))).collect();
        self.machine.provide_sealed_set(UnmaskingPhase::new(circle.clone(), receipts).unwrap(), &counted);
    }

    fn drive(&mut self, action: &Action) -> Option<Event> {
        let round = self.machine.round();
        match action {
            Action::Seal { .. } if self.gaps > 0 => {
                self.gaps -= 1;
                return Some(Event::Short { round });
            }
            Action::Seal { .. } => {
                self.lend();
                return Some(Event::Sealed { round });
            }
            Action::Unmask { .. } => return Some(Event::Unmasked { round, fault: None }),
            Action::DropUploads => {
                self.sealed.clear();
                return None;
            }
            Action::Commit { .. } => {
                self.sealed.clear();
                return Some(Event::Committed { round, digest: tests::DIGEST });
            }
            _ => {}
        }
        let circle = circle(round, 4);
        let sealed =
            self.sealed.iter().map(|(index, bytes)| (*index, UploadTrailer::read(&circle, bytes).unwrap()));
        let sealed: BTreeMap<usize, UploadTrailer<'_>> = sealed.collect();
        let (worker, news) = match action {
            Action::AskVote { worker } => {
                let salts = sealed.iter().map(|(index, sealed)| (*index, sealed.receipt().salt)).collect();
                (worker, News::Close { round, salts })
            }
            Action::AskShares { worker, helper, votes } => {
                let set = sealed.keys().copied().collect();
                let opening = Opened { set, votes: votes.clone(), sealed: bundle(&circle, *helper, &sealed) };
                (worker, News::Open { round, opening })
            }
            _ => return None,
        };
        if self.silent.contains(&worker.as_str()) {
            return None;
        }
        let helper = self.workers.get_mut(worker)?;
        // Send the masking group first, in case the helper was disconnected.
        helper.handle(News::Members(Box::new(circle.clone())));
        let answer = match helper.handle(news).pop()? {
            Deed::Vote { signature, .. } => HelperAnswer::Vote(signature),
            Deed::Reveal { shares, .. } => HelperAnswer::Shares(shares),
            other => panic!("{worker}: {other:?}"),
        };
        Some(Event::Answered { worker: worker.clone(), round, answer })
    }

    /// Returns the workers whose updates each committed round included.
    fn commits(&self) -> Vec<Vec<&str>> {
        let counted = self.log.iter().filter_map(|action| match action {
            Action::Commit { counted, .. } => Some(counted.iter().map(|c| c.worker.as_str()).collect()),
            _ => None,
        });
        counted.collect()
    }

    fn count(&self, which: fn(&Action) -> bool) -> usize {
        self.log.iter().filter(|action| which(action)).count()
    }
}

#[test]
fn a_round_is_committed_after_unmasking() {
    let mut scenario = Scenario::new();
    scenario.upload(&NAMES);
    assert_eq!(scenario.commits(), [NAMES.to_vec()]);
    let place = |which: fn(&Action) -> bool| scenario.log.iter().position(which).unwrap();
    let sealed = place(|action| matches!(action, Action::Seal { .. }));
    let asked = place(|action| matches!(action, Action::AskVote { .. }));
    let opened = place(|action| matches!(action, Action::AskShares { .. }));
    let unmasked = place(|action| matches!(action, Action::Unmask { .. }));
    assert!(sealed < asked && asked < opened && opened < unmasked);
    assert_eq!((scenario.machine.round(), scenario.machine.phase()), (1, &RunPhase::Training));
}

#[test]
fn a_round_without_one_of_four_is_closed_at_its_deadline() {
    let mut scenario = Scenario::new();
    scenario.upload(&["w0", "w1", "w3"]);
    assert!(scenario.commits().is_empty());
    scenario.silent.push("w2");
    scenario.at(Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
    assert_eq!(scenario.commits(), [["w0", "w1", "w3"]]);
}

#[test]
fn a_round_waits_for_more_updates_if_a_member_lacks_neighbours() {
    let mut scenario = Scenario::new();
    scenario.gaps = 1;
    scenario.upload(&["w0", "w1", "w3"]);
    scenario.at(Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
    assert_eq!((scenario.commits().len(), scenario.machine.phase()), (0, &RunPhase::Training));
    scenario.upload(&["w2"]);
    assert_eq!(scenario.commits(), [NAMES]);
}

#[test]
fn a_round_with_absent_helpers_is_void_after_three_deadlines() {
    let mut scenario = Scenario::new();
    scenario.silent = vec!["w1", "w2"];
    scenario.upload(&NAMES);
    let (missing, needed) = scenario.machine.awaited_helpers().unwrap();
    assert_eq!((missing.as_slice(), needed), (&["w1".to_owned(), "w2".to_owned()][..], 1));
    let late = UploadDecision::Duplicate;
    assert_eq!(scenario.machine.offer("w0", 0), late, "nothing is uploaded a second time");
    for _ in 0..3 {
        assert!(scenario.commits().is_empty());
        scenario.at(Event::Timer(MachineTimer::Closing { round: 0 }));
    }
    assert_eq!(scenario.commits(), [Vec::<&str>::new()]);
    assert_eq!(scenario.count(|action| matches!(action, Action::Closed { included: true, .. })), 0);
    assert_eq!((scenario.machine.round(), scenario.machine.phase()), (1, &RunPhase::Training));
}

#[test]
fn a_reconnecting_helper_completes_the_unmasking() {
    let mut scenario = Scenario::new();
    scenario.silent = vec!["w1", "w2"];
    scenario.upload(&NAMES);
    scenario.at(Event::Left { worker: "w2".to_owned() });
    scenario.silent.clear();
    scenario.join(&["w2"]);
    assert_eq!(scenario.commits(), [NAMES.to_vec()]);
}

#[test]
fn a_restart_resumes_with_the_same_update_set() {
    let mut before = Scenario::new();
    before.silent = NAMES.to_vec();
    before.upload(&NAMES);
    let restored = RestoredState { opening: before.machine.opening(), ..RestoredState::default() };
    let mut scenario = Scenario::restored(restored);
    (scenario.workers, scenario.sealed) = (before.workers, before.sealed);
    scenario.lend();
    scenario.at(Event::Start);
    assert_eq!(*scenario.machine.phase(), RunPhase::Closing);
    scenario.join(&NAMES);
    assert_eq!(scenario.commits(), [NAMES.to_vec()]);
    assert_eq!(scenario.count(|action| matches!(action, Action::Seal { .. })), 0);
}

#[test]
fn a_pause_does_not_change_the_masking_group() {
    let mut scenario = Scenario::new();
    scenario.at(Event::Command(OperatorCommand::Pause));
    let kept = scenario.machine.opening().expect("the circle stays open");
    assert_eq!(kept.cohort, NAMES);
    scenario.join(&["w4"]);
    scenario.at(Event::Command(OperatorCommand::Resume));
    assert_eq!(scenario.machine.opening(), Some(kept));
    scenario.upload(&NAMES);
    assert_eq!(scenario.commits(), [NAMES.to_vec()]);
}

#[test]
fn consecutive_void_rounds_fail_the_run() {
    let mut scenario = Scenario::new();
    for round in 0..3 {
        for attempt in 0..3 {
            scenario.at(Event::Timer(MachineTimer::Deadline { round, attempt }));
        }
    }
    let RunPhase::Ended(RunOutcome::Failed(reason)) = scenario.machine.phase() else {
        panic!("{:?}", scenario.machine.phase())
    };
    assert_eq!(
        reason.text,
        "3 rounds in a row are void; the last one: 0 of at least 3 updates after 3 tries"
    );
}

#[test]
fn newcomers_of_a_void_round_are_new_in_the_next_one() {
    let mut scenario = Scenario::new();
    scenario.join(&["w4"]);
    scenario.upload(&NAMES);
    for round in 1..3 {
        for attempt in 0..3 {
            scenario.at(Event::Timer(MachineTimer::Deadline { round, attempt }));
        }
    }
    let populations = scenario.log.iter().filter_map(|action| match action {
        Action::Commit { population, population_before, .. } => Some((*population_before, *population)),
        _ => None,
    });
    assert_eq!(populations.collect::<Vec<_>>(), [(4, 4), (4, 5), (4, 5)]);
}

#[test]
fn a_failed_run_keeps_no_masking_group() {
    let mut scenario = Scenario::new();
    scenario.upload(&["w0"]);
    scenario.at(Event::failed("the disk is damaged"));
    assert_eq!(scenario.machine.opening(), None);
}

#[test]
fn a_round_interrupted_during_unmasking_is_not_summed_again() {
    let mut scenario = Scenario::restored(RestoredState { spent: Some(0), ..RestoredState::default() });
    scenario.at(Event::Start);
    assert_eq!(scenario.commits(), [Vec::<&str>::new()]);
    scenario.join(&NAMES);
    assert_eq!((scenario.machine.round(), scenario.machine.phase()), (1, &RunPhase::Training));
}

#[test]
fn a_resumed_run_samples_only_workers_that_sent_new_keys() {
    let members = BTreeSet::from(NAMES.map(str::to_owned));
    let mut scenario =
        Scenario::restored(RestoredState { keyless: members.clone(), members, ..RestoredState::default() });
    scenario.at(Event::Start);
    scenario.join(&NAMES[..2]);
    assert_eq!(scenario.machine.phase(), &RunPhase::Waiting);
    scenario.join(&NAMES[2..3]);
    assert_eq!(scenario.machine.open.names(), NAMES[..3]);
}

#[test]
fn rounds_that_workers_already_completed_are_skipped() {
    let mut scenario = Scenario::new();
    let ahead = |scenario: &mut Scenario, worker: &str, last| {
        scenario.at(Event::Ahead { worker: worker.to_owned(), last });
    };
    ahead(&mut scenario, "w0", u64::MAX);
    ahead(&mut scenario, "w0", u64::MAX);
    assert!(scenario.commits().is_empty(), "one of four may lie");
    ahead(&mut scenario, "w1", 3);
    assert_eq!(scenario.commits(), vec![Vec::<&str>::new(); 4]);
    assert_eq!((scenario.machine.round(), scenario.machine.phase()), (4, &RunPhase::Training));
    scenario.upload(&["w2"]);
    ahead(&mut scenario, "w2", 4);
    ahead(&mut scenario, "w3", 4);
    assert_eq!(scenario.machine.round(), 4, "the update of `w2` is in this very round");
}

#[test]
fn an_update_for_a_lost_round_does_not_exclude_its_worker() {
    let mut scenario = Scenario::new();
    let (reason, detail) = (RejectReason::Masks, "it masks differently".to_owned());
    scenario.at(Event::Rejected { worker: "w3".to_owned(), round: 0, reason, detail });
    for worker in ["w2", "w3"] {
        scenario.at(Event::Ahead { worker: worker.to_owned(), last: 0 });
    }
    assert_eq!((scenario.machine.round(), scenario.machine.cohort().len()), (1, 4));
}

#[test]
fn masks_from_before_a_restore_exclude_no_worker_in_the_first_round_after_the_lost_ones() {
    let reject = |scenario: &mut Scenario| {
        let (round, reason, detail) =
            (scenario.machine.round(), RejectReason::Masks, "other masks".to_owned());
        scenario.at(Event::Rejected { worker: "w3".to_owned(), round, reason, detail });
        scenario.upload(&["w0", "w1", "w2"]);
    };
    let spoil = |scenario: &mut Scenario| {
        let (round, reason) = (scenario.machine.round(), "other masks".to_owned());
        scenario.silent = NAMES.to_vec();
        scenario.upload(&NAMES);
        scenario.at(Event::Spoilt { round, reason, worker: Some("w3".to_owned()) });
        scenario.silent.clear();
    };
    for mismatch in [reject, spoil] {
        let mut scenario = Scenario::new();
        for worker in ["w0", "w1"] {
            scenario.at(Event::Ahead { worker: worker.to_owned(), last: 1 });
        }
        mismatch(&mut scenario);
        assert_eq!((scenario.machine.round(), scenario.machine.cohort().len()), (3, 4));
        assert!(scenario.machine.take_readmitted().contains("w3"));
        let blames_masks = |action: &Action| matches!(action, Action::Publish(RunEvent::RoundVoid { reason, .. }) if reason == "other masks");
        assert_eq!(scenario.count(blames_masks), 0);
        mismatch(&mut scenario);
        assert_eq!(
            (scenario.machine.round(), scenario.machine.cohort().len()),
            (4, 3),
            "the next mismatch counts"
        );
    }
}

#[test]
fn a_restore_explains_different_masks_only_in_the_first_round_after_the_lost_ones() {
    let explain = |scenario: &Scenario| scenario.machine.explain_mask_mismatch("another secret".to_owned());
    let mut scenario = Scenario::new();
    assert_eq!(explain(&scenario), "another secret");
    for worker in ["w0", "w1"] {
        scenario.at(Event::Ahead { worker: worker.to_owned(), last: 1 });
    }
    let text = explain(&scenario);
    assert!(text.contains("restored from a backup") && !text.contains("secret"), "{text}");
    scenario.upload(&NAMES);
    assert_eq!((scenario.machine.round(), explain(&scenario).as_str()), (3, "another secret"));
}

#[test]
fn a_run_fails_if_workers_already_completed_all_its_rounds() {
    let mut scenario = Scenario::new();
    for worker in ["w0", "w1"] {
        scenario.at(Event::Ahead { worker: worker.to_owned(), last: 8 });
    }
    let RunPhase::Ended(RunOutcome::Failed(reason)) = scenario.machine.phase() else {
        panic!("{:?}", scenario.machine.phase())
    };
    assert!(
        reason.text.contains("all of its 9 rounds, and this data directory is an older copy"),
        "{reason}"
    );
}

fn object(scenario: &mut Scenario, names: &[&str]) {
    for name in names {
        let (worker, round, detail) =
            ((*name).to_owned(), scenario.machine.round(), "another key".to_owned());
        scenario.at(Event::Objects { worker, round, detail, cause: causes::Code::MaskingRefused.into() });
    }
}

#[test]
fn a_round_waits_until_owners_resolve_their_workers_objections() {
    let mut scenario = Scenario::new();
    let others = ["w0", "w1", "w2"];
    scenario.upload(&["w3"]);
    object(&mut scenario, &others);
    for attempt in 0..5 {
        scenario.at(Event::Timer(MachineTimer::Objections { round: 0 }));
        object(&mut scenario, &others);
        scenario.at(Event::Timer(MachineTimer::Deadline { round: 0, attempt }));
        object(&mut scenario, &others);
    }
    let named: Vec<(&str, &str)> = scenario.machine.objections().collect();
    assert_eq!(named, others.map(|worker| (worker, "another key")));
    assert_eq!(
        scenario.count(|action| matches!(action, Action::Publish(RunEvent::WorkerDeclined { .. }))),
        3,
        "each is said once"
    );
    assert!(scenario.commits().is_empty());
    scenario.at(Event::Timer(MachineTimer::Objections { round: 0 }));
    scenario.upload(&others);
    assert_eq!(scenario.commits(), [NAMES.to_vec()]);
}

#[test]
fn a_round_with_objections_gets_a_new_masking_group_when_a_member_leaves() {
    let mut scenario = Scenario::new();
    scenario.upload(&["w3"]);
    object(&mut scenario, &["w0", "w1", "w2"]);
    let since = scenario.machine.now;
    scenario.at(Event::Left { worker: "w3".to_owned() });
    scenario.at(Event::Timer(MachineTimer::Rejoin { worker: "w3".to_owned(), since }));
    for attempt in 0..3 {
        scenario.at(Event::Timer(MachineTimer::Deadline { round: 0, attempt }));
    }
    assert_eq!(scenario.commits(), [Vec::<&str>::new()]);
    let group: Vec<&String> = scenario.machine.cohort().keys().collect();
    assert_eq!(group, ["w0", "w1", "w2"]);
}

#[test]
fn a_worker_with_mismatched_masks_is_excluded_until_it_reconnects() {
    let mut scenario = Scenario::new();
    let (worker, others) = ("w3".to_owned(), ["w0", "w1", "w2"]);
    let (reason, detail) = (RejectReason::Masks, "it masks differently".to_owned());
    scenario.at(Event::Rejected { worker: worker.clone(), round: 0, reason, detail });
    let mut groups = Vec::new();
    for _ in 0..2 {
        scenario.upload(&others);
        groups.push(scenario.machine.cohort().len());
    }
    scenario.at(Event::Joined { worker });
    scenario.upload(&others);
    groups.push(scenario.machine.cohort().len());
    assert_eq!(groups, [3, 3, 4]);
    assert_eq!(scenario.commits(), vec![others.to_vec(); 3]);
}

/// Restarts the machine from the state that the coordinator would have persisted.
fn restart(before: Scenario) -> Scenario {
    let machine = &before.machine;
    let restored = RestoredState {
        round: machine.round(),
        opening: machine.opening(),
        members: machine.members().clone(),
        committed: machine.committed().clone(),
        paused: machine.is_paused(),
        ..RestoredState::default()
    };
    let is_closing = *machine.phase() == RunPhase::Closing;
    let mut scenario = Scenario { log: before.log, silent: before.silent, ..Scenario::restored(restored) };
    scenario.workers = before.workers;
    if is_closing {
        scenario.sealed = before.sealed;
        scenario.lend();
    }
    scenario.at(Event::Start);
    scenario
}

/// Applies one random step, chosen by `dice`.
fn disturb(mut scenario: Scenario, dice: u64) -> Scenario {
    let name = NAMES[(dice >> 8) as usize % 4];
    let worker = name.to_owned();
    match dice % 16 {
        0..8 => scenario.offer(name),
        8 => scenario.at(Event::Left { worker }),
        9 | 10 => scenario.at(Event::Joined { worker }),
        11 => scenario.silent = vec![name],
        12 => scenario.silent = Vec::new(),
        13 => {
            let paused = scenario.machine.is_paused();
            scenario.at(Event::Command(if paused {
                OperatorCommand::Resume
            } else {
                OperatorCommand::Pause
            }));
        }
        14 => return restart(scenario),
        _ => {
            let armed = scenario.log.iter().rev().find_map(|action| match action {
                Action::Arm {
                    token: token @ (MachineTimer::Deadline { .. } | MachineTimer::Closing { .. }),
                    ..
                } => Some(token.clone()),
                _ => None,
            });
            scenario.at(Event::Timer(armed.expect("every phase has armed its timer")));
        }
    }
    scenario
}

#[test]
#[ignore = "slow: long computation"]
fn no_worker_is_ever_asked_for_a_second_set() {
    check_disturbed_runs(0..10);
}

#[test]
#[ignore = "slow: long computation"]
fn no_second_set_is_requested_under_more_seeds() {
    check_disturbed_runs(10..40);
}

/// Workers decline a second set, and the test driver panics when a worker declines.
fn check_disturbed_runs(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut scenario = Scenario::new();
        let mut dice = algorithms::seed::mix(seed);
        for _ in 0..120 {
            dice = algorithms::seed::mix(dice);
            scenario = disturb(scenario, dice);
        }
        // Pauses and restarts may have interrupted every attempt so far.
        let round = scenario.machine.round();
        scenario.calm();
        let continues =
            scenario.machine.round() > round || matches!(scenario.machine.phase(), RunPhase::Ended(_));
        assert!(continues, "seed {seed}: round {round} has no end although everybody is there");
        let commits: Vec<(u64, usize)> = scenario
            .log
            .iter()
            .filter_map(|action| match action {
                Action::Commit { round, counted, .. } => Some((*round, counted.len())),
                _ => None,
            })
            .collect();
        for (at, (round, counted)) in commits.iter().enumerate() {
            assert_eq!(*round, at as u64, "seed {seed}: each round is committed once");
            assert!(*counted == 0 || *counted >= 3, "seed {seed}: {counted} updates are no crowd");
        }
    }
}
