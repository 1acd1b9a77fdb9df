//! Tests the session state machine's events and actions in virtual time.

use super::*;
use proto::{
    digest::Digest,
    v1::{AbandonReason, ErrorCode},
    version::PROTOCOL_VERSION,
};
use site::message::{Assignment, EvaluationAssignment, RemoteVector};
use spec::{RunSpec, names::RunId};
use std::{collections::BTreeSet, sync::Arc};

const HEARTBEAT: Duration = Duration::from_secs(1);
const SILENCE: Duration = Duration::from_secs(4);

/// The state machine with a virtual clock that jumps from timer to timer.
struct TestBed {
    session: Session,
    now: Time,
    timers: BTreeSet<(Time, TimerToken)>,
    seen: Vec<(Time, SessionAction)>,
}

impl TestBed {
    fn new() -> Self {
        let session = Session::new(&"w1".parse().unwrap());
        Self { session, now: Time::ZERO, timers: BTreeSet::new(), seen: Vec::new() }
    }

    fn event(&mut self, event: SessionEvent) -> Vec<SessionAction> {
        let actions = self.session.handle(event, self.now);
        for action in &actions {
            if let SessionAction::Arm { token, at } = action {
                assert!(*at >= self.now, "a timer in the past");
                self.timers.insert((*at, *token));
            }
            self.seen.push((self.now, action.clone()));
        }
        actions
    }

    fn command(&mut self, command: CoordinatorCommand) -> Vec<SessionAction> {
        self.event(SessionEvent::Received(command))
    }

    /// Fires timers until `until`.
    fn pass(&mut self, until: Time) -> Vec<SessionAction> {
        let mut all = Vec::new();
        while let Some((at, token)) = self.timers.first().copied().filter(|(at, _)| *at <= until) {
            self.timers.remove(&(at, token));
            self.now = at;
            all.extend(self.event(SessionEvent::Fired(token)));
        }
        self.now = until;
        all
    }

    fn connected() -> Self {
        let mut bed = Self::new();
        bed.event(SessionEvent::Start);
        bed.event(SessionEvent::Opened);
        bed.command(welcome());
        assert!(bed.session.is_connected());
        bed
    }

    /// Returns the time until the next connection attempt.
    fn wait(&mut self) -> Duration {
        let from = self.now;
        for _ in 0..100 {
            let (at, token) = self.timers.pop_first().expect("nothing will ever happen again");
            self.now = at;
            if self.event(SessionEvent::Fired(token)).contains(&SessionAction::Connect) {
                return self.now.saturating_sub(from);
            }
        }
        panic!("never connects again")
    }
}

fn welcome() -> CoordinatorCommand {
    CoordinatorCommand::Welcome { heartbeat: HEARTBEAT, silence: SILENCE }
}

fn refusal(code: ErrorCode) -> CoordinatorCommand {
    CoordinatorCommand::Refusal { code, detail: "words".into(), protocol: PROTOCOL_VERSION }
}

fn beats(actions: &[SessionAction]) -> Vec<u64> {
    let sequence = |action: &SessionAction| match action {
        SessionAction::Send(OutgoingMessage::Heartbeat { sequence }) => Some(*sequence),
        _ => None,
    };
    actions.iter().filter_map(sequence).collect()
}

#[test]
fn hello_is_sent_first_and_work_starts_after_the_welcome() {
    let mut bed = TestBed::new();
    assert_eq!(bed.event(SessionEvent::Start)[0], SessionAction::Connect);
    assert_eq!(bed.event(SessionEvent::Opened)[0], SessionAction::Send(OutgoingMessage::Hello));
    let actions = bed.command(welcome());
    assert_eq!(actions[0], SessionAction::Up);
}

#[test]
fn heartbeats_count_up_at_their_period() {
    let mut bed = TestBed::connected();
    for second in 1..=30 {
        bed.pass(Duration::from_secs(second));
        bed.command(CoordinatorCommand::Heartbeat);
    }
    let actions: Vec<SessionAction> = bed.seen.iter().map(|(_, action)| action.clone()).collect();
    assert_eq!(beats(&actions), (0..30).collect::<Vec<u64>>());
    assert!(bed.session.is_connected());
}

