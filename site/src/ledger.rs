//! Privacy ledgers of a worker that adds noise itself, stored as one JSON Lines file per data set in the
//! state directory.
//!
//! An entry is durable before the release that it covers leaves the machine. Only the site owner can reset a
//! ledger.
//!
//! Each entry identifies its release by digest. Resending the same bytes after a crash costs nothing, but a
//! release that is recomputed with new noise is charged again.
//!
//! A ledger that was cut off would refund its budget. A new ledger is therefore created atomically with its first
//! entry, and `ledger-entries.json` records how many entries each ledger has at least. That file is outside the
//! folder of ledgers, so that it also reveals the loss of the whole folder.

use super::ledger_loss;
pub use crate::error::LedgerError;
use platform::files;
use privacy::{
    Adjacency, BudgetGate, JournalEntry, PrivacyEvent, PrivacyJournal, PrivacyLedger, PrivacyUnit,
    accountants::report,
};
use serde::de::DeserializeOwned;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

/// The directory of ledgers within the state directory.
const FOLDER: &str = "ledger";
const ENDING: &str = "jsonl";
/// The file in the state directory with the number of entries in each ledger.
const COUNTS: &str = "ledger-entries.json";
/// Default δ of `starling privacy ledger show`.
const SHOWN_DELTA: f64 = 1e-5;

/// The privacy cost of one round of a run.
#[derive(Debug, Clone, PartialEq)]
pub struct PrivacyCharge {
    /// Name of the data set whose ledger is charged.
    pub dataset: String,
    /// Run id.
    pub run: String,
    /// Round number, starting at 1.
    pub round: u64,
    /// Unit of privacy: a record or a client.
    pub unit: PrivacyUnit,
    /// Adjacency relation that defines neighbouring data sets.
    pub adjacency: Adjacency,
    /// The mechanism and sampling of the release.
    pub event: PrivacyEvent,
    /// Limits on the ledger's total, besides the owner's budget.
    pub gates: Vec<BudgetGate>,
}

#[derive(Debug)]
struct LedgerFile {
    journal: PrivacyJournal,
    /// Total length in bytes of the complete lines.
    length: u64,
}

/// The ledgers of one worker.
#[derive(Debug)]
pub struct PrivacyLedgers {
    folder: PathBuf,
    by_dataset: BTreeMap<String, LedgerFile>,
    /// Whether new entries stay in memory.
    is_dry_run: bool,
}

