//! The tables of the store. Their names and types are part of the stored format.

use super::backend::SeriesKey;
use std::marker::PhantomData;

/// A run's number of committed rounds, and whether the next one may have been assigned.
pub(super) type Progress = (u64, bool);

/// The types of a table's keys and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    NameToBytes,
    NameToNumber,
    NumberToBytes,
    NumberToNumber,
    SeriesToBytes,
    SeriesToProgress,
    SingleRow,
}

/// A table, as a backend knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableId {
    pub(super) name: &'static str,
    pub(super) layout: Layout,
}

impl TableId {
    /// Returns whether rows may never be replaced.
    pub(super) fn is_insert_only(self) -> bool {
        self == LEDGER.id || self == AUDIT.id
    }
}

/// A table with keys `K` and values `V`.
pub(super) struct Table<K, V> {
    pub(super) id: TableId,
    types: PhantomData<(K, V)>,
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

macro_rules! tables {
    ($($(#[$doc:meta])* $table:ident<$key:ty, $value:ty> = $name:literal, $layout:ident;)*) => {
        $($(#[$doc])* pub(super) const $table: Table<$key, $value> =
            Table { id: TableId { name: $name, layout: Layout::$layout }, types: PhantomData };)*
        /// The tables that a backup or a migration copies.
        pub(super) const ALL_TABLES: &[TableId] = &[$($table.id),*];
    };
}

tables! {
    META<&str, u64> = "meta", NameToNumber;
    RUNS<&str, Vec<u8>> = "runs", NameToBytes;
    EVENTS<SeriesKey, Vec<u8>> = "events", SeriesToBytes;
    METRICS<SeriesKey, Vec<u8>> = "metrics", SeriesToBytes;
    EVALUATIONS<SeriesKey, Vec<u8>> = "evaluations", SeriesToBytes;
    DELETED<&str, Vec<u8>> = "deleted", NameToBytes;
    /// Quarantines in all runs by `WORKER`, and in one run by `RUN/WORKER`.
    QUARANTINE<&str, u64> = "quarantine", NameToNumber;
    SEEN<&str, u64> = "seen", NameToNumber;
    TOKENS<&str, Vec<u8>> = "tokens", NameToBytes;
    HOLDERS<&str, Vec<u8>> = "holders", NameToBytes;
    /// Certificates that were used without an enrolment, by serial number, and replaced ones, by `ROLE/NAME/SERIAL`.
    CERTIFICATES<&str, Vec<u8>> = "certificates", NameToBytes;
    REVOKED<&str, u64> = "revoked", NameToNumber;
    AUDIT<u64, Vec<u8>> = "audit", NumberToBytes;
    LEDGER<SeriesKey, Vec<u8>> = "ledger", SeriesToBytes;
    /// Budget states by data set and number of resets.
    BUDGET_STATES<SeriesKey, Vec<u8>> = "budget_states", SeriesToBytes;
    /// The highest number of rounds that workers reported under each claim's name.
    LOST<&str, u64> = "lost", NameToNumber;
    /// The releases that the store lacks, by claim name.
    LOST_RELEASES<&str, Vec<u8>> = "lost-releases", NameToBytes;
    /// The sequence number of each incarnation.
    INCARNATIONS<u64, u64> = "incarnations", NumberToNumber;
    /// A run's progress when the incarnation with a sequence number started. Only changes are stored.
    PROGRESS<SeriesKey, Progress> = "progress", SeriesToProgress;
    PROJECTS<&str, Vec<u8>> = "projects", NameToBytes;
    /// The project and submitter of each stored, deleted or lost run.
    RUN_OWNERS<&str, Vec<u8>> = "run_owners", NameToBytes;
    /// Each stored run's file, as it was submitted.
    RUN_FILES<&str, Vec<u8>> = "run_files", NameToBytes;
    /// Budget states of allowances, by `PROJECT/DATASET` and the ledger's number of resets.
    ALLOWANCE_STATES<SeriesKey, Vec<u8>> = "allowance_states", SeriesToBytes;
    PEOPLE<&str, Vec<u8>> = "people", NameToBytes;
    /// The published entries of each site.
    CATALOGUE<&str, Vec<u8>> = "catalogue", NameToBytes;
    /// Archives of delivered code, and the reports of sites about a run's code.
    CODE<&str, Vec<u8>> = "code", NameToBytes;
    RECONCILIATION<(), Vec<u8>> = "reconciliation", SingleRow;
}

/// A value in a table. The encodings are those of redb.
pub(super) trait RowValue: Sized {
    fn into_bytes(self) -> Vec<u8>;
    fn from_bytes(bytes: Vec<u8>) -> Option<Self>;
}

impl RowValue for Vec<u8> {
    fn into_bytes(self) -> Vec<u8> {
        self
    }

    fn from_bytes(bytes: Vec<u8>) -> Option<Self> {
        Some(bytes)
    }
}

impl RowValue for u64 {
    fn into_bytes(self) -> Vec<u8> {
        self.to_le_bytes().to_vec()
    }

    fn from_bytes(bytes: Vec<u8>) -> Option<Self> {
        bytes.try_into().ok().map(Self::from_le_bytes)
    }
}

impl RowValue for Progress {
    fn into_bytes(self) -> Vec<u8> {
        [&self.0.to_le_bytes()[..], &[self.1.into()]].concat()
    }

    fn from_bytes(mut bytes: Vec<u8>) -> Option<Self> {
        let is_open = bytes.pop()? != 0;
        Some((u64::from_bytes(bytes)?, is_open))
    }
}