#[test]
fn the_session_times_out_unless_any_message_arrives() {
    let mut bed = TestBed::connected();
    bed.pass(Duration::from_millis(3_900));
    bed.command(CoordinatorCommand::Notice("still here".into()));
    let actions = bed.pass(Duration::from_millis(7_899));
    assert!(!actions.contains(&SessionAction::Disconnect));
    let actions = bed.pass(Duration::from_millis(7_900));
    assert!(actions.contains(&SessionAction::Disconnect));
    assert!(!bed.session.is_connected());
    assert!(bed.wait() <= Duration::from_millis(200));
}

#[test]
fn an_unresponsive_coordinator_times_out() {
    for opened in [false, true] {
        let mut bed = TestBed::new();
        bed.event(SessionEvent::Start);
        if opened {
            bed.event(SessionEvent::Opened);
        }
        let actions = bed.pass(Duration::from_secs(if opened { 10 } else { 5 }));
        assert!(actions.contains(&SessionAction::Disconnect), "opened: {opened}");
    }
}

#[test]
fn failures_back_off_to_ten_seconds_and_a_good_session_starts_over() {
    let mut bed = TestBed::new();
    bed.event(SessionEvent::Start);
    let mut waits = Vec::new();
    for attempt in 0..12_u32 {
        bed.event(SessionEvent::Lost("refused".into()));
        let wait = bed.wait();
        assert!(
            wait <= backoff::CAP.min(Duration::from_millis(200) * 2_u32.pow(attempt)),
            "{attempt}: {wait:?}"
        );
        waits.push(wait);
    }
    assert!(waits.iter().any(|wait| *wait > Duration::from_secs(2)), "{waits:?}");
    for (lived, fresh) in [(9, false), (10, true)] {
        let mut bed = TestBed { session: Session::new(&"w1".parse().unwrap()), ..TestBed::new() };
        bed.event(SessionEvent::Start);
        for _ in 0..12 {
            bed.event(SessionEvent::Lost("refused".into()));
            bed.wait();
        }
        bed.event(SessionEvent::Opened);
        bed.command(welcome());
        let connected = bed.now;
        for second in 1..=lived {
            bed.pass(connected + Duration::from_secs(second));
            bed.command(CoordinatorCommand::Heartbeat);
        }
        // After ten consecutive losses without a stable session, at least one delay is long.
        let mut longest = Duration::ZERO;
        for _ in 0..if fresh { 1 } else { 10 } {
            bed.event(SessionEvent::Lost("gone".into()));
            longest = longest.max(bed.wait());
        }
        assert_eq!(longest <= Duration::from_millis(200), fresh, "lived {lived} s: {longest:?}");
    }
}

#[test]
fn refusals_are_final_only_if_trying_again_is_useless() {
    for code in [ErrorCode::Name, ErrorCode::Draining, ErrorCode::Limit, ErrorCode::Store] {
        let mut bed = TestBed::new();
        bed.event(SessionEvent::Start);
        bed.event(SessionEvent::Opened);
        let actions = bed.command(refusal(code));
        assert!(actions.contains(&SessionAction::Disconnect), "{code:?}");
        assert!(!actions.iter().any(|action| matches!(action, SessionAction::Exit(_))), "{code:?}");
        bed.wait();
    }
    let mut bed = TestBed::new();
    bed.event(SessionEvent::Start);
    bed.event(SessionEvent::Opened);
    let actions = bed.command(refusal(ErrorCode::Incompatible));
    assert!(
        matches!(actions.last(), Some(SessionAction::Exit(Err(why))) if why.0.contains("words")),
        "{actions:?}"
    );
}

#[test]
fn a_worker_waits_for_an_older_coordinator_but_not_for_a_newer_one() {
    let refused_by = |protocol| {
        let mut bed = TestBed::new();
        bed.event(SessionEvent::Start);
        bed.event(SessionEvent::Opened);
        let actions = bed.command(CoordinatorCommand::Refusal {
            code: ErrorCode::Incompatible,
            protocol,
            detail: "words".into(),
        });
        (bed, actions)
    };
    let (mut bed, actions) = refused_by(PROTOCOL_VERSION - 1);
    assert!(!actions.iter().any(|action| matches!(action, SessionAction::Exit(_))), "{actions:?}");
    assert!(format!("{actions:?}").contains("upgrade the coordinator or relay"), "{actions:?}");
    bed.wait();

    let (mut bed, actions) = refused_by(PROTOCOL_VERSION + 1);
    assert!(matches!(actions.last(), Some(SessionAction::Exit(Err(_)))), "{actions:?}");
    assert!(bed.command(welcome()).is_empty());
}

