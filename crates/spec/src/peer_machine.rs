//! Builds a peer's mixing state machine from a run. Real and simulated peers share this code.

use super::{MixingSpec, RunSpec};
use gossip::{
    machine::{CowVector, MachineError, Member, Membership, MixingMethod, PeerMachine, PeerState},
    rule::{GossipAlgorithm, choose},
};

/// The state from which a peer's state machine starts.
#[derive(Debug)]
#[non_exhaustive]
pub enum MachineStart<'a> {
    /// The peer founds, joins or rejoins the run.
    New {
        /// The peer's id and incarnation.
        me: Member,
        /// The members, including the peer.
        membership: Membership,
        /// The first mixing step.
        round: u64,
        /// The peer's model.
        model: CowVector<f32>,
        /// The run's initial model. Only algorithms that send compressed differences read it.
        origin: &'a [f32],
    },
    /// The peer resumes from its stored state.
    Resumed(Box<PeerState<f32>>),
}

impl MixingSpec {
    /// Creates the state machine of a peer of the run `spec`, with all of the run's settings.
    ///
    /// # Errors
    /// Fails if the peer is not a live member.
    pub fn machine(&self, spec: &RunSpec, start: MachineStart<'_>) -> Result<PeerMachine<f32>, MachineError> {
        let config = self.config.clone();
        let mut machine = match start {
            MachineStart::New { me, membership, round, model, origin } => {
                PeerMachine::begin(config, me, membership, round, model)?
                    .from_origin(origin)
                    .with_custom_algorithm(self.extra_vectors())
            }
            MachineStart::Resumed(state) => PeerMachine::resume(config, *state)?,
        };
        machine.set_weighting(gossip::machine::WeightingRule::default());
        Ok(machine
            .with_final_mean(spec.rounds, self.repeats)
            .with_clip_radius(clip_radius(spec))
            .with_bf16_transfers(self.has_bf16_transfers()))
    }

    /// Returns whether peers send compressed differences from public copies of their models.
    pub fn sends_differences(&self) -> bool {
        matches!(self.config.method, MixingMethod::Compressed { .. })
    }

    /// Returns whether peers send their shares or models as bfloat16.
    pub fn has_bf16_transfers(&self) -> bool {
        self.compressor.is_some() && !self.sends_differences()
    }
}

pub(super) fn clip_radius(spec: &RunSpec) -> Option<f64> {
    built_in_algorithm(spec)?.clip_radius()
}

pub(super) fn built_in_algorithm(spec: &RunSpec) -> Option<Box<dyn GossipAlgorithm>> {
    choose(&spec.algorithm.kind, &spec.algorithm.params).ok().map(|chosen| chosen.rule)
}
