//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

use crate::{
    kernel::Scalar,
    machine::{
        CowVector, MachineError, Member, Membership, Payload, PeerMachine, PeerMachineConfig, TrainRequest,
        TrainResult,
    },
    rule::LocalTask,
    rules::adpsgd::AdPsgd,
};

impl<T: Scalar> PeerMachine<T> {
    /// Calls [`PeerMachine::begin`], taking the round and the model as a pair.
    ///
    /// # Errors
    /// As for [`PeerMachine::begin`].
    #[deprecated(note = "use `PeerMachine::begin`")]
    pub fn new(
        config: PeerMachineConfig,
        me: Member,
        membership: Membership,
        start: (u64, impl Into<CowVector<T>>),
    ) -> Result<Self, MachineError> {
        Self::begin(config, me, membership, start.0, start.1)
    }

    /// Earlier name of [`PeerMachine::train_request`].
    #[deprecated(note = "use `PeerMachine::train_request`")]
    pub fn errand(&self) -> Option<TrainRequest<T>> {
        self.train_request()
    }
}

impl<T: Scalar> TrainRequest<T> {
    /// Calls [`TrainRequest::difference`], taking the model and the change as a pair.
    #[deprecated(note = "use `TrainRequest::difference`")]
    pub fn off(&self, moved: (&[T], &[T]), origin: &[T]) -> Option<Vec<T>> {
        self.difference(moved.0, moved.1, origin)
    }

    /// Calls [`TrainRequest::answer`], taking the step size and the step count as a pair.
    #[deprecated(note = "use `TrainRequest::answer`")]
    pub fn done(self, change: Vec<T>, steps: (f64, u64), difference: Option<Payload<T>>) -> TrainResult<T> {
        self.answer(change, steps.0, steps.1, difference)
    }
}

/// Earlier name of [`TrainRequest`].
#[deprecated(note = "use `TrainRequest`")]
pub type Errand<T> = TrainRequest<T>;

impl AdPsgd {
    /// Calls [`AdPsgd::mix_pair`], taking the two nodes as a pair.
    ///
    /// # Panics
    /// If there is no such node.
    #[deprecated(note = "use `AdPsgd::mix_pair`")]
    pub fn exchange(&mut self, round: u64, nodes: (usize, usize), task: &mut dyn LocalTask) {
        self.mix_pair(round, nodes.0, nodes.1, task);
    }
}

/// Earlier name of [`crate::report::MixingSetup`].
#[deprecated(note = "use `MixingSetup`")]
pub type Plan = crate::report::MixingSetup;

pub(crate) mod in_root {

    pub use super::in_mixing::Mixing;

    pub use super::in_mixing::Share;

    pub use super::in_mixing::Weights;

    pub use super::in_schedule::Schedule;

    pub use super::in_topology::Row;

    pub use super::in_topology::SizeError;

    pub use super::in_topology::View;
}

pub(crate) mod in_analysis {
    use crate::analysis::{MassImbalance, ScheduleAnalysis};

    #[doc(hidden)]
    #[deprecated(note = "use `ScheduleAnalysis`")]
    pub type Analysis = ScheduleAnalysis;

    #[doc(hidden)]
    #[deprecated(note = "use `MassImbalance`")]
    pub type Delta = MassImbalance;
}

pub(crate) mod in_machine {
    use crate::{
        kernel::Scalar,
        machine::{
            CustomRequest, Member, Membership, PeerMachine, PeerMachineConfig, PeerState, TrainResult,
            Transfer,
        },
    };

    #[doc(hidden)]
    #[deprecated(note = "use `CustomRequest`")]
    pub type OwnRequest<T> = CustomRequest<T>;

    #[doc(hidden)]
    #[deprecated(note = "use `RoundBarrier`")]
    pub use crate::machine::RoundBarrier as Barrier;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerMachineConfig`")]
    pub type Config = PeerMachineConfig;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerEvent`")]
    pub use crate::machine::PeerEvent as Event;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerAction`")]
    pub use crate::machine::PeerAction as Action;

    impl Membership {
        #[doc(hidden)]
        #[deprecated(note = "use `set_examples`")]
        pub fn weigh(&mut self, member: Member, examples: u64) {
            Self::set_examples(self, member, examples);
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `MessageBody`")]
    pub use crate::machine::MessageBody as Body;

    #[doc(hidden)]
    #[deprecated(note = "use `TransferKind`")]
    pub use crate::machine::TransferKind as Content;

    #[doc(hidden)]
    #[deprecated(note = "use `TransferVerdict`")]
    pub use crate::machine::TransferVerdict as Verdict;

    #[doc(hidden)]
    #[deprecated(note = "use `RefusalReason`")]
    pub use crate::machine::RefusalReason as Refusal;

    #[doc(hidden)]
    #[deprecated(note = "use `MixingMethod`")]
    pub use crate::machine::MixingMethod as Method;

    #[doc(hidden)]
    #[deprecated(note = "use `TrainResult`")]
    pub type Done<T> = TrainResult<T>;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerMachine`")]
    pub type Machine<T> = PeerMachine<T>;