impl PrivacyLedgers {
    /// Loads the ledgers in a state directory. Writing requires the directory's lock
    /// (`client_state::ClientStateStore`).
    ///
    /// # Errors
    /// Fails if a file is unreadable or corrupt.
    pub fn open(state_dir: &Path) -> Result<Self, LedgerError> {
        let folder = state_dir.join(FOLDER);
        let fail = |error| LedgerError::Io { path: folder.clone(), error };
        // Read the counts first, because a running worker may append meanwhile.
        let counts = read_json::<BTreeMap<String, usize>>(&state_dir.join(COUNTS))?.unwrap_or_default();
        let mut by_dataset = BTreeMap::new();
        match fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(fail(error)),
            Ok(entries) => {
                for entry in entries {
                    let path = entry.map_err(fail)?.path();
                    if path.extension().is_some_and(|ending| ending == ENDING) {
                        let stored = read(&path)?;
                        by_dataset.insert(stored.journal.dataset().to_owned(), stored);
                    }
                }
            }
        }
        for (dataset, expected) in counts {
            let found = by_dataset.get(&dataset).map_or(0, |stored| stored.journal.entries().len());
            if found < expected {
                let state = if found == 0 {
                    "is missing".to_owned()
                } else {
                    format!("is truncated to {found} lines")
                };
                return Err(LedgerError::Incomplete {
                    path: folder.join(format!("{dataset}.{ENDING}")),
                    problem: format!("{state}, but it had {expected} lines"),
                    fallback: format!(
                        "remove {} and lower the budget by what was lost",
                        state_dir.join(COUNTS).display()
                    ),
                });
            }
        }
        Ok(Self { folder, by_dataset, is_dry_run: false })
    }

    /// Returns ledgers whose changes are never written.
    pub(crate) fn into_dry_run(self) -> Self {
        Self { is_dry_run: true, ..self }
    }

    /// Durably records the number of entries in each ledger. Requires the state directory's lock.
    pub fn record_counts(&self) -> Result<(), LedgerError> {
        let count = |stored: &LedgerFile| stored.journal.entries().len();
        let counts: BTreeMap<_, _> =
            self.by_dataset.iter().map(|(dataset, stored)| (dataset, count(stored))).collect();
        if counts.is_empty() || self.is_dry_run {
            return Ok(());
        }
        let path = self.folder.with_file_name(COUNTS);
        files::replace_file(&path, files::SHARED, |out| Ok(serde_json::to_writer(out, &counts)?))
            .map_err(|error| LedgerError::Io { path, error })?;
        ledger_loss::record_counts(self);
        Ok(())
    }

    /// Returns the state directory.
    pub fn directory(&self) -> &Path {
        self.folder.parent().unwrap_or(&self.folder)
    }

    /// Returns all journals, ordered by data set name.
    pub fn journals(&self) -> impl Iterator<Item = &PrivacyJournal> {
        self.by_dataset.values().map(|stored| &stored.journal)
    }

    /// Returns a data set's journal, if anything was ever charged to it.
    pub fn journal(&self, dataset: &str) -> Option<&PrivacyJournal> {
        self.by_dataset.get(dataset).map(|stored| &stored.journal)
    }

    /// Returns whether the release with this digest was charged since the last reset.
    pub(crate) fn is_charged(&self, payment: &PrivacyCharge, digest: &str) -> bool {
        let is_same = |entry: &JournalEntry| {
            matches!(entry, JournalEntry::Released { run, round, digest: Some(known), .. }
                if *run == payment.run && *round == payment.round && known == digest)
        };
        self.journal(&payment.dataset).is_some_and(|journal| since_reset(journal).iter().any(is_same))
    }

    /// Folder of the ledger files.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Copies to `to` the releases that runs charged to `from` since its last reset. Each release is copied
    /// at most once.
    ///
    /// # Errors
    /// Fails if the ledgers differ in unit or adjacency, or the entries cannot be written.
    pub(crate) fn carry_over(&mut self, from: &str, to: &str) -> Result<(), LedgerError> {
        let Some(source) = self.journal(from) else { return Ok(()) };
        let (unit, adjacency) = (source.ledger().unit(), source.ledger().adjacency());
        let (mut journal, mut text, length) = self.journal_for_append(to, unit, adjacency);
        let mut copied = false;
        for entry in since_reset(source) {
            let JournalEntry::Released { run, round, event, digest: Some(digest) } = entry else { continue };
            // Skip releases from `starling privacy release`, because the owner chose their ledger.
            if from_owner(event) || journal.entries().contains(entry) {
                continue;
            }
            if (journal.ledger().unit(), journal.ledger().adjacency()) != (unit, adjacency) {
                return Err(LedgerError::Refused(format!(
                    "earlier runs of a custom model were charged to this worker's ledger `{from}`, whose unit or \
                     adjacency differs from that of `{to}`, so the two cannot be added up; if they concern other \
                     records, the owner runs `starling privacy ledger reset {from} --state-dir DIR --reason TEXT`"
                )));
            }
            let line = journal.charge_once(run, *round, event.clone(), digest);
            text.extend(line.map_err(|error| LedgerError::Refused(error.to_string()))?);
            copied = true;
        }
        if copied { self.append(journal, length, &text) } else { Ok(()) }
    }

    /// Returns a copy of a journal to append to, the header to write first if it is new, and the length of
    /// its file.
    fn journal_for_append(
        &self,
        dataset: &str,
        unit: PrivacyUnit,
        adjacency: Adjacency,
    ) -> (PrivacyJournal, String, u64) {
        if let Some(stored) = self.by_dataset.get(dataset) {
            let mut journal = stored.journal.clone();
            // The callers report a guarantee that cannot change.
            let header = journal.adopt_guarantee(unit, adjacency).ok().flatten();
            return (journal, header.unwrap_or_default(), stored.length);
        }
        let journal = PrivacyJournal::open(dataset, unit, adjacency);
        let text = journal.export();
        (journal, text, 0)
    }

    /// Returns a copy of the journal that a release is charged to. Fails if it counts another unit or adjacency.
    pub(crate) fn journal_for(&self, payment: &PrivacyCharge) -> Result<PrivacyJournal, LedgerError> {
        let (mut journal, ..) = self.journal_for_append(&payment.dataset, payment.unit, payment.adjacency);
        let adopted = journal.adopt_guarantee(payment.unit, payment.adjacency);
        adopted.map_err(|mismatch| {
            LedgerError::Refused(format!(
                "this worker: {mismatch}; the site owner must run it with `--state-dir`"
            ))
        })?;
        Ok(journal)
    }

    /// Checks that a release fits the budget.
    ///
    /// # Errors
    /// Returns [`LedgerError::Refused`] with the release's cost and how many more would fit.
    pub fn admit(&self, payment: &PrivacyCharge) -> Result<(), LedgerError> {
        let PrivacyCharge { dataset, event, gates, .. } = payment;
        let journal = self.journal_for(payment)?;
        let ledger = journal.ledger();
        for gate in gates {
            if let Err(error) = gate.admit(ledger, event) {
                let spent = describe_spent(dataset, ledger, gate.budget.delta());
                return Err(LedgerError::Refused(format!("{spent}, and {error}")));
            }
        }
        Ok(())
    }

    /// Durably charges the release with this digest, unless it was already charged.
    ///
    /// # Errors
    /// Fails if the budget is insufficient or the entry cannot be written. The release must then not be sent.
    pub fn charge(&mut self, payment: &PrivacyCharge, digest: &str) -> Result<(), LedgerError> {
        let PrivacyCharge { dataset, run, round, unit, adjacency, event, .. } = payment;
        let (mut journal, mut text, length) = self.journal_for_append(dataset, *unit, *adjacency);
        let line = journal
            .charge_once(run, *round, event.clone(), digest)
            .map_err(|error| LedgerError::Refused(error.to_string()))?;
        let Some(line) = line else { return Ok(()) };
        self.admit(payment)?;
        text.push_str(&line);
        self.append(journal, length, &text)
    }

    /// Resets a ledger's total while keeping its earlier entries, and accepts the loss of any others. Returns `None` if there is no such ledger.
    ///
    /// # Errors
    /// Fails if the entry cannot be written, in which case nothing changes.
    pub fn reset(&mut self, dataset: &str, reason: &str) -> Result<Option<&PrivacyJournal>, LedgerError> {
        let is_lost = ledger_loss::check(self, dataset)?.is_some();
        let (mut journal, header, length) = match self.by_dataset.get(dataset) {
            Some(stored) => (stored.journal.clone(), String::new(), stored.length),
            // The next release sets the unit and the adjacency of an empty ledger.
            None if is_lost => self.journal_for_append(dataset, PrivacyUnit::Record, Adjacency::ZeroOut),
            None => return Ok(None),
        };
        let text = header + &journal.reset(reason);
        self.append(journal, length, &text)?;
        if is_lost {
            ledger_loss::accept(self, dataset)?;
        }
        Ok(self.by_dataset.get(dataset).map(|stored| &stored.journal))
    }

    /// Appends after the last complete line, truncating any partial line left by a crash.
    fn append(&mut self, journal: PrivacyJournal, length: u64, text: &str) -> Result<(), LedgerError> {
        let dataset = journal.dataset().to_owned();
        let path = self.folder.join(format!("{dataset}.{ENDING}"));
        let write = || {
            if self.is_dry_run {
                return Ok(());
            }
            if length == 0 {
                fs::create_dir_all(&self.folder)?;
                files::replace_file(&path, files::SHARED, |out| out.write_all(text.as_bytes()))?;
                return self.folder.parent().map_or(Ok(()), files::sync_folder);
            }
            let mut file = File::options().write(true).open(&path)?;
            if file.metadata()?.len() < length {
                return Err(io::Error::other(
                    "it was truncated while in use; restore it from a backup that was made after the last private round",
                ));
            }
            file.set_len(length)?;
            file.seek(SeekFrom::End(0))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        };
        write().map_err(|error| LedgerError::Io { path: path.clone(), error })?;
        self.by_dataset.insert(dataset, LedgerFile { journal, length: length + text.len() as u64 });
        self.record_counts()
    }
}

