//! The privacy ledgers: one append-only journal per dataset, with one row per entry. A round's entry is
//! written in the transaction that commits the round, so a model is never released without being charged.

use super::{
    RunRecord, Store, StoreError, StoredEvent, access, allowances,
    audit::{self, AuditNote},
    audited::append_note,
    backend::{Query, Writer},
    budget, encode,
    tables::{LEDGER, METRICS},
};
use crate::{Clock, private::BUDGET_SOURCE};
use platform::sync::lock;
use privacy::{Adjacency, BudgetGate, PrivacyEvent, PrivacyJournal, PrivacyUnit};
use proto::event::RoundMetrics;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

/// The cached journals, by dataset. The lock is held while a journal is extended. Readers share a journal
/// without copying it.
pub(super) type JournalCache = Mutex<BTreeMap<String, Arc<PrivacyJournal>>>;

/// The privacy cost of a release, and the ledger to charge.
#[derive(Debug, Clone)]
pub struct LedgerCharge {
    /// The dataset whose ledger is charged.
    pub dataset: String,
    /// Unit whose privacy is protected.
    pub unit: PrivacyUnit,
    /// The adjacency relation of the guarantee.
    pub adjacency: Adjacency,
    /// The round, counted from 1, or 0 for the cost charged in advance.
    pub round: u64,
    /// The privacy event to charge. `None` if the release costs nothing more.
    pub event: Option<PrivacyEvent>,
    /// The budget check, if the run has a budget.
    pub gate: Option<BudgetGate>,
    /// The δ at which ε is reported.
    pub delta: f64,
}

/// Outcome of a release.
#[derive(Debug, Clone, PartialEq)]
pub enum ReleaseOutcome {
    /// The release is durable and charged to the ledger.
    Done {
        /// The total ε of all releases from the dataset.
        epsilon: f64,
        /// Set if another such release would exceed the budget, with the reason.
        last: Option<String>,
    },
    /// The release would exceed the budget, so nothing was written.
    Refused(String),
}

