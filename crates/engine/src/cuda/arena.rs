//! The scratch memory of one stream: a single allocation that all of its steps and graphs share.
//!
//! An array's offset depends only on the arrays that were taken and returned before it. A dry run of a step
//! therefore measures exactly how large the arena must be for that step.

use super::{
    array::{DeviceAllocation, rounded},
    device::DeviceError,
};
use crate::EngineError;
use cudarc::driver::CudaContext;
use platform::sync::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The byte ranges in use, as lengths by offset.
#[derive(Debug, Default)]
struct Ranges(BTreeMap<usize, usize>);

impl Ranges {
    /// Takes the first gap that holds `bytes`, and returns its offset.
    fn take(&mut self, bytes: usize) -> usize {
        let mut offset = 0;
        for (&start, &length) in &self.0 {
            if start - offset >= bytes {
                break;
            }
            offset = start + length;
        }
        self.0.insert(offset, bytes);
        offset
    }

    fn release(&mut self, offset: usize) {
        self.0.remove(&offset);
    }
}

#[derive(Debug, Default)]
struct ArenaState {
    memory: Option<DeviceAllocation>,
    taken: Ranges,
    /// During a dry run, the end of the highest range so far.
    measured: Option<usize>,
}

impl ArenaState {
    fn capacity(&self) -> usize {
        self.memory.as_ref().map_or(0, DeviceAllocation::bytes)
    }
}

/// Scratch memory that grows only between steps, to the size of the largest one.
#[derive(Debug, Default)]
pub(super) struct ScratchArena(Mutex<ArenaState>);

impl ScratchArena {
    /// Returns the size in bytes.
    pub(super) fn capacity(&self) -> usize {
        lock(&self.0).capacity()
    }

    /// Returns whether a dry run is in progress. Its arrays have no memory, so no work may be enqueued.
    pub(super) fn is_measuring(&self) -> bool {
        lock(&self.0).measured.is_some()
    }

    /// Calls `step` as a dry run, and returns the bytes that it needs.
    pub(super) fn measure<T>(
        &self,
        step: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<usize, EngineError> {
        lock(&self.0).measured = Some(0);
        let outcome = step().map(drop);
        let bytes = lock(&self.0).measured.take().unwrap_or(0);
        outcome.map(|()| bytes)
    }

    /// Replaces the memory, which invalidates every address in it. Returns false, and leaves the arena empty, if
    /// the GPU has too little free memory.
    pub(super) fn resize(&self, context: &Arc<CudaContext>, bytes: usize) -> Result<bool, DeviceError> {
        let mut state = lock(&self.0);
        assert!(state.taken.0.is_empty(), "scratch memory is resized during a step");
        // The old memory is freed first, so that the peak is the new size.
        state.memory = None;
        state.memory = DeviceAllocation::if_available(context, bytes)?;
        Ok(state.memory.is_some())
    }

    /// Takes `bytes` until the result is dropped.
    pub(super) fn take(self: &Arc<Self>, bytes: usize) -> Result<ScratchRange, DeviceError> {
        let bytes = rounded(bytes);
        let mut state = lock(&self.0);
        let offset = state.taken.take(bytes);
        if let Some(measured) = &mut state.measured {
            *measured = (*measured).max(offset + bytes);
        } else if offset + bytes > state.capacity() {
            state.taken.release(offset);
            return Err(DeviceError::Driver("a step needs more scratch memory than was planned".into()));
        }
        let start = state.memory.as_ref().map_or(0, DeviceAllocation::pointer);
        Ok(ScratchRange { arena: Arc::clone(self), offset, pointer: start + offset as u64 })
    }
}

/// A part of an arena, which returns to it when dropped.
#[derive(Debug)]
pub(super) struct ScratchRange {
    arena: Arc<ScratchArena>,
    offset: usize,
    pointer: u64,
}

impl ScratchRange {
    pub(super) fn pointer(&self) -> u64 {
        self.pointer
    }
}

impl Drop for ScratchRange {
    fn drop(&mut self) {
        lock(&self.arena.0).taken.release(self.offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_neighbours_make_room_for_an_array_of_another_size() {
        let mut ranges = Ranges::default();
        assert_eq!([3, 2, 4].map(|bytes| ranges.take(bytes)), [0, 3, 5]);
        ranges.release(0);
        ranges.release(3);
        assert_eq!([6, 4, 2, 1].map(|bytes| ranges.take(bytes)), [9, 0, 15, 4]);
    }

    #[test]
    fn a_dry_run_measures_the_peak_and_a_real_step_cannot_exceed_the_arena() {
        let arena = Arc::new(ScratchArena::default());
        let step = || {
            let kept = arena.take(1)?;
            drop(arena.take(2_048)?);
            Ok((kept, arena.take(1_024)?))
        };
        assert_eq!(arena.measure(step).unwrap(), 512 + 2_048);
        assert!(!arena.is_measuring());
        assert!(step().unwrap_err().to_string().contains("planned"));
        assert_eq!(arena.measure(step).unwrap(), 512 + 2_048);
    }
}
