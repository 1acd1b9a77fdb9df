//! The position of each tensor in the flat parameter vector, and its initialisation.

use super::{
    buffer::{PooledBuffer, SliceLender},
    cuda::DeviceArray,
    shards::ShardRunner,
    tape::Gradients,
    tensor::{self, Tensor},
};
use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng, SeedableRng},
};
use std::collections::BTreeMap;

/// Name and shape of one tensor, as in PyTorch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TensorSpec {
    /// Path of the parameter, e.g. `layer1.0.conv1.weight`.
    pub name: String,
    /// The size of each dimension, outermost first.
    pub shape: Vec<usize>,
}

/// The distribution of a tensor's initial values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Initialiser {
    /// Uniform on ± the bound.
    Uniform(f32),
    /// Normal with mean 0 and this deviation.
    Normal(f32),
    /// A constant value.
    Constant(f32),
}

/// A handle to a tensor: its index in registration order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TensorId(usize);

#[derive(Debug)]
struct LayoutEntry {
    spec: TensorSpec,
    init: Initialiser,
    offset: usize,
}

impl LayoutEntry {
    fn len(&self) -> usize {
        self.spec.shape.iter().product()
    }

    /// Returns the filter dimensions if this is a convolution's weight.
    fn filters(&self) -> Option<FilterShape> {
        let [count, channels, rows, columns] = self.spec.shape[..] else { return None };
        Some(FilterShape { count, channels, taps: rows * columns })
    }

    /// Returns the tensor's shape in the layout that the kernels use.
    fn kernel_shape(&self) -> Vec<usize> {
        match self.spec.shape[..] {
            [f, c, h, w] => vec![h, w, c, f],
            _ => self.spec.shape.clone(),
        }
    }
}

/// The names, shapes and offsets of a model's tensors.
#[derive(Debug, Default)]
pub(super) struct ParameterLayout {
    entries: Vec<LayoutEntry>,
    sorted: Vec<TensorSpec>,
    parameters: usize,
}

impl ParameterLayout {
    /// Registers a tensor.
    pub(super) fn tensor(&mut self, name: impl Into<String>, shape: &[usize], init: Initialiser) -> TensorId {
        let spec = TensorSpec { name: name.into(), shape: shape.to_vec() };
        self.entries.push(LayoutEntry { spec, init, offset: 0 });
        TensorId(self.entries.len() - 1)
    }

    /// Assigns the tensors their offsets in name order. No tensor may be registered afterwards.
    pub(super) fn seal(&mut self) {
        let mut order: Vec<&mut LayoutEntry> = self.entries.iter_mut().collect();
        order.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
        for entry in order {
            entry.offset = self.parameters;
            self.parameters += entry.len();
            self.sorted.push(entry.spec.clone());
        }
    }

    /// Creates the layout of an externally trained model, keeping the tensors in the given order.
    pub(super) fn from_tensors(tensors: &[(String, Vec<usize>)]) -> Self {
        let mut layout = Self::default();
        for (name, shape) in tensors {
            let spec = TensorSpec { name: name.clone(), shape: shape.clone() };
            let entry = LayoutEntry {
                spec: spec.clone(),
                init: Initialiser::Constant(0.0),
                offset: layout.parameters,
            };
            layout.parameters += entry.len();
            layout.sorted.push(spec);
            layout.entries.push(entry);
        }
        layout
    }

    pub(super) fn specs(&self) -> &[TensorSpec] {
        &self.sorted
    }

    pub(super) fn parameters(&self) -> usize {
        self.parameters
    }

    /// Returns the length of each layer in the flat vector. A layer is the parameters whose names are equal
    /// up to the last dot.
    pub(super) fn layers(&self) -> Vec<usize> {
        let length = |spec: &TensorSpec| spec.shape.iter().product::<usize>();
        let runs = self.sorted.chunk_by(|a, b| layer(&a.name) == layer(&b.name));
        runs.map(|run| run.iter().map(length).sum()).collect()
    }

