//! Causal self-attention on packed queries, keys and values.

use super::{
    super::{
        array::DeviceArray,
        stream_lane::{KernelArg, StreamLane, args},
    },
    THREADS, gradient_of,
};
use crate::{
    tape::Operation,
    tensor::{Result, Tensor, bail},
};

/// Tile size of the score product. Must match `sequence.cu`.
const TILE: usize = 16;

#[derive(Debug)]
pub(crate) struct Attention {
    heads: usize,
    /// The attention weights `[batch, heads, length, length]`, saved for the backward pass.
    weights: Option<DeviceArray>,
}

/// The dimensions of an attention operation.
#[derive(Clone, Copy)]
struct AttentionDims {
    batch: usize,
    heads: usize,
    length: usize,
    width: usize,
    head: usize,
}

impl AttentionDims {
    fn new(packed: &Tensor, heads: usize) -> Result<Self> {
        let [batch, length, packed] = packed.dims()?;
        if !packed.is_multiple_of(3 * heads) {
            bail!("attention: width {packed} is not divisible by 3 × {heads} heads");
        }
        Ok(Self { batch, heads, length, width: packed / 3, head: packed / 3 / heads })
    }

    fn scale(self) -> f32 {
        1.0 / (self.head as f32).sqrt()
    }

    /// Computes `out = factor · a bᵀ` on and below the diagonal.
    fn products(
        self,
        lane: &StreamLane,
        a: StridedMatrix<'_>,
        b: StridedMatrix<'_>,
        out: &DeviceArray,
        factor: f32,
    ) -> Result<()> {
        let tiles = self.length.div_ceil(TILE);
        let sizes = [self.heads, self.length, self.head, a.stride, b.stride].map(KernelArg::from);
        let places = [a.start(), b.start(), KernelArg::from(out)];
        let arguments = [places.as_slice(), &sizes, args![factor, tiles]].concat();
        lane.launch_grid("attention_products", tiles * tiles, self.batch * self.heads, &arguments)
    }

    /// Computes weighted sums of the rows of `a`. `kernel` takes the weights from either the rows or the
    /// columns of `m`.
    fn mix(
        self,
        lane: &StreamLane,
        kernel: &'static str,
        m: &DeviceArray,
        a: StridedMatrix<'_>,
        out: StridedMatrix<'_>,
    ) -> Result<()> {
        let blocks = (self.length * self.head).div_ceil(THREADS);
        let sizes = [self.heads, self.length, self.head, a.stride, out.stride].map(KernelArg::from);
        let arguments = [args![m].as_slice(), &[a.start(), out.start()], &sizes].concat();
        lane.launch_grid(kernel, blocks, self.batch * self.heads, &arguments)
    }

    /// Returns the number of blocks for a softmax with one warp per row.
    fn softmax_blocks(self) -> usize {
        (self.batch * self.heads * self.length).div_ceil(THREADS / 32)
    }
}

/// A strided matrix inside an array. It starts at element `offset`, and its rows are `stride` elements apart.
#[derive(Clone, Copy)]
struct StridedMatrix<'a> {
    array: &'a DeviceArray,
    offset: usize,
    stride: usize,
}

impl StridedMatrix<'_> {
    fn start(self) -> KernelArg {
        KernelArg::Pointer(self.array.pointer() + 4 * self.offset as u64)
    }
}

fn side(array: &DeviceArray, offset: usize, stride: usize) -> StridedMatrix<'_> {
    StridedMatrix { array, offset, stride }
}

impl Attention {
    pub(crate) fn new(heads: usize) -> Self {
        Self { heads, weights: None }
    }
}

impl Operation for Attention {
    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let s = AttentionDims::new(inputs[0], self.heads)?;
        let x = inputs[0].array()?;
        let lane = x.lane();
        let row = 3 * s.width;
        let y = lane.scratch::<f32>(s.batch * s.length * s.width)?;
        let weights = lane.scratch::<f32>(s.batch * s.heads * s.length * s.length)?;
        let [q, k, v] = [0, s.width, 2 * s.width].map(|at| side(x, at, row));
        s.products(lane, q, k, &weights, s.scale())?;
        let rows = s.batch * s.heads * s.length;
        lane.launch_grid("attention_softmax", s.softmax_blocks(), 1, args![&weights, rows, s.length])?;
        s.mix(lane, "attention_rows", &weights, v, side(&y, 0, s.width))?;
        self.weights = Some(weights);
        Ok(Tensor::device(y, &[s.batch, s.length, s.width]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let s = AttentionDims::new(&inputs[0], self.heads)?;
        let Some(weights) = &self.weights else { bail!("attention: backward called before forward") };
        let x = inputs[0].array()?;
        let dx = gradient_of(&inputs[0])?;
        let lane = x.lane();
        let row = 3 * s.width;
        let [q, k, v] = [0, s.width, 2 * s.width].map(|at| side(x, at, row));
        let [dq, dk, dv] = [0, s.width, 2 * s.width].map(|at| side(&dx, at, row));
        let dy = side(gradient.array()?, 0, s.width);
        let scores = lane.scratch::<f32>(weights.len())?;
        s.mix(lane, "attention_columns", weights, dy, dv)?;
        s.products(lane, dy, v, &scores, 1.0)?;
        let rows = s.batch * s.heads * s.length;
        let sizes = args![&scores, weights, rows, s.length, s.scale()];
        lane.launch_grid("attention_softmax_back", s.softmax_blocks(), 1, sizes)?;
        s.mix(lane, "attention_rows", &scores, k, dq)?;
        s.mix(lane, "attention_columns", &scores, q, dk)?;
        Ok(vec![Some(Tensor::device(dx, inputs[0].shape()))])
    }
}