#[test]
fn stale_timers_and_unexpected_messages_are_ignored() {
    let mut bed = TestBed::connected();
    let old: Vec<TimerToken> = bed.timers.iter().map(|(_, token)| *token).collect();
    bed.event(SessionEvent::Lost("gone".into()));
    for token in old {
        assert_eq!(bed.event(SessionEvent::Fired(token)), []);
    }
    assert_eq!(bed.event(SessionEvent::Opened), []);
    assert_eq!(bed.event(SessionEvent::Lost("again".into())), []);
    assert_eq!(bed.command(CoordinatorCommand::Heartbeat), []);
    assert_eq!(bed.event(SessionEvent::Start), []);
    bed.wait();
    bed.event(SessionEvent::Opened);
    let actions = bed.command(CoordinatorCommand::Heartbeat);
    assert!(actions.contains(&SessionAction::Disconnect), "an order before the welcome");
}

#[test]
fn intervals_from_the_coordinator_are_clamped() {
    let mut bed = TestBed::new();
    bed.event(SessionEvent::Start);
    bed.event(SessionEvent::Opened);
    let silly = Duration::from_nanos(1);
    bed.command(CoordinatorCommand::Welcome { heartbeat: silly, silence: Duration::ZERO });
    assert!(beats(&bed.pass(Duration::from_secs(1))).len() <= 100);
    assert!(bed.session.is_connected());
}

#[test]
fn stop_cancels_disconnects_and_ends() {
    let mut bed = TestBed::connected();
    bed.command(assign("a", 0));
    let actions = bed.event(SessionEvent::Stop);
    assert_eq!(
        actions,
        [SessionAction::Cancel(JobId(1)), SessionAction::Disconnect, SessionAction::Exit(Ok(()))]
    );
    assert_eq!(bed.event(SessionEvent::Stop), []);
}

// Job scheduling.

fn run(name: &str) -> RunId {
    name.parse().unwrap()
}

fn spec() -> Arc<RunSpec> {
    let text = "name='r'\nrounds=9\n[model]\nkind='flat'\nparameters=3\n[data]\nname='d'";
    Arc::new(RunSpec::from_toml(text).unwrap())
}

fn assignment(name: &str, round: u64) -> Assignment {
    let w = RemoteVector {
        name: "w".into(),
        digest: Digest::hash(&round.to_le_bytes()),
        length: 3,
        encoded: None,
    };
    Assignment {
        run: run(name),
        round,
        spec: spec(),
        lr: 0.1,
        committed: None,
        vectors: vec![w],
        remaining: Duration::from_mins(1),
        clip_norm: None,
        begins_anew: false,
        task: None,
        confirm: None,
        unnegotiated: None,
    }
}

fn assign(name: &str, round: u64) -> CoordinatorCommand {
    CoordinatorCommand::Assign(Box::new(assignment(name, round)))
}

fn trains(name: &str, round: u64) -> JobSpec {
    JobSpec::Train(assignment(name, round))
}

fn closed(name: &str, round: u64, included: bool) -> CoordinatorCommand {
    CoordinatorCommand::Closed { run: run(name), round, included }
}

fn abandon(name: &str, round: u64, reason: AbandonReason) -> CoordinatorCommand {
    CoordinatorCommand::Abandon { run: run(name), round, reason }
}

fn begins(id: u64, work: JobSpec) -> SessionAction {
    SessionAction::Begin(JobId(id), work)
}

/// Removes the log actions.
fn acts(actions: Vec<SessionAction>) -> Vec<SessionAction> {
    actions.into_iter().filter(|action| !matches!(action, SessionAction::Log(..))).collect()
}

#[test]
fn one_job_at_a_time_in_order() {
    let mut bed = TestBed::connected();
    assert_eq!(bed.command(assign("a", 0)), [begins(1, trains("a", 0))]);
    assert_eq!(bed.command(assign("b", 0)), []);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(1))), [begins(2, trains("b", 0))]);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(1))), [], "ended already");
    assert_eq!(bed.event(SessionEvent::Ended(JobId(2))), []);
}

