//! Detects rollbacks: rounds that workers know about but that this store lacks, because it was restored from
//! an older copy.
//!
//! A copied directory cannot know what happened after the copy, but workers remember how many rounds of each run were
//! committed. Missing rounds are recorded once, and a missing run's number is never reused. For a private
//! run, the missing releases are charged, because a rollback must not refund privacy budget.

use super::{
    LedgerCharge, META, RUNS, Store, StoreError,
    audit::AuditNote,
    audited::append_note,
    backend::{Query, Writer},
    budget, decode, encode,
    incarnations::{AssignedRounds, LostRounds, lost_rounds},
    ledger,
    tables::{LOST, LOST_RELEASES},
    tombstone,
    unloadable::decode_run,
};
use privacy::{LedgerError, PrivacyEvent, PrivacyJournal, budget::BudgetState};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, num::NonZeroU64, sync::Arc};

/// The maximum number of recorded runs, and of incarnations in each, so that workers' claims cannot fill the disk.
const RUNS_MAX: u64 = 100_000;
const INCARNATIONS_MAX: usize = 1_000;
/// The key of the history id, which a store shares with its copies.
const HISTORY: &str = "history";

/// A worker's claim about a run's committed rounds.
#[derive(Debug, Clone)]
pub struct RoundsClaim {
    /// Id of the run.
    pub run: String,
    /// The key under which the claim is recorded. A false claim about a run or its cost does not affect other
    /// claims.
    pub name: String,
    /// The number of committed rounds that the worker knows of.
    pub rounds: u64,
    /// For a private run, the charge before the first round and the charge per round.
    pub payments: Option<[LedgerCharge; 2]>,
}

/// The result of finding rounds that the store lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingRounds {
    /// The number of rounds that the store has, or `None` if it does not know the run.
    pub known: Option<u64>,
    /// Whether the missing releases were charged to the ledger.
    pub paid: bool,
}

/// What is known about a claim besides its number of rounds.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ClaimContext {
    /// `None` if the worker did not learn the coordinator's incarnation.
    pub(crate) assigned: Option<AssignedRounds>,
    /// Whether the store's run with this id has another run file.
    pub(crate) is_id_reused: bool,
    /// The `rounds` of a private run's file, or 0 if they are unknown.
    pub(crate) planned_rounds: u64,
}

/// The releases of a run that the store lacks. Workers of different releases report the same loss in two ways, so the
/// larger count applies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LostReleases {
    /// The rounds beyond the store's number of rounds.
    beyond: u64,
    /// Whether the store had no such run at all.
    is_unknown: bool,
    by_incarnation: BTreeMap<u64, LostRounds>,
}

impl LostReleases {
    /// Returns the numbers of lost submissions and of lost rounds.
    fn counts(&self) -> [u64; 2] {
        let lost = self.by_incarnation.values();
        let submissions = lost.clone().filter(|lost| lost.has_submission).count() as u64;
        let rounds = lost.map(|lost| lost.end - lost.first).fold(0, u64::saturating_add);
        [submissions.max(self.is_unknown.into()), rounds.max(self.beyond)]
    }

    fn add(&mut self, incarnation: u64, lost: LostRounds) {
        let known = self.by_incarnation.entry(incarnation).or_insert(lost);
        known.first = known.first.min(lost.first);
        known.end = known.end.max(lost.end);
        known.has_submission |= lost.has_submission;
    }
}

/// What a claim adds to the recorded losses.
struct NewLoss {
    /// As in [`MissingRounds`].
    known: Option<u64>,
    /// How often each of [`RoundsClaim::payments`] is due.
    counts: [u64; 2],
}

/// Returns the store's history id, and generates one if it has none.
pub(super) fn prepare(transaction: &dyn Writer) -> Result<u64, StoreError> {
    if let Some(history) = transaction.get(META, HISTORY)? {
        return Ok(history);
    }
    let history = u64::from_le_bytes(identity::random()).max(1);
    transaction.insert(META, HISTORY, history)?;
    Ok(history)
}

/// Returns the number of rounds of each stored run, for use at startup.
pub(super) fn rounds_at_startup(transaction: &dyn Writer) -> Result<BTreeMap<String, u64>, StoreError> {
    #[derive(Deserialize)]
    struct Begun {
        round: u64,
    }
    let begun = transaction.scan(RUNS, ..).map(|row| {
        let (run, record) = row?;
        let round = match decode::<Begun>(&run.name, &record) {
            Ok(begun) => begun.round,
            Err(_) => decode_run(transaction, &run.name, &record)?.round,
        };
        Ok((run.name, round))
    });
    begun.collect()
}

