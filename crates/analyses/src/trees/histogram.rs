//! Sums gradient pairs by feature and bin. Training spends most of its time here.
//!
//! Three choices make the loop fast:
//!
//! * The row count shares a word with the Hessian, so an update is one 128-bit addition.
//! * A bin is a byte that indexes an array of at least 256 slots, so the loop has no bounds checks.
//! * A batch of rows is gathered first and then added eight features at a time. The cache misses of a sparse
//!   node overlap, and the slots in use fit in the L1 cache.

use super::objective::GradientPair;

/// The words of a bin in an answer: the sums of gradients and Hessians, and the number of rows.
pub(super) const BIN_WORDS: usize = 3;

/// The bins in one lane. A feature with more bins has several lanes, and a row has the byte [`ELSEWHERE`] in
/// those that do not hold its bin.
const LANE_BINS: usize = 255;
const ELSEWHERE: u8 = u8::MAX;
/// More than 256, so that equal bins of different lanes fall into different cache sets.
const LANE_SLOTS: usize = 324;
/// The lanes that are added together.
const GROUP: usize = 8;
const BATCH_ROWS: usize = 1 << 10;
const COUNT_BITS: u32 = 16;
/// The most rows that are added before the slots are unpacked. Their count must fit in [`COUNT_BITS`].
const PACKED_ROWS: usize = 1 << 15;

/// The sum of gradients, and the sum of Hessians above the count.
#[derive(Debug, Clone, Copy, Default)]
#[repr(align(16))]
struct Slot([i64; 2]);

type LaneSlots = [Slot; LANE_SLOTS];

/// The bins of all rows, stored row by row.
#[derive(Debug)]
pub(super) struct BinMatrix {
    /// The number of bins in each lane.
    lanes: Vec<usize>,
    bytes: Vec<[u8; GROUP]>,
    /// Scratch space. The slots of all bins are zero between calls.
    slots: Vec<LaneSlots>,
}

impl BinMatrix {
    /// Transposes `columns`, which hold each feature's bin of every row. `bin_counts` has each feature's size.
    pub(super) fn new(columns: &[Vec<u16>], bin_counts: &[usize]) -> Self {
        let mut sources = Vec::new();
        for (column, &bins) in columns.iter().zip(bin_counts) {
            sources.extend(
                (0..bins).step_by(LANE_BINS).map(|first| (column, first, LANE_BINS.min(bins - first))),
            );
        }
        let groups = sources.len().div_ceil(GROUP);
        let mut bytes = vec![[ELSEWHERE; GROUP]; columns[0].len() * groups];
        for (batch, bytes) in bytes.chunks_mut(BATCH_ROWS * groups).enumerate() {
            for (lane, &(column, first, _)) in sources.iter().enumerate() {
                for (row, &bin) in bytes.chunks_exact_mut(groups).zip(&column[batch * BATCH_ROWS..]) {
                    row[lane / GROUP][lane % GROUP] =
                        usize::from(bin).wrapping_sub(first).min(LANE_BINS) as u8;
                }
            }
        }
        let slots = vec![[Slot::default(); LANE_SLOTS]; groups * GROUP];
        Self { lanes: sources.iter().map(|&(_, _, bins)| bins).collect(), bytes, slots }
    }

    /// Adds the pairs of `rows` to `words`, which has [`BIN_WORDS`] words for each bin of each feature.
    pub(super) fn accumulate(&mut self, rows: &[u32], pairs: &[GradientPair], words: &mut [i64]) {
        let groups = self.slots.len() / GROUP;
        let mut terms = vec![Slot::default(); BATCH_ROWS.min(rows.len())];
        let mut bins = vec![[0; GROUP]; terms.len()];
        for rows in rows.chunks(PACKED_ROWS) {
            for batch in rows.chunks(BATCH_ROWS) {
                for (term, &row) in terms.iter_mut().zip(batch) {
                    let [gradient, hessian] = pairs[row as usize].map(i64::from);
                    *term = Slot([gradient, hessian << COUNT_BITS | 1]);
                }
                for (group, slots) in self.slots.as_chunks_mut().0.iter_mut().enumerate() {
                    for (bins, &row) in bins.iter_mut().zip(batch) {
                        *bins = self.bytes[row as usize * groups + group];
                    }
                    add_batch(slots, &bins[..batch.len()], &terms);
                }
            }
            self.unpack(words);
        }
    }

    fn unpack(&mut self, words: &mut [i64]) {
        let lanes = self.slots.iter_mut().zip(&self.lanes);
        let slots = lanes.flat_map(|(slots, &bins)| &mut slots[..bins]);
        for (slot, words) in slots.zip(words.as_chunks_mut::<BIN_WORDS>().0) {
            let Slot([gradient, packed]) = std::mem::take(slot);
            words[0] += gradient;
            words[1] += packed >> COUNT_BITS;
            words[2] += packed & ((1 << COUNT_BITS) - 1);
        }
    }
}

#[inline(never)]
fn add_batch(slots: &mut [LaneSlots; GROUP], bins: &[[u8; GROUP]], terms: &[Slot]) {
    for (bins, &Slot(term)) in bins.iter().zip(terms) {
        for (lane, &bin) in slots.iter_mut().zip(bins) {
            // Only the slot of `ELSEWHERE` can wrap, and it is never read.
            let slot = &mut lane[usize::from(bin)];
            *slot = Slot([slot.0[0].wrapping_add(term[0]), slot.0[1].wrapping_add(term[1])]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::mix, *};

    #[test]
    fn the_packed_sums_equal_a_plain_loop() {
        // The second feature puts the largest pair of every row into one bin, and the third needs three lanes.
        let bin_counts = [65, 1, 600, 255, 256, 2, 3];
        let rows = 3 * PACKED_ROWS;
        let bin = |row: usize, bins: usize| (mix(row as u64, bins as u64) % bins as u64) as u16;
        let columns = bin_counts.map(|bins| (0..rows).map(|row| bin(row, bins)).collect::<Vec<_>>());
        let pairs: Vec<GradientPair> = (0..rows as i32).map(|row| [row - (1 << 30), 1 << 30]).collect();
        let selected: Vec<u32> = (0..rows as u32).filter(|row| row % 7 > 0).collect();
        let mut expected = Vec::new();
        for (column, bins) in columns.iter().zip(bin_counts) {
            let mut sums = vec![[0_i64; BIN_WORDS]; bins];
            for row in selected.iter().map(|&row| row as usize) {
                let sum = &mut sums[usize::from(column[row])];
                *sum = [sum[0] + i64::from(pairs[row][0]), sum[1] + i64::from(pairs[row][1]), sum[2] + 1];
            }
            expected.extend(sums.concat());
        }
        let mut matrix = BinMatrix::new(&columns, &bin_counts);
        for _ in 0..2 {
            let mut words = vec![0; expected.len()];
            matrix.accumulate(&selected, &pairs, &mut words);
            assert_eq!(words, expected);
        }
    }
}