/// Describes a ledger's spending at `delta`, as `starling privacy ledger show` computes and prints it.
fn describe_spent(dataset: &str, ledger: &PrivacyLedger, delta: f64) -> String {
    let at = |delta: f64| format!("ε = {:.6} at δ = {delta:e}", report::epsilon(ledger, delta, 1).epsilon);
    let is_shown = delta == SHOWN_DELTA || ledger.events().is_empty();
    let shown = if is_shown { String::new() } else { format!(" ({})", at(SHOWN_DELTA)) };
    format!("this worker's ledger of `{dataset}` holds {}{shown}", at(delta))
}

pub(crate) fn since_reset(journal: &PrivacyJournal) -> &[JournalEntry] {
    journal.entries().rsplit(|entry| matches!(entry, JournalEntry::Reset { .. })).next().unwrap_or_default()
}

/// Returns whether an event is of the kind that only `starling privacy release` records.
fn from_owner(event: &PrivacyEvent) -> bool {
    matches!(event.mechanism, privacy::Mechanism::DiscreteGaussian { .. })
}

/// Reads a JSON file that belongs to the ledgers. Returns `None` if it does not exist.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, LedgerError> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(|error| LedgerError::Io { path: path.to_owned(), error })?,
    };
    let fallback = "check the ledgers with `starling privacy ledger show`, and then remove this file";
    serde_json::from_slice(&bytes).map(Some).map_err(|_| incomplete_file(path, bytes.len(), fallback))
}

