//! Error feedback: the compression error of one update is added to the next update.

use super::{CompressError, Compressor, MatrixShape};

/// A compressed update with its decoded value and its compression error.
#[derive(Debug, Clone, PartialEq)]
pub struct CompressedUpdate {
    /// The encoded bytes to send.
    pub bytes: Vec<u8>,
    /// The decoded update, which both the client state and the server state must use.
    pub decoded: Vec<f32>,
    /// The compression error. The worker stores it as client state once the round is confirmed.
    pub residual: Vec<f32>,
}

impl CompressedUpdate {
    /// Compresses `x + residual`. `residual` comes from the last confirmed round and is zero if absent.
    ///
    /// # Errors
    /// As for [`Compressor::encode`], and if the residual has a different length.
    pub fn compress(
        compressor: Compressor,
        x: &[f32],
        residual: Option<&[f32]>,
        matrices: &[MatrixShape],
        seed: u64,
    ) -> Result<Self, CompressError> {
        let mut wanted = x.to_vec();
        if let Some(residual) = residual {
            if residual.len() != x.len() {
                let detail = format!("the residual has length {}, expected {}", residual.len(), x.len());
                return Err(CompressError::Bytes(detail));
            }
            crate::axpy(&mut wanted, 1.0, residual);
        }
        let bytes = compressor.encode(&wanted, matrices, seed)?;
        let decoded = compressor.decode(&bytes, matrices, x.len())?;
        let mut residual = wanted;
        crate::axpy(&mut residual, -1.0, &decoded);
        Ok(Self { bytes, decoded, residual })
    }
}
