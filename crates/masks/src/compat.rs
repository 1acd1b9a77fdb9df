//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_root {
    use crate::{
        Digest, MaskingGroup, UploadReceipt,
        helper::ShareRequest,
        keys::{KeyAnnouncement, WorkerKeys},
        masking_group::{MaskSeedId, RoundParameters, Salt, VectorDigests, task_digest},
        membership::UploadMasking,
        sizes::GroupSizes,
        trailer::UploadTrailer,
        unmask::{RecoveredMasks, mismatched_neighbours},
    };
    use std::collections::{BTreeMap, BTreeSet};

    #[doc(hidden)]
    #[deprecated(note = "use `ShareRequest`")]
    pub type Opening = ShareRequest;

    #[doc(hidden)]
    #[deprecated(note = "use `KeyTextError`")]
    pub use crate::key_text::KeyTextError as TextError;

    #[doc(hidden)]
    #[deprecated(note = "use `WorkerSigningKey`")]
    pub use crate::keys::WorkerSigningKey as VouchingKey;

    #[doc(hidden)]
    #[deprecated(note = "use `KeyAnnouncement`")]
    pub type Introduction = KeyAnnouncement;

    #[doc(hidden)]
    #[deprecated(note = "use `WorkerKeys`")]
    pub type Identity = WorkerKeys;

    impl KeyAnnouncement {
        #[doc(hidden)]
        #[deprecated(note = "use `is_valid`")]
        pub fn is_sound(&self, run: &str) -> bool {
            Self::is_valid(self, run)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `WordWidth`")]
    pub use crate::mask::WordWidth as Width;

    #[doc(hidden)]
    #[deprecated(note = "use `VectorDigests`")]
    pub type Vectors<'a> = VectorDigests<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `task_digest`")]
    pub fn task(spec: &str, lr: f32, clip_norm: Option<f64>, vectors: &VectorDigests<'_>) -> Digest {
        task_digest(spec, lr, clip_norm, vectors)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `RoundParameters`")]
    pub type Terms = RoundParameters;

    #[doc(hidden)]
    #[deprecated(note = "use `MaskingGroup`")]
    pub type Circle = MaskingGroup;

    #[doc(hidden)]
    #[deprecated(note = "use `MaskSeedId`")]
    pub type Secret = MaskSeedId;

    impl MaskingGroup {
        #[doc(hidden)]
        #[deprecated(note = "use `min_set_size`")]
        pub fn least(&self) -> usize {
            Self::min_set_size(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `helper_indices`")]
        pub fn helping(&self) -> &[usize] {
            Self::helper_indices(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `survivor_set_id`")]
        pub fn closing(&self, salts: &BTreeMap<usize, Salt>) -> Digest {
            Self::survivor_set_id(self, salts)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `required_seeds`")]
        pub fn wanted(&self, set: &BTreeSet<usize>) -> Vec<MaskSeedId> {
            Self::required_seeds(self, set)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `UploadMasking`")]
    pub type Masked = UploadMasking;

    #[doc(hidden)]
    #[deprecated(note = "use `ProtocolRefusal`")]
    pub use crate::refusal::ProtocolRefusal as Objection;

    #[doc(hidden)]
    #[deprecated(note = "use `GroupSizes`")]
    pub type Sizes = GroupSizes;

    impl GroupSizes {
        #[doc(hidden)]
        #[deprecated(note = "use `for_members`")]
        pub fn of(members: usize) -> Option<Self> {
            Self::for_members(members)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `updates_to_wait_for`")]
        pub fn enough(&self, members: usize) -> usize {
            Self::updates_to_wait_for(self, members)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `min_set_size`")]
        pub fn least(&self, members: usize) -> usize {
            Self::min_set_size(self, members)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `UploadReceipt`")]
    pub type Receipt = UploadReceipt;

    #[doc(hidden)]
    #[deprecated(note = "use `UploadTrailer`")]
    pub type Sealed<'a> = UploadTrailer<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `mismatched_neighbours`")]
    pub fn differing(
        group: &MaskingGroup,
        index: usize,
        receipt: &UploadReceipt,
        others: &BTreeMap<usize, UploadReceipt>,
    ) -> Vec<usize> {
        mismatched_neighbours(group, index, receipt, others)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `RecoveredMasks`")]
    pub type Unmasked = RecoveredMasks;

    pub use super::in_closing::Closing;
}

pub(crate) mod in_closing {
    use crate::closing::UnmaskingPhase;

    #[doc(hidden)]
    #[deprecated(note = "use `UnmaskingEvent`")]
    pub use crate::closing::UnmaskingEvent as Event;

    #[doc(hidden)]
    #[deprecated(note = "use `UnmaskingAction`")]
    pub use crate::closing::UnmaskingAction as Action;

    #[doc(hidden)]
    #[deprecated(note = "use `VoidReason`")]
    pub use crate::closing::VoidReason as Void;

    #[doc(hidden)]
    #[deprecated(note = "use `UnmaskingPhase`")]
    pub type Closing = UnmaskingPhase;
}

pub(crate) mod in_participant {
    use crate::participant::{GroupPolicy, ParticipantRecord};

    #[doc(hidden)]
    #[deprecated(note = "use `ParticipantRecord`")]
    pub type Record = ParticipantRecord;

    #[doc(hidden)]
    #[deprecated(note = "use `GroupPolicy`")]
    pub type Owner = GroupPolicy;

    #[doc(hidden)]
    #[deprecated(note = "use `ParticipantEvent`")]
    pub use crate::participant::ParticipantEvent as Event;

    #[doc(hidden)]
    #[deprecated(note = "use `ParticipantAction`")]
    pub use crate::participant::ParticipantAction as Action;
}
