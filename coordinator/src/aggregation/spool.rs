//! Stores the open round's updates in a file, for robust combiners that need all of them at once, and for
//! updates that exceed the fixed-point format.
//!
//! Only one block of coordinates from each update is in memory at a time, whatever the model's size. The file
//! is unlinked, so it disappears when the round ends or the process dies. An open round is then collected
//! again. Updates are read in worker name order and blocks in index order, so neither arrival order nor
//! threads affect the result.

use algorithms::{
    Vector, Vectors,
    combine::{CombineError, CombinePlan, Combiner, CombinerInput, PairwiseDistances},
    fold::{Fold, UploadMetadata},
};
use platform::fs::FileExt;
use rayon::prelude::*;
use std::{collections::BTreeMap, fs::File, io, ops::Range, path::Path, sync::Arc};

/// The number of elements, over all updates, that one thread holds in memory.
const BLOCK: usize = 1 << 20;
/// The minimum and maximum number of coordinates in a block.
const COORDINATES: Range<usize> = 1_024..16_384;

/// A temporary file that holds the updates of one round.
#[derive(Debug)]
pub struct UpdateSpool {
    file: File,
    /// Names and lengths of the vectors of an upload.
    shapes: Vec<(&'static str, usize)>,
    /// The number of updates in the file.
    written: u64,
    /// The file offset and metadata of each update, by worker and by how many times it was sampled before.
    updates: BTreeMap<(String, usize), (u64, UploadMetadata)>,
}

/// An error from combining spooled updates.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// The spool file cannot be read.
    #[error("the round's updates on disk: {0}")]
    File(#[from] io::Error),
    /// The combiner rejects the updates.
    #[error("the round's updates cannot be combined: {0}")]
    Combine(#[from] CombineError),
}

/// One vector across all spooled updates: its offset and scale factor in each, and each update's weight.
struct SpooledVector {
    updates: Vec<(u64, f64)>,
    weights: Vec<f64>,
    length: usize,
    step: usize,
}

impl UpdateSpool {
    /// Creates an empty spool, and its directory if necessary.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(folder: &Path, shapes: Vec<(&'static str, usize)>) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        Ok(Self { file: tempfile::tempfile_in(folder)?, shapes, written: 0, updates: BTreeMap::new() })
    }

    /// Appends a validated update, which counts `draws` times. `parts` holds its vectors in name order, split
    /// in any way.
    ///
    /// # Errors
    /// Fails if the write fails. The update is then not part of the spool.
    pub fn add(
        &mut self,
        worker: &str,
        metadata: UploadMetadata,
        draws: usize,
        parts: &[&[f32]],
    ) -> io::Result<()> {
        let start = self.written * self.bytes();
        let mut at = start;
        for part in parts {
            let bytes: &[u8] = bytemuck::cast_slice(part);
            self.file.write_all_at(bytes, at)?;
            at += bytes.len() as u64;
        }
        self.written += 1;
        for draw in 0..draws {
            self.updates.insert((worker.to_owned(), draw), (start, metadata));
        }
        Ok(())
    }

    /// Removes a worker's update.
    pub(super) fn remove(&mut self, worker: &str) {
        self.updates.retain(|(name, _), _| name != worker);
    }

    /// Adds the spooled updates to a `mean` of other updates, whose weights sum to `weight`.
    pub(super) fn add_to_mean(&self, fold: &Fold, mean: &mut [f32], weight: u64) -> io::Result<()> {
        let view = self.view(fold);
        let total = weight as f64 + view.weights.iter().sum::<f64>();
        mean.par_chunks_mut(view.step).enumerate().try_for_each(|(number, mean)| {
            let block = self.block(&view, &(number * view.step..number * view.step + mean.len()))?;
            for (at, mean) in mean.iter_mut().enumerate() {
                let sum: f64 =
                    block.iter().zip(&view.weights).map(|(row, weight)| f64::from(row[at]) * weight).sum();
                *mean = ((f64::from(*mean) * weight as f64 + sum) / total) as f32;
            }
            Ok(())
        })
    }

    fn bytes(&self) -> u64 {
        self.shapes.iter().map(|(_, length)| *length as u64 * 4).sum()
    }

    /// Aggregates each of `folds` with this combiner. `centre` returns the previous aggregate by name, and
    /// `None` stands for zero.
    ///
    /// # Errors
    /// Fails if the file cannot be read or there are too few updates.
    pub fn combine(
        &self,
        combiner: &Combiner,
        folds: &[Fold],
        centre: impl Fn(&str) -> Option<Vector>,
    ) -> Result<Vectors, SpoolError> {
        let mut means = Vectors::new();
        for fold in folds {
            let view = self.view(fold);
            let centre = centre(fold.into).filter(|centre| centre.len() == view.length);
            let centre = centre.as_ref().map(|centre| centre.as_slice());
            let distances = match combiner.needs() {
                CombinerInput::Distances => self.distances(&view, centre)?,
                CombinerInput::All | CombinerInput::Each => PairwiseDistances::new(view.updates.len()),
            };
            let choice = combiner.choose(&view.weights, &distances)?;
            means.insert(fold.into.to_owned(), Arc::new(self.apply(&view, &choice, centre)?));
        }
        Ok(means)
    }

    fn view(&self, fold: &Fold) -> SpooledVector {
        let at = self.shapes.iter().position(|(name, _)| *name == fold.from);
        let at = at.expect("the algorithm uploads every vector that it aggregates");
        let start: u64 = self.shapes[..at].iter().map(|(_, length)| *length as u64 * 4).sum();
        let update = |(slot, metadata): &(u64, UploadMetadata)| (slot + start, fold.factor(metadata));
        let updates: Vec<(u64, f64)> = self.updates.values().map(update).collect();
        SpooledVector {
            weights: self
                .updates
                .values()
                .map(|(_, metadata)| fold.uncapped_weight(metadata) as f64)
                .collect(),
            length: self.shapes[at].1,
            step: (BLOCK / updates.len().max(1)).clamp(COORDINATES.start, COORDINATES.end),
            updates,
        }
    }

    /// Reads the same coordinates of each update.
    fn block(&self, view: &SpooledVector, range: &Range<usize>) -> io::Result<Vec<Vec<f32>>> {
        let read = |(start, factor): &(u64, f64)| {
            let mut values = vec![0.0_f32; range.len()];
            let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut values);
            self.file.read_exact_at(bytes, start + range.start as u64 * 4)?;
            if *factor != 1.0 {
                for value in &mut values {
                    *value = (f64::from(*value) * factor) as f32;
                }
            }
            Ok(values)
        };
        view.updates.iter().map(read).collect()
    }