/// Returns how many rounds are newly found missing if a worker knows of `heard`. The store has `committed`
/// rounds and had `begun` at startup. Rounds up to `noted` were found missing earlier.
pub fn missing(heard: u64, committed: u64, begun: u64, noted: u64) -> u64 {
    // Rounds committed since startup do not replace the missing ones, because a restored run trains them
    // again.
    if heard <= committed.max(noted) { 0 } else { heard - begun.max(noted) }
}

/// Charges `missing` releases of `event` that only workers know about. There is no budget check, because they
/// have already happened.
///
/// # Errors
/// Fails if the event is invalid for this ledger.
pub fn charge_missing_rounds(
    journal: &mut PrivacyJournal,
    run: &str,
    round: u64,
    event: &PrivacyEvent,
    missing: NonZeroU64,
) -> Result<String, LedgerError> {
    let count = event.count.saturating_mul(missing);
    journal.release(&lost_label(run), round, PrivacyEvent { count, ..event.clone() })
}

/// Compares a worker's claim with the store. Returns `None` if nothing is missing that was not already
/// recorded.
///
/// # Errors
/// Fails if the store does. Nothing is written then.
pub fn detect_rollback(store: &Store, heard: &RoundsClaim) -> Result<Option<MissingRounds>, StoreError> {
    record_claim(store, heard, ClaimContext::default(), |_| None)
}

/// Returns whether [`record_claim`] would change the store. It needs no payments, which are expensive to compute.
pub(crate) fn is_new_claim(
    store: &Store,
    claim: &RoundsClaim,
    context: ClaimContext,
) -> Result<bool, StoreError> {
    let uncommitted = store.database.begin_write()?;
    Ok(note_loss(store, &*uncommitted, claim, context)?.is_some())
}

/// Like [`detect_rollback`], and also finds repeated rounds and runs whose id was reused. `note` describes a loss for the
/// audit log.
pub(crate) fn record_claim(
    store: &Store,
    claim: &RoundsClaim,
    context: ClaimContext,
    note: impl FnOnce(&MissingRounds) -> Option<AuditNote>,
) -> Result<Option<MissingRounds>, StoreError> {
    let RoundsClaim { run, payments, .. } = claim;
    let journal = match payments {
        Some([payment, _]) => store.journal(&payment.dataset)?,
        None => None,
    };
    let mut ledgers = store.ledgers();
    let transaction = store.database.begin_write()?;
    let Some(NewLoss { known, counts }) = note_loss(store, &*transaction, claim, context)? else {
        return Ok(None);
    };
    skip_number(&*transaction, run)?;
    let known_journal = payments.as_ref().and_then(|[payment, _]| ledgers.remove(&payment.dataset));
    let before = known_journal.or(journal);
    let paid = payments.as_ref().and_then(|payments| pay(before.clone(), payments, claim, counts));
    if let (Some((journal, lines)), Some(payments)) = (&paid, payments) {
        let state = budget_state(store, before, payments, run, counts, context.planned_rounds)?;
        budget::save(&*transaction, journal, state.as_ref())?;
        ledger::append(&*transaction, journal.dataset(), lines)?;
    }
    let lost = (counts != [0, 0]).then_some(MissingRounds { known, paid: paid.is_some() });
    append_note(&*transaction, lost.as_ref().and_then(note))?;
    transaction.commit()?;
    if let Some((journal, _)) = paid {
        ledgers.insert(journal.dataset().to_owned(), Arc::new(journal));
    }
    Ok(lost)
}

/// Names a run's lost releases in the ledger. The run may continue, and be charged for the same round numbers again.
pub(super) fn lost_label(run: &str) -> String {
    format!("{run} (not in this copy)")
}