    /// Samples initial weights. Each tensor has its own random stream, derived from the seed and its name.
    pub(super) fn initial(&self, seed: u64) -> Vec<f32> {
        let mut w = vec![0.0; self.parameters];
        for entry in &self.entries {
            let mut hasher = blake3::Hasher::new_derive_key("starling 2026 initial weights of a tensor");
            hasher.update(&seed.to_le_bytes()).update(entry.spec.name.as_bytes());
            let mut stream = ChaCha8Rng::from_seed(*hasher.finalize().as_bytes());
            let values = &mut w[entry.offset..entry.offset + entry.len()];
            match entry.init {
                Initialiser::Constant(value) => values.fill(value),
                Initialiser::Uniform(bound) => {
                    values.fill_with(|| bound * symmetric(&mut stream));
                }
                Initialiser::Normal(deviation) => values.chunks_mut(2).for_each(|pair| {
                    let (a, b) = normal_pair(&mut stream);
                    pair.iter_mut().zip([a, b]).for_each(|(v, x)| *v = deviation * x);
                }),
            }
        }
        w
    }
}

fn layer(name: &str) -> &str {
    name.rsplit_once('.').map_or("", |(layer, _)| layer)
}

/// Samples uniformly from [-1, 1) in steps of 2⁻²³.
fn symmetric(stream: &mut ChaCha8Rng) -> f32 {
    (stream.next_u32() >> 8) as f32 / (1u32 << 23) as f32 - 1.0
}

/// Samples two independent standard normal values by Marsaglia's polar method. Uses `libm`, so that the
/// result does not depend on the system's C library.
fn normal_pair(stream: &mut ChaCha8Rng) -> (f32, f32) {
    loop {
        let x = f64::from(symmetric(stream));
        let y = f64::from(symmetric(stream));
        let square = x * x + y * y;
        if square > 0.0 && square < 1.0 {
            let factor = libm::sqrt(-2.0 * libm::log(square) / square);
            return ((x * factor) as f32, (y * factor) as f32);
        }
    }
}

/// The tensors of one weight vector, shared by all shards of a batch.
#[derive(Debug)]
pub(super) struct Params(Vec<Tensor>);

impl Params {
    /// Loads the weights as tensors that require gradients.
    pub(super) fn tracked(layout: &ParameterLayout, w: &SliceLender<'_>) -> Self {
        Self::load(layout, w, Tensor::leaf)
    }

    /// Loads the weights as constants, for a forward pass only.
    pub(super) fn constant(layout: &ParameterLayout, w: &SliceLender<'_>) -> Self {
        Self::load(layout, w, Tensor::new)
    }

    /// Creates views of weights on a GPU, which are stored in the flat vector's order. If `gradient` is
    /// given, each tensor's gradient goes to the matching slice. `narrow` holds the same weights in bfloat16.
    pub(super) fn on_device(
        layout: &ParameterLayout,
        w: &DeviceArray,
        gradient: Option<&DeviceArray>,
        narrow: Option<&DeviceArray>,
    ) -> Self {
        let tensor = |entry: &LayoutEntry| {
            let part = |of: &DeviceArray| of.part(entry.offset, entry.len());
            let array = part(w).with_leaf(gradient.map(part), narrow.map(part));
            Tensor::device(array, &entry.kernel_shape())
        };
        Self(layout.entries.iter().map(tensor).collect())
    }

    /// Calls `f` with the GPU gradient buffer of each parameter that has no entry in `grads`.
    pub(super) fn each_without(
        &self,
        grads: &Gradients,
        mut f: impl FnMut(&DeviceArray) -> tensor::Result<()>,
    ) -> tensor::Result<()> {
        let mut without = self.0.iter().filter(|tensor| grads.get(tensor).is_none());
        without.try_for_each(|tensor| tensor.array()?.gradient().map_or(Ok(()), &mut f))
    }

