//! Weights nodes by their examples without moving any model beyond the end of its local training.
//!
//! A node's *share* is `f = n · examples / Σ examples`. Multiplying its change by f overshoots if f is above 1. Instead,
//! the node gets an *inertia* `m ≥ f`. Its change is multiplied by `f/m`, and an edge with *flow* g moves it by `g/m`
//! times the edge's weight. Mixing then conserves `Σ m z`, so at rest `Σ f · change = 0` on every graph.
//!
//! With `m = f`, a tiny node between two large ones would cut them off from each other. Inertia therefore has a floor:
//! a multiple of the second largest share, or 1 if that is less. This slows training by a factor of at most 2. The
//! complete graph with synchronous rounds needs no floor, and equals federated averaging.
//!
//! In push mode, the ledger's mass w circulates as in an unweighted run, and the node's inertia varies with it. If the
//! inertia falls below the share, the node adds a *reserve* that it never sends. Dividing by a small w would overshoot.

use super::{Member, MixingMethod, PeerMachineConfig, PeerState, graph::EpochGraph, method::MethodState};
use crate::{MixingSchedule, kernel::Scalar, report::MixingMode};
use std::collections::{BTreeMap, BTreeSet};

/// The relative weight of a member that contributes nothing. It is above 0, so that every mean is defined.
pub const NEGLIGIBLE: f64 = 1e-6;
/// The floor of the inertia, as a multiple of the second largest share. Next to a dominant site, it shortens the small
/// sites' steps. Their local training is the most likely to be unstable, which federated averaging hides in the same way.
const FLOOR_FACTOR: f64 = 5.0;
/// The fraction of an unneeded reserve that remains after a round.
const RESERVE_DECAY: f64 = 63.0 / 64.0;
/// Masses differ from 1 by less than this if only rounding has changed them.
const ROUNDING: f64 = 1e-9;
/// Shares count as equal if they differ by less than this, as those of an even partition do.
const EQUAL_SHARES: f64 = 1e-3;
/// Number of rounds in which a schedule without a period is examined.
const SAMPLED_ROUNDS: u64 = 4;

/// What a driver knows about the members that affects their weights. It is not stored, and may change in any round.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WeightingRule {
    /// The ids of members that do not train at present.
    pub idle: BTreeSet<u64>,
}

/// How a node in push mode avoids overshooting while its mass is low.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LowMass {
    Ignore,
    Reserve,
    /// With gradient tracking, a shorter step moves no fixed point, so no reserve is needed.
    ShortenStep,
}

/// The weights of one node's view of an epoch.
#[derive(Debug, Clone)]
pub(super) struct NodeWeights {
    /// Each live member's inertia by id. It is empty if all have inertia 1.
    inertia: BTreeMap<u64, f64>,
    /// The smallest inertia, which is what one unit of push-sum mass carries.
    unit: f64,
    /// The factor on this node's change.
    pub(super) step: f64,
    /// Whether all exchanges of a round take effect together, so that flows may use up a node's whole inertia.
    is_simultaneous: bool,
    low_mass: LowMass,
    /// Whether relayed sums end with a total weight instead of a whole number.
    pub(super) relays_weights: bool,
    /// Whether the floor gives some member noticeably more inertia than its share.
    pub(super) has_floor: bool,
}

impl Default for NodeWeights {
    fn default() -> Self {
        let inertia = BTreeMap::new();
        Self {
            inertia,
            unit: 1.0,
            step: 1.0,
            is_simultaneous: false,
            low_mass: LowMass::Ignore,
            relays_weights: false,
            has_floor: false,
        }
    }
}

impl NodeWeights {
    /// Without a `rule`, the node follows the published algorithms literally.
    pub(super) fn new<T>(
        config: &PeerMachineConfig,
        rule: Option<&WeightingRule>,
        state: &PeerState<T>,
        schedule: &MixingSchedule,
    ) -> Self {
        let relays_weights = config.weighted && rule.is_some();
        let Some(rule) = rule else {
            let step = if config.weighted { state.membership.weight(state.me) } else { 1.0 };
            return Self { step, relays_weights, ..Self::default() };
        };
        let low_mass = match (config.mode, config.method) {
            // On a graph that is unbalanced by design, synchronous push-sum stays the published algorithm.
            (MixingMode::Push, MixingMethod::Average)
                if config.weighted || !config.is_synchronous() || is_balanced(schedule) =>
            {
                LowMass::Reserve
            }
            (MixingMode::Push, MixingMethod::Tracking) if !config.is_synchronous() => LowMass::ShortenStep,
            _ => LowMass::Ignore,
        };
        if !config.weighted {
            return Self { low_mass, ..Self::default() };
        }
        let shares = shares(state, rule);
        let is_simultaneous = config.is_synchronous() && schedule.symmetric();
        let is_exact = config.method == MixingMethod::Relay || (is_simultaneous && is_complete(schedule));
        let mut sorted: Vec<f64> = shares.values().copied().collect();
        sorted.sort_by(|a, b| b.total_cmp(a));
        let floor =
            sorted.get(1).filter(|_| !is_exact).map_or(0.0, |second| (FLOOR_FACTOR * second).min(1.0));
        let inertia: BTreeMap<u64, f64> = shares.iter().map(|(id, share)| (*id, share.max(floor))).collect();
        let unit = inertia.values().copied().fold(f64::INFINITY, f64::min);
        let step = shares[&state.me.id] / inertia[&state.me.id];
        let has_floor = shares.values().any(|share| floor - share > EQUAL_SHARES);
        Self { inertia, unit, step, is_simultaneous, low_mass, relays_weights, has_floor }
    }