/// Returns the budget's state with a claim's losses. A lost run was charged its whole schedule at its first release, even
/// if it stopped early.
fn budget_state(
    store: &Store,
    before: Option<Arc<PrivacyJournal>>,
    [first, each]: &[LedgerCharge; 2],
    run: &str,
    [submissions, rounds]: [u64; 2],
    planned_rounds: u64,
) -> Result<Option<BudgetState>, StoreError> {
    let Ok((journal, _)) = ledger::open(before, each) else { return Ok(None) };
    let is_new = rounds > 0 && !journal.has_run(run) && !journal.has_run(&lost_label(run));
    let rounds = if is_new || submissions > 0 { rounds.max(planned_rounds) } else { rounds };
    let mut account = store.budget_account(&journal)?;
    let added = [(first, submissions), (each, rounds)]
        .into_iter()
        .filter_map(|(charge, count)| charge.event.as_ref()?.repeated(count))
        .try_for_each(|event| account.add(event));
    Ok(added.ok().map(|()| account.into_state()))
}

/// Adds a claim to the recorded losses. Returns `None` if that changes nothing.
fn note_loss(
    store: &Store,
    transaction: &dyn Writer,
    claim: &RoundsClaim,
    context: ClaimContext,
) -> Result<Option<NewLoss>, StoreError> {
    let (run, name) = (claim.run.as_str(), claim.name.as_str());
    let progress = match transaction.get(RUNS, run)? {
        Some(_) if context.is_id_reused => None,
        Some(bytes) => {
            let record = decode_run(transaction, run, &bytes)?;
            Some((record.round, record.spec.pipeline().is_asynchronous()))
        }
        None => tombstone(store, run)?.map(|deleted| (deleted.rounds, deleted.is_asynchronous)),
    };
    let known = progress.map(|(rounds, _)| rounds);
    // In an asynchronous run, an update is acknowledged before its version is committed.
    let committed = progress.map_or(0, |(rounds, is_asynchronous)| rounds + u64::from(is_asynchronous));
    let begun = known.map_or(0, |known| store.begun.get(run).copied().unwrap_or(known));
    let noted = transaction.get(LOST, name)?.unwrap_or(0);
    let before =
        transaction.get(LOST_RELEASES, name)?.map(|bytes| decode::<LostReleases>(run, &bytes)).transpose()?;
    let before = before.unwrap_or_default();
    let mut after = before.clone();
    let beyond = missing(claim.rounds, committed, begun, noted);
    if beyond > 0 {
        transaction.insert(LOST, name, claim.rounds)?;
        after.beyond = after.beyond.saturating_add(beyond);
        after.is_unknown |= known.is_none() && noted == 0;
    }
    if let Some(assigned) = context.assigned
        && let Some(lost) = lost_rounds(transaction, run, claim.rounds, assigned)?
    {
        after.add(assigned.incarnation, lost);
    }
    if after == before {
        return Ok(None);
    }
    transaction.insert(LOST_RELEASES, name, encode(&after))?;
    if transaction.count(LOST_RELEASES.id)? > RUNS_MAX || after.by_incarnation.len() > INCARNATIONS_MAX {
        let detail = "workers report more lost runs than it can record".to_owned();
        return Err(StoreError::Directory { path: store.folder.clone(), detail });
    }
    Ok(Some(NewLoss { known, counts: [0, 1].map(|index| after.counts()[index] - before.counts()[index]) }))
}

/// Returns the number at the end of a run id, or 0 if there is none.
pub(crate) fn run_number(run: &str) -> u64 {
    run.rsplit_once('-').and_then(|(_, number)| number.parse::<u32>().ok()).map_or(0, u64::from)
}

/// Prevents later runs from reusing the number, and so the id, of a run that workers know.
fn skip_number(transaction: &dyn Writer, run: &str) -> Result<(), StoreError> {
    let number = run_number(run);
    let last = transaction.get(META, "run")?.unwrap_or(0);
    if last < number {
        transaction.insert(META, "run", number)?;
    }
    Ok(())
}

