//! Plays seeded faults during analyses, relayed and concurrent runs, approvals, confirmations and quick reconnections.
//!
//! Each scenario must end as it does without faults: with the same results, the same charges, and every worker in every round.

use crate::{
    invariants,
    network::{PORT, SimListener},
    scenario::{
        OPERATOR, Observations, Outcome, RELAY, Shared, connect, follow, plain, play, start_coordinator,
        start_worker, worker_config,
    },
    schedule::{Fault, Schedule, TimedFault, WORKERS},
};
use algorithms::seed;
use masks::FederationSecret;
use proto::event::RunEvent;
use site::{
    consent::{self, ReviewState},
    ledger::PrivacyLedgers,
    secure::SecureConfig,
};
use starling_tests::{memory_dir, model_host::TestModelHost};
use std::{fmt::Write as _, future::pending, path::Path, sync::Arc, time::Duration};
use tokio::time::sleep;
use turmoil::Sim;

const COHORT: &str = "cohort.min_workers = 3\ncohort.deadline_s = 600\ncohort.rejoin_s = 600\n";
const ANALYSES: &str = "analyses = ['glm', 'trees', 'describe']\n";
const TREES: &str =
    "data.name = 'ward'\n[secure]\n[analysis]\nkind = 'trees'\noutcome = 'ill'\ncount = 4\ndepth = 2\n";
const PRIVATE: &str = "[data]\nname = 'ward'\n[data.variables]\nage = { range = [20, 90] }\ncrp = { range = [0, 40] }\n\
    ill = { values = ['no', 'yes'] }\n[privacy]\nrun_epsilon = 4.0\ndelta = 1e-5\n\
    [analysis]\nkind = 'glm'\nfamily = 'logistic'\noutcome = 'ill'\ncolumns = ['age', 'crp']\n";

/// Returns the keys of a run whose vectors travel with the assignments, and whose evaluations overlap the next round.
pub(crate) fn training(algorithm: &str) -> String {
    format!(
        "cohort.min_updates = 3\nrounds = 40\nmodel = {{ kind = 'flat', parameters = 1000 }}\ndata.name = 'digits'\nalgorithm.kind = '{algorithm}'\n\
         evaluation = {{ central = false, federated = true }}\n"
    )
}

/// The runs of a scenario and the policies of its sites.
#[derive(Default)]
pub(crate) struct Workflow {
    /// Run files without their names and cohorts. All are submitted at the start.
    pub(crate) runs: Vec<String>,
    /// The keys of each site's `[policy]`, or nothing if it has none.
    pub(crate) policies: [&'static str; WORKERS],
}

pub(crate) struct WorkflowOutcome {
    pub(crate) runs: Vec<Outcome>,
    /// The number of charges in each site's privacy ledgers.
    charges: Vec<usize>,
}

fn table(site: u64) -> String {
    let mut text = "age,crp,ill\n".to_owned();
    for row in 0..200 {
        let random = |column: u64, below: u64| seed::derive(site, "table", &[row, column]) % below;
        let age = 20 + random(0, 70);
        writeln!(text, "{age},{},{}", random(1, 40), if random(2, 110) < age { "yes" } else { "no" })
            .unwrap();
    }
    text
}

pub(crate) fn start_relay(sim: &mut Sim<'_>, config: coordinator::Config) {
    sim.host(RELAY, move || {
        let config = config.clone();
        async move {
            let route = plain();
            let upstream =
                coordinator::Upstream { endpoint: route.endpoint()?, connector: route.connector() };
            let (listener, joining) = (SimListener::bind().await?, async { Some(upstream) });
            coordinator::run_relay(
                config,
                Arc::new(TestModelHost),
                listener,
                RELAY.parse()?,
                joining,
                pending(),
            )
            .await?;
            Ok(())
        }
    });
}

/// Approves each request of a site, after a delay.
async fn approve_requests(site: site::Config, delay: Duration) -> turmoil::Result {
    loop {
        sleep(delay).await;
        for review in consent::list(&site).unwrap_or_default() {
            if review.state == ReviewState::Pending {
                consent::approve(&site, &review.id)?;
            }
        }
    }
}

impl Workflow {
    fn site(&self, root: &Path, schedule: &Schedule, index: usize) -> site::Config {
        let url = format!("http://{}:{PORT}", schedule.upstream(index));
        let mut config = worker_config(root, &schedule.worker(index), &url);
        let file = root.join(format!("{index}.csv"));
        std::fs::write(&file, table(index as u64)).unwrap();
        let source = format!("kind = 'table'\npath = '{}'", file.display());
        config.datasets.insert("ward".to_owned(), toml::from_str(&source).unwrap());
        config.secure =
            Some(SecureConfig { required: false, ..SecureConfig::new(FederationSecret([7; 32])) });
        if self.runs.iter().any(|run| run == PRIVATE) {
            config
                .budgets
                .insert("ward".to_owned(), toml::from_str("epsilon = 100.0\ndelta = 1e-5").unwrap());
        }
        let policy = self.policies[index];
        if !policy.is_empty() {
            config.policy = toml::from_str(policy).unwrap();
        }
        config
    }