    impl<T: Scalar> PeerMachine<T> {
        #[doc(hidden)]
        #[deprecated(note = "use `with_custom_algorithm`")]
        #[must_use]
        pub fn with_own(self, extra_vectors: Option<usize>) -> Self {
            Self::with_custom_algorithm(self, extra_vectors)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `custom_request`")]
        pub fn own_request(&self) -> Option<CustomRequest<T>> {
            Self::custom_request(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `in_flight`")]
        pub fn under_way(&self, peer: Member) -> Option<&Transfer<T>> {
            Self::in_flight(self, peer)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `RoundPhase`")]
    pub use crate::machine::RoundPhase as Phase;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerState`")]
    pub type State<T> = PeerState<T>;

    #[doc(hidden)]
    #[deprecated(note = "use `CowVector`")]
    pub use crate::machine::CowVector as Vector;
}

pub(crate) mod in_mixing {
    use crate::mixing::{MixingMatrix, MixingShare};

    #[doc(hidden)]
    #[deprecated(note = "use `WeightScheme`")]
    pub use crate::mixing::WeightScheme as Weights;

    #[doc(hidden)]
    #[deprecated(note = "use `MixingShare`")]
    pub type Share = MixingShare;

    #[doc(hidden)]
    #[deprecated(note = "use `MixingMatrix`")]
    pub type Mixing = MixingMatrix;
}

pub(crate) mod in_predict {
    use crate::predict::{ChangeStatistics, ConsensusForecast};

    #[doc(hidden)]
    #[deprecated(note = "use `ConsensusForecast`")]
    pub type Forecast = ConsensusForecast;

    #[doc(hidden)]
    #[deprecated(note = "use `ChangeStatistics`")]
    pub type Pilot = ChangeStatistics;
}

pub(crate) mod in_report {
    use crate::report::{ByteCost, TopologyFinding, TopologyReport};

    #[doc(hidden)]
    #[deprecated(note = "use `Severity`")]
    pub use crate::report::Severity as Level;

    #[doc(hidden)]
    #[deprecated(note = "use `TopologyFinding`")]
    pub type Finding = TopologyFinding;

    #[doc(hidden)]
    #[deprecated(note = "use `MixingMode`")]
    pub use crate::report::MixingMode as Mode;

    #[doc(hidden)]
    #[deprecated(note = "use `TopologyReport`")]
    pub type Report = TopologyReport;

    #[doc(hidden)]
    #[deprecated(note = "use `ByteCost`")]
    pub type Bytes = ByteCost;
}

pub(crate) mod in_rule {
    use crate::rule::{
        AlgorithmConstructor, AlgorithmEntry, CompressedGossip, ConfiguredAlgorithm, GossipAveraging,
        GradientPush, LocalStepConfig, NodeVectors, RoundInput,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `GossipAveraging`")]
    pub type Average = GossipAveraging;

    #[doc(hidden)]
    #[deprecated(note = "use `CompressedGossip`")]
    pub type Compressed = CompressedGossip;

    #[doc(hidden)]
    #[deprecated(note = "use `LocalStepConfig`")]
    pub type Local = LocalStepConfig;

    #[doc(hidden)]
    #[deprecated(note = "use `NodeVectors`")]
    pub type Matrix = NodeVectors;

    #[doc(hidden)]
    #[deprecated(note = "use `LocalTask`")]
    pub use crate::rule::LocalTask as Task;

    #[doc(hidden)]
    #[deprecated(note = "use `RoundInput`")]
    pub type Round<'a> = RoundInput<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `GossipAlgorithm`")]
    pub use crate::rule::GossipAlgorithm as Rule;

    #[doc(hidden)]
    #[deprecated(note = "use `AlgorithmConstructor`")]
    pub type Make = AlgorithmConstructor;

    #[doc(hidden)]
    #[deprecated(note = "use `AlgorithmEntry`")]
    pub type Row = AlgorithmEntry;

    #[doc(hidden)]
    #[deprecated(note = "use `ConfiguredAlgorithm`")]
    pub type Chosen = ConfiguredAlgorithm;

    #[doc(hidden)]
    #[deprecated(note = "use `GradientPush`")]
    pub type Push = GradientPush;
}

pub(crate) mod in_rules_dpsgd {

    #[doc(hidden)]
    #[deprecated(note = "use `DpsgdVariant`")]
    pub use crate::rules::dpsgd::DpsgdVariant as Form;
}

pub(crate) mod in_schedule {
    use crate::schedule::MixingSchedule;

    #[doc(hidden)]
    #[deprecated(note = "use `MixingSchedule`")]
    pub type Schedule = MixingSchedule;
}

pub(crate) mod in_seed {
    use crate::seed::RandomStream;

    #[doc(hidden)]
    #[deprecated(note = "use `RandomStream`")]
    pub use crate::seed::RandomStream as Stream;

    impl RandomStream {
        #[doc(hidden)]
        #[deprecated(note = "use `next_u64`")]
        pub fn word(&mut self) -> u64 {
            Self::next_u64(self)
        }
    }
}

pub(crate) mod in_sketch {
    use crate::{
        predict::ChangeStatistics,
        sketch::{change_statistics, mean_squared_spread, relative_sum_norm},
    };

    #[doc(hidden)]
    #[deprecated(note = "use `mean_squared_spread`")]
    pub fn spread(sketches: &[Vec<f32>]) -> f64 {
        mean_squared_spread(sketches)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `relative_sum_norm`")]
    pub fn gap(sketches: &[&[f32]]) -> f64 {
        relative_sum_norm(sketches)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `change_statistics`")]
    pub fn pilot(rounds: &[Vec<Vec<f32>>]) -> Option<ChangeStatistics> {
        change_statistics(rounds)
    }
}

pub(crate) mod in_topology {
    use crate::topology::{NodeCountError, TopologyContext, TopologyEntry};

    #[doc(hidden)]
    #[deprecated(note = "use `TopologyContext`")]
    pub type View = TopologyContext;

    #[doc(hidden)]
    #[deprecated(note = "use `NodeCountError`")]
    pub type SizeError = NodeCountError;

    #[doc(hidden)]
    #[deprecated(note = "use `TopologyEntry`")]
    pub type Row = TopologyEntry;
}
