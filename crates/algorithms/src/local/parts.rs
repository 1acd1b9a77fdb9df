//! Cuts the vectors of a local step into parts, for threads that the caller has.
//!
//! One core does not reach the speed of memory on a large machine. Parts have a fixed length, and what is summed over
//! them is added up in their order, so that threads never show in a result.

/// Scalars of a part: enough to outweigh waking a thread. Part of the definition of a norm.
pub(super) const PART: usize = 1 << 20;
/// Most vectors that a built-in update keeps beside the weights.
const KEPT: usize = 3;

/// An independent piece of a pass.
pub type StepTask<'a> = Box<dyn FnOnce() + Send + 'a>;

/// Threads on which the passes of a step run.
pub trait Threads {
    /// Does all tasks, in any order.
    fn run(&self, tasks: Vec<StepTask<'_>>);
}

/// The caller's thread alone.
#[derive(Debug, Clone, Copy)]
pub struct OneThread;

impl Threads for OneThread {
    fn run(&self, tasks: Vec<StepTask<'_>>) {
        for task in tasks {
            task();
        }
    }
}

/// The same range of all vectors that a step writes.
#[derive(Debug)]
pub(super) struct StepSlices<'a, S> {
    /// Place of the first scalar in the model.
    pub(super) first: usize,
    pub(super) w: &'a mut [S],
    pub(super) grad: &'a mut [S],
    /// State of the update; vectors that it does not have are empty.
    pub(super) kept: [&'a mut [S]; KEPT],
}

impl<'a, S: Send> StepSlices<'a, S> {
    pub(super) fn whole(w: &'a mut [S], grad: &'a mut [S], kept: &'a mut [Vec<S>]) -> Self {
        let mut kept = kept.iter_mut().map(Vec::as_mut_slice);
        Self { first: 0, w, grad, kept: std::array::from_fn(|_| kept.next().unwrap_or_default()) }
    }

    /// Lends the part.
    pub(super) fn reborrow(&mut self) -> StepSlices<'_, S> {
        StepSlices {
            first: self.first,
            w: self.w,
            grad: self.grad,
            kept: self.kept.each_mut().map(|kept| &mut **kept),
        }
    }

    /// The same range of a vector that is only read; nothing of one that is empty.
    pub(super) fn of<'b>(&self, vector: &'b [S]) -> &'b [S] {
        if vector.is_empty() { vector } else { &vector[self.first..][..self.w.len()] }
    }

    /// Takes at most `length` scalars off the front.
    pub(super) fn take(&mut self, length: usize) -> Self {
        let taken = Self {
            first: self.first,
            w: front(&mut self.w, length),
            grad: front(&mut self.grad, length),
            kept: self.kept.each_mut().map(|kept| front(kept, length)),
        };
        self.first += taken.w.len();
        taken
    }

    /// Calls `f` with each part, and adds up what it gives.
    pub(super) fn sum(mut self, threads: &dyn Threads, f: &(dyn Fn(StepSlices<'_, S>) -> f64 + Sync)) -> f64 {
        if self.w.len() <= PART {
            return f(self);
        }
        let mut results = vec![0.0; self.w.len().div_ceil(PART)];
        let tasks = results.iter_mut().map(|result| -> StepTask<'_> {
            let part = self.take(PART);
            Box::new(move || *result = f(part))
        });
        threads.run(tasks.collect());
        results.iter().sum()
    }
}

/// Takes at most `length` scalars off a slice.
#[allow(clippy::mut_mut, reason = "the slice itself becomes shorter")]
fn front<'a, S>(rest: &mut &'a mut [S], length: usize) -> &'a mut [S] {
    rest.split_off_mut(..length.min(rest.len())).unwrap_or_default()
}