fn incomplete(path: &Path, bytes: usize) -> LedgerError {
    incomplete_file(path, bytes, "remove the file and lower the budget by what was lost")
}

fn incomplete_file(path: &Path, bytes: usize, fallback: &str) -> LedgerError {
    let problem =
        if bytes == 0 { "is empty".to_owned() } else { format!("is truncated or damaged ({bytes} bytes)") };
    LedgerError::Incomplete { path: path.to_owned(), problem, fallback: fallback.to_owned() }
}

/// Reads a ledger file, which must have its header and at least one entry.
fn read(path: &Path) -> Result<LedgerFile, LedgerError> {
    let text = fs::read_to_string(path).map_err(|error| LedgerError::Io { path: path.to_owned(), error })?;
    let Some(end) = text.rfind('\n') else { return Err(incomplete(path, text.len())) };
    let journal = PrivacyJournal::parse(&text)
        .map_err(|error| LedgerError::Damaged { path: path.to_owned(), error })?;
    if journal.entries().len() < 2 {
        return Err(incomplete(path, text.len()));
    }
    Ok(LedgerFile { journal, length: end as u64 + 1 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use privacy::{
        CompositionRule, Mechanism, NoiseMultiplier, PrivacyBudget, Sampling,
        accountants::filter::CostMeasure,
    };
    use std::num::NonZeroU64;

    fn payment(round: u64, epsilon: f64) -> PrivacyCharge {
        let budget = PrivacyBudget::new(epsilon, 1e-5).unwrap();
        PrivacyCharge {
            dataset: "digits".into(),
            run: "r-1".into(),
            round,
            unit: PrivacyUnit::Record,
            adjacency: Adjacency::ZeroOut,
            event: PrivacyEvent {
                mechanism: Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(5.0).unwrap() },
                sampling: Sampling::Everyone,
                count: NonZeroU64::new(2).unwrap(),
            },
            gates: vec![BudgetGate {
                budget,
                rule: CompositionRule::Filter { measure: CostMeasure::from_budget(budget).unwrap() },
            }],
        }
    }

    fn lines(ledgers: &PrivacyLedgers) -> usize {
        ledgers.journals().map(|journal| journal.entries().len() - 1).sum()
    }

    #[test]
    fn identical_uploads_are_charged_once_and_different_ones_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledgers = PrivacyLedgers::open(dir.path()).unwrap();
        assert_eq!(lines(&ledgers), 0);
        for (round, digest, want) in [(1, "a", 1), (1, "a", 1), (2, "b", 2), (1, "c", 3)] {
            ledgers.charge(&payment(round, 50.0), digest).unwrap();
            assert_eq!(lines(&ledgers), want);
            ledgers = PrivacyLedgers::open(dir.path()).unwrap();
            assert_eq!(lines(&ledgers), want, "it is on disk");
        }
    }

    #[test]
    fn an_exhausted_budget_refuses_releases_until_it_is_raised() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledgers = PrivacyLedgers::open(dir.path()).unwrap();
        let mut paid = 0;
        let refused = loop {
            match ledgers.charge(&payment(paid + 1, 2.0), &paid.to_string()) {
                Ok(()) => paid += 1,
                Err(error) => break error.to_string(),
            }
        };
        assert!((2..20).contains(&paid), "{paid}");
        assert!(refused.contains("`digits` holds ε = 1.") && refused.contains("above"), "{refused}");
        assert!(ledgers.admit(&payment(99, 2.0)).is_err() && ledgers.admit(&payment(99, 3.0)).is_ok());
        // An upload that was already charged may be resent.
        ledgers.charge(&payment(paid, 2.0), &(paid - 1).to_string()).unwrap();
        assert_eq!(ledgers.reset("digits", "new records").unwrap().unwrap().resets(), 1);
        assert!(ledgers.reset("mnist", "x").unwrap().is_none());
        let mut ledgers = PrivacyLedgers::open(dir.path()).unwrap();
        ledgers.charge(&payment(1, 2.0), "0").unwrap();
        assert_eq!(lines(&ledgers) as u64, paid + 2);
        let other = PrivacyCharge { adjacency: Adjacency::ReplaceOne, ..payment(2, 2.0) };
        assert!(ledgers.admit(&other).unwrap_err().to_string().contains("cannot be added up"));
    }

    #[test]
    fn a_torn_entry_is_not_charged_and_a_modified_entry_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledgers = PrivacyLedgers::open(dir.path()).unwrap();
        ledgers.charge(&payment(1, 50.0), "a").unwrap();
        let path = dir.path().join("ledger/digits.jsonl");
        let whole = fs::read(&path).unwrap();
        let counts = fs::read(dir.path().join(COUNTS)).unwrap();
        ledgers.charge(&payment(2, 50.0), "b").unwrap();
        let two = fs::read(&path).unwrap();
        for cut in [whole.len(), whole.len() + 1, two.len() - 1] {
            // A crash during the second entry leaves the count of the first.
            fs::write(&path, &two[..cut]).unwrap();
            fs::write(dir.path().join(COUNTS), &counts).unwrap();
            let mut ledgers = PrivacyLedgers::open(dir.path()).unwrap();
            assert_eq!(lines(&ledgers), 1, "{cut}");
            ledgers.charge(&payment(2, 50.0), "b").unwrap();
            assert_eq!(fs::read(&path).unwrap(), two);
        }
        fs::write(&path, String::from_utf8(two).unwrap().replace("5.0", "-5.0")).unwrap();
        let error = PrivacyLedgers::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("digits.jsonl is damaged") && error.contains("restore the file"), "{error}");
    }

    #[test]
    fn a_ledger_that_is_cut_off_anywhere_or_missing_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledgers = PrivacyLedgers::open(dir.path()).unwrap();
        for round in 1..=3 {
            ledgers.charge(&payment(round, 50.0), "a").unwrap();
        }
        let path = dir.path().join("ledger/digits.jsonl");
        let whole = fs::read(&path).unwrap();
        let assert_refused = |want: &str| {
            let error = PrivacyLedgers::open(dir.path()).unwrap_err().to_string();
            assert!(error.contains(want) && error.contains("from a backup"), "{error}");
        };
        for cut in 0..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            assert_refused("digits.jsonl is");
        }
        assert!(
            ledgers
                .charge(&payment(4, 50.0), "a")
                .unwrap_err()
                .to_string()
                .contains("truncated while in use")
        );
        fs::remove_dir_all(dir.path().join("ledger")).unwrap();
        assert_refused("digits.jsonl is missing");
        fs::write(dir.path().join(COUNTS), "").unwrap();
        assert_refused("ledger-entries.json is empty");
        // Earlier releases recorded no counts.
        fs::remove_file(dir.path().join(COUNTS)).unwrap();
        fs::create_dir(dir.path().join("ledger")).unwrap();
        fs::write(&path, "").unwrap();
        assert_refused("digits.jsonl is empty");
        fs::write(&path, whole).unwrap();
        assert_eq!(lines(&PrivacyLedgers::open(dir.path()).unwrap()), 3);
    }

    #[test]
    fn a_failed_write_charges_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledgers = PrivacyLedgers::open(dir.path()).unwrap();
        fs::write(dir.path().join("ledger"), "in the way").unwrap();
        assert!(matches!(ledgers.charge(&payment(1, 50.0), "a"), Err(LedgerError::Io { .. })));
        assert_eq!(lines(&ledgers), 0);
        fs::remove_file(dir.path().join("ledger")).unwrap();
        ledgers.charge(&payment(1, 50.0), "a").unwrap();
        assert_eq!(lines(&ledgers), 1);
    }
}
