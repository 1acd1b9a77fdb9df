//! The ledger's append-only JSON Lines format. Each entry is written durably before the release that it
//! accounts for, and any tool can read it.
//!
//! The first line opens the ledger of a dataset. Each later line records a release or a reset by an operator.
//! A reset does not delete earlier lines, and [`PrivacyJournal::resets`] counts the resets. While nothing is charged, as
//! after a reset, a further header may change the unit or the adjacency.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use crate::{Adjacency, LedgerError, PrivacyEvent, PrivacyLedger, PrivacyUnit};

/// Version of the format.
const VERSION: u32 = 1;

/// One line of the journal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "entry", rename_all = "snake_case", deny_unknown_fields)]
pub enum JournalEntry {
    /// The header, which is always the first line.
    Opened {
        /// Version of the format: 1.
        version: u32,
        /// Name of the dataset whose privacy loss is tracked.
        dataset: String,
        /// Whether the guarantee protects a record or a client.
        unit: PrivacyUnit,
        /// Definition of neighbouring datasets.
        adjacency: Adjacency,
    },
    /// A release that was charged to the budget. It is recorded in advance, so it may not have happened.
    Released {
        /// Name of the run.
        run: String,
        /// Round number, counted from 1. Round 0 is a charge made before the first round.
        round: u64,
        /// The mechanism and sampling of the release.
        event: PrivacyEvent,
        /// BLAKE3 digest of the release, in a worker's ledger. Retrying a round with a different release is
        /// charged again.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        digest: Option<String>,
    },
    /// An operator declared that earlier releases no longer count against the budget.
    Reset {
        /// The reason that the operator gave.
        reason: String,
    },
}

/// The parsed privacy journal of one dataset.
#[derive(Debug, Clone, PartialEq)]
pub struct PrivacyJournal {
    dataset: String,
    ledger: PrivacyLedger,
    entries: Vec<JournalEntry>,
    resets: u64,
}

/// Why a journal could not be parsed.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// A line is not a valid entry.
    #[error("line {line}: {error}")]
    Line {
        /// Number of the line, from 1.
        line: usize,
        /// Error of the JSON parser.
        error: serde_json::Error,
    },
    /// The header is missing, repeated or of an unsupported version.
    #[error("line {line}: {expected}")]
    Order {
        /// Number of the line, from 1.
        line: usize,
        /// Description of the expected entry.
        expected: &'static str,
    },
    /// The ledger does not support a recorded event.
    #[error("line {line}: {error}")]
    Event {
        /// Number of the line, from 1.
        line: usize,
        /// Error of the ledger.
        error: LedgerError,
    },
}

impl JournalEntry {
    /// Serialises the entry as one line, including the newline.
    pub fn to_line(&self) -> String {
        let mut line = serde_json::to_string(self).expect("an entry has string keys and finite numbers");
        line.push('\n');
        line
    }
}

/// A ledger already has releases under another unit or adjacency.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GuaranteeMismatch(String);

impl PrivacyJournal {
    /// Creates a journal that contains only its header.
    pub fn open(dataset: &str, unit: PrivacyUnit, adjacency: Adjacency) -> Self {
        let entry = JournalEntry::Opened { version: VERSION, dataset: dataset.to_owned(), unit, adjacency };
        let ledger = PrivacyLedger::new(unit, adjacency);
        Self { dataset: dataset.to_owned(), ledger, entries: vec![entry], resets: 0 }
    }

