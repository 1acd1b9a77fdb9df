//! Holds out about a tenth of a site's rows in a private analysis.
//!
//! The rule of exact runs adjusts the share, so that one row can change the roles of others. Here a hash of a row's cells
//! and of the number of its earlier copies decides. Copies are interchangeable, so adding or removing a row changes one of
//! the two parts by one row, and the sensitivity of a sum over either part is that of one row. Numbering the copies keeps
//! a table of a few categories usable.

use crate::{Columns, Values, trees::mix};

/// One row in this many is held out.
pub(super) const PARTS: u64 = 10;

pub(super) struct SplitRows {
    pub(super) training: Columns,
    pub(super) held_out: Columns,
}

impl SplitRows {
    pub(super) fn new(rows: &Columns) -> Self {
        let [training, held_out] = private_split(rows).map(|part| rows.select_rows(&part));
        Self { training, held_out }
    }
}

/// Returns the indices of the training rows and of the held-out rows of a private analysis.
pub fn private_split(rows: &Columns) -> [Vec<usize>; 2] {
    let cells = |row: usize| {
        rows.values().iter().map(move |values| match values {
            Values::Numbers(numbers) => numbers[row].to_bits(),
            Values::Codes(codes) => codes[row].into(),
        })
    };
    let mut order: Vec<(u64, usize)> = (0..rows.rows()).map(|row| (cells(row).fold(0, mix), row)).collect();
    // Rows whose hashes collide are not copies.
    let compare = |a: &(u64, usize), b: &(u64, usize)| a.0.cmp(&b.0).then_with(|| cells(a.1).cmp(cells(b.1)));
    order.sort_unstable_by(compare);
    let (mut training, mut held_out) = (Vec::new(), Vec::new());
    for copies in order.chunk_by(|a, b| compare(a, b).is_eq()) {
        for (&(hash, row), number) in copies.iter().zip(0..) {
            if mix(hash, number).is_multiple_of(PARTS) { &mut held_out } else { &mut training }.push(row);
        }
    }
    [training, held_out]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Column, ColumnKind};

    #[test]
    fn a_table_of_copies_is_split_evenly_and_one_row_changes_one_count() {
        let columns = [Column { name: "x".to_owned(), kind: ColumnKind::YesNo }];
        let counts = |values: &[f64]| {
            let split = SplitRows::new(&Columns::from_numbers(&columns, vec![values.to_vec()]).unwrap());
            let count =
                |rows: &Columns, x| (0..rows.rows()).filter(|&row| rows.values()[0].get(row) == x).count();
            [&split.training, &split.held_out].map(|rows| [count(rows, 0.0), count(rows, 1.0)]).concat()
        };
        let values: Vec<f64> = (0..2_000).map(|row| f64::from(row % 2)).collect();
        assert!(counts(&values)[2..].iter().all(|held_out| (70..130).contains(held_out)));
        for first in 0..30 {
            let [before, after] = [first, first + 1].map(|first| counts(&values[first..]));
            assert_eq!(before.iter().zip(after).map(|(a, b)| a.abs_diff(b)).sum::<usize>(), 1);
        }
    }
}