    pub(crate) fn play(&self, schedule: &Schedule) -> WorkflowOutcome {
        let dir = memory_dir();
        let root = dir.path();
        let sites: Vec<_> = (0..WORKERS).map(|index| self.site(root, schedule, index)).collect();
        let others: Vec<Shared> = self.runs[1..].iter().map(|_| Shared::default()).collect();
        let first = play(schedule, |sim, seen| {
            start_coordinator(
                sim,
                coordinator::Config { data_dir: root.join("store"), ..coordinator::Config::default() },
            );
            if schedule.relayed > 0 {
                start_relay(
                    sim,
                    coordinator::Config { data_dir: root.join(RELAY), ..coordinator::Config::default() },
                );
            }
            for (site, turn) in sites.iter().cloned().zip(1..) {
                start_worker(sim, site.clone());
                if consent::is_required(&site) {
                    sim.host(format!("owner-{turn}"), move || {
                        approve_requests(site.clone(), Duration::from_secs(turn))
                    });
                }
            }
            let seen = [Arc::clone(seen)].into_iter().chain(others.clone());
            let runs: Vec<_> =
                self.runs.iter().map(|keys| format!("name = 'study'\n{COHORT}{keys}")).zip(seen).collect();
            sim.client(OPERATOR, async move {
                let (mut operator, mut followers) = (connect(&plain()).await?, Vec::new());
                for (spec, seen) in runs {
                    followers.push(follow(operator.clone(), operator.submit(&spec).await, seen));
                }
                futures::future::join_all(followers).await;
                Ok(())
            });
            Ok(())
        });
        let mut runs = vec![first.unwrap_or_else(|why| panic!("{why}"))];
        for seen in others {
            let Observations { events, metrics, .. } = std::mem::take(&mut *seen.lock().unwrap());
            runs.push(Outcome { events, metrics, ..Outcome::default() });
        }
        let charges = |site: &site::Config| {
            let ledgers = PrivacyLedgers::open(&site.state_dir).unwrap();
            ledgers.journals().map(|journal| journal.ledger().events().len()).sum()
        };
        WorkflowOutcome { runs, charges: sites.iter().map(charges).collect() }
    }

