//! Cells of a column in blocks of rows, each as small as its content allows, and as long as its form lasts: the system
//! takes back what long ones no longer need.
//!
//! Most numbers of a table have few digits: a block of them is whole numbers over one power of ten, two or four bytes
//! each. Their quotient is, to the last bit, the number that reading the digits gave.

use std::ops::Range;

/// The bits of a gap; the number of a word is added to them.
const WORDS: u64 = 0x7ff8_0000_0000_0000;
/// A cell that holds nothing.
pub(super) const GAP: f64 = f64::from_bits(WORDS);
/// Powers of ten that are exact, and by which whole numbers are divided.
pub(super) const TENS: [f64; 16] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
/// Cells that are unpacked at a time: they stay in a processor's cache.
const UNPACKED: usize = 4 << 10;
/// Bytes of a block from which on it gets room of its own from the system, which takes back what is not needed.
const LONG: usize = 512 << 10;
/// Room that the allocator asks the system for, and that costs nothing until it is used.
const MAPPED: usize = 8 << 20;
/// Least whole numbers of two bytes that stand for a gap and for words.
const SHORT_WORDS: i32 = 1 << 10;
/// Least whole numbers of four bytes that stand for a gap and for words.
const LONG_WORDS: i32 = 1 << 24;

/// The number of a cell's word, from 1; 0 for a gap, nothing for a number.
pub(super) fn word_of(cell: f64) -> Option<usize> {
    cell.is_nan().then_some((cell.to_bits() & 0xffff_ffff) as usize)
}

/// The cell of a word by its number; 0 is a gap.
pub(super) fn of_word(number: u32) -> f64 {
    f64::from_bits(WORDS | u64::from(number))
}

/// Cells of a column: numbers, and what [`word_of`] knows.
#[derive(Debug, Default)]
pub(super) struct Cells {
    blocks: Vec<Block>,
    len: usize,
}

#[derive(Debug)]
struct Block {
    /// Row of its first cell.
    first: usize,
    form: Form,
}

/// Cells of a block. The first value of a form with whole numbers is the number of their decimals.
#[derive(Debug)]
enum Form {
    Short(u8, Vec<i16>),
    Long(u8, Vec<i32>),
    Wide(Vec<f64>),
}

/// A whole number of two bytes as one of four.
fn widened(code: i16) -> i32 {
    let word = i32::from(code) - i32::from(i16::MIN);
    if word < SHORT_WORDS { i32::MIN + word } else { i32::from(code) }
}

fn unpacked(code: i32, least: i32, words: i32, tens: f64) -> f64 {
    let above = code.wrapping_sub(least);
    if (0..words).contains(&above) { of_word(above as u32) } else { f64::from(code) / tens }
}

impl Form {
    /// Chooses the smallest form; `decimals`: most digits behind a decimal mark, more than 9 if that is not known.
    fn of(cells: Vec<f64>, decimals: u8) -> Self {
        let Some(long) = Self::long(&cells, decimals) else { return Self::Wide(cells) };
        let is_short = |&code: &i32| {
            let word = code.wrapping_sub(i32::MIN);
            (0..SHORT_WORDS).contains(&word) || (i32::from(i16::MIN) + SHORT_WORDS..1 << 15).contains(&code)
        };
        if !long.iter().all(is_short) {
            return Self::Long(decimals, long);
        }
        let short = |&code: &i32| {
            let word = code.wrapping_sub(i32::MIN);
            (if (0..SHORT_WORDS).contains(&word) { i32::from(i16::MIN) + word } else { code }) as i16
        };
        Self::Short(decimals, long.iter().map(short).collect())
    }

    /// Whole numbers over a power of ten, if all cells are.
    fn long(cells: &[f64], decimals: u8) -> Option<Vec<i32>> {
        let tens = *TENS[..10].get(usize::from(decimals))?;
        let mut long = Vec::with_capacity(cells.len());
        for &cell in cells {
            let code = match word_of(cell) {
                Some(word) if word < LONG_WORDS as usize => i32::MIN + word as i32,
                Some(_) => return None,
                None => {
                    // The conversion cuts off, and ends at the largest number.
                    let code = (cell * tens + f64::copysign(0.5, cell)) as i32;
                    let is_exact = f64::from(code) / tens == cell;
                    is_exact.then_some(code).filter(|code| *code >= i32::MIN + LONG_WORDS)?
                }
            };
            long.push(code);
        }
        Some(long)
    }

    fn len(&self) -> usize {
        match self {
            Self::Short(_, cells) => cells.len(),
            Self::Long(_, cells) => cells.len(),
            Self::Wide(cells) => cells.len(),
        }
    }

    /// Keeps the first cells, and gives back the memory of the others.
    fn truncate(&mut self, len: usize) {
        fn cut<T>(cells: &mut Vec<T>, len: usize) {
            if len < cells.len() {
                cells.truncate(len);
                cells.shrink_to_fit();
            }
        }
        match self {
            Self::Short(_, cells) => cut(cells, len),
            Self::Long(_, cells) => cut(cells, len),
            Self::Wide(cells) => cut(cells, len),
        }
    }

    /// Takes the cells of the next block into this one, if they have room in its form; else gives them back.
    fn join(&mut self, next: Self) -> Option<Self> {
        fn add<T>(cells: &mut Vec<T>, next: impl ExactSizeIterator<Item = T>) {
            let is_full = cells.capacity() - cells.len() < next.len();
            if is_full && cells.len() * size_of::<T>() >= LONG {
                cells.reserve(MAPPED / size_of::<T>());
            }
            cells.extend(next);
        }
        match (self, next) {
            (Self::Short(own, cells), Self::Short(decimals, next)) if *own == decimals => {
                add(cells, next.into_iter());
            }
            (Self::Long(own, cells), Self::Long(decimals, next)) if *own == decimals => {
                add(cells, next.into_iter());
            }
            (Self::Long(own, cells), Self::Short(decimals, next)) if *own == decimals => {
                add(cells, next.into_iter().map(widened));
            }
            (Self::Wide(cells), Self::Wide(next)) => add(cells, next.into_iter()),
            (_, next) => return Some(next),
        }
        None
    }