/// Returns the journal with each payment charged as often as `counts` says, and its new rows. Returns `None` if the
/// journal is for a different kind of guarantee.
fn pay(
    known: Option<Arc<PrivacyJournal>>,
    payments: &[LedgerCharge; 2],
    heard: &RoundsClaim,
    counts: [u64; 2],
) -> Option<(PrivacyJournal, Vec<(u64, String)>)> {
    let [_, each] = payments;
    let (mut journal, mut lines) = ledger::open(known, each).ok()?;
    for (payment, count) in payments.iter().zip(counts) {
        let Some((event, count)) = payment.event.as_ref().zip(NonZeroU64::new(count)) else { continue };
        let sequence = journal.entries().len() as u64;
        let line = charge_missing_rounds(&mut journal, &heard.run, heard.rounds, event, count).ok()?;
        lines.push((sequence, line));
    }
    Some((journal, lines))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{RunRecord, StoreSnapshot, fixture::TestStore, tests::record};
    use privacy::{Adjacency, Mechanism, NoiseMultiplier, PrivacyUnit, Sampling};

    fn payment(round: u64) -> LedgerCharge {
        let event = PrivacyEvent {
            mechanism: Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(2.0).unwrap() },
            sampling: Sampling::Everyone,
            count: NonZeroU64::MIN,
        };
        LedgerCharge {
            dataset: "d".into(),
            unit: PrivacyUnit::Client,
            adjacency: Adjacency::ZeroOut,
            round,
            event: (round > 0).then_some(event),
            gate: None,
            delta: 1e-5,
        }
    }

    fn heard(run: &str, rounds: u64) -> RoundsClaim {
        RoundsClaim { run: run.into(), name: run.into(), rounds, payments: Some([payment(0), payment(1)]) }
    }

    fn releases(store: &Store) -> u64 {
        let journal = store.journal("d").unwrap();
        journal.map_or(0, |journal| journal.ledger().events().iter().map(|event| event.count.get()).sum())
    }

    #[test]
    fn rounds_missing_from_an_old_backup_are_charged_once() {
        let location = TestStore::new();
        let store = location.open();
        store.save(&RunRecord { round: 4, ..record("a-1", 1) }, &[], None).unwrap();
        let find = |store: &Store, run: &str, rounds| detect_rollback(store, &heard(run, rounds)).unwrap();
        assert_eq!(find(&store, "a-1", 4), None, "nothing is missing");
        assert_eq!(find(&store, "a-1", 6), Some(MissingRounds { known: Some(4), paid: true }));
        assert_eq!(
            [find(&store, "a-1", 6), find(&store, "a-1", 5)],
            [None, None],
            "other workers know it, too"
        );
        assert_eq!(find(&store, "b-7", 3), Some(MissingRounds { known: None, paid: true }));
        assert_eq!(find(&store, "b-7", 5), Some(MissingRounds { known: None, paid: true }));
        assert_eq!(releases(&store), 2 + 5);
        drop(store);
        let store = location.open();
        assert_eq!((releases(&store), find(&store, "b-7", 5)), (7, None), "after a restart, too");
        assert_eq!(store.next_number().unwrap(), 8, "no other run is called b-7");
    }

    #[test]
    fn the_open_version_of_a_run_without_rounds_is_not_missing() {
        let location = TestStore::new();
        let store = location.open();
        let mut run = RunRecord { round: 4, ..record("a-1", 1) };
        run.spec.asynchronous = Some(serde_json::from_str(r#"{"kind":"fedasync"}"#).unwrap());
        store.save(&run, &[], None).unwrap();
        let find = |rounds| {
            detect_rollback(&store, &RoundsClaim { payments: None, ..heard("a-1", rounds) }).unwrap()
        };
        assert_eq!([find(5), find(6)], [None, Some(MissingRounds { known: Some(4), paid: false })]);
    }

    #[test]
    fn repeated_rounds_still_count_as_missing() {
        let cases = [
            ("nothing is missing", [20, 20, 5, 0], 0),
            ("five of ten are there", [10, 5, 5, 0], 5),
            ("two of them were done again", [10, 7, 5, 0], 5),
            ("another worker knew six", [10, 7, 5, 6], 4),
            ("another worker knew all", [10, 7, 5, 10], 0),
        ];
        for (what, [heard, committed, begun, noted], want) in cases {
            assert_eq!(missing(heard, committed, begun, noted), want, "{what}");
        }
    }

    #[test]
    fn copies_share_their_history_and_new_folders_do_not() {
        let folder = tempfile::tempdir().unwrap();
        let [a, b, c] = ["a", "b", "c"].map(|name| folder.path().join(name));
        let store = Store::open(&a).unwrap();
        std::fs::create_dir(&b).unwrap();
        StoreSnapshot::new(&store).unwrap().write(&b.join("starling.redb"), 1).unwrap();
        assert_eq!(Store::open(&b).unwrap().history(), store.history());
        assert_ne!(Store::open(&c).unwrap().history(), store.history());
    }
}
