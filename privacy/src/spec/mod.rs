//! The `[privacy]` section of a run file: the privacy guarantee and its mechanism. Inconsistent settings are
//! rejected during parsing.
//!
//! [`PrivacySpec::plan`] computes the noise, the grid and the ledger events for a specific run.

mod evaluations;
mod plan;

pub use evaluations::EvaluationNoise;
pub use plan::{NoisePlan, PlanError, RunDimensions};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    Accountant, Adjacency, ClipNorm, NoiseMultiplier, Positive, PrivacyBudget, PrivacyUnit, Probability,
    Sampling,
    adaptive::QuantileClip,
    metrics::MetricsSpec,
    shares::{ModulusBits, ShareDistribution},
    strategy::ToeplitzFactor,
};

/// The differential privacy mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MechanismKind {
    /// The coordinator adds rounded Gaussian noise to the sum of clipped updates (DP-FedAvg).
    CentralGaussian,
    /// The coordinator adds discrete Gaussian noise to the sum of clipped updates.
    CentralDiscreteGaussian,
    /// Local DP: each client adds Gaussian noise to its update before uploading it.
    LocalGaussian,
    /// Workers clip the gradient of each record and add noise to each step (DP-SGD).
    DpSgd,
    /// The coordinator adds noise that is correlated across rounds (DP-FTRL). The guarantee does not rely on
    /// sampling.
    DpFtrl,
    /// Distributed DP: each client adds a share of Skellam noise.
    Skellam,
    /// Distributed DP: each client adds a share of discrete Gaussian noise.
    DistributedDiscreteGaussian,
}

impl MechanismKind {
    /// Returns whether each worker adds the full noise itself before uploading.
    pub fn is_local(self) -> bool {
        matches!(self, Self::LocalGaussian | Self::DpSgd)
    }

    /// Returns the distribution of the noise shares, if this is a distributed mechanism.
    pub fn law(self) -> Option<ShareDistribution> {
        match self {
            Self::Skellam => Some(ShareDistribution::Skellam),
            Self::DistributedDiscreteGaussian => Some(ShareDistribution::DiscreteGaussian),
            _ => None,
        }
    }
}

/// How the amount of noise is specified.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum NoiseLevel {
    /// A fixed noise multiplier. The resulting ε is reported.
    Multiplier(NoiseMultiplier),
    /// A target ε. The noise is the smallest that achieves it at the run's δ.
    Epsilon(f64),
}

/// A limit on how often one client takes part, for runs that do not rely on secret sampling.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ParticipationCap {
    /// Maximum number of rounds in which one client takes part.
    pub most: std::num::NonZeroU64,
    /// Minimum distance, in rounds, between two participations of one client. Default: 1, which allows
    /// consecutive rounds.
    #[serde(default = "one")]
    pub separation: std::num::NonZeroU64,
}

fn one() -> std::num::NonZeroU64 {
    std::num::NonZeroU64::MIN
}

/// How DP-FTRL correlates its noise across rounds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub enum StrategyKind {
    /// Binary tree aggregation. Each client may take part only once per tree, so this requires
    /// `participation.most = 1`.
    Tree,
    /// Matrix factorisation with a lower-triangular Toeplitz matrix.
    Toeplitz {
        /// Coefficients of the Toeplitz matrix.
        factor: ToeplitzFactor,
    },
}

/// Adaptive clipping, in which the clipping norm tracks a quantile of the update norms.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AdaptiveSpec {
    /// Target fraction of updates that are not clipped: above 0 and at most 1.
    pub quantile: Probability,
    /// Learning rate for the logarithm of the clipping norm, above 0.
    pub learning_rate: Positive,
    /// Standard deviation of the noise on the count of unclipped updates. It must exceed half the noise
    /// multiplier.
    pub count_noise: Positive,
}

impl AdaptiveSpec {
    /// Returns the rule that adjusts the clipping norm.
    pub fn rule(self) -> QuantileClip {
        QuantileClip { quantile: self.quantile, learning_rate: self.learning_rate }
    }
}

/// Whether the clipping norm applies to a whole contribution or to each tensor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Clipping {
    /// Clips the whole contribution as one vector.
    #[default]
    Flat,
    /// Clips each of the `L` tensors to `clip_norm / √L`, so that the whole contribution stays within
    /// `clip_norm` (McMahan, Ramage, Talwar and Zhang 2018).
    PerLayer,
}

