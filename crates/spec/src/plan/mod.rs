//! The typed plan into which a run file is compiled.
//!
//! [`RunSpec`] is the format that is written, stored and signed. [`RunPlan`] is its meaning for one [`Target`]: the kind
//! of run, the stages that an update passes through, and the keys that have no effect. Other crates ask the plan instead
//! of testing which sections the file has.

mod cohort;
mod conflict;
mod pipeline;
mod short_runs;
mod stages;
mod step;
mod unused;

pub(crate) use conflict::{check_features, check_target};
pub use pipeline::{Aggregation, Noise, Pipeline};
pub use step::{Stage, Step};
pub use unused::{UnusedKey, unused_with_schema};

use crate::{MixingSpec, RunMode, RunSpec, SpecError, private_evaluation::PrivateEvaluation};
use algorithms::Algorithm;
use analyses::study::Study;
use privacy::RunDimensions;
use serde::Serialize;
use std::{fmt, ops::Deref, str::FromStr, sync::Arc};

/// Where a run is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Target {
    /// A coordinator and its workers.
    Coordinator,
    /// A coordinator with workers behind a relay.
    Relay,
    /// Peers without a coordinator.
    Peer,
    /// `starling simulate`.
    Simulator,
}

impl Target {
    const ALL: [Self; 4] = [Self::Coordinator, Self::Relay, Self::Peer, Self::Simulator];

    /// Returns the target that executes runs of this mode on real machines.
    pub fn for_mode(mode: RunMode) -> Self {
        match mode {
            RunMode::Federated => Self::Coordinator,
            RunMode::Decentralised => Self::Peer,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Coordinator => "coordinator",
            Self::Relay => "relay",
            Self::Peer => "peer",
            Self::Simulator => "simulator",
        })
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|target| target.to_string() == name);
        found
            .ok_or_else(|| format!("unknown target {name:?}; expected coordinator, relay, peer or simulator"))
    }
}

/// What a run computes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum RunKind {
    /// Federated training with this algorithm.
    Training(Arc<dyn Algorithm>),
    /// Decentralised training.
    Gossip(MixingSpec),
    /// Statistics or fitted models from sums over the sites' rows.
    Analysis(Arc<Study>),
    /// Evaluation of a given model at the sites.
    Evaluation,
}

impl RunKind {
    /// Returns the name of the kind in lower case.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Training(_) => "training",
            Self::Gossip(_) => "gossip",
            Self::Analysis(_) => "analysis",
            Self::Evaluation => "evaluation",
        }
    }
}

/// A run file that has been compiled for a target. It dereferences to the file.
#[derive(Debug, Clone)]
pub struct RunPlan {
    spec: Arc<RunSpec>,
    target: Target,
    kind: RunKind,
    pipeline: Pipeline,
    private_evaluation: Option<Arc<PrivateEvaluation>>,
}

impl Deref for RunPlan {
    type Target = RunSpec;

    fn deref(&self) -> &RunSpec {
        &self.spec
    }
}

impl RunPlan {
    /// Validates and compiles the file of a new run.
    ///
    /// # Errors
    /// Names a key that is invalid, that conflicts with another, or that the target does not support. A key that no
    /// target uses is also an error, unless an earlier release accepted the file.
    pub fn compile(spec: impl Into<Arc<RunSpec>>, target: Target) -> Result<Self, SpecError> {
        let spec = spec.into();
        spec.check()?;
        let plan = Self::from_validated(spec, target)?;
        let is_new = plan.pipeline.post_processes_noise()
            || plan.is_new_to_peers()
            || crate::private_evaluation::is_protected(&plan.spec)
            || crate::stored_form::has_later_settings(&plan.spec);
        match is_new.then(|| unused::on_every_target(&plan)).into_iter().flatten().next() {
            Some(unused) => Err(unused.into()),
            None => Ok(plan),
        }
    }

    /// Returns whether the run uses a feature that peers of every earlier release refuse.
    fn is_new_to_peers(&self) -> bool {
        let RunKind::Gossip(mixing) = &self.kind else { return self.pipeline.is_peer_sum() };
        mixing.has_bf16_transfers()
            || mixing.config.topology.names().is_some()
            || self.spec.needs_robust_mean()
            || self.spec.peer_outer_optimizer().is_some()
            || self.pipeline.noise() == Some(Noise::Records)
    }

