//! Frozen weights in bf16, 8 or 4 bits, and their products composed of candle's operations.
//!
//! candle's own quantised product is not used, because it also quantises the activations and has no backward
//! pass.

use crate::WeightFormat;
use candle_core::{
    DType, Device, Error, Result, Tensor,
    quantized::{GgmlDType, QStorage, QTensor},
};
use kernels::transformer::quantised::QuantisedMatrix;

/// The largest number of weights that a device holds in `f32` at a time.
pub(crate) const PIECE_ELEMENTS: usize = 1 << 24;

/// The matrix product of some activations and a decoded piece of a weight.
type Multiply<'a> = &'a dyn Fn(&Tensor, &Tensor) -> Result<Tensor>;

/// Some consecutive rows of a weight.
#[derive(Debug)]
enum Piece {
    Bf16(Tensor),
    Blocks(Box<QTensor>),
}

impl Piece {
    /// Returns the weights with the device and type of the activations `x`.
    fn decode(&self, x: &Tensor) -> Result<Tensor> {
        match self {
            Self::Bf16(tensor) => tensor.to_dtype(x.dtype()),
            Self::Blocks(tensor) => tensor.dequantize(x.device())?.to_dtype(x.dtype()),
        }
    }
}

/// A weight in candle's storage on any device, as `[outputs, inputs]`.
#[derive(Debug)]
pub(crate) struct DeviceMatrix(Vec<Piece>);

impl DeviceMatrix {
    /// Copies `matrix` to `device`, in pieces of at most `piece_elements` weights.
    pub(crate) fn new(matrix: &QuantisedMatrix, piece_elements: usize, device: &Device) -> Result<Self> {
        let (format, [rows, columns]) = (matrix.format(), matrix.shape());
        let row_bytes = format.bytes(columns);
        let piece = |bytes: &[u8]| {
            let shape = [bytes.len() / row_bytes, columns];
            let dtype = match format {
                WeightFormat::Bf16 => {
                    return Tensor::from_raw_buffer(bytes, DType::BF16, &shape, device).map(Piece::Bf16);
                }
                WeightFormat::Q8 => GgmlDType::Q8_0,
                WeightFormat::Q4 => GgmlDType::Q4_0,
                other => return Err(Error::msg(format!("{other:?} is not a quantised format"))),
            };
            Ok(Piece::Blocks(Box::new(QTensor::new(
                QStorage::from_data(bytes.into(), device, dtype)?,
                &shape,
            )?)))
        };
        let step = (piece_elements / columns).max(1);
        let pieces =
            (0..rows).step_by(step).map(|first| piece(&matrix.encoded_rows(first..rows.min(first + step))));
        pieces.collect::<Result<_>>().map(Self)
    }

    /// Returns `x Wᵀ`.
    pub(crate) fn forward(&self, x: &Tensor, multiply: Multiply<'_>) -> Result<Tensor> {
        let parts = self.0.iter().map(|piece| multiply(x, &piece.decode(x)?.t()?));
        Tensor::cat(&parts.collect::<Result<Vec<_>>>()?, 1)
    }

    /// Returns `dy W`. `multiply` must return `f32`, in which the pieces are summed.
    pub(crate) fn input_gradient(&self, dy: &Tensor, multiply: Multiply<'_>) -> Result<Tensor> {
        let (mut sum, mut first) = (Tensor::zeros((), DType::F32, dy.device())?, 0);
        for piece in &self.0 {
            let weight = piece.decode(dy)?;
            let rows = weight.dim(0)?;
            sum = multiply(&dy.narrow(1, first, rows)?.contiguous()?, &weight)?.broadcast_add(&sum)?;
            first += rows;
        }
        sum.to_dtype(dy.dtype())
    }
}