    /// Appends a part of the block.
    fn append_to(&self, out: &mut Vec<f64>, part: Range<usize>) {
        match self {
            Self::Short(decimals, cells) => {
                let tens = TENS[usize::from(*decimals)];
                let least = i32::from(i16::MIN);
                let cell = |&code: &i16| unpacked(i32::from(code), least, SHORT_WORDS, tens);
                out.extend(cells[part].iter().map(cell));
            }
            Self::Long(decimals, cells) => {
                let tens = TENS[usize::from(*decimals)];
                out.extend(cells[part].iter().map(|&code| unpacked(code, i32::MIN, LONG_WORDS, tens)));
            }
            Self::Wide(cells) => out.extend_from_slice(&cells[part]),
        }
    }
}

impl Cells {
    /// Number of cells.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a block; `decimals`: most digits that a number has behind its mark.
    pub(super) fn push(&mut self, cells: Vec<f64>, decimals: u8) {
        if !cells.is_empty() {
            let first = self.len;
            self.len += cells.len();
            let form = Form::of(cells, decimals);
            let rest = match self.blocks.last_mut() {
                Some(last) => last.form.join(form),
                None => Some(form),
            };
            self.blocks.extend(rest.map(|form| Block { first, form }));
        }
    }

    /// Keeps the first cells.
    pub(super) fn truncate(&mut self, len: usize) {
        self.blocks.retain_mut(|block| {
            block.form.truncate(len.saturating_sub(block.first));
            block.form.len() > 0
        });
        self.len = self.len.min(len);
    }

    /// Appends the cells of some rows.
    pub(super) fn append_to(&self, out: &mut Vec<f64>, rows: Range<usize>) {
        let from = self.blocks.partition_point(|block| block.first + block.form.len() <= rows.start);
        for block in self.blocks[from..].iter().take_while(|block| block.first < rows.end) {
            let start = rows.start.saturating_sub(block.first);
            block.form.append_to(out, start..block.form.len().min(rows.end - block.first));
        }
    }

    /// The cell of a row.
    ///
    /// # Panics
    /// If there is no such row.
    pub(super) fn at(&self, row: usize) -> f64 {
        let mut cell = Vec::with_capacity(1);
        let end = row + 1;
        self.append_to(&mut cell, row..end);
        cell[0]
    }

    /// All cells in order.
    pub(super) fn iter(&self) -> Iter<'_> {
        Iter { cells: self, next: 0, unpacked: Vec::new(), at: 0 }
    }
}

/// Cells of a column, of which some are unpacked at a time.
pub(super) struct Iter<'a> {
    cells: &'a Cells,
    /// First row that was not unpacked.
    next: usize,
    unpacked: Vec<f64>,
    at: usize,
}

impl Iterator for Iter<'_> {
    type Item = f64;

    fn next(&mut self) -> Option<f64> {
        loop {
            if let Some(cell) = self.unpacked.get(self.at) {
                self.at += 1;
                return Some(*cell);
            }
            let end = (self.next + UNPACKED).min(self.cells.len);
            if end == self.next {
                return None;
            }
            self.unpacked.clear();
            self.cells.append_to(&mut self.unpacked, self.next..end);
            (self.next, self.at) = (end, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn cells_take_as_little_room_as_they_can() {
        let form = |cells: &[f64], decimals| match Form::of(cells.to_vec(), decimals) {
            Form::Short(..) => 2,
            Form::Long(..) => 4,
            Form::Wide(..) => 8,
        };
        assert_eq!(form(&[1.25, GAP, of_word(3), -300.25], 2), 2);
        assert_eq!(form(&[1.25, 327.68], 2), 4);
        assert_eq!(form(&[of_word(2_000), 3.0], 0), 4);
        assert_eq!(form(&[0.1, 3e9], 1), 8);
        assert_eq!(form(&[0.125], 2), 8);
    }

    proptest! {
        #[test]
        fn packed_cells_come_back(
            blocks in proptest::collection::vec(
                (proptest::collection::vec((-3_000_000_000i64..3_000_000_000, 0u8..9, 0u32..3_000), 0..40), 0u32..32),
                1..5,
            ),
        ) {
            let (mut cells, mut due) = (Cells::default(), Vec::new());
            for (block, small) in blocks {
                let decimals = block.iter().map(|(_, decimals, _)| *decimals).max().unwrap_or(0);
                let cell = |(digits, decimals, word): &(i64, u8, u32)| match word % 7 {
                    0 => of_word(*word),
                    _ => (digits >> small) as f64 / TENS[usize::from(*decimals)],
                };
                let block: Vec<f64> = block.iter().map(cell).collect();
                due.extend_from_slice(&block);
                cells.push(block, decimals);
            }
            let bits = |cells: &[f64]| cells.iter().map(|cell| cell.to_bits()).collect::<Vec<_>>();
            let all: Vec<f64> = cells.iter().collect();
            prop_assert_eq!(bits(&all), bits(&due));
            let keep = due.len() / 2;
            if keep > 0 {
                prop_assert_eq!(cells.at(keep - 1).to_bits(), due[keep - 1].to_bits());
            }
            cells.truncate(keep);
            let mut rest = Vec::new();
            cells.append_to(&mut rest, keep / 3..keep);
            prop_assert_eq!((cells.len(), bits(&rest)), (keep, bits(&due[keep / 3..keep])));
        }
    }
}