    /// Parses a journal. A final line without a newline is an interrupted write whose release never happened,
    /// so it is ignored.
    ///
    /// # Errors
    /// Fails if a line is malformed, is out of order or records an unsupported event.
    pub fn parse(text: &str) -> Result<Self, JournalError> {
        let mut journal: Option<Self> = None;
        let whole = text.rfind('\n').map_or("", |end| &text[..=end]);
        for (index, text) in whole.lines().enumerate() {
            let line = index + 1;
            let entry: JournalEntry =
                serde_json::from_str(text).map_err(|error| JournalError::Line { line, error })?;
            match (&mut journal, entry) {
                (None, JournalEntry::Opened { version: VERSION, dataset, unit, adjacency }) => {
                    journal = Some(Self::open(&dataset, unit, adjacency));
                }
                (None, JournalEntry::Opened { .. }) => {
                    return Err(JournalError::Order { line, expected: "expected version 1 of the format" });
                }
                (None, _) => {
                    return Err(JournalError::Order {
                        line,
                        expected: "expected `opened` as the first entry",
                    });
                }
                (Some(journal), JournalEntry::Opened { version: VERSION, dataset, unit, adjacency })
                    if dataset == journal.dataset && journal.ledger.events().is_empty() =>
                {
                    journal.reopen(unit, adjacency);
                }
                (Some(_), JournalEntry::Opened { .. }) => {
                    return Err(JournalError::Order { line, expected: "expected `opened` only once" });
                }
                (Some(journal), entry) => {
                    journal.append(entry).map_err(|error| JournalError::Event { line, error })?;
                }
            }
        }
        journal.ok_or(JournalError::Order { line: 1, expected: "expected `opened` as the first entry" })
    }

    /// Appends a release and returns its line, which must be durable before the release happens.
    ///
    /// # Errors
    /// Fails if the ledger does not support the event.
    pub fn release(&mut self, run: &str, round: u64, event: PrivacyEvent) -> Result<String, LedgerError> {
        self.append(JournalEntry::Released { run: run.to_owned(), round, event, digest: None })?;
        Ok(self.last_line())
    }

    /// Appends a release with this digest and returns its line. Returns `None` if the same release has
    /// already been charged since the last reset.
    ///
    /// # Errors
    /// Fails if the ledger does not support the event.
    pub fn charge_once(
        &mut self,
        run: &str,
        round: u64,
        event: PrivacyEvent,
        digest: &str,
    ) -> Result<Option<String>, LedgerError> {
        let same = |entry: &JournalEntry| {
            matches!(entry, JournalEntry::Released { run: r, round: n, digest: Some(d), .. }
                if r == run && *n == round && d == digest)
        };
        if self.current().any(same) {
            return Ok(None);
        }
        let digest = Some(digest.to_owned());
        self.append(JournalEntry::Released { run: run.to_owned(), round, event, digest })?;
        Ok(Some(self.last_line()))
    }

    /// Resets the privacy loss to zero and returns the line that records the reset.
    pub fn reset(&mut self, reason: &str) -> String {
        let entry = JournalEntry::Reset { reason: reason.to_owned() };
        self.append(entry).expect("a reset entry is always valid");
        self.last_line()
    }

    /// Prepares the journal for a release with this guarantee. Returns the line to write first, if the guarantee changes.
    ///
    /// # Errors
    /// Returns [`Self::guarantee_mismatch_message`] if releases with another guarantee are charged.
    pub fn adopt_guarantee(
        &mut self,
        unit: PrivacyUnit,
        adjacency: Adjacency,
    ) -> Result<Option<String>, GuaranteeMismatch> {
        if (self.ledger.unit(), self.ledger.adjacency()) == (unit, adjacency) {
            return Ok(None);
        }
        if !self.ledger.events().is_empty() {
            return Err(GuaranteeMismatch(self.guarantee_mismatch_message()));
        }
        self.reopen(unit, adjacency);
        Ok(Some(self.last_line()))
    }

    fn reopen(&mut self, unit: PrivacyUnit, adjacency: Adjacency) {
        let opened = Self::open(&self.dataset, unit, adjacency);
        self.ledger = opened.ledger;
        self.entries.extend(opened.entries);
    }

