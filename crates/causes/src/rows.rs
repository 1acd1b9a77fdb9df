//! What became of the rows that were read.

use crate::Code;
use serde::{Deserialize, Serialize};

/// The rows of a site or a run, by what became of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RowTally {
    /// All rows, if every site has reported that number.
    pub read: Option<u64>,
    /// The rows that were trained on or analysed.
    pub used: u64,
    /// The rows that were kept for evaluation.
    pub held_out: u64,
    /// The other rows.
    pub left_out: Vec<LeftOutRows>,
}

/// The rows that one cause has left out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftOutRows {
    /// The name of the cause's code.
    pub code: String,
    /// The column at fault. Empty if there is no single one.
    pub column: String,
    /// The number of rows.
    pub rows: u64,
}

impl RowTally {
    /// Counts rows as left out.
    pub fn leave_out(&mut self, code: Code, column: &str, rows: u64) {
        self.add_left_out(LeftOutRows { code: code.name().to_owned(), column: column.to_owned(), rows });
    }

    /// Adds rows to the entry with the same cause and column.
    pub fn add_left_out(&mut self, more: LeftOutRows) {
        match self
            .left_out
            .iter_mut()
            .find(|known| (&known.code, &known.column) == (&more.code, &more.column))
        {
            Some(known) => known.rows = known.rows.saturating_add(more.rows),
            None if more.rows > 0 => self.left_out.push(more),
            None => {}
        }
    }

    /// Returns the number of rows that are used, held out or left out.
    pub fn explained(&self) -> u64 {
        self.left_out
            .iter()
            .map(|part| part.rows)
            .chain([self.used, self.held_out])
            .fold(0, u64::saturating_add)
    }
}
