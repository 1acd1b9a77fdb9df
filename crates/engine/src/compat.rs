//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_root {
    use crate::{
        BatchMetrics, EngineError, Model,
        clipped::ClippingStats,
        cuda::Placement,
        export::read_safetensors_metadata,
        score_provider::{FrozenModel, ScoreProvider, ScoreQuery},
    };
    use kernels::gemm::gemm_instruction_set;
    use std::{collections::BTreeMap, sync::Arc};

    #[doc(hidden)]
    #[deprecated(note = "use `GradientClip`")]
    pub use crate::clipped::GradientClip as Clip;

    #[doc(hidden)]
    #[deprecated(note = "use `ClippingStats`")]
    pub type Clipped = ClippingStats;

    #[doc(hidden)]
    #[deprecated(note = "use `read_safetensors_metadata`")]
    pub fn read_notes(bytes: &[u8]) -> Result<BTreeMap<String, String>, EngineError> {
        read_safetensors_metadata(bytes)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `BatchMetrics`")]
    pub type Outcome = BatchMetrics;

    #[doc(hidden)]
    #[deprecated(note = "use `gemm_instruction_set`")]
    pub fn instructions() -> &'static str {
        gemm_instruction_set()
    }

    impl Model {
        #[doc(hidden)]
        #[deprecated(note = "use `with_placement`")]
        #[must_use]
        pub fn placed(self, placement: &Placement) -> Self {
            Self::with_placement(self, placement)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `with_provider`")]
        #[must_use]
        pub fn answered_by(self, answers: Arc<dyn ScoreProvider>) -> Self {
            Self::with_provider(self, answers)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `provider`")]
        pub fn answers(&self) -> Option<&dyn ScoreProvider> {
            Self::provider(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `initial_weights`")]
        pub fn initial(&self, seed: u64) -> Vec<f32> {
            Self::initial_weights(self, seed)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ScoreQuery`")]
    pub type Question<'a> = ScoreQuery<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `QueryError`")]
    pub use crate::score_provider::QueryError as Unanswered;

    #[doc(hidden)]
    #[deprecated(note = "use `ScoreProvider`")]
    pub use crate::score_provider::ScoreProvider as Answers;

    #[doc(hidden)]
    #[deprecated(note = "use `FrozenModel`")]
    pub type Frozen = FrozenModel;
}

pub(crate) mod in_cuda {
    use crate::cuda::{
        BatchSchedule, CheckResult, CudaDevice, CudaProbe, DeviceOptimiser, GpuInfo, KernelCompiler,
        KernelSource,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `CheckResult`")]
    pub type Finding = CheckResult;

    #[doc(hidden)]
    #[deprecated(note = "use `DeviceOptimiser`")]
    pub type Descent = DeviceOptimiser;

    #[doc(hidden)]
    #[deprecated(note = "use `CudaDevice`")]
    pub type Device = CudaDevice;

    #[doc(hidden)]
    #[deprecated(note = "use `GpuInfo`")]
    pub type Gpu = GpuInfo;

    #[doc(hidden)]
    #[deprecated(note = "use `KernelSource`")]
    pub type Source = KernelSource;

    #[doc(hidden)]
    #[deprecated(note = "use `KernelCompiler`")]
    pub type Compiler = KernelCompiler;

    #[doc(hidden)]
    #[deprecated(note = "use `DeviceSelection`")]
    pub use crate::cuda::DeviceSelection as Choice;

    #[doc(hidden)]
    #[deprecated(note = "use `ParsePlacementError`")]
    pub use crate::cuda::ParsePlacementError as UnknownPlacement;

    #[doc(hidden)]
    #[deprecated(note = "use `CudaProbe`")]
    pub type Survey = CudaProbe;

    #[doc(hidden)]
    #[deprecated(note = "use `BatchSchedule`")]
    pub type Batches = BatchSchedule;
}