    /// Compiles a run that was validated before, such as a stored one. Stricter validation in a later release therefore
    /// cannot keep it from opening.
    ///
    /// # Errors
    /// Names a key that cannot be decoded, or that the target does not support.
    pub fn from_validated(spec: impl Into<Arc<RunSpec>>, target: Target) -> Result<Self, SpecError> {
        let spec = spec.into();
        check_target(&spec, target)?;
        let pipeline = spec.pipeline();
        let kind = match crate::study::parse(&spec)? {
            Some(study) => RunKind::Analysis(study.into()),
            None if pipeline.is_gossip() => RunKind::Gossip(spec.mixing()?),
            None if pipeline.is_evaluation() => RunKind::Evaluation,
            None => RunKind::Training(spec.make_algorithm()?.into()),
        };
        let private_evaluation = PrivateEvaluation::from_spec(&spec).map(Arc::new);
        Ok(Self { spec, target, kind, pipeline, private_evaluation })
    }

    /// Gives the training algorithm the names and shapes of the model's tensors.
    ///
    /// # Errors
    /// The same as for [`RunSpec::make_algorithm`].
    pub fn with_layout(mut self, tensors: &[(String, Vec<usize>)]) -> Result<Self, SpecError> {
        if let RunKind::Training(algorithm) = &mut self.kind {
            let mut with_layout = self.spec.make_algorithm()?;
            with_layout.lay_out(&tensors.iter().map(|(_, shape)| shape.clone()).collect::<Vec<_>>());
            *algorithm = with_layout.into();
        }
        Ok(self)
    }

    /// Returns the run file, in the form that is stored and signed.
    pub fn spec(&self) -> &Arc<RunSpec> {
        &self.spec
    }

    /// Returns the project that the run belongs to.
    pub fn project(&self) -> &str {
        crate::project::project(self)
    }

    /// Returns the digest of the code that the run delivers.
    pub fn code_digest(&self) -> Option<&str> {
        crate::code::digest(self)
    }

    /// Returns the analyses, or `None` for another kind of run.
    pub fn study(&self) -> Option<&Study> {
        if let RunKind::Analysis(study) = &self.kind { Some(study) } else { None }
    }

    /// Returns the settings of noised evaluation, or `None` if the sites send no noised metrics.
    pub fn private_evaluation(&self) -> Option<&PrivateEvaluation> {
        self.private_evaluation.as_deref()
    }

    /// Returns the target for which the plan was compiled.
    pub fn target(&self) -> Target {
        self.target
    }

    /// Returns what the run computes.
    pub fn kind(&self) -> &RunKind {
        &self.kind
    }

    /// Returns the algorithm of federated training. Other kinds of run have none.
    pub fn algorithm(&self) -> Option<&Arc<dyn Algorithm>> {
        if let RunKind::Training(algorithm) = &self.kind { Some(algorithm) } else { None }
    }

    /// Returns how updates are protected, encoded and aggregated.
    pub fn pipeline(&self) -> Pipeline {
        self.pipeline
    }

    /// Returns the steps that an update passes through, in order.
    pub fn steps(&self) -> Vec<Step> {
        let mut steps = stages::declare(&self.spec);
        steps.retain(|step| !step.description().is_empty());
        steps
    }

    /// Returns the keys that the run file sets, directly or through its algorithm, but that have no effect on this target.
    pub fn warnings(&self) -> Vec<UnusedKey> {
        unused::on_target(self)
    }

    /// Returns a note if sites count equally although the run file does not ask for that.
    pub fn weighting_note(&self) -> Option<String> {
        let cause = match self.pipeline.aggregation() {
            Aggregation::Answers | Aggregation::Gossip | Aggregation::Scores => return None,
            _ if self.spec.algorithm.params.contains_key("weighting") => return None,
            _ if self.pipeline.is_private() => "the privacy guarantee bounds each site's influence",
            Aggregation::Robust(_) if self.pipeline.ignores_weights() => {
                "the combiner ignores the sites' sizes"
            }
            _ => return None,
        };
        Some(format!(
            "every site has equal weight, because {cause}; if their sizes differ, the model differs from one trained \
             on the pooled records"
        ))
    }

    /// Returns the inputs of privacy accounting. Only training and gossip depend on the model's `parameters`.
    pub fn privacy_dimensions(&self, parameters: usize) -> RunDimensions {
        match &self.kind {
            RunKind::Training(algorithm) => self.spec.privacy_facts(algorithm.as_ref(), parameters),
            RunKind::Gossip(_) => self.spec.peer_facts(parameters),
            // Each round is one release by one site, whose cost does not depend on its length.
            RunKind::Analysis(_) | RunKind::Evaluation => self.spec.peer_facts(1),
        }
    }
}

#[cfg(test)]
mod tests;
