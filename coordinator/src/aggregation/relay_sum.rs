//! Sums of updates from a relay.
//!
//! A relay accumulates its region's updates into the same fixed-point integers as the coordinator. Integer
//! addition is associative, so the mean has the same bits as if each update had arrived separately.

use super::{numerics::BLOCK, payload::ReceivedPayload};
use crate::machine::AcceptedUpdate;
use algorithms::fold::{UploadMetadata, find_out_of_range};
use std::{io, ops::Range};

/// The number of 4-byte words per element of a sum.
pub(crate) const WORDS_PER_SUM_ELEMENT: usize = 2;

/// The sum of several workers' validated updates.
#[derive(Debug)]
pub(crate) struct RelaySum {
    pub(crate) round: u64,
    pub(crate) updates: Vec<AcceptedUpdate>,
    /// The aggregation metadata of each update.
    pub(crate) metadata: Vec<UploadMetadata>,
    /// The concatenated sums of the run's accumulators.
    pub(crate) elements: SumElements,
}

/// A payload of 8-byte integers. It is read block by block, because a copy would take twice the model's size.
#[derive(Debug)]
pub(crate) struct SumElements(pub(crate) ReceivedPayload);

impl SumElements {
    fn length(&self) -> usize {
        self.0.length() / WORDS_PER_SUM_ELEMENT
    }

    fn read(&self, range: Range<usize>) -> io::Result<Vec<i64>> {
        let mut elements = vec![0; range.len()];
        self.0.fill(bytemuck::cast_slice_mut(&mut elements), range.start * WORDS_PER_SUM_ELEMENT)?;
        Ok(elements)
    }

    pub(crate) fn to_vec(&self) -> io::Result<Vec<i64>> {
        self.read(0..self.length())
    }

    /// Returns the index of the first element that this many updates cannot add up to.
    pub(crate) fn find_out_of_range(&self, updates: usize) -> io::Result<Option<usize>> {
        for start in (0..self.length()).step_by(BLOCK) {
            if let Some(at) = find_out_of_range(&self.read(start..self.length().min(start + BLOCK))?, updates)
            {
                return Ok(Some(start + at));
            }
        }
        Ok(None)
    }

    /// Adds the elements from `start` on to `sum`, and returns the largest magnitude among them. After an error, `sum`
    /// must be discarded.
    pub(super) fn add_to(&self, sum: &mut [i64], start: usize) -> io::Result<u64> {
        let mut largest = 0;
        for (block, start) in sum.chunks_mut(BLOCK).zip((start..).step_by(BLOCK)) {
            let elements = self.read(start..start + block.len())?;
            largest = elements.iter().map(|element| element.unsigned_abs()).fold(largest, u64::max);
            block.iter_mut().zip(elements).for_each(|(own, more)| *own = own.wrapping_add(more));
        }
        Ok(largest)
    }
}