    fn distances(
        &self,
        view: &SpooledVector,
        centre: Option<&[f32]>,
    ) -> Result<PairwiseDistances, SpoolError> {
        let mut sum = PairwiseDistances::new(view.updates.len());
        let starts: Vec<usize> = (0..view.length).step_by(view.step).collect();
        // Process one block per thread at a time, and add the results in block order.
        for some in starts.chunks(rayon::current_num_threads().max(1)) {
            let of = |start: &usize| {
                let range = *start..(start + view.step).min(view.length);
                let block = self.block(view, &range)?;
                let rows: Vec<&[f32]> = block.iter().map(Vec::as_slice).collect();
                let mut part = PairwiseDistances::new(rows.len());
                part.add(&rows, centre.map(|centre| &centre[range]));
                Ok::<_, SpoolError>(part)
            };
            let parts: Vec<PairwiseDistances> = some.par_iter().map(of).collect::<Result<_, _>>()?;
            for part in &parts {
                sum.merge(part);
            }
        }
        Ok(sum)
    }

    fn apply(
        &self,
        view: &SpooledVector,
        choice: &CombinePlan,
        centre: Option<&[f32]>,
    ) -> Result<Vec<f32>, SpoolError> {
        let mut out = vec![0.0; view.length];
        out.par_chunks_mut(view.step).enumerate().try_for_each(|(number, out)| {
            let range = number * view.step..number * view.step + out.len();
            let block = self.block(view, &range)?;
            let rows: Vec<&[f32]> = block.iter().map(Vec::as_slice).collect();
            choice.apply(&rows, centre.map(|centre| &centre[range]), out);
            Ok::<_, SpoolError>(())
        })?;
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::{
        fold::{Scale, Weighting},
        seed,
    };

    const D: usize = 40_000;
    const FOLDS: [Fold; 2] = [
        Fold { into: "delta", from: "delta", weighting: Weighting::Examples, scale: Scale::One },
        Fold { into: "direction", from: "delta", weighting: Weighting::Uniform, scale: Scale::InverseSteps },
    ];

    fn update(worker: u64) -> (String, UploadMetadata, Vec<f32>) {
        let value =
            |at: u64| seed::unit_interval(seed::mix(worker << 32 | at)) as f32 - 0.5 + worker as f32 * 0.01;
        let metadata = UploadMetadata { examples: worker + 1, steps: 2, lr: 0.1 };
        (format!("w{worker}"), metadata, (0..D as u64).map(value).collect())
    }

    fn spooled(order: &[u64]) -> UpdateSpool {
        let folder = tempfile::tempdir().unwrap();
        let mut spool = UpdateSpool::create(&folder.path().join("new"), vec![("delta", D)]).unwrap();
        for worker in order {
            let (name, metadata, values) = update(*worker);
            let (head, tail) = values.split_at(D / 3);
            spool.add(&name, metadata, 1, &[head, tail]).unwrap();
        }
        spool
    }

    fn all() -> [Combiner; 8] {
        [
            Combiner::WeightedMean {},
            Combiner::Median {},
            Combiner::TrimmedMean { trim: 0.2 },
            Combiner::Krum { byzantine: 1 },
            Combiner::MultiKrum { byzantine: 1, keep: None },
            Combiner::Bulyan { byzantine: 1 },
            Combiner::GeometricMedian { iterations: 4, smoothing: 1e-6 },
            Combiner::CentredClipping { radius: 1.0, iterations: 2 },
        ]
    }

    #[test]
    fn spooled_blocks_match_the_vectors_in_memory() {
        let order: Vec<u64> = (0..7).collect();
        let updates: Vec<Vec<f32>> = order.iter().map(|worker| update(*worker).2).collect();
        let rows: Vec<&[f32]> = updates.iter().map(Vec::as_slice).collect();
        let weights: Vec<f64> = (1..8).map(f64::from).collect();
        let centre = Arc::new(vec![0.02_f32; D]);
        for combiner in all() {
            let spool = spooled(&order);
            let means = spool.combine(&combiner, &FOLDS[..1], |_| Some(Arc::clone(&centre))).unwrap();
            let whole = combiner.combine(&rows, &weights, Some(&centre)).unwrap();
            let near = means["delta"].iter().zip(&whole).all(|(a, b)| (a - b).abs() <= 1e-6);
            assert!(near, "{combiner:?}");
        }
    }

    #[test]
    fn results_do_not_depend_on_order_or_thread_count() {
        for combiner in all() {
            let of = |order: &[u64], threads| {
                let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
                let spool = spooled(order);
                pool.install(|| spool.combine(&combiner, &FOLDS, |_| None).unwrap())
            };
            let one = of(&[0, 1, 2, 3, 4, 5, 6], 1);
            assert_eq!(one, of(&[6, 2, 0, 5, 1, 4, 3], 3), "{combiner:?}");
            assert_ne!(one["delta"], one["direction"]);
        }
    }

    #[test]
    fn too_few_updates_for_the_combiner_is_an_error() {
        let error = spooled(&[0, 1]).combine(&Combiner::Krum { byzantine: 1 }, &FOLDS, |_| None);
        assert!(error.unwrap_err().to_string().contains("`krum` needs at least 5 updates"));
    }
}
