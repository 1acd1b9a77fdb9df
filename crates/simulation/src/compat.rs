//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_evaluation {

    pub use algorithms::evaluation::Assessment;

    pub use algorithms::evaluation::ByClass;

    pub use algorithms::evaluation::Calibration;

    pub use algorithms::evaluation::Confusion;

    pub use algorithms::evaluation::Sample;

    pub use algorithms::evaluation::Spread;

    pub use algorithms::evaluation::own_accuracies;
}

pub(crate) mod in_parallel {
    use crate::parallel::parallel_map;

    #[doc(hidden)]
    #[deprecated(note = "use `parallel_map`")]
    pub fn in_order<T: Send>(threads: usize, count: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
        parallel_map::<T>(threads, count, work)
    }
}

pub(crate) mod in_peers {
    use crate::peers::{PeerOutcome, PeerRoundMetrics, PeerSimulationOutcome};

    #[doc(hidden)]
    #[deprecated(note = "use `PeerSimulationEvent`")]
    pub use crate::peers::PeerSimulationEvent as Notice;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerSimulationOutcome`")]
    pub type Outcome = PeerSimulationOutcome;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerOutcome`")]
    pub type Peer = PeerOutcome;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerRoundMetrics`")]
    pub type Line = PeerRoundMetrics;
}

pub(crate) mod in_training {
    use crate::training::{
        ClientShards, CustomModelInfo, CustomModelPool, FinalClientMetrics, FinalEvaluation, LocalWork,
        SimulatedRoundMetrics, SimulationError, SimulationOutcome, SimulationSetup, StartOverrides,
        StopSignal, train_locally,
    };
    use data::Dataset;
    use proto::spec::RunSpec;
    use training::{LocalResult, TrainError};

    #[doc(hidden)]
    #[deprecated(note = "use `train_locally`")]
    pub fn bare(work: &LocalWork<'_>, client: usize, round: u64) -> Result<LocalResult, TrainError> {
        train_locally(work, client, round)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `FinalClientMetrics`")]
    pub type ClientAtEnd = FinalClientMetrics;

    #[doc(hidden)]
    #[deprecated(note = "use `CustomModelPool`")]
    pub type OwnModels = CustomModelPool;

    #[doc(hidden)]
    #[deprecated(note = "use `CustomModelInfo`")]
    pub type OwnModel = CustomModelInfo;

    #[doc(hidden)]
    #[deprecated(note = "use `SimulationSetup`")]
    pub type Setup = SimulationSetup;

    #[doc(hidden)]
    #[deprecated(note = "use `SimulationEvent`")]
    pub use crate::training::SimulationEvent as Notice;

    #[doc(hidden)]
    #[deprecated(note = "use `SimulationOutcome`")]
    pub type Outcome = SimulationOutcome;

    #[doc(hidden)]
    #[deprecated(note = "use `FinalEvaluation`")]
    pub type Evaluation = FinalEvaluation;

    #[doc(hidden)]
    #[deprecated(note = "use `StartOverrides`")]
    pub type Start<'a> = StartOverrides<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `SimulatedRoundMetrics`")]
    pub type Line = SimulatedRoundMetrics;

    #[doc(hidden)]
    #[deprecated(note = "use `ClientShards`")]
    pub type Shares = ClientShards;

    impl ClientShards {
        #[doc(hidden)]
        #[deprecated(note = "use `from_spec`")]
        pub fn of_run(spec: &RunSpec, train: &Dataset, clients: usize) -> Result<Self, SimulationError> {
            Self::from_spec(spec, train, clients)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `shard`")]
        pub fn of(&self, client: usize) -> Dataset {
            Self::shard(self, client)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `StopSignal`")]
    pub type Stop = StopSignal;

    impl StopSignal {
        #[doc(hidden)]
        #[deprecated(note = "use `request`")]
        pub fn say(&self) {
            Self::request(self);
        }
    }
}

pub(crate) mod in_unlearning {
    use crate::{
        training::SimulationError,
        unlearning::{UnlearningMetrics, UnlearningTask, protected_layers},
    };
    use algorithms::subspace::{DenseLayer, GradientAscent};
    use data::Dataset;
    use engine::Model;

    #[doc(hidden)]
    #[deprecated(note = "use `UnlearningTask`")]
    pub type Leaving<'a> = UnlearningTask<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `UnlearningMetrics`")]
    pub type Knowledge = UnlearningMetrics;

    #[doc(hidden)]
    #[deprecated(note = "use `protected_layers`")]
    pub fn spared_layers(model: &Model) -> Result<Vec<DenseLayer>, SimulationError> {
        protected_layers(model)
    }

    impl UnlearningTask<'_> {
        #[doc(hidden)]
        #[deprecated(note = "use `gradient_ascent`")]
        pub fn uphill(
            &self,
            climb: GradientAscent,
            batch: usize,
            seed: u64,
        ) -> Result<Vec<f32>, SimulationError> {
            Self::gradient_ascent(self, climb, batch, seed)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `evaluate`")]
        pub fn knowledge(&self, w: &[f32], held_out: &Dataset) -> Result<UnlearningMetrics, SimulationError> {
            Self::evaluate(self, w, held_out)
        }
    }
}