    fn load(
        layout: &ParameterLayout,
        w: &SliceLender<'_>,
        make: impl Fn(PooledBuffer, &[usize]) -> Tensor,
    ) -> Self {
        let tensor = |entry: &LayoutEntry| {
            let flat = entry.offset..entry.offset + entry.len();
            let values = match entry.filters() {
                Some(filters) => filters.load(&w.values()[flat]),
                None => w.part(flat),
            };
            make(values, &entry.kernel_shape())
        };
        Self(layout.entries.iter().map(tensor).collect())
    }

    pub(super) fn get(&self, slot: TensorId) -> &Tensor {
        &self.0[slot.0]
    }

    /// Groups the gradients by layer.
    pub(super) fn by_layer(&self, layout: &ParameterLayout, mut grads: Gradients) -> Vec<Gradients> {
        let mut layers: BTreeMap<&str, Vec<(Tensor, Tensor)>> = BTreeMap::new();
        for (tensor, entry) in self.0.iter().zip(&layout.entries) {
            layers.entry(layer(&entry.spec.name)).or_default().extend(grads.split_off(tensor));
        }
        layers.into_values().map(Gradients::from_leaves).collect()
    }

    /// Writes the gradients into the flat vector, with zeros for parameters that have none.
    pub(super) fn store(
        &self,
        layout: &ParameterLayout,
        grads: &Gradients,
        flat: &mut [f32],
        runner: &ShardRunner,
    ) {
        for (tensor, entry) in self.0.iter().zip(&layout.entries) {
            let flat = &mut flat[entry.offset..entry.offset + entry.len()];
            match (grads.get(tensor), entry.filters()) {
                (None, _) => flat.fill(0.0),
                (Some(grad), Some(filters)) => filters.store(grad.values(), flat),
                (Some(grad), None) => match grad.late() {
                    Some(late) => late.write(flat, runner),
                    None => flat.copy_from_slice(grad.values()),
                },
            }
        }
    }
}

/// Converts a convolution's filters between the flat vector's layout, `[count, channels, taps]`, and the
/// kernels' layout, `[taps, channels, count]`.
#[derive(Debug, Clone, Copy)]
struct FilterShape {
    count: usize,
    channels: usize,
    taps: usize,
}

/// Tile size for transposing filters in a cache-friendly order.
const SQUARE: usize = 16;

impl FilterShape {
    /// Calls `f` with the range of filters and the range of elements in each tile.
    fn squares(self, mut f: impl FnMut(std::ops::Range<usize>, std::ops::Range<usize>)) {
        let size = self.channels * self.taps;
        for first in (0..self.count).step_by(SQUARE) {
            for left in (0..size).step_by(SQUARE) {
                f(first..(first + SQUARE).min(self.count), left..(left + SQUARE).min(size));
            }
        }
    }

    /// Returns the row of the kernel layout that holds element `at` of every filter.
    fn row(self, at: usize) -> usize {
        (at % self.taps) * self.channels + at / self.taps
    }

    fn load(self, flat: &[f32]) -> PooledBuffer {
        let size = self.channels * self.taps;
        let mut out = PooledBuffer::uninitialised(flat.len());
        self.squares(|filters, elements| {
            for at in elements {
                let row = &mut out[self.row(at) * self.count..][filters.clone()];
                for (v, filter) in row.iter_mut().zip(filters.clone()) {
                    *v = flat[filter * size + at];
                }
            }
        });
        out
    }

    fn store(self, kernels: &[f32], flat: &mut [f32]) {
        let size = self.channels * self.taps;
        self.squares(|filters, elements| {
            for at in elements {
                let row = &kernels[self.row(at) * self.count..][filters.clone()];
                for (v, filter) in row.iter().zip(filters.clone()) {
                    flat[filter * size + at] = *v;
                }
            }
        });
    }
}