impl Clipping {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_flat(&self) -> bool {
        *self == Self::Flat
    }
}

/// How the privacy budget is enforced during the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum StopRule {
    /// Accounts for a schedule in which the noise of all rounds is fixed before the run.
    #[default]
    Schedule,
    /// Uses a Rényi privacy filter, which stays valid if later rounds are chosen based on earlier results.
    Filter,
}

/// The validated `[privacy]` section of a run file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "RawSpec", into = "RawSpec")]
#[schemars(description = "Differential privacy: the guarantee and the mechanism that provides it.")]
pub struct PrivacySpec {
    pub(crate) unit: PrivacyUnit,
    pub(crate) adjacency: Adjacency,
    pub(crate) mechanism: MechanismKind,
    pub(crate) clip_norm: ClipNorm,
    pub(crate) clipping: Clipping,
    pub(crate) noise: NoiseLevel,
    /// Whether the target ε also limits the ledger's total, as `epsilon` does and `run_epsilon` does not.
    pub(crate) limits_ledger: bool,
    pub(crate) delta: f64,
    pub(crate) sampling: Sampling,
    pub(crate) participation: Option<ParticipationCap>,
    pub(crate) strategy: Option<StrategyKind>,
    pub(crate) adaptive: Option<AdaptiveSpec>,
    pub(crate) metrics: Option<MetricsSpec>,
    pub(crate) least_shares: Option<std::num::NonZeroU64>,
    pub(crate) modulus_bits: Option<ModulusBits>,
    pub(crate) accountant: Option<Accountant>,
    pub(crate) stop: StopRule,
    pub(crate) hidden_state: bool,
    pub(crate) rows_per_person: Option<u32>,
    pub(crate) survey: Option<bool>,
}

/// Differential privacy: the guarantee and the mechanism that provides it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawSpec {
    /// The unit of privacy: `record` for `dp_sgd`, and `client` for all other mechanisms.
    unit: PrivacyUnit,
    /// The definition of neighbouring datasets.
    adjacency: Adjacency,
    /// The mechanism that adds the noise.
    mechanism: MechanismKind,
    /// Maximum L2 norm of an update or, with `dp_sgd`, of one example's gradient: from 1e-20 to 1e20.
    clip_norm: ClipNorm,
    /// Whether the norm applies to a whole contribution or to each tensor. Default: `flat`.
    #[serde(default, skip_serializing_if = "Clipping::is_flat")]
    #[schemars(!skip_serializing_if)]
    clipping: Clipping,
    /// Standard deviation of the noise divided by `clip_norm`, from 1e-3 to 1e9. Set one of this key,
    /// `run_epsilon` and `epsilon`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    noise_multiplier: Option<NoiseMultiplier>,
    /// The ε of this run alone, above 0. The noise is calibrated to it from the rounds, steps and sampling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    run_epsilon: Option<f64>,
    /// Like `run_epsilon`, but also limits the total of all runs on the data set to this value. It therefore suits
    /// only the first run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    epsilon: Option<f64>,
    /// The δ of the (ε, δ) guarantee: above 0 and below 1.
    delta: f64,
    /// The privacy accountant. By default, the one that gives the smallest ε.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    accountant: Option<Accountant>,
    /// How the budget is enforced during the run. Default: `schedule`.
    #[serde(default)]
    stop: StopRule,
    /// Declares that only the last model is observed. Budget enforcement never relies on this. Only with
    /// `local_gaussian`. Default: `false`.
    #[serde(default)]
    hidden_state: bool,
    /// Minimum number of honest noise shares needed to release a round. Required for `skellam` and
    /// `distributed_discrete_gaussian`, and not allowed otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    least_shares: Option<std::num::NonZeroU64>,
    /// Bit width of the integers in which noise shares are summed, from 8 to 24. Default: 20.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    modulus_bits: Option<ModulusBits>,
    /// How clients are sampled for a round or, with `dp_sgd`, how records are sampled for a step. Required
    /// unless `participation` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sampling: Option<Sampling>,
    /// Limit on how often one client takes part. Required for `dp_ftrl`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    participation: Option<ParticipationCap>,
    /// How noise is correlated across rounds. Required for `dp_ftrl`, and not allowed otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    strategy: Option<StrategyKind>,
    /// Adapts the clipping norm to a quantile of the update norms. Only with `central_gaussian` and flat
    /// clipping.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    adaptive_clipping: Option<AdaptiveSpec>,
    /// Releases a noisy participant count and training loss for each round. Only with `central_gaussian`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    metrics: Option<MetricsSpec>,
    /// For a private analysis, the most rows of one person that a site with a `person` column uses, from 1 to 1,000. The
    /// noise at every site grows in proportion. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rows_per_person: Option<u32>,
    /// Whether the run measures the mean and spread of each numeric column with noise, within its ε. A range in
    /// `[data.variables]` then only has to bound the values. A new run cannot turn it off. Default: true,
    /// except for DP-SGD or a summary with `[data.schema]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    survey: Option<bool>,
}

