//! Errors in local data, worded so that the data owner can fix them.
//!
//! Every message names the file, what was found and what was expected, because only the owner can inspect the
//! file. Only the text of [`DataError::without_cells`] may leave the site.

use super::table::TableReadError;
use std::path::{Path, PathBuf};

/// An error from loading, detecting or partitioning data.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataError {
    /// The operating system refused to read a file or folder.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file or folder.
        path: PathBuf,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// A file or folder that the source needs is missing.
    #[error("{}: {wanted} not found", path.display())]
    Missing {
        /// The path that was searched.
        path: PathBuf,
        /// Description of the missing file or folder.
        wanted: String,
    },
    /// A file's content does not match its format.
    #[error("{}: {problem}; expected {expected}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// Problem that was found.
        problem: String,
        /// Description of valid content.
        expected: String,
    },
    /// A cell does not match the type of its column.
    #[error("{}: line {line}, column {column}: {cell:?}; expected {expected}", path.display())]
    Cell {
        /// The file.
        path: PathBuf,
        /// Line in which the row begins.
        line: u64,
        /// The column's name.
        column: String,
        /// Text of the cell.
        cell: String,
        /// Description of a valid cell.
        expected: &'static str,
    },
    /// A table or text file was rejected.
    #[error("{}: {refusal}", path.display())]
    Table {
        /// The file.
        path: PathBuf,
        /// The reason, and the configuration key that it concerns.
        refusal: TableReadError,
    },
    /// A run's schema uses a column that the site's owner has excluded.
    #[error("{0}")]
    Excluded(TableReadError),
    /// A key of the data configuration has an invalid value.
    #[error("data configuration: {key} is {value}; expected {expected}")]
    Config {
        /// The key.
        key: &'static str,
        /// The rejected value.
        value: String,
        /// Description of a valid value.
        expected: String,
    },
    /// The path given with `--data` holds no data set in a known format.
    #[error("{}: no known data set; looked for {looked_for}", path.display())]
    Unknown {
        /// The file or folder.
        path: PathBuf,
        /// The layouts that were looked for.
        looked_for: String,
    },
    /// The data set cannot be partitioned as requested.
    #[error("cannot divide {examples} examples among {} ({kind}): {problem}", counted_clients(*.clients))]
    Partition {
        /// The partition's kind, as in the run file.
        kind: &'static str,
        /// Number of examples to partition.
        examples: usize,
        /// Requested number of clients, or 0 if the partition itself determines the number.
        clients: usize,
        /// The reason, and how to fix it.
        problem: String,
    },
}

/// Formats a count with a regular English noun, such as "1 row" or "2 rows".
pub(crate) fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn counted_clients(clients: usize) -> String {
    if clients == 0 { "clients".to_owned() } else { plural(clients, "client") }
}

impl DataError {
    /// Returns a message that is safe to send to other machines. It contains no cell values, paths or file
    /// contents.
    pub fn without_cells(&self) -> String {
        match self {
            Self::Cell { line, column, expected, .. } => {
                format!("line {line}, column {column}: not {expected}")
            }
            Self::Table { refusal, .. } | Self::Excluded(refusal) => refusal.without_cells(),
            Self::Config { .. } | Self::Partition { .. } => self.to_string(),
            Self::Read { source, .. } if source.kind() == std::io::ErrorKind::NotFound => {
                "the data cannot be read, because a file is missing; the data owner's log has its path"
                    .to_owned()
            }
            Self::Read { source, .. } => format!("the data cannot be read ({})", source.kind()),
            Self::Missing { .. } | Self::Malformed { .. } | Self::Unknown { .. } => {
                "the data cannot be read; see the data owner's log for the reason".to_owned()
            }
        }
    }

    /// Returns the typed form of the error, if it has one.
    pub fn message(&self) -> Option<&causes::Message> {
        match self {
            Self::Table { refusal, .. } | Self::Excluded(refusal) => refusal.message.as_deref(),
            _ => None,
        }
    }

    pub(crate) fn malformed(path: &Path, problem: impl Into<String>, expected: impl Into<String>) -> Self {
        Self::Malformed { path: path.to_owned(), problem: problem.into(), expected: expected.into() }
    }

    pub(crate) fn missing(path: &Path, wanted: impl Into<String>) -> Self {
        Self::Missing { path: path.to_owned(), wanted: wanted.into() }
    }

    pub(crate) fn table(path: &Path) -> impl FnOnce(TableReadError) -> Self + '_ {
        move |refusal| Self::Table { path: path.to_owned(), refusal }
    }

    pub(crate) fn read(path: &Path) -> impl FnOnce(std::io::Error) -> Self + '_ {
        move |source| Self::Read { path: path.to_owned(), source }
    }
}
