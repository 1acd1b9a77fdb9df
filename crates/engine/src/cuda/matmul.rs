//! Matrix products with cuBLAS.

use super::{array::DeviceArray, blas::BlasMatrix, placement::Precision, stream_lane::StreamLane};
use crate::EngineError;
use cudarc::cublas::sys as blas_sys;

/// A row-major matrix operand whose rows are `stride` elements apart. `turned` selects its transpose.
#[derive(Debug, Clone, Copy)]
pub(super) struct MatrixOperand<'a> {
    array: &'a DeviceArray,
    offset: usize,
    stride: usize,
    turned: bool,
}

impl<'a> MatrixOperand<'a> {
    pub(super) fn rows(array: &'a DeviceArray, stride: usize) -> Self {
        Self { array, offset: 0, stride, turned: false }
    }

    pub(super) fn columns(array: &'a DeviceArray, stride: usize) -> Self {
        Self { turned: true, ..Self::rows(array, stride) }
    }

    /// Returns the matrix that starts at element `offset`.
    pub(super) fn from(self, offset: usize) -> Self {
        Self { offset, ..self }
    }

    /// Returns the transpose, which is the same memory read as column-major.
    fn transposed_for_blas(&self, apart: usize) -> BlasMatrix {
        use blas_sys::{
            cublasOperation_t::{CUBLAS_OP_N, CUBLAS_OP_T},
            cudaDataType_t::{CUDA_R_16BF, CUDA_R_32F},
        };
        BlasMatrix {
            pointer: self.array.pointer() + (self.offset * self.array.size()) as u64,
            kind: if self.array.size() == 2 { CUDA_R_16BF } else { CUDA_R_32F },
            operation: if self.turned { CUBLAS_OP_T } else { CUBLAS_OP_N },
            stride: self.stride,
            apart,
        }
    }
}

/// The size of a batch of products, and the distance in elements between consecutive `a`, `b` and `c`
/// matrices.
#[derive(Debug, Clone, Copy)]
pub(super) struct StridedBatch {
    pub(super) count: usize,
    pub(super) apart: [usize; 3],
}

impl StreamLane {
    /// Computes `c = a · b`, or `c += a · b` if `add` is set, for `a` of `m × k` and `b` of `k × n`. The
    /// operands are f32 or bfloat16, and the sums are always f32.
    pub(super) fn product(
        &self,
        sizes: [usize; 3],
        a: MatrixOperand<'_>,
        b: MatrixOperand<'_>,
        c: MatrixOperand<'_>,
        add: bool,
    ) -> Result<(), EngineError> {
        self.products(sizes, a, b, c, add, StridedBatch { count: 1, apart: [0; 3] })
    }

    /// Like `product`, for a strided batch whose first matrices are `a`, `b` and `c`.
    #[allow(unsafe_code, reason = "cuBLAS takes raw pointers")]
    pub(super) fn products(
        &self,
        [m, n, k]: [usize; 3],
        a: MatrixOperand<'_>,
        b: MatrixOperand<'_>,
        c: MatrixOperand<'_>,
        add: bool,
        batch: StridedBatch,
    ) -> Result<(), EngineError> {
        use blas_sys::cublasComputeType_t::{CUBLAS_COMPUTE_32F, CUBLAS_COMPUTE_32F_FAST_TF32};
        if self.is_dry_run() {
            return Ok(());
        }
        let wide = a.array.size() == 4 && self.precision() != Precision::F32;
        let compute = if wide { CUBLAS_COMPUTE_32F_FAST_TF32 } else { CUBLAS_COMPUTE_32F };
        let [a_apart, b_apart, c_apart] = batch.apart;
        // cuBLAS is column-major, so compute the transpose: cᵀ = bᵀ aᵀ.
        let matrices =
            [(b, b_apart), (a, a_apart), (c, c_apart)].map(|(of, apart)| of.transposed_for_blas(apart));
        let beta = if add { 1.0 } else { 0.0 };
        // SAFETY: each caller keeps the sizes, strides and batch distances within the arrays.
        Ok(unsafe { self.handle.multiply([n, m, k], matrices, beta, batch.count, compute) }?)
    }
}
