//! Messages between peers. The driver serialises them and validates each frame's checksum and size. An
//! invalid frame counts as lost.

use super::{CowVector, Member, Membership};
use crate::{
    Mass,
    kernel::{Scalar, bf16},
};
use serde::{Deserialize, Serialize};
use std::{ops::Deref, sync::Arc};

/// A vector shared between the ledger and the messages that carry it. If it is compressed, it also holds the
/// encoded form that is sent. Both ends compute with the decoded vector.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Payload<T> {
    pub(super) values: CowVector<T>,
    words: Option<EncodedWords>,
    /// The values as pairs of bfloat16. They are not stored, so a restarted peer resends the same values in 32 bits.
    #[serde(skip)]
    bf16: Option<EncodedWords>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vec<u32>", into = "Vec<u32>")]
struct EncodedWords(Arc<[u32]>);

impl From<Vec<u32>> for EncodedWords {
    fn from(words: Vec<u32>) -> Self {
        Self(words.into())
    }
}

impl From<EncodedWords> for Vec<u32> {
    fn from(words: EncodedWords) -> Self {
        words.0.to_vec()
    }
}

impl<T> Payload<T> {
    /// Creates a compressed payload. The receiver's driver must decode `words` to the same `values`.
    pub fn packed(values: Vec<T>, words: Vec<u32>) -> Self {
        Self { values: values.into(), words: Some(words.into()), bf16: None }
    }

    /// Returns the encoded form, or `None` if the vector is sent uncompressed.
    pub fn words(&self) -> Option<&[u32]> {
        self.words.as_ref().or(self.bf16.as_ref()).map(|words| &*words.0)
    }

    /// Returns the decoded vector.
    pub fn vector(&self) -> &CowVector<T> {
        &self.values
    }
}

impl<T: Scalar> Payload<T> {
    /// Decodes the first `length` values of a 16-bit transfer.
    pub fn from_bf16(words: Vec<u32>, length: usize) -> Self {
        Self { values: bf16::decode(&words, length).into(), words: None, bf16: Some(words.into()) }
    }

    pub(super) fn round_to_bf16(values: &[T]) -> Self {
        Self::from_bf16(bf16::encode(values), values.len())
    }
}

impl<T> From<Vec<T>> for Payload<T> {
    fn from(values: Vec<T>) -> Self {
        Self { values: values.into(), words: None, bf16: None }
    }
}

impl<T> From<CowVector<T>> for Payload<T> {
    fn from(values: CowVector<T>) -> Self {
        Self { values, words: None, bf16: None }
    }
}

impl<T> Deref for Payload<T> {
    type Target = [T];
    fn deref(&self) -> &[T] {
        &self.values
    }
}

/// A message with its sender and receiver. A message to or from an outdated incarnation is void.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Envelope<T> {
    /// The sender.
    pub from: Member,
    /// The receiver.
    pub to: Member,
    /// The message.
    pub body: MessageBody<T>,
}

/// The content of a message between peers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageBody<T> {
    /// A transfer that must take effect exactly once. It is resent unchanged until its verdict arrives.
    Transfer(Transfer<T>),
    /// The receiver's final verdict on a transfer. Every duplicate gets the same verdict.
    Verdict {
        /// The transfer's sequence number.
        seq: u64,
        /// The verdict.
        verdict: TransferVerdict<T>,
    },
    /// Asks the peer up to which round it has finished sending.
    Poll,
    /// Answers a poll: no more transfers will come for this round or earlier.
    Progress {
        /// The sender's last settled round on this link.
        round: u64,
    },
    /// The sender is leaving. The receiver must settle its in-flight transfer and start no new one.
    Leave,
    /// Confirms to a leaving peer that no transfer to it is in flight or will be started.
    Closed,
    /// The sender's membership, sent when the receiver appears to have an outdated one.
    Membership(Membership),
}

/// The content of [`MessageBody::Transfer`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Transfer<T> {
    /// Sequence number on this link between these incarnations, starting at 1.
    pub seq: u64,
    /// The sender's round.
    pub round: u64,
    /// The sender's epoch. Tracked gradients from a different epoch are void.
    pub epoch: u64,
    /// Meaning of the payload.
    pub content: TransferKind,
    /// A share of the numerator, the whole model, or the method's per-link payload.
    pub payload: Payload<T>,
}

/// Meaning of a transfer's payload.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum TransferKind {
    /// A share of the sender's numerator together with its mass (push mode).
    Share {
        /// Mass of the share, above 0.
        mass: Mass,
    },
    /// An offer to exchange models or per-link payloads (symmetric mode). Each end moves towards the other by
    /// `weight`.
    Offer {
        /// The edge's weight in the sender's round.
        weight: f64,
    },
}

/// Final outcome of a transfer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TransferVerdict<T> {
    /// The share was accepted.
    Applied,
    /// The offer was accepted, and this is the receiver's payload in return.
    Answered(Payload<T>),
    /// The transfer was permanently rejected. The sender takes back its share.
    Refused(RefusalReason),
}

/// The reason why a transfer was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RefusalReason {
    /// The payload has the wrong number of parameters.
    #[error("the payload has the wrong number of parameters")]
    Shape,
    /// The payload contains NaN or infinity, or its mass is not positive.
    #[error("the payload is not finite or its mass is not positive")]
    NotFinite,
    /// The two ends disagree on the mode, on the edge's weight, or on the membership where the method depends
    /// on it.
    #[error("the two peers disagree on the mode, the edge weight or the membership")]
    Disagreement,
    /// The receiver has already closed that round.
    #[error("the round is over")]
    Late,
}