    /// Plays each seed's schedule, and checks every run against the undisturbed one. Returns the outcomes.
    fn survives(&self, schedule: impl Fn(u64) -> Schedule) -> Vec<WorkflowOutcome> {
        let calm = self.play(&schedule(0).without_faults());
        let is_noised = calm.charges.iter().any(|charges| *charges > 0);
        let check = |seed: u64| {
            let outcome = self.play(&schedule(seed));
            let played = &outcome.runs[0].played;
            println!("seed {seed}: {} faults in {} s", played.len(), outcome.runs[0].seconds);
            for (run, calm) in outcome.runs.iter().zip(&calm.runs) {
                let checks = [invariants::monotone, invariants::no_fault, invariants::everybody];
                let found = checks.iter().try_for_each(|check| check(run));
                let found =
                    found.and_then(|()| if is_noised { Ok(()) } else { invariants::undisturbed(run, calm) });
                assert_eq!(found, Ok(()), "seed {seed}: {played:#?}\n{:#?}", run.events);
            }
            assert_eq!(outcome.charges, calm.charges, "charged again, seed {seed}: {played:#?}");
            outcome
        };
        let outcomes: Vec<_> = seeds().map(check).collect();
        assert!(
            outcomes.iter().any(|outcome| outcome.runs[0].seconds > calm.runs[0].seconds + 1.0),
            "no fault had an effect"
        );
        outcomes
    }
}

/// Returns a schedule in which some worker reconnects every 300 ms or so. Odd seeds have a relay.
fn reconnections(seed: u64) -> Schedule {
    let step = |turn: u64| {
        let random = seed::derive(seed, "reconnections", &[turn]);
        let from = 300 * turn + random % 300;
        TimedFault { from, until: from, worker: (random >> 32) as usize % WORKERS, fault: Fault::Reconnect }
    };
    Schedule { steps: (0..30).map(step).collect(), ..Schedule::dense(seed, seed as usize % 2) }
}

/// Alternates between both kinds of schedule, without a relay.
fn mixed(seed: u64) -> Schedule {
    if seed.is_multiple_of(2) { reconnections(seed) } else { Schedule::dense(seed, 0) }
}

/// Returns the seeds of this tier, or those that `STARLING_SEEDS` gives as `FIRST..LAST`.
fn seeds() -> std::ops::Range<u64> {
    crate::chosen_seeds(if std::env::var_os("STARLING_NIGHTLY").is_some() { 0..20 } else { 0..3 })
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn a_masked_analysis_has_the_undisturbed_result() {
    Workflow { runs: vec![TREES.into()], policies: [ANALYSES; WORKERS] }.survives(mixed);
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn a_private_analysis_charges_each_answer_once() {
    let workflow = Workflow { runs: vec![PRIVATE.into()], policies: [ANALYSES; WORKERS] };
    for outcome in workflow.survives(mixed) {
        assert_eq!(outcome.charges, [outcome.runs[0].metrics.len(); WORKERS]);
    }
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn a_relay_leaves_no_trace_in_the_models() {
    Workflow { runs: vec![training("scaffold")], ..Workflow::default() }
        .survives(|seed| Schedule::dense(seed, 2));
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn concurrent_runs_do_not_disturb_each_other() {
    let runs = vec![training("scaffold"), training("feddyn"), TREES.into()];
    Workflow { runs, policies: ["analyses = ['trees']\nmin_records = 1"; WORKERS] }
        .survives(|seed| Schedule::dense(seed, 0));
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn approvals_survive_restarts_and_precede_the_first_round() {
    let workflow = Workflow {
        runs: vec![training("fedavg")],
        policies: ["runs = 'approved'\nmin_records = 1"; WORKERS],
    };
    for outcome in workflow.survives(|seed| Schedule { relayed: 1, ..mixed(seed) }) {
        let before =
            outcome.runs[0].events.iter().take_while(|event| !matches!(event, RunEvent::RoundOpened { .. }));
        let accepted = before.filter(|event| matches!(event, RunEvent::RunAccepted { .. }));
        assert!(accepted.count() >= WORKERS, "{:#?}", outcome.runs[0].events);
    }
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn no_site_is_charged_if_a_late_site_does_not_confirm() {
    let workflow =
        Workflow { runs: vec![PRIVATE.into()], policies: [ANALYSES, ANALYSES, "analyses = ['describe']"] };
    for seed in seeds() {
        let mut schedule = Schedule::dense(seed, 0);
        schedule.steps.retain(|step| step.worker != 2);
        schedule.steps.insert(0, TimedFault { from: 0, until: 6_000, worker: 2, fault: Fault::Hold });
        let outcome = workflow.play(&schedule);
        assert_eq!(outcome.charges, [0; WORKERS], "charged without a result, seed {seed}");
        let last = outcome.runs[0].events.last();
        assert!(
            matches!(last, Some(RunEvent::Failed { reason, .. }) if reason.contains("worker-2") && !reason.contains("worker-0")),
            "{last:?}"
        );
    }
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn a_worker_that_reconnects_at_once_stays_in_its_run() {
    Workflow { runs: vec![training("scaffold")], ..Workflow::default() }.survives(reconnections);
}
