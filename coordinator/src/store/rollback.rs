//! Detects rollbacks: rounds that workers know about but that this store lacks, because it was restored from
//! an older copy.
//!
//! A copied directory cannot tell that it is a copy, but workers remember how many rounds of each run were
//! committed. Missing rounds are recorded once, and a missing run's number is never reused. For a private
//! run, the missing releases are charged, because a rollback must not refund privacy budget.

use super::{
    LedgerCharge, META, RUNS, RunRecord, Store, StoreError, backup::TableCopier, decode, ledger, tombstone,
};
use privacy::{LedgerError, PrivacyEvent, PrivacyJournal};
use redb::{ReadableTable, ReadableTableMetadata, TableDefinition, WriteTransaction};
use serde::Deserialize;
use std::{collections::BTreeMap, num::NonZeroU64, sync::Arc};

const LOST: TableDefinition<&str, u64> = TableDefinition::new("lost");
/// The maximum number of recorded runs, so that workers' claims cannot fill the disk.
const RUNS_MAX: u64 = 10_000;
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

/// Creates the table, and generates the store's history id if it has none.
pub(super) fn prepare(transaction: &WriteTransaction) -> Result<u64, StoreError> {
    transaction.open_table(LOST)?;
    let mut meta = transaction.open_table(META)?;
    if let Some(history) = meta.get(HISTORY)?.map(|history| history.value()) {
        return Ok(history);
    }
    let history = u64::from_le_bytes(identity::random()).max(1);
    meta.insert(HISTORY, history)?;
    Ok(history)
}

pub(super) fn copy(copying: &TableCopier<'_>) -> Result<(), StoreError> {
    copying.table(LOST)
}

/// Returns the number of rounds of each stored run, for use at startup.
pub(super) fn rounds_at_startup(transaction: &WriteTransaction) -> Result<BTreeMap<String, u64>, StoreError> {
    #[derive(Deserialize)]
    struct Begun {
        round: u64,
    }
    let runs = transaction.open_table(RUNS)?;
    let begun = runs.iter()?.map(|row| {
        let (run, record) = row?;
        Ok((run.value().to_owned(), decode::<Begun>(run.value(), record.value())?.round))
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
    // Use a different label, because the run may continue and be charged for the same round numbers again.
    let label = format!("{run} (not in this copy)");
    let count = event.count.saturating_mul(missing);
    journal.release(&label, round, PrivacyEvent { count, ..event.clone() })
}

/// Compares a worker's claim with the store. Returns `None` if nothing is missing that was not already
/// recorded.
///
/// # Errors
/// Fails if the store does. Nothing is written then.
pub fn detect_rollback(store: &Store, heard: &RoundsClaim) -> Result<Option<MissingRounds>, StoreError> {
    let RoundsClaim { run, payments, .. } = heard;
    let journal = match payments {
        Some([payment, _]) => store.journal(&payment.dataset)?,
        None => None,
    };
    let mut ledgers = store.ledgers();
    let transaction = store.database.begin_write()?;
    let record = match transaction.open_table(RUNS)?.get(run.as_str())? {
        Some(bytes) => Some(decode::<RunRecord>(run, bytes.value())?),
        None => None,
    };
    let progress = match record {
        Some(record) => Some((record.round, record.spec.pipeline().is_asynchronous())),
        None => tombstone(store, run)?.map(|deleted| (deleted.rounds, deleted.is_asynchronous)),
    };
    let known = progress.map(|(rounds, _)| rounds);
    // In an asynchronous run, an update is acknowledged before its version is committed.
    let reported_rounds = progress.map(|(rounds, is_asynchronous)| rounds + u64::from(is_asynchronous));
    let Some(missing) = note(&transaction, heard, reported_rounds, store.begun.get(run).copied().or(known))?
    else {
        return Ok(None);
    };
    skip_number(&transaction, run)?;
    let known_journal = payments.as_ref().and_then(|[payment, _]| ledgers.get(&payment.dataset).cloned());
    let payments = payments.as_ref().map(|payments| (payments, known_journal.or(journal)));
    let paid = payments.and_then(|(payments, journal)| pay(journal, payments, heard, known, missing));
    if let Some((journal, lines)) = &paid {
        ledger::append(&transaction, journal.dataset(), lines)?;
    }
    transaction.commit()?;
    let lost = MissingRounds { known, paid: paid.is_some() };
    if let Some((journal, _)) = paid {
        ledgers.insert(journal.dataset().to_owned(), Arc::new(journal));
    }
    Ok(Some(lost))
}

/// Records the last missing round of a run, and returns the number of newly missing rounds.
fn note(
    transaction: &WriteTransaction,
    heard: &RoundsClaim,
    known: Option<u64>,
    begun: Option<u64>,
) -> Result<Option<NonZeroU64>, StoreError> {
    let mut table = transaction.open_table(LOST)?;
    let noted = table.get(heard.name.as_str())?.map(|rounds| rounds.value());
    if noted.is_none() && table.len()? >= RUNS_MAX {
        return Ok(None);
    }
    let missing = missing(heard.rounds, known.unwrap_or(0), begun.unwrap_or(0), noted.unwrap_or(0));
    if missing > 0 {
        table.insert(heard.name.as_str(), heard.rounds)?;
    }
    Ok(NonZeroU64::new(missing))
}

/// Prevents later runs from reusing the number, and so the id, of a run that workers know.
fn skip_number(transaction: &WriteTransaction, run: &str) -> Result<(), StoreError> {
    let number = run.rsplit_once('-').and_then(|(_, number)| number.parse::<u32>().ok()).map_or(0, u64::from);
    let mut meta = transaction.open_table(META)?;
    let last = meta.get("run")?.map_or(0, |number| number.value());
    if last < number {
        meta.insert("run", number)?;
    }
    Ok(())
}

/// Returns the journal with the missing rounds charged, and its new rows. Returns `None` if the journal is
/// for a different kind of guarantee.
fn pay(
    known: Option<Arc<PrivacyJournal>>,
    payments: &[LedgerCharge; 2],
    heard: &RoundsClaim,
    committed: Option<u64>,
    missing: NonZeroU64,
) -> Option<(PrivacyJournal, Vec<(u64, String)>)> {
    let [before, each] = payments;
    let (mut journal, mut lines) = ledger::open(known, each).ok()?;
    // Charge the advance cost only if the run is entirely unknown and was not recorded before.
    let is_new = committed.is_none() && missing.get() == heard.rounds;
    let once = before.event.iter().filter(|_| is_new).map(|event| (event, NonZeroU64::MIN));
    for (event, count) in once.chain(each.event.iter().map(|event| (event, missing))) {
        let sequence = journal.entries().len() as u64;
        let line = charge_missing_rounds(&mut journal, &heard.run, heard.rounds, event, count).ok()?;
        lines.push((sequence, line));
    }
    Some((journal, lines))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{StoreSnapshot, tests::record};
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
            event: Some(event).filter(|_| round > 0),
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
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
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
        let store = Store::open(folder.path()).unwrap();
        assert_eq!((releases(&store), find(&store, "b-7", 5)), (7, None), "after a restart, too");
        assert_eq!(store.next_number().unwrap(), 8, "no other run is called b-7");
    }

    #[test]
    fn the_open_version_of_a_run_without_rounds_is_not_missing() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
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
