//! The choice that a run makes at each stage of an update, as plain values that the drivers branch on.

use crate::{AsyncSpec, CompressionSpec, RunMode, RunSpec};
use algorithms::{cohort::sampler::CohortSampler, combine::Combiner};
use privacy::spec::MechanismKind;

/// Where differential privacy adds its noise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Noise {
    /// Each site adds noise to sums over its records, as in DP-SGD and private analyses.
    Records,
    /// Each site adds the full noise to its update.
    Local,
    /// Each site adds a share of the noise to its update.
    Shares,
    /// The coordinator adds noise to the sum of the updates.
    Central,
}

/// How the sites' results are combined.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub enum Aggregation {
    /// A weighted mean that is accumulated as updates arrive.
    Mean,
    /// A combiner that needs all updates of a round at once.
    Robust(Combiner),
    /// Asynchronous aggregation.
    Buffered(AsyncSpec),
    /// An integer sum of clipped updates, with central or distributed noise.
    PrivateSum,
    /// The integer sum of an analysis's answers.
    Answers,
    /// Mixing between neighbouring peers.
    Gossip,
    /// Sums of evaluation scores. The model does not change.
    Scores,
}

/// How a run protects, encodes and aggregates updates.
#[derive(Debug, Clone, Copy, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent choices")]
pub struct Pipeline {
    noise: Option<Noise>,
    compression: Option<CompressionSpec>,
    is_masked: bool,
    combiner: Option<Combiner>,
    aggregation: Aggregation,
    /// Whether uploads leave out personalised tensors.
    is_partial: bool,
    /// Whether an update can count more than once, which only the coordinator knows.
    has_repeats: bool,
    is_evaluation: bool,
    has_peers: bool,
}

impl Pipeline {
    pub(crate) fn new(spec: &RunSpec) -> Self {
        let noise = spec.privacy.as_ref().map(|privacy| match privacy.mechanism() {
            MechanismKind::DpSgd => Noise::Records,
            mechanism if mechanism.is_local() => Noise::Local,
            mechanism if mechanism.law().is_some() => Noise::Shares,
            _ => Noise::Central,
        });
        let has_peers = spec.mode == RunMode::Decentralised && spec.analysis.is_none();
        let aggregation = if spec.analysis.is_some() {
            Aggregation::Answers
        } else if has_peers && (spec.evaluation.only || !crate::peer_sum::has_federated_algorithm(spec)) {
            Aggregation::Gossip
        } else if spec.evaluation.only {
            Aggregation::Scores
        } else if matches!(noise, Some(Noise::Shares | Noise::Central)) {
            Aggregation::PrivateSum
        } else if let Some(asynchronous) = spec.asynchronous {
            Aggregation::Buffered(asynchronous)
        } else {
            spec.spooled_combiner().map_or(Aggregation::Mean, Aggregation::Robust)
        };
        Self {
            noise,
            compression: spec.compression,
            is_masked: spec.secure.is_some(),
            combiner: spec.combiner,
            aggregation,
            has_peers,
            is_partial: spec.has_personal_tensors(),
            is_evaluation: spec.evaluation.only && spec.analysis.is_none(),
            has_repeats: spec.cohort.sampler == Some(CohortSampler::WithReplacement {}),
        }
    }

    /// Returns where noise is added, or `None` without differential privacy.
    pub fn noise(self) -> Option<Noise> {
        self.noise
    }

    /// Returns the compression of uploads.
    pub fn compression(self) -> Option<CompressionSpec> {
        self.compression
    }

    /// Returns how results are combined. With masks, this applies to their unmasked sum.
    pub fn aggregation(self) -> Aggregation {
        self.aggregation
    }

    /// Returns whether the run has differential privacy.
    pub fn is_private(self) -> bool {
        self.noise.is_some()
    }

    /// Returns whether the run has secure aggregation.
    pub fn is_masked(self) -> bool {
        self.is_masked
    }

    /// Returns whether a site's own counts, losses and scores must stay at the site.
    pub fn hides_site_metrics(self) -> bool {
        self.is_private() || self.is_masked
    }

    /// Returns whether updates are aggregated without waiting for a cohort.
    pub fn is_asynchronous(self) -> bool {
        matches!(self.aggregation, Aggregation::Buffered(_))
    }

    /// Returns whether sites answer the questions of an analysis.
    pub fn is_analysis(self) -> bool {
        self.aggregation == Aggregation::Answers
    }

    /// Returns whether sites only evaluate a model.
    pub fn is_evaluation(self) -> bool {
        self.is_evaluation
    }

    /// Returns whether the run has peers instead of a coordinator.
    pub fn has_peers(self) -> bool {
        self.has_peers
    }

    /// Returns whether peers follow a coordinator's algorithm, with one exact sum in every round.
    pub fn is_peer_sum(self) -> bool {
        self.has_peers && !self.is_gossip()
    }

    /// Returns whether peers mix their models with their neighbours'.
    pub fn is_gossip(self) -> bool {
        self.aggregation == Aggregation::Gossip
    }

    /// Returns whether a relay may add up its workers' uploads. Otherwise it forwards them one by one.
    pub fn allows_relay_sums(self) -> bool {
        let is_sum =
            matches!(self.aggregation, Aggregation::Mean | Aggregation::Answers | Aggregation::Scores);
        let is_encoded = self.compression.is_some() || self.is_partial || self.is_masked;
        is_sum && !is_encoded && !self.is_private() && !self.has_repeats
    }

    /// Returns whether the combiner treats all updates alike, whatever their weights.
    pub fn ignores_weights(self) -> bool {
        use Combiner::{GeometricMedian, NormBounded, WeightedMean};
        self.combiner.is_some_and(|combiner| {
            !matches!(combiner, WeightedMean {} | NormBounded { .. } | GeometricMedian { .. })
        })
    }

    /// Returns whether noised updates are compressed or passed to a combiner. Earlier releases reject such a run.
    pub fn post_processes_noise(self) -> bool {
        self.is_private() && (self.compression.is_some() || self.combiner.is_some())
    }
}
