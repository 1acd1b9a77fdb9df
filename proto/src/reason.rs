//! Labels for the protocol's rejection and error codes, and their mapping to gRPC status codes.

use crate::{
    chunk::ChunkError,
    v1::{AbandonReason, DeclineReason, ErrorCode, RejectReason},
};
use tonic::{Code, Status};

impl RejectReason {
    /// Returns the label used in logs, events and counters.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unspecified",
            Self::UnknownRun => "unknown run",
            Self::StaleRound => "stale round",
            Self::NotAssigned => "not assigned",
            Self::Shape => "wrong shape",
            Self::ElementType => "wrong element type",
            Self::Chunk => "damaged chunk",
            Self::Digest => "wrong digest",
            Self::NotFinite => "not finite",
            Self::Norm => "norm too large",
            Self::Range => "element out of range",
            Self::Facts => "impossible facts",
            Self::Quarantined => "quarantined",
            Self::Length => "wrong length",
            Self::TooSlow => "too slow",
            Self::TooStale => "too stale",
            Self::Compression => "not compressed so",
            Self::Masks => "masked differently",
        }
    }

    /// Returns whether the round should stop waiting for the worker, because a retry would not help.
    pub fn ends_participation(self) -> bool {
        self.is_fault() || matches!(self, Self::TooSlow | Self::Masks)
    }

    /// Returns whether the worker is at fault, so that repeated rejections lead to quarantine. Being late or
    /// slow is not a fault.
    pub fn is_fault(self) -> bool {
        !matches!(
            self,
            Self::UnknownRun
                | Self::StaleRound
                | Self::TooStale
                | Self::NotAssigned
                | Self::Quarantined
                | Self::TooSlow
                | Self::Masks
        )
    }
}

impl ChunkError {
    /// Returns the reason with which an upload is rejected after this error.
    pub fn reason(&self) -> RejectReason {
        match self {
            Self::Offset { .. } | Self::Crc { .. } => RejectReason::Chunk,
            Self::TooLong { .. } | Self::TooShort { .. } => RejectReason::Length,
            Self::Digest { .. } => RejectReason::Digest,
        }
    }
}

impl DeclineReason {
    /// Returns a human-readable label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unspecified",
            Self::Data => "data",
            Self::Model => "model",
            Self::Spec => "specification",
            Self::Training => "training",
            Self::State => "client state",
            Self::Transfer => "transfer",
            Self::Privacy => "privacy",
            Self::Rule => "rule",
            Self::Secure => "secure aggregation",
        }
    }
}

impl AbandonReason {
    /// Returns a human-readable label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unspecified",
            Self::Deadline => "the round closed at its deadline",
            Self::Paused => "the run was paused",
            Self::Finished => "the run is finished",
            Self::Cancelled => "the run was cancelled",
            Self::Failed => "the run failed",
        }
    }
}

impl ErrorCode {
    /// Returns a human-readable label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unspecified",
            Self::Incompatible => "incompatible",
            Self::Malformed => "malformed",
            Self::Name => "name",
            Self::NotFound => "not found",
            Self::State => "state",
            Self::Limit => "limit",
            Self::Store => "store",
            Self::Draining => "draining",
            Self::Spec => "run file",
            Self::Unauthenticated => "no identity",
            Self::Forbidden => "forbidden",
        }
    }

    /// Converts this code to a gRPC status. This is the only mapping between the two.
    pub fn status(self, detail: impl Into<String>) -> Status {
        let code = match self {
            Self::Unspecified => Code::Unknown,
            Self::Incompatible | Self::State => Code::FailedPrecondition,
            Self::Malformed | Self::Spec => Code::InvalidArgument,
            Self::Name => Code::AlreadyExists,
            Self::NotFound => Code::NotFound,
            Self::Limit => Code::ResourceExhausted,
            Self::Store => Code::Internal,
            Self::Draining => Code::Unavailable,
            Self::Unauthenticated => Code::Unauthenticated,
            Self::Forbidden => Code::PermissionDenied,
        };
        Status::new(code, detail)
    }
}
