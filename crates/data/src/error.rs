//! Errors in local data, in words that let its owner repair it.
//!
//! Every message names the file, what was found and what was expected: the people who read it have
//! the file, we never do. What leaves a site is [`DataError::without_cells`] alone.

use super::table::Refusal;
use std::path::{Path, PathBuf};

/// Why data could not be loaded, recognised or divided.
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
    /// A file or folder that the source needs is not there.
    #[error("{}: {wanted} not found", path.display())]
    Missing {
        /// Place where it was looked for.
        path: PathBuf,
        /// Description of the missing file or folder.
        wanted: String,
    },
    /// A file's content is not what its format promises.
    #[error("{}: {problem}; expected {expected}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// Problem that was found.
        problem: String,
        /// Description of valid content.
        expected: String,
    },
    /// A cell is not what its column promises.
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
    /// A table or text is not read as it is.
    #[error("{}: {refusal}", path.display())]
    Table {
        /// The file.
        path: PathBuf,
        /// Why, and the key that decides.
        refusal: Refusal,
    },
    /// A run's schema uses a column that the site's owner has excluded.
    #[error("{0}")]
    Excluded(Refusal),
    /// A key of the data configuration has a value that cannot work.
    #[error("data configuration: {key} is {value}; expected {expected}")]
    Config {
        /// The key.
        key: &'static str,
        /// Refused value.
        value: String,
        /// Description of a valid value.
        expected: String,
    },
    /// `--data` names something that is no known data set.
    #[error("{}: no known data set; looked for {looked_for}", path.display())]
    Unknown {
        /// The file or folder.
        path: PathBuf,
        /// The layouts that were looked for.
        looked_for: String,
    },
    /// The data set cannot be divided as asked.
    #[error("cannot divide {examples} examples among {} ({kind}): {problem}", counted_clients(*.clients))]
    Partition {
        /// The partition's kind, as in the run file.
        kind: &'static str,
        /// Examples to divide.
        examples: usize,
        /// Clients asked for; 0: as many as the division names.
        clients: usize,
        /// Why it cannot be done, and what would help.
        problem: String,
    },
}

fn counted_clients(clients: usize) -> String {
    if clients == 0 { "clients".to_owned() } else { format!("{clients} clients") }
}

impl DataError {
    /// Text that other machines may see: never a cell, a path or a text of a file.
    pub fn without_cells(&self) -> String {
        match self {
            Self::Cell { line, column, expected, .. } => {
                format!("line {line}, column {column}: not {expected}")
            }
            Self::Table { refusal, .. } | Self::Excluded(refusal) => refusal.without_cells(),
            Self::Config { .. } | Self::Partition { .. } => self.to_string(),
            Self::Read { source, .. } => format!("the data cannot be read ({})", source.kind()),
            Self::Missing { .. } | Self::Malformed { .. } | Self::Unknown { .. } => {
                "the data cannot be read as they are; the log of their owner says why".to_owned()
            }
        }
    }

    pub(crate) fn malformed(path: &Path, problem: impl Into<String>, expected: impl Into<String>) -> Self {
        Self::Malformed { path: path.to_owned(), problem: problem.into(), expected: expected.into() }
    }

    pub(crate) fn missing(path: &Path, wanted: impl Into<String>) -> Self {
        Self::Missing { path: path.to_owned(), wanted: wanted.into() }
    }

    pub(crate) fn table(path: &Path) -> impl FnOnce(Refusal) -> Self + '_ {
        move |refusal| Self::Table { path: path.to_owned(), refusal }
    }

    pub(crate) fn read(path: &Path) -> impl FnOnce(std::io::Error) -> Self + '_ {
        move |source| Self::Read { path: path.to_owned(), source }
    }
}
