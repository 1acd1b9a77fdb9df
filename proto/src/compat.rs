//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_root {
    use crate::rpc_paths;

    #[doc(hidden)]
    #[deprecated(note = "use `pacing`")]
    pub use crate::pacing as line;

    #[doc(hidden)]
    #[deprecated(note = "use `rpc_paths`")]
    pub fn calls() -> Vec<String> {
        rpc_paths()
    }
}

pub(crate) mod in_chunk {
    use crate::chunk::ChunkAssembler;

    #[doc(hidden)]
    #[deprecated(note = "use `ChunkAssembler`")]
    pub type Assembler = ChunkAssembler;
}

mod in_digest {
    use crate::digest::Digest;

    impl Digest {
        #[doc(hidden)]
        #[deprecated(note = "use `hash`")]
        pub fn of(bytes: &[u8]) -> Self {
            Self::hash(bytes)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `hash_vector`")]
        pub fn of_vector(vector: &[f32]) -> Self {
            Self::hash_vector(vector)
        }
    }
}

pub(crate) mod in_event {
    use crate::event::{AsyncMetrics, RoundMetrics, RunEvent};
    use spec::EvaluationSpec;

    impl RoundMetrics {
        #[doc(hidden)]
        #[deprecated(note = "use `selection_metric`")]
        pub fn judged_by(&self, evaluation: &EvaluationSpec) -> Option<f64> {
            Self::selection_metric(self, evaluation)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `missing_metric_event`")]
        pub fn missing(&self, evaluation: &EvaluationSpec) -> Option<RunEvent> {
            Self::missing_metric_event(self, evaluation)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `RoundMetrics`")]
    pub type Metrics = RoundMetrics;

    #[doc(hidden)]
    #[deprecated(note = "use `AsyncMetrics`")]
    pub type Asynchrony = AsyncMetrics;

    pub use algorithms::evaluation::Spread;
}

pub(crate) mod in_health {
    use crate::health::SharedHealthState;

    #[doc(hidden)]
    #[deprecated(note = "use `SharedHealthState`")]
    pub type OneState = SharedHealthState;
}

pub(crate) mod in_messages {
    use crate::messages::MessageStream;
    use prost::Message;
    use tonic::body::Body;

    #[doc(hidden)]
    #[deprecated(note = "use `FramedMessage`")]
    pub use crate::messages::FramedMessage as Framed;

    #[doc(hidden)]
    #[deprecated(note = "use `MessageStream`")]
    pub type Messages<M> = MessageStream<M>;

    impl<M: Message + Default> MessageStream<M> {
        #[doc(hidden)]
        #[deprecated(note = "use `from_request`")]
        pub fn of_request(body: Body, largest: usize) -> Self {
            Self::from_request(body, largest)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `from_response`")]
        pub fn of_response(body: Body, largest: usize) -> Self {
            Self::from_response(body, largest)
        }
    }
}

pub(crate) mod in_model {
    use crate::{
        model::{ConstantTensor, InitialModelData, ModelError, ModelParts, announced_layout},
        v1,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `ConstantTensor`")]
    pub type Constant = ConstantTensor;

    #[doc(hidden)]
    #[deprecated(note = "use `InitialModelData`")]
    pub type FirstModel = InitialModelData;

    #[doc(hidden)]
    #[deprecated(note = "use `announced_layout`")]
    pub fn announced(header: &v1::UploadHeader) -> Result<(ModelParts, usize), ModelError> {
        announced_layout(header)
    }
}

pub(crate) mod in_pacing {

    #[doc(hidden)]
    #[deprecated(note = "use `ConnectionSpeed`")]
    pub use crate::pacing::ConnectionSpeed as LineSpeed;
}

pub(crate) mod in_peers {
    use crate::{
        peers::{is_compressed, mass_units, peer_id},
        v1,
    };
    use gossip::Mass;

    #[doc(hidden)]
    #[deprecated(note = "use `peer_id`")]
    pub fn id_of(name: &str) -> u64 {
        peer_id(name)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mass_units`")]
    pub fn units(mass: Mass) -> u64 {
        mass_units(mass)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_compressed`")]
    pub fn packed(message: &v1::PeerMessage) -> bool {
        is_compressed(message)
    }
}

mod in_reason {
    use crate::v1::RejectReason;

    impl RejectReason {
        #[doc(hidden)]
        #[deprecated(note = "use `ends_participation`")]
        pub fn settles(self) -> bool {
            Self::ends_participation(self)
        }
    }
}

pub(crate) mod in_secure {
    use crate::{
        secure::{
            SecureError, assignment_digest, close_message, introduction_message, mask_message, open_message,
            parse_introduction, parse_masking_group, parse_opening, split_open,
        },
        v1::{self, Assignment},
    };
    use masks::{Digest, KeyAnnouncement, MaskingGroup, Salt, ShareRequest};
    use std::collections::BTreeMap;

    #[doc(hidden)]
    #[deprecated(note = "use `assignment_digest`")]
    pub fn task(assignment: &Assignment) -> Result<Digest, SecureError> {
        assignment_digest(assignment)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `parse_introduction`")]
    pub fn introduction(introduction: &v1::Introduction) -> Result<KeyAnnouncement, SecureError> {
        parse_introduction(introduction)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `introduction_message`")]
    pub fn introduce(run: &str, introduction: &KeyAnnouncement) -> v1::Introduction {
        introduction_message(run, introduction)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mask_message`")]
    pub fn mask(group: &MaskingGroup) -> v1::Mask {
        mask_message(group)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `parse_masking_group`")]
    pub fn circle(wire: &v1::Mask) -> Result<MaskingGroup, SecureError> {
        parse_masking_group(wire)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `close_message`")]
    pub fn close(group: &MaskingGroup, salts: &BTreeMap<usize, Salt>) -> v1::Close {
        close_message(group, salts)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `open_message`")]
    pub fn open(group: &MaskingGroup, opening: &ShareRequest) -> v1::Open {
        open_message(group, opening)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `split_open`")]
    pub fn pieces(whole: v1::Open) -> Vec<v1::Open> {
        split_open(whole)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `OpenAssembler`")]
    pub use crate::secure::OpenAssembler as Pieces;

    #[doc(hidden)]
    #[deprecated(note = "use `parse_opening`")]
    pub fn opening(wire: v1::Open) -> ShareRequest {
        parse_opening(wire)
    }
}
