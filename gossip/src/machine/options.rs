//! Settings that change what a transfer contains and how it is applied: clipping and 16-bit values.
//!
//! Both conserve the sum of the numerators. In push mode, the sender keeps what rounding removes from a share. In
//! symmetric mode, both ends compute their step from the same two payloads, so the steps cancel.

use super::Payload;
use crate::{kernel::Scalar, robust::clip_factor};

/// Settings for which [`super::PeerMachineConfig`] has no field. They are not stored.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TransferOptions {
    pub(super) clip_radius: Option<f64>,
    pub(super) is_bf16: bool,
}

impl TransferOptions {
    /// Returns a model as the other end of an exchange receives it.
    pub(super) fn encode_model<T: Scalar>(self, model: Payload<T>) -> Payload<T> {
        if self.is_bf16 && model.words().is_none() { Payload::round_to_bf16(&model) } else { model }
    }

    /// Returns a share as it is sent, and adds the rounding remainder to the numerator that the sender keeps.
    pub(super) fn encode_share<T: Scalar>(self, share: Vec<T>, kept: &mut [T]) -> Payload<T> {
        if !self.is_bf16 {
            return share.into();
        }
        let rounded = Payload::round_to_bf16(&share);
        for ((kept, exact), sent) in kept.iter_mut().zip(&share).zip(rounded.iter()) {
            *kept = *kept + (*exact - *sent);
        }
        rounded
    }

    /// Returns the weight of an exchange after clipping the difference of the two models.
    pub(super) fn clipped_weight<T: Scalar>(self, weight: f64, mine: &[T], theirs: &[T]) -> f64 {
        self.clip_radius.map_or(weight, |radius| weight * clip_factor(radius, mine, theirs))
    }
}