#[test]
fn the_same_assignment_again_changes_nothing_even_after_a_reconnect() {
    let mut bed = TestBed::connected();
    bed.command(assign("a", 3));
    assert_eq!(bed.command(assign("a", 3)), []);
    bed.event(SessionEvent::Lost("gone".into()));
    bed.wait();
    bed.event(SessionEvent::Opened);
    bed.command(welcome());
    let again = Assignment { remaining: Duration::ZERO, committed: Some(2), ..assignment("a", 3) };
    assert_eq!(bed.command(CoordinatorCommand::Assign(Box::new(again))), []);
    // Once the job has ended, the same round is a new job: its upload may have been lost.
    bed.event(SessionEvent::Ended(JobId(1)));
    assert_eq!(bed.command(assign("a", 3)), [begins(2, trains("a", 3))]);
}

#[test]
fn a_newer_round_replaces_an_older_one_of_the_same_run() {
    let mut bed = TestBed::connected();
    bed.command(assign("a", 0));
    bed.command(assign("b", 0));
    assert_eq!(bed.command(assign("b", 1)), [], "b was only queued");
    assert_eq!(bed.command(assign("a", 1)), [SessionAction::Cancel(JobId(1))]);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(1))), [begins(2, trains("b", 1))]);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(2))), [begins(3, trains("a", 1))]);
}

#[test]
fn a_closed_round_stops_its_training_and_settles() {
    let mut bed = TestBed::connected();
    bed.command(assign("a", 4));
    assert_eq!(bed.command(closed("a", 3, true)), [], "an older round: settled in turn");
    assert_eq!(bed.command(closed("a", 4, false)), [SessionAction::Cancel(JobId(1))]);
    bed.command(assign("a", 5));
    let settle = |round, included| JobSpec::Settle { run: run("a"), round, included };
    assert_eq!(bed.event(SessionEvent::Ended(JobId(1))), [begins(2, settle(3, true))]);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(2))), [begins(3, settle(4, false))]);
    assert_eq!(
        bed.event(SessionEvent::Ended(JobId(3))),
        [begins(4, trains("a", 5))],
        "settled before the next round"
    );
}

#[test]
fn abandoned_work_stops_and_a_finished_run_is_forgotten() {
    let mut bed = TestBed::connected();
    bed.command(assign("a", 4));
    assert_eq!(acts(bed.command(abandon("b", 9, AbandonReason::Paused))), []);
    assert_eq!(acts(bed.command(abandon("a", 4, AbandonReason::Paused))), [SessionAction::Cancel(JobId(1))]);
    // Resumed before the job has noticed.
    assert_eq!(bed.command(assign("a", 4)), []);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(1))), [begins(2, trains("a", 4))]);
    assert_eq!(
        acts(bed.command(abandon("a", 0, AbandonReason::Cancelled))),
        [SessionAction::Cancel(JobId(2))]
    );
    let forget = JobSpec::Forget { run: run("a"), finished: false };
    assert_eq!(bed.event(SessionEvent::Ended(JobId(2))), [begins(3, forget)]);
}

#[test]
fn a_failed_run_is_released_but_not_forgotten() {
    let mut bed = TestBed::connected();
    bed.command(assign("a", 4));
    assert_eq!(acts(bed.command(abandon("a", 4, AbandonReason::Failed))), [SessionAction::Cancel(JobId(1))]);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(1))), [begins(2, JobSpec::Release { run: run("a") })]);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(2))), []);
}

#[test]
fn a_finished_run_may_still_be_evaluated() {
    let mut bed = TestBed::connected();
    let model = assignment("a", 8).vectors.remove(0);
    let evaluation = EvaluationAssignment {
        run: run("a"),
        round: 8,
        spec: spec(),
        model,
        packed: None,
        buffers: None,
        committed: None,
        candidates: None,
    };
    let command = CoordinatorCommand::Evaluate(Box::new(evaluation.clone()));
    assert_eq!(bed.command(command.clone()), [begins(1, JobSpec::Evaluate(evaluation))]);
    assert_eq!(bed.command(command), [], "already on it");
    assert_eq!(acts(bed.command(abandon("a", 8, AbandonReason::Finished))), []);
    assert_eq!(
        bed.event(SessionEvent::Ended(JobId(1))),
        [begins(2, JobSpec::Forget { run: run("a"), finished: true })]
    );
}