    fn append(&mut self, entry: JournalEntry) -> Result<(), LedgerError> {
        match &entry {
            JournalEntry::Released { event, .. } => self.ledger.record(event.clone())?,
            JournalEntry::Reset { .. } => {
                self.ledger = PrivacyLedger::new(self.ledger.unit(), self.ledger.adjacency());
                self.resets += 1;
            }
            JournalEntry::Opened { .. } => {}
        }
        self.entries.push(entry);
        Ok(())
    }

    fn last_line(&self) -> String {
        self.entries.last().map_or_default(JournalEntry::to_line)
    }

    /// Returns the error message for a run whose privacy unit or adjacency differs from this ledger's.
    pub fn guarantee_mismatch_message(&self) -> String {
        let unit = if self.ledger.unit() == PrivacyUnit::Record { "record" } else { "client" };
        let adjacency = self.ledger.adjacency().name();
        format!(
            "the ledger of `{}` counts unit `{unit}` and adjacency `{adjacency}`; state the same in `[privacy]`: \
             different guarantees cannot be added up, so only `starling privacy ledger reset` allows another",
            self.dataset
        )
    }

    /// Returns the name of the dataset.
    pub fn dataset(&self) -> &str {
        &self.dataset
    }

    /// Returns the ledger of all releases since the last reset.
    pub fn ledger(&self) -> &PrivacyLedger {
        &self.ledger
    }

    /// Returns all entries, including those before a reset.
    pub fn entries(&self) -> &[JournalEntry] {
        &self.entries
    }

    /// Returns the number of resets.
    pub fn resets(&self) -> u64 {
        self.resets
    }

    /// Returns whether this round has been charged since the last reset. A retry of the same release reuses
    /// its noise, so it is not charged twice.
    pub fn is_charged(&self, run: &str, round: u64) -> bool {
        self.current()
            .any(|entry| matches!(entry, JournalEntry::Released { run: r, round: n, .. } if r == run && *n == round))
    }

    /// Returns how many of the run's rounds have been charged individually since the last reset.
    pub fn rounds(&self, run: &str) -> u64 {
        let of = |entry: &&JournalEntry| matches!(entry, JournalEntry::Released { run: r, round: 1.., .. } if r == run);
        self.current().filter(of).count() as u64
    }

    /// Returns whether the run has been charged at all since the last reset.
    pub fn has_run(&self, run: &str) -> bool {
        self.current().any(|entry| matches!(entry, JournalEntry::Released { run: r, .. } if r == run))
    }

    /// Returns the entries since the last reset, newest first.
    fn current(&self) -> impl Iterator<Item = &JournalEntry> {
        self.entries.iter().rev().take_while(|entry| !matches!(entry, JournalEntry::Reset { .. }))
    }

    /// Serialises the whole journal.
    pub fn export(&self) -> String {
        self.entries.iter().map(JournalEntry::to_line).collect()
    }

    /// Returns a copy of the ledger with `rounds` repetitions of `event` added, for checking against the
    /// budget.
    pub fn with(&self, event: &PrivacyEvent, rounds: NonZeroU64) -> Result<PrivacyLedger, LedgerError> {
        let mut ledger = self.ledger.clone();
        ledger.record(PrivacyEvent { count: event.count.saturating_mul(rounds), ..event.clone() })?;
        Ok(ledger)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Mechanism, NoiseMultiplier, Probability, Sampling, accountants::report};

