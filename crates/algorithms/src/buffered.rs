//! Buffers of a model beside any algorithm: what the forward pass moves and no gradient does, such as BatchNorm's
//! running means and variances.
//!
//! They are a server vector of their own length. Workers receive it, train with it and send how it changed; the
//! server adds the mean of these changes by examples, and nothing else. An optimiser's step would make variances
//! negative, and a control variate of them has no meaning, so the wrapped rule never sees them.
//!
//! Updates are folded in fixed point, whose elements end at [`ELEMENT_MAX`], while the variance of raw pixels is in
//! the thousands: each tensor's change is divided by a power of two that both sides take from what was sent down.
//! Changes that are too large even so are cut, and the rest comes with the next rounds.

use crate::{
    Algorithm, Finished, LocalRun, RoundFacts, Scalar, Vectors,
    fold::{ELEMENT_MAX, Fold, Scale, Weighting},
};
use std::sync::{Arc, Mutex, PoisonError};

/// Name of the buffers as a server vector, in what is sent down and up, and in what a local run carries out.
pub const BUFFERS: &str = "buffers";
/// Largest magnitude of a scaled change.
const CHANGE_MAX: f64 = ELEMENT_MAX - 1.0;
/// Rounding in `f32` and in the fold moves an element by less than this part of its tensor's unit.
const RESOLUTION: f64 = 1.0 / 1_048_576.0;

/// An algorithm, with a model's buffers beside it.
#[derive(Debug)]
pub struct Buffered<S: Scalar = f32> {
    base: Box<dyn Algorithm<S>>,
    /// Scalars of each tensor, in their order.
    tensors: Vec<usize>,
    server_vectors: &'static [&'static str],
    down: &'static [&'static str],
}

impl<S: Scalar> Buffered<S> {
    /// Wraps `base` for buffers of so many scalars each.
    pub fn new(base: Box<dyn Algorithm<S>>, tensors: Vec<usize>) -> Self {
        let server_vectors = with_buffers(base.server_vectors());
        let down = with_buffers(base.down());
        Self { base, tensors, server_vectors, down }
    }

    fn length(&self) -> usize {
        self.tensors.iter().sum()
    }

    /// How buffers changed, in units of what was sent down.
    fn change(&self, sent: &[S], end: &[S]) -> Vec<S> {
        assert!(sent.len() == self.length() && end.len() == sent.len(), "buffers: lengths differ");
        let units = self.units(sent).into_iter();
        let scaled = |((before, after), unit): ((&S, &S), f64)| {
            S::of(((after.wide() - before.wide()) / unit).clamp(-CHANGE_MAX, CHANGE_MAX))
        };
        sent.iter().zip(end).zip(units).map(scaled).collect()
    }

    /// The unit of each scalar: the least power of two, from 1 on, that no element of its tensor exceeds.
    fn units(&self, sent: &[S]) -> Vec<f64> {
        let mut units = Vec::with_capacity(sent.len());
        let mut rest = sent;
        for length in &self.tensors {
            let (tensor, after) = rest.split_at(*length);
            rest = after;
            let largest = tensor.iter().map(|x| x.wide().abs()).fold(1.0, f64::max);
            let unit =
                std::iter::successors(Some(1.0), |unit| Some(unit * 2.0)).find(|unit| *unit >= largest);
            units.extend(std::iter::repeat_n(unit.unwrap_or(1.0), *length));
        }
        units
    }
}

/// The names, and [`BUFFERS`]. The trait wants them for the life of the program, so that each list is made once.
fn with_buffers(names: &'static [&'static str]) -> &'static [&'static str] {
    static KNOWN: Mutex<Vec<&'static [&'static str]>> = Mutex::new(Vec::new());
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let wanted = [names, &[BUFFERS]].concat();
    if let Some(list) = known.iter().find(|list| ***list == *wanted) {
        return list;
    }
    let list: &'static [&'static str] = wanted.leak();
    known.push(list);
    list
}

impl<S: Scalar> Algorithm<S> for Buffered<S> {
    fn base(&self) -> Option<&dyn Algorithm<S>> {
        Some(self.base.as_ref())
    }

    fn server_vectors(&self) -> &'static [&'static str] {
        self.server_vectors
    }

    fn initial(&self, name: &str) -> S {
        if name == BUFFERS { S::ZERO } else { self.base.initial(name) }
    }

    fn length_of(&self, name: &str, d: usize) -> usize {
        if name == BUFFERS { self.length() } else { self.base.length_of(name, d) }
    }

    fn down(&self) -> &'static [&'static str] {
        self.down
    }

    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {
        let mut shapes = self.base.upload(d);
        shapes.push((BUFFERS, self.length()));
        shapes.sort_unstable();
        shapes
    }

    fn folds(&self) -> Vec<Fold> {
        let mut folds = self.base.folds();
        folds.push(Fold { into: BUFFERS, from: BUFFERS, weighting: Weighting::Examples, scale: Scale::One });
        folds
    }

    /// A run that carries no buffers has not changed them.
    fn finish(&self, mut run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        let sent = &down[BUFFERS];
        let end = run.carried.remove(BUFFERS).unwrap_or_else(|| Arc::clone(sent));
        let change = self.change(sent, &end);
        let mut finished = self.base.finish(run, down, state);
        finished.upload.insert(BUFFERS.to_owned(), Arc::new(change));
        finished
    }

    fn lay_out(&mut self, shapes: &[Vec<usize>]) {
        self.base.lay_out(shapes);
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, facts: &RoundFacts) {
        let buffers = Arc::make_mut(server.get_mut(BUFFERS).expect("a run starts with every server vector"));
        let units = self.units(buffers);
        for ((value, change), unit) in buffers.iter_mut().zip(mean[BUFFERS].iter()).zip(units) {
            let moved = value.wide() + unit * change.wide();
            // The mean of variances is none below zero, but for rounding.
            let rounded_below = moved < 0.0 && moved > -unit * RESOLUTION;
            *value = if rounded_below { S::ZERO } else { S::of(moved) };
        }
        self.base.apply(server, mean, facts);
    }
}