/// An error in the `[privacy]` section.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum PrivacySpecError {
    /// A value is out of range.
    #[error(transparent)]
    Parameter(#[from] crate::ParameterError),
    /// A key is missing or conflicts with another key.
    #[error("`{key}`: {expected}")]
    Key {
        /// The key that is wrong or missing.
        key: &'static str,
        /// Description of the expected keys or values.
        expected: &'static str,
    },
}

fn wrong<T>(key: &'static str, expected: &'static str) -> Result<T, PrivacySpecError> {
    Err(PrivacySpecError::Key { key, expected })
}

impl TryFrom<RawSpec> for PrivacySpec {
    type Error = PrivacySpecError;

    fn try_from(raw: RawSpec) -> Result<Self, PrivacySpecError> {
        let noise = match (raw.noise_multiplier, raw.epsilon, raw.run_epsilon) {
            (Some(multiplier), None, None) => NoiseLevel::Multiplier(multiplier),
            (None, None, Some(epsilon)) if !(epsilon.is_finite() && epsilon > 0.0) => {
                return wrong("run_epsilon", "expected a finite number above 0");
            }
            (None, Some(epsilon), None) | (None, None, Some(epsilon)) => {
                NoiseLevel::Epsilon(PrivacyBudget::new(epsilon, raw.delta)?.epsilon())
            }
            _ => {
                return wrong(
                    "noise_multiplier",
                    "give exactly one of `run_epsilon`, `epsilon` and `noise_multiplier`",
                );
            }
        };
        PrivacyBudget::new(1.0, raw.delta)?;
        if raw.delta == 0.0 {
            return wrong("delta", "a number above 0: Gaussian noise has no guarantee at δ = 0");
        }
        let sampling = match (raw.sampling, raw.participation) {
            (Some(sampling), _) => sampling,
            (None, Some(_)) => Sampling::Everyone,
            (None, None) => {
                return wrong(
                    "sampling",
                    "specify who takes part: `sampling = { kind = \"everyone\" }`, `{ kind = \"poisson\", rate = … }`, or a `participation` cap",
                );
            }
        };
        let spec = Self {
            unit: raw.unit,
            adjacency: raw.adjacency,
            mechanism: raw.mechanism,
            clip_norm: raw.clip_norm,
            clipping: raw.clipping,
            noise,
            limits_ledger: raw.epsilon.is_some(),
            delta: raw.delta,
            sampling,
            participation: raw.participation,
            strategy: raw.strategy,
            adaptive: raw.adaptive_clipping,
            metrics: raw.metrics,
            least_shares: raw.least_shares,
            modulus_bits: raw.modulus_bits,
            accountant: raw.accountant,
            stop: raw.stop,
            hidden_state: raw.hidden_state,
            rows_per_person: raw.rows_per_person,
            survey: raw.survey,
        };
        spec.check()?;
        Ok(spec)
    }
}