impl Store {
    pub(super) fn ledgers(&self) -> MutexGuard<'_, BTreeMap<String, Arc<PrivacyJournal>>> {
        lock(&self.ledgers)
    }

    /// Returns the journals of all datasets, in name order.
    ///
    /// # Errors
    /// Fails if a journal cannot be read.
    pub fn journals(&self) -> Result<Vec<PrivacyJournal>, StoreError> {
        let mut lines: BTreeMap<String, String> = BTreeMap::new();
        let reader = self.database.begin_read()?;
        for row in reader.scan(LEDGER, ..) {
            let (key, line) = row?;
            let text = lines.entry(key.name).or_default();
            text.push_str(&String::from_utf8_lossy(&line));
        }
        lines.iter().map(|(dataset, text)| parse(dataset, text)).collect()
    }

    /// Returns a dataset's journal, or `None` if nothing was ever released from it.
    ///
    /// # Errors
    /// Fails if the journal cannot be read.
    pub fn journal(&self, dataset: &str) -> Result<Option<Arc<PrivacyJournal>>, StoreError> {
        if let Some(journal) = self.ledgers().get(dataset) {
            return Ok(Some(Arc::clone(journal)));
        }
        let reader = self.database.begin_read()?;
        let mut text = String::new();
        for row in reader.scan(LEDGER, (dataset, 0)..=(dataset, u64::MAX)) {
            text.push_str(&String::from_utf8_lossy(&row?.1));
        }
        if text.is_empty() { Ok(None) } else { parse(dataset, &text).map(|journal| Some(Arc::new(journal))) }
    }

    /// Writes a run's record and charges its release in one transaction, or refuses the release. A retry of
    /// the same round is not charged twice.
    ///
    /// # Errors
    /// Fails if the store does. Nothing is written then.
    pub fn release(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        metrics: Option<&mut RoundMetrics>,
        payment: &LedgerCharge,
    ) -> Result<ReleaseOutcome, StoreError> {
        self.release_audited(record, events, metrics, payment, None)
    }

    /// Like [`Self::release`]. The transaction also holds `note`, followed by the release's own audit entry.
    pub(crate) fn release_audited(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        metrics: Option<&mut RoundMetrics>,
        payment: &LedgerCharge,
        note: Option<AuditNote>,
    ) -> Result<ReleaseOutcome, StoreError> {
        let LedgerCharge { dataset, round, event, gate, delta, .. } = payment;
        let known = self.journal(dataset)?;
        let mut ledgers = self.ledgers();
        let known = ledgers.get(dataset).cloned().or(known);
        let (mut journal, mut lines) = match open(known, payment) {
            Ok(opened) => opened,
            Err(refusal) => return Ok(ReleaseOutcome::Refused(refusal)),
        };
        let account = || self.budget_account(&journal);
        let state = budget::charge_account(self, &journal, account, record, payment, BUDGET_SOURCE)?;
        let (state, allowance) = match (state, allowances::state_for(self, &journal, record, payment)?) {
            (Ok(state), Ok(allowance)) => (state, allowance),
            (Err(refusal), _) | (_, Err(refusal)) => return Ok(ReleaseOutcome::Refused(refusal)),
        };
        let due = event.as_ref().filter(|_| !journal.is_charged(&record.id, *round));
        if let Some(event) = due {
            if let Some(Err(error)) = gate.as_ref().map(|gate| gate.admit(journal.ledger(), event)) {
                return Ok(ReleaseOutcome::Refused(error.to_string()));
            }
            let sequence = journal.entries().len() as u64;
            match journal.release(&record.id, *round, event.clone()) {
                Ok(line) => lines.push((sequence, line)),
                Err(error) => return Ok(ReleaseOutcome::Refused(error.to_string())),
            }
        }
        let epsilon = match gate {
            Some(gate) => gate.epsilon(journal.ledger()).epsilon,
            None => privacy::accountants::report::epsilon(journal.ledger(), *delta, 1).epsilon,
        };
        let line = metrics.map(|metrics| {
            metrics.epsilon = Some(epsilon).filter(|epsilon| epsilon.is_finite());
            &*metrics
        });
        let step = match (line, due) {
            (Some(_), Some(_)) => Some("committed and charged"),
            (None, Some(_)) => Some("charged in advance"),
            (Some(line), None) => {
                let stored = self.database.begin_read()?.get(METRICS, (record.id.as_str(), line.round))?;
                stored.is_none().then_some("committed without a further charge")
            }
            (None, None) => None,
        };
        let outcome = step.map(|step| {
            format!("ok: release {round} {step}; `{dataset}` is at epsilon {epsilon:.6}, delta {delta:e}")
        });
        // After a failed sync, only the database knows whether it has the charge.
        ledgers.remove(dataset);
        self.save_with(record, events, line, |transaction| {
            append_note(transaction, note)?;
            if let Some(outcome) = outcome {
                let entry = |previous| {
                    encode(&audit::private_release(&record.id, outcome, Clock::unix_ms(), previous))
                };
                access::tables(transaction).append_entry(entry)?;
            }
            budget::save(transaction, &journal, state.as_ref())?;
            allowances::save(transaction, &journal, record, allowance.as_ref())?;
            append(transaction, dataset, &lines)
        })?;
        let next = gate.as_ref().zip(event.as_ref());
        let last = next.and_then(|(gate, event)| gate.admit(journal.ledger(), event).err());
        ledgers.insert(dataset.clone(), Arc::new(journal));
        Ok(ReleaseOutcome::Done { epsilon, last: last.map(|error| error.to_string()) })
    }

    /// Resets a ledger's total at an operator's request, and keeps the earlier entries. Returns the number of
    /// the reset, or `None` if the dataset has no ledger.
    ///
    /// # Errors
    /// Fails if the store does. Nothing is changed then.
    pub fn reset_ledger(&self, dataset: &str, reason: &str) -> Result<Option<u64>, StoreError> {
        self.reset_ledger_audited(dataset, reason, None)
    }

    /// Like [`Self::reset_ledger`], with `note` in the same transaction.
    pub(crate) fn reset_ledger_audited(
        &self,
        dataset: &str,
        reason: &str,
        note: Option<AuditNote>,
    ) -> Result<Option<u64>, StoreError> {
        let known = self.journal(dataset)?;
        let mut ledgers = self.ledgers();
        let Some(journal) = ledgers.remove(dataset).or(known) else { return Ok(None) };
        let mut journal = Arc::unwrap_or_clone(journal);
        let sequence = journal.entries().len() as u64;
        let line = journal.reset(reason);
        let transaction = self.database.begin_write()?;
        append(&*transaction, dataset, &[(sequence, line)])?;
        append_note(&*transaction, note)?;
        transaction.commit()?;
        let resets = journal.resets();
        ledgers.insert(dataset.to_owned(), Arc::new(journal));
        Ok(Some(resets))
    }
}

/// Returns the journal to charge, with the header row if it is new. Fails if the existing journal has a
/// different privacy unit or adjacency.
pub(super) fn open(
    known: Option<Arc<PrivacyJournal>>,
    LedgerCharge { dataset, unit, adjacency, .. }: &LedgerCharge,
) -> Result<(PrivacyJournal, Vec<(u64, String)>), String> {
    let Some(mut journal) = known.map(Arc::unwrap_or_clone) else {
        let journal = PrivacyJournal::open(dataset, *unit, *adjacency);
        let first = journal.export();
        return Ok((journal, vec![(0, first)]));
    };
    let sequence = journal.entries().len() as u64;
    let header = journal.adopt_guarantee(*unit, *adjacency).map_err(|error| error.to_string())?;
    Ok((journal, header.map(|line| (sequence, line)).into_iter().collect()))
}

pub(super) fn append(
    transaction: &dyn Writer,
    dataset: &str,
    lines: &[(u64, String)],
) -> Result<(), StoreError> {
    for (sequence, line) in lines {
        transaction.insert(LEDGER, (dataset, *sequence), line.clone().into_bytes())?;
    }
    Ok(())
}

fn parse(dataset: &str, text: &str) -> Result<PrivacyJournal, StoreError> {
    let damaged = |error: privacy::JournalError| StoreError::Record {
        what: format!("privacy ledger of {dataset}"),
        detail: error.to_string(),
    };
    PrivacyJournal::parse(text).map_err(damaged)
}