    fn event(z: f64) -> PrivacyEvent {
        PrivacyEvent {
            mechanism: Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(z).unwrap() },
            sampling: Sampling::Poisson { rate: Probability::new(0.1).unwrap() },
            count: NonZeroU64::MIN,
        }
    }

    #[test]
    fn a_journal_round_trips_with_the_same_privacy_cost() {
        let mut journal = PrivacyJournal::open("mnist", PrivacyUnit::Client, Adjacency::ZeroOut);
        let mut text = journal.export();
        for round in 1..=20 {
            text += &journal.release("a", round, event(1.1)).unwrap();
        }
        let read = PrivacyJournal::parse(&text).unwrap();
        assert_eq!(read, journal);
        assert_eq!(read.export(), text);
        assert_eq!((read.dataset(), read.ledger().events().len(), text.lines().count()), ("mnist", 20, 21));
        assert_eq!(report::epsilon(read.ledger(), 1e-5, 1), report::epsilon(journal.ledger(), 1e-5, 1));
        assert!(read.is_charged("a", 20) && !read.is_charged("a", 21) && !read.is_charged("b", 1));
        assert_eq!([read.rounds("a"), read.rounds("b")], [20, 0]);
        // Each line is a self-contained JSON object.
        let line = text.lines().nth(1).unwrap();
        assert_eq!(
            line,
            r#"{"entry":"released","run":"a","round":1,"event":{"mechanism":{"kind":"gaussian","noise_multiplier":1.1},"sampling":{"kind":"poisson","rate":0.1},"count":1}}"#
        );
        let twice = read.with(&event(1.1), NonZeroU64::new(20).unwrap()).unwrap();
        assert!(report::epsilon(&twice, 1e-5, 1).epsilon > report::epsilon(read.ledger(), 1e-5, 1).epsilon);
    }

    #[test]
    fn a_reset_is_recorded_and_keeps_earlier_entries() {
        let mut journal = PrivacyJournal::open("d", PrivacyUnit::Record, Adjacency::AddRemove);
        journal.release("a", 1, event(1.0)).unwrap();
        journal.reset("the records were replaced");
        assert_eq!(journal.ledger().events().len(), 0);
        assert!(!journal.is_charged("a", 1) && journal.rounds("a") == 0);
        journal.release("b", 1, event(2.0)).unwrap();
        let read = PrivacyJournal::parse(&journal.export()).unwrap();
        assert_eq!((read.resets(), read.entries().len(), read.ledger().events().len()), (1, 4, 1));
        assert_eq!(read, journal);
    }

    #[test]
    fn the_guarantee_changes_only_while_nothing_is_charged() {
        let mut journal = PrivacyJournal::open("d", PrivacyUnit::Record, Adjacency::ReplaceOne);
        journal.release("a", 1, event(1.0)).unwrap();
        assert!(journal.adopt_guarantee(PrivacyUnit::Record, Adjacency::ZeroOut).is_err());
        journal.reset("the records were replaced");
        let mut text = journal.export();
        text.extend(journal.adopt_guarantee(PrivacyUnit::Record, Adjacency::ZeroOut).unwrap());
        assert_eq!(journal.ledger().adjacency(), Adjacency::ZeroOut);
        assert_eq!(PrivacyJournal::parse(&text).unwrap(), journal);
    }

    #[test]
    fn a_torn_last_line_is_left_out_and_a_bad_one_is_named() {
        let mut journal = PrivacyJournal::open("d", PrivacyUnit::Client, Adjacency::ZeroOut);
        journal.release("a", 1, event(1.0)).unwrap();
        let text = journal.export();
        let torn = format!("{text}{{\"entry\":\"relea");
        assert_eq!(PrivacyJournal::parse(&torn).unwrap(), journal);
        let bad = |text: &str| PrivacyJournal::parse(text).unwrap_err().to_string();
        assert!(bad("").contains("`opened` as the first"));
        assert!(bad(&text.replace("\"version\":1", "\"version\":2")).contains("line 1: expected version 1"));
        assert!(bad(&text.replace("\"count\":1", "\"count\":0")).contains("line 2"));
        assert!(bad(&text.replace("1.0", "-1.0")).contains("noise_multiplier"));
        assert!(bad(&format!("{text}{text}")).contains("line 3: expected `opened` only once"));
        let first = text.lines().next().unwrap();
        let second = text.lines().nth(1).unwrap();
        assert!(bad(&format!("{second}\n{first}\n")).contains("line 1"));
    }
}