#[test]
fn a_run_is_forgotten_again_after_an_evaluation_that_follows_its_end() {
    let mut bed = TestBed::connected();
    let model = assignment("a", 8).vectors.remove(0);
    let evaluation = EvaluationAssignment {
        run: run("a"),
        round: 8,
        spec: spec(),
        model,
        packed: None,
        buffers: None,
        committed: None,
        candidates: None,
    };
    let command = CoordinatorCommand::Evaluate(Box::new(evaluation.clone()));
    let forget = JobSpec::Forget { run: run("a"), finished: true };
    assert_eq!(acts(bed.command(abandon("a", 8, AbandonReason::Finished))), [begins(1, forget.clone())]);
    bed.event(SessionEvent::Ended(JobId(1)));
    assert_eq!(bed.command(command.clone()), [begins(2, JobSpec::Evaluate(evaluation))]);
    assert_eq!(bed.event(SessionEvent::Ended(JobId(2))), [begins(3, forget)]);
    bed.event(SessionEvent::Ended(JobId(3)));
    // The run is extended.
    bed.command(assign("a", 9));
    bed.command(command);
    bed.event(SessionEvent::Ended(JobId(4)));
    assert_eq!(bed.event(SessionEvent::Ended(JobId(5))), []);
}

#[test]
fn an_assignment_that_is_not_understood_is_declined() {
    let mut bed = TestBed::connected();
    let actions =
        bed.command(CoordinatorCommand::Unusable { run: run("a"), round: 2, detail: "new model".into() });
    let decline = OutgoingMessage::Decline {
        run: run("a"),
        round: 2,
        reason: DeclineReason::Spec,
        detail: "new model".into(),
    };
    assert_eq!(acts(actions), [SessionAction::Send(decline)]);
}

/// The session of a worker whose owner requires consent.
fn consenting() -> TestBed {
    let mut bed = TestBed::connected();
    bed.session.needs_consent = true;
    bed
}

#[test]
fn the_owners_refusal_stops_training_for_that_run_only() {
    let mut bed = consenting();
    assert_eq!(acts(bed.command(assign("a", 0))), [begins(1, trains("a", 0))]);
    bed.command(assign("b", 0));
    assert_eq!(acts(bed.event(SessionEvent::Withdrawn(run("a")))), [SessionAction::Cancel(JobId(1))]);
    assert_eq!(acts(bed.event(SessionEvent::Ended(JobId(1)))), [begins(2, trains("b", 0))]);
}

#[test]
fn consent_does_not_cover_jobs_that_the_run_file_does_not_call_for() {
    let Assignment { run, spec, mut vectors, .. } = assignment("a", 0);
    let opening = site::message::RunSetupRequest { run: run.clone(), spec: Arc::clone(&spec) };
    let beyond_last_round = assign("a", spec.rounds);
    let evaluation = EvaluationAssignment {
        run,
        round: 0,
        spec,
        model: vectors.remove(0),
        packed: None,
        buffers: None,
        committed: None,
        candidates: None,
    };
    for job in [
        beyond_last_round,
        CoordinatorCommand::Evaluate(Box::new(evaluation)),
        CoordinatorCommand::Open(Box::new(opening)),
    ] {
        let actions = acts(consenting().command(job));
        assert!(
            matches!(&actions[..], [SessionAction::Send(OutgoingMessage::Decline { detail, .. })] if detail.contains("does not call for")),
            "{actions:?}"
        );
    }
}

#[test]
fn the_backoff_stays_short_only_while_a_standby_may_take_over() {
    let mut bed = TestBed::connected();
    bed.session.expect_standby();
    let mut longest_of = |retries| {
        let retry = |_| {
            bed.event(SessionEvent::Lost("refused".into()));
            bed.wait()
        };
        (0..retries).map(retry).max().unwrap()
    };
    assert!(longest_of(60) <= Duration::from_millis(800));
    assert!(longest_of(20) > Duration::from_secs(5));
}
