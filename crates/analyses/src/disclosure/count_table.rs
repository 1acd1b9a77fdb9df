//! Adds up counts over all sites, although the sites share no list of what they count.
//!
//! Each site adds its counts to a hash table, whose sum is part of the size round. A second word in each slot shows whether
//! all counts in it belong to one key. A total that cannot be read is unknown.

use std::{collections::BTreeMap, ops::Range};

use algorithms::seed::derive;

const SLOTS: usize = 1 << 14;
/// The number of slots to which each count is added.
const COPIES: u64 = 4;

/// One site's counts by key, and the sum of all sites' tables.
#[derive(Debug, Default)]
pub struct CountTable {
    counts: BTreeMap<u64, u64>,
    totals: Option<Vec<i64>>,
}

/// Returns the slots of a key, and its check value.
fn slots(key: u64) -> (impl Iterator<Item = usize>, i64) {
    let width = SLOTS as u64 / COPIES;
    let slots = (0..COPIES).map(move |copy| (copy * width + derive(key, "slot", &[copy]) % width) as usize);
    (slots, (derive(key, "check", &[]) % CountTable::MODULUS as u64) as i64)
}

fn words(slot: usize) -> Range<usize> {
    2 * slot..2 * slot + 2
}

impl CountTable {
    /// The words that a table adds to the answer of a size round.
    pub const WORDS: usize = 2 * SLOTS;
    /// Those words are added modulo this number.
    pub const MODULUS: i64 = 1 << 30;

    /// `totals` is the sum of all sites' [`Self::answer`], if the size round has ended.
    pub fn new(totals: Option<Vec<i64>>) -> Self {
        Self { counts: BTreeMap::new(), totals }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.totals.is_none()
    }

    /// Records this site's count, and returns the total. A total below the count is unknown, because the site had not yet
    /// made that comparison in the size round.
    pub(super) fn pool(&mut self, key: u64, count: u64) -> Option<u64> {
        self.counts.extend((count > 0).then_some((key, count)));
        let (totals, (slots, check)) = (self.totals.as_ref()?, slots(key));
        let read = |slot| {
            let &[total, checked] = totals.get(words(slot))? else { return None };
            let total = total.rem_euclid(Self::MODULUS);
            (total * check % Self::MODULUS == checked.rem_euclid(Self::MODULUS)).then_some(total as u64)
        };
        slots.filter_map(read).min().filter(|total| *total >= count)
    }

    /// Returns this site's words for the size round.
    pub fn answer(&self) -> Vec<i64> {
        let mut answer = vec![0; Self::WORDS];
        for (&key, &count) in &self.counts {
            let ((slots, check), count) = (slots(key), count as i64 % Self::MODULUS);
            for slot in slots {
                for (word, term) in answer[words(slot)].iter_mut().zip([count, count * check]) {
                    *word = (*word + term) % Self::MODULUS;
                }
            }
        }
        answer
    }
}