impl From<PrivacySpec> for RawSpec {
    fn from(spec: PrivacySpec) -> Self {
        let (noise_multiplier, epsilon) = match spec.noise {
            NoiseLevel::Multiplier(multiplier) => (Some(multiplier), None),
            NoiseLevel::Epsilon(epsilon) => (None, Some(epsilon)),
        };
        let implied = spec.participation.is_some() && spec.sampling == Sampling::Everyone;
        let sampling = if implied { None } else { Some(spec.sampling) };
        Self {
            unit: spec.unit,
            adjacency: spec.adjacency,
            mechanism: spec.mechanism,
            clip_norm: spec.clip_norm,
            clipping: spec.clipping,
            noise_multiplier,
            run_epsilon: epsilon.filter(|_| !spec.limits_ledger),
            epsilon: epsilon.filter(|_| spec.limits_ledger),
            delta: spec.delta,
            accountant: spec.accountant,
            stop: spec.stop,
            hidden_state: spec.hidden_state,
            rows_per_person: spec.rows_per_person,
            survey: spec.survey,
            least_shares: spec.least_shares,
            modulus_bits: spec.modulus_bits,
            sampling,
            participation: spec.participation,
            strategy: spec.strategy,
            adaptive_clipping: spec.adaptive,
            metrics: spec.metrics,
        }
    }
}

impl PrivacySpec {
    /// Returns the unit of privacy.
    pub fn unit(&self) -> PrivacyUnit {
        self.unit
    }

    /// Returns the definition of neighbouring datasets.
    pub fn adjacency(&self) -> Adjacency {
        self.adjacency
    }

    /// Returns the mechanism that adds the noise.
    pub fn mechanism(&self) -> MechanismKind {
        self.mechanism
    }

    /// Returns the clipping norm. With adaptive clipping, this is the norm of the first round.
    pub fn clip_norm(&self) -> ClipNorm {
        self.clip_norm
    }

    /// Returns whether clipping is flat or per layer.
    pub fn clipping(&self) -> Clipping {
        self.clipping
    }

    /// Returns the noise multiplier or the target ε.
    pub fn noise(&self) -> NoiseLevel {
        self.noise
    }

    /// Returns whether the target ε also limits the ledger's total, as `epsilon` does and `run_epsilon` does not.
    pub fn limits_ledger(&self) -> bool {
        self.limits_ledger
    }

    /// Returns δ.
    pub fn delta(&self) -> f64 {
        self.delta
    }

    /// Returns how clients are sampled for a round or, with DP-SGD, how records are sampled for a step.
    pub fn sampling(&self) -> Sampling {
        self.sampling
    }

    /// Returns the limit on how often one client takes part.
    pub fn participation(&self) -> Option<ParticipationCap> {
        self.participation
    }

    /// Returns the adaptive clipping settings.
    pub fn adaptive(&self) -> Option<AdaptiveSpec> {
        self.adaptive
    }

    /// Returns the settings of the private metrics released with each round.
    pub fn metrics(&self) -> Option<MetricsSpec> {
        self.metrics
    }

    /// Returns whether the run assumes that only the last model is observed. Budget enforcement never relies
    /// on this.
    pub fn hidden_state(&self) -> bool {
        self.hidden_state
    }

    /// Returns `rows_per_person`, if it is set.
    pub fn rows_per_person(&self) -> Option<u32> {
        self.rows_per_person
    }

    /// Returns `survey`, if it is set.
    pub fn survey(&self) -> Option<bool> {
        self.survey
    }

    /// Sets `survey`.
    #[must_use]
    pub fn with_survey(self, survey: bool) -> Self {
        Self { survey: Some(survey), ..self }
    }

    /// Returns the minimum number of noise shares needed to release a round.
    pub fn least_shares(&self) -> Option<std::num::NonZeroU64> {
        self.least_shares
    }

    /// Returns the base-2 logarithm of the modulus for noise shares.
    pub fn modulus_bits(&self) -> ModulusBits {
        self.modulus_bits.unwrap_or_default()
    }

    fn check(&self) -> Result<(), PrivacySpecError> {
        self.check_unit()?;
        self.check_strategy()?;
        self.check_shares()?;
        self.check_rest()
    }