    pub(super) fn inertia(&self, id: u64) -> f64 {
        self.inertia.get(&id).copied().unwrap_or(self.unit)
    }
}

fn shares<T>(state: &PeerState<T>, rule: &WeightingRule) -> BTreeMap<u64, f64> {
    let examples = |member: Member| {
        let examples = state.membership.examples(member).max(1) as f64;
        (member.id, if rule.idle.contains(&member.id) { NEGLIGIBLE } else { examples })
    };
    let examples: Vec<(u64, f64)> = state.membership.live().into_iter().map(examples).collect();
    let mean = examples.iter().map(|(_, examples)| examples).sum::<f64>() / examples.len() as f64;
    examples.into_iter().map(|(id, examples)| (id, examples / mean)).collect()
}

fn is_balanced(schedule: &MixingSchedule) -> bool {
    let is_even = |round| schedule.mixing(round).row_sums().iter().all(|sum| (sum - 1.0).abs() < ROUNDING);
    (0..schedule.period().unwrap_or(SAMPLED_ROUNDS)).all(is_even)
}

fn is_complete(schedule: &MixingSchedule) -> bool {
    let (mixing, nodes) = (schedule.mixing(0), schedule.nodes());
    schedule.period() == Some(1) && (0..nodes).all(|node| mixing.column(node).len() == nodes)
}

impl EpochGraph {
    /// Returns the flow of this node's edge with `peer`, which is the same at both ends.
    ///
    /// In a simultaneous round it is `m_i m_j / max(μ_i, μ_j)`, where μ is the mean inertia of a node's neighbourhood.
    /// This generalises the Metropolis weights.
    pub(super) fn flow(&self, mode: MixingMode, peer: u64, round: u64) -> f64 {
        let weights = &self.weights;
        let (own, theirs) = (weights.inertia(self.me.id), weights.inertia(peer));
        let position = |id| self.live.binary_search_by_key(&id, |member| member.id).ok();
        match position(self.me.id).zip(position(peer)).filter(|_| weights.is_simultaneous) {
            Some((me, peer)) => {
                let mixing = self.schedule.mixing(round);
                let mean = |node| {
                    let column = mixing.column(node).iter();
                    column.map(|share| share.weight * weights.inertia(self.live[share.to].id)).sum::<f64>()
                };
                own * theirs / mean(me).max(mean(peer))
            }
            None if mode == MixingMode::Push => weights.unit,
            None => own.min(theirs),
        }
    }

    /// Returns how far an edge of this `weight` moves this node towards `peer` in symmetric mode.
    pub(super) fn pull(&self, peer: u64, round: u64, weight: f64) -> f64 {
        weight * (self.flow(MixingMode::Symmetric, peer, round) / self.weights.inertia(self.me.id))
    }

    /// Returns the inertia of this node in push mode, if it has the mass `w` and this `reserve`.
    pub(super) fn push_inertia(&self, w: f64, reserve: f64) -> f64 {
        let NodeWeights { unit, .. } = self.weights;
        unit * w + (self.weights.inertia(self.me.id) - unit) + reserve
    }
}

/// Adjusts the reserve before a change is applied in push mode, and returns the factor with which the change enters the
/// numerator.
pub(super) fn step_factor<T: Scalar>(state: &mut PeerState<T>, graph: &EpochGraph) -> f64 {
    match graph.weights.low_mass {
        LowMass::Ignore => return 1.0,
        LowMass::ShortenStep => return state.w.value().min(1.0),
        LowMass::Reserve => {}
    }
    let (w, own) = (state.w.value(), graph.weights.inertia(state.me.id));
    let lacking = graph.weights.step * own - graph.push_inertia(w, 0.0);
    let reserve = lacking.max(RESERVE_DECAY * state.memory.reserve());
    let reserve = if reserve > ROUNDING * own { reserve } else { 0.0 };
    state.memory = if reserve > 0.0 { MethodState::Reserve(reserve) } else { MethodState::Nothing };
    own * w / graph.push_inertia(w, reserve)
}