    fn check_unit(&self) -> Result<(), PrivacySpecError> {
        use MechanismKind as Kind;
        let everyone = self.sampling == Sampling::Everyone;
        // DP-SGD may combine both: the cap limits a client's rounds, and sampling selects records within
        // them.
        if !everyone && self.participation.is_some() && self.mechanism != Kind::DpSgd {
            return wrong(
                "participation",
                "a cap cannot be combined with sampled cohorts: leave `sampling` out",
            );
        }
        if self.participation.is_some() && self.adjacency == Adjacency::AddRemove {
            return wrong(
                "adjacency",
                "with a `participation` cap rounds are fixed: `zero_out` or `replace_one`",
            );
        }
        let record = self.unit == PrivacyUnit::Record;
        match self.mechanism {
            Kind::DpSgd if !record => {
                return wrong("unit", "`dp_sgd` protects one record: `unit = \"record\"`");
            }
            Kind::DpSgd => {}
            _ if record => {
                return wrong(
                    "unit",
                    "this mechanism protects all of a client's records: `unit = \"client\"`",
                );
            }
            Kind::LocalGaussian if self.adjacency != Adjacency::ReplaceOne => {
                return wrong(
                    "adjacency",
                    "a client always uploads, so its data can only be replaced: `replace_one`",
                );
            }
            Kind::LocalGaussian if !everyone => {
                return wrong(
                    "sampling",
                    "individual uploads reveal who took part, so use `everyone` or a `participation` cap",
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn check_strategy(&self) -> Result<(), PrivacySpecError> {
        use MechanismKind as Kind;
        match (self.mechanism, &self.strategy) {
            (Kind::DpFtrl, None) => {
                return wrong(
                    "strategy",
                    "`dp_ftrl` needs one: `{ kind = \"tree\" }` or `{ kind = \"toeplitz\", factor = … }`",
                );
            }
            (Kind::DpFtrl, Some(_)) if self.participation.is_none() => {
                return wrong("participation", "`dp_ftrl` needs a cap: `{ most = …, separation = … }`");
            }
            (Kind::DpFtrl, Some(StrategyKind::Tree))
                if self.participation.is_some_and(|cap| cap.most.get() > 1) =>
            {
                return wrong("participation", "a tree is accounted for one participation: `most = 1`");
            }
            (Kind::DpFtrl, _) | (_, None) => {}
            (_, Some(_)) => return wrong("strategy", "only `dp_ftrl` correlates its noise"),
        }
        Ok(())
    }

    fn check_shares(&self) -> Result<(), PrivacySpecError> {
        let shares = self.mechanism.law().is_some();
        if shares != self.least_shares.is_some() {
            return wrong(
                "min_shares",
                "the number of honest noise shares that must arrive; for `skellam` and `distributed_discrete_gaussian`, and only there",
            );
        }
        if !shares {
            return match self.modulus_bits {
                Some(_) => wrong("modulus_bits", "only noise shares are added up in a ring: leave it out"),
                None => Ok(()),
            };
        }
        if !self.clipping.is_flat() {
            return wrong("clipping", "shares are rotated, which mixes the layers: `clipping = \"flat\"`");
        }
        if self.participation.is_some() {
            return wrong("participation", "a `participation` cap is supported with Gaussian noise only");
        }
        if self.adjacency == Adjacency::AddRemove {
            return wrong("adjacency", "an absent client adds no noise, so use `zero_out` or `replace_one`");
        }
        if self.sampling != Sampling::Everyone {
            return wrong(
                "sampling",
                "a round with too few shares is not released, which would leak the secret sample; use `{ kind = \"everyone\" }`",
            );
        }
        Ok(())
    }

    fn check_rest(&self) -> Result<(), PrivacySpecError> {
        use MechanismKind as Kind;
        if self.mechanism == Kind::CentralDiscreteGaussian && self.participation.is_some() {
            return wrong(
                "participation",
                "a `participation` cap is supported with rounded Gaussian noise only: `central_gaussian`",
            );
        }
        if self.adaptive.is_some() && self.mechanism != Kind::CentralGaussian {
            return wrong("adaptive_clipping", "adaptive clipping is supported with `central_gaussian` only");
        }
        if self.metrics.is_some() && self.mechanism != Kind::CentralGaussian {
            return wrong("metrics", "private metrics are supported with `central_gaussian` only");
        }
        if self.adaptive.is_some() && !self.clipping.is_flat() {
            return wrong(
                "adaptive_clipping",
                "the quantile is taken over whole-update norms; use `clipping = \"flat\"`",
            );
        }
        if self.stop == StopRule::Filter && self.accountant.is_some_and(|a| a != Accountant::Rdp) {
            return wrong("accountant", "a filter sums Rényi divergences: `rdp`, or leave it out");
        }
        if self.hidden_state && self.mechanism != Kind::LocalGaussian {
            return wrong(
                "hidden_state",
                "bounds for hidden models are known for noise on each upload: `local_gaussian`",
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
