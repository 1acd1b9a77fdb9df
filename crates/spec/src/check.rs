//! Parsing and validation of run files.
//!
//! Everything that can be checked is checked before the run is accepted, so that a typo cannot fail a run
//! hours later.

use super::{
    MixingSpec, ModelSpec, PartitionSpec, RunMode, RunSpec, algorithm, analysis, asynchronous, buffers,
    combiner, compression, evaluation_only, external, gradient_estimate, history, local, model_selection,
    omitted_lr, optimizer, peer_sum, personal, prediction_target, private, private_peers, secure, simulated,
    stragglers, topology, worker_selection,
};
use crate::{
    aliases::RUN_FILE,
    limits,
    names::RunId,
    nearest,
    peer_machine::{built_in_algorithm, clip_radius},
    plan::{self, Pipeline},
    schema::Schema,
};
use algorithms::{cohort::sampler::CohortSampler, fold};
use gossip::{robust::RobustMean, rules::gossip_diloco::OuterOptimizer};

/// An error in a run file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {detail}", RUN_FILE.standard_path(key))]
pub struct SpecError {
    /// Dotted path of the invalid key, or `run file` if the error concerns the whole file. It has the released names,
    /// and the message has the standard ones.
    pub key: String,
    /// Description of the problem and of the expected value.
    pub detail: String,
}

impl SpecError {
    /// Creates an error for `key`.
    pub fn new(key: &str, detail: impl Into<String>) -> Self {
        Self { key: key.to_owned(), detail: detail.into() }
    }

    /// Appends the warnings of a schema negotiation, which may explain why a column is missing.
    #[must_use]
    pub fn with_notes(self, notes: &[String]) -> Self {
        Self { detail: [&[self.detail], notes].concat().join("; "), ..self }
    }
}

impl From<SpecError> for causes::CommandError {
    fn from(error: SpecError) -> Self {
        Self::usage(&error).with_key(Some(&error.key))
    }
}

pub(super) fn require(holds: bool, key: &str, detail: impl FnOnce() -> String) -> Result<(), SpecError> {
    if holds { Ok(()) } else { Err(SpecError::new(key, detail())) }
}

impl RunSpec {
    /// Parses and validates a TOML run file.
    pub fn from_toml(text: &str) -> Result<Self, SpecError> {
        let spec = crate::defaults::complete(Self::parse_toml(text)?, &text.parse().unwrap_or_default())?;
        crate::cohort::check_constants(&spec)?;
        spec.with_new_defaults()
    }

    /// Writes the defaults of a new run that do not depend on its file.
    pub fn with_new_defaults(self) -> Result<Self, SpecError> {
        crate::defaults::resolve(self)
    }

    /// Writes what the omitted keys of a stored run mean, so that it keeps that meaning as the file of a new run.
    #[must_use]
    pub fn with_stored_defaults(&self) -> Self {
        crate::defaults::state_stored(self)
    }

    /// Like [`Self::from_toml`], for the file of a run that has already started. An omitted key keeps its stored meaning.
    pub fn from_stored_toml(text: &str) -> Result<Self, SpecError> {
        let mut spec = Self::parse_toml(text)?.completed()?;
        crate::timeouts::state_defaults(&mut spec);
        if let Some(section) = &mut spec.topology {
            // Releases before 0.2.0 did not store this value.
            section.weighting.take_if(|weighting| *weighting == crate::topology::PeerWeighting::Peers);
        }
        Ok(spec)
    }

    fn parse_toml(text: &str) -> Result<Self, SpecError> {
        require(text.len() <= limits::SPEC_BYTES, "run file", || {
            format!("{} bytes, at most {} are read", text.len(), limits::SPEC_BYTES)
        })?;
        crate::run_file::parse(text).map_err(|error| error.into_spec_error(text))
    }

    /// Parses and validates a run specification in its JSON wire format.
    pub fn from_json(text: &str) -> Result<Self, SpecError> {
        let spec: Self = serde_json::from_str(text)
            .map_err(|e| SpecError::new("specification", nearest::explain(&e.to_string())))?;
        spec.completed()
    }

    /// Fills in the keys whose defaults depend on others, and validates the result.
    pub(crate) fn completed(mut self) -> Result<Self, SpecError> {
        external::default_data_name(&mut self)?;
        omitted_lr::state_unless_custom(&mut self);
        self.evaluation.federated |= peer_sum::shares_scores(&self);
        crate::schema::variables::complete_schema(&mut self)?;
        self.check()?;
        Ok(self)
    }

    /// Returns how the run protects, encodes and aggregates updates, for callers that have no [`plan::RunPlan`].
    pub fn pipeline(&self) -> Pipeline {
        Pipeline::new(self)
    }

    /// Serialises the specification to its JSON wire format.
    pub fn to_json(&self) -> String {
        serde_json::to_string(&self.with_explicit_lr())
            .expect("a run file has string keys and finite numbers only")
    }

    /// Validates everything that can be checked without data or workers.
    pub fn check(&self) -> Result<(), SpecError> {
        self.name.parse::<RunId>().map_err(|error| SpecError::new("name", error.to_string()))?;
        require(self.name.len() <= 48, "name", || "expected at most 48 characters".into())?;
        crate::project::check(self)?;
        crate::code::check(self)?;
        crate::person_bound::check(self)?;
        peer_sum::check_sharing(self)?;
        crate::private_evaluation::check(self)?;
        crate::schema::variables::check(self)?;
        crate::survey::check_training(self)?;
        analysis::check(self)?;
        crate::cohort::check(self)?;
        crate::held_out::check(self)?;
        worker_selection::check_site_requirement(self)?;
        if self.analysis.is_some() {
            worker_selection::check(self)?;
            check_data_name(self)?;
            return check_cohort(self);
        }
        require(self.topology.is_none() || self.mode == RunMode::Decentralised, "topology", || {
            "topologies belong to runs of mode `decentralised`".into()
        })?;
        evaluation_only::check(self)?;
        require((1..=10_000_000).contains(&self.rounds), "rounds", || {
            let hint =
                if self.rounds == 0 { "; to evaluate without training, see `evaluation.only`" } else { "" };
            format!("{} is out of range, expected 1 to 10,000,000{hint}", self.rounds)
        })?;
        plan::check_features(self)?;
        worker_selection::check(self)?;
        history::check(self)?;
        simulated::check(self)?;
        if self.pipeline().is_gossip() {
            model_selection::check_best(self)?;
            self.mixing()?;
            check_vetting(self)?;
            combiner::check(self)?;
            private_peers::check(self)?;
            check_model(self)?;
            check_data(self)?;
            return local::check(self);
        }
        let algorithm = self.algorithm.make()?;
        if self.pipeline().is_peer_sum() {
            peer_sum::check(self, algorithm.as_ref())?;
        }
        check_model(self)?;
        check_data(self)?;
        local::check(self)?;
        optimizer::check(self, algorithm.as_ref())?;
        check_cohort(self)?;
        asynchronous::check(self)?;
        algorithm::check(self)?;
        stragglers::check(self)?;
        private::check(self, algorithm.as_ref())?;
        personal::check(self)?;
        compression::check(self)?;
        combiner::check(self)?;
        buffers::are_shared(self)?;
        model_selection::check(self)?;
        secure::check(self, algorithm.as_ref())?;
        if let Some(averages) = &self.average {
            averages.validate(self.rounds).map_err(|error| SpecError::new("average", error.to_string()))?;
        }
        check_vetting(self)
    }

    /// Checks that a model with the capabilities `can` (from `Hello.models`) can train this run.
    ///
    /// # Errors
    /// Names the capability that the run needs and the model lacks.
    pub fn check_abilities(&self, can: &[String]) -> Result<(), SpecError> {
        external::check_abilities(self, can)
    }

    /// Checks that workers with a custom training loop can take part in this run.
    ///
    /// # Errors
    /// Names what the algorithm needs inside the loop, and lists the algorithms that work with any loop.
    pub fn check_custom_loop(&self) -> Result<(), SpecError> {
        external::check_custom_loop(self, false)
    }

    /// Returns the gossip configuration of a decentralised run, or the error in its run file.
    pub fn mixing(&self) -> Result<MixingSpec, SpecError> {
        topology::mixing(self)
    }

    /// Returns whether the final model of this decentralised run must be [`Self::robust_mean`] instead of `Σx/Σw`.
    pub fn needs_robust_mean(&self) -> bool {
        clip_radius(self).is_some()
    }

    /// Starts the robust mean of models with `parameters` values, if the run needs one.
    pub fn robust_mean(&self, parameters: usize) -> Option<RobustMean> {
        clip_radius(self).map(|radius| RobustMean::new(radius, parameters))
    }

    /// Returns the optimiser that a peer applies to its local change, if the algorithm has one.
    pub fn peer_outer_optimizer(&self) -> Option<OuterOptimizer> {
        built_in_algorithm(self)?.outer_optimizer()
    }
}

fn check_vetting(spec: &RunSpec) -> Result<(), SpecError> {
    require(spec.vetting.max_norm.is_none_or(|norm| norm > 0.0), "vetting.max_norm", || {
        "expected a number above 0".into()
    })
}

fn check_model(spec: &RunSpec) -> Result<(), SpecError> {
    let wide = |width: usize| (1..=65_536).contains(&width);
    let range = || "expected 1 to 65,536".to_owned();
    match &spec.model {
        ModelSpec::Mlp { hidden } => {
            require(hidden.len() <= 64 && hidden.iter().all(|&h| wide(h)), "model.hidden", range)
        }
        ModelSpec::CharLstm { embedding, hidden, layers } => {
            require(wide(*embedding) && wide(*hidden), "model.hidden", range)?;
            require((1..=16).contains(layers), "model.layers", || "expected 1 to 16".into())
        }
        ModelSpec::CharGpt { width, heads, layers } => {
            require(wide(*width), "model.width", range)?;
            require(*heads >= 1 && width % heads == 0, "model.heads", || {
                format!("{heads} heads do not divide a width of {width}")
            })?;
            require((1..=128).contains(layers), "model.layers", || "expected 1 to 128".into())
        }
        ModelSpec::Flat { parameters } => {
            let known = (1..=limits::PARAMETERS_MAX).contains(&(*parameters as u64));
            require(known, "model.parameters", || format!("expected 1 to {}", limits::PARAMETERS_MAX))
        }
        ModelSpec::External(model) => external::check(spec, model),
        ModelSpec::Prompted { .. } | ModelSpec::None => Ok(()),
        ModelSpec::BlackBox { .. } => gradient_estimate::check_black_box(spec),
        ModelSpec::Linear {} | ModelSpec::Lenet {} | ModelSpec::Cnn {} | ModelSpec::Resnet18Gn { .. } => {
            Ok(())
        }
    }
}

fn check_data_name(spec: &RunSpec) -> Result<(), SpecError> {
    spec.data.name.parse::<RunId>().map(drop).map_err(|e| SpecError::new("data.name", e.to_string()))
}

fn check_data(spec: &RunSpec) -> Result<(), SpecError> {
    check_data_name(spec)?;
    require((2..=limits::SEQUENCE_MAX).contains(&spec.data.sequence), "data.sequence", || {
        format!("expected 2 to {}", limits::SEQUENCE_MAX)
    })?;
    prediction_target::check(spec)?;
    let by_class = matches!(
        spec.data.partition,
        Some(PartitionSpec::Dirichlet { .. } | PartitionSpec::Pathological { .. })
    );
    let quantity = spec.data.schema.as_ref().and_then(Schema::quantity);
    require(quantity.is_none() || !by_class, "data.partition.kind", || {
        "the run predicts a number, which has no classes to partition by; expected iid, size or natural"
            .into()
    })?;
    let unweighted = spec.data.class_weights.is_empty();
    require(unweighted || quantity.is_none(), "data.class_weights", || {
        "class weights are only supported for built-in models that predict classes".into()
    })?;
    if let Some(schema) = &spec.data.schema {
        spec.data.weights_of(&schema.classes())?;
    }
    let is_weight = |weight: &f64| (1e-3..=1e3).contains(weight);
    require(spec.data.class_weights.values().all(is_weight), "data.class_weights", || {
        "expected weights of 0.001 to 1000".into()
    })?;
    match &spec.data.partition {
        Some(PartitionSpec::Dirichlet { alpha, .. } | PartitionSpec::Quantity { alpha }) => {
            require(alpha.is_finite() && *alpha > 0.0, "data.partition.alpha", || "expected above 0".into())
        }
        Some(PartitionSpec::Pathological { classes }) => {
            require(*classes > 0, "data.partition.classes", || "expected at least 1".into())
        }
        Some(PartitionSpec::Size { exponent }) => {
            require(exponent.is_finite() && *exponent >= 0.0, "data.partition.exponent", || {
                "expected at least 0".into()
            })
        }
        Some(PartitionSpec::Iid {} | PartitionSpec::Natural {} | PartitionSpec::File { .. }) | None => Ok(()),
    }
}

fn check_cohort(spec: &RunSpec) -> Result<(), SpecError> {
    let cohort = &spec.cohort;
    require(cohort.fraction.is_none() || cohort.size.is_none(), "cohort", || {
        "`fraction` and `size` exclude each other".into()
    })?;
    require(cohort.fraction.is_none_or(|f| f > 0.0 && f <= 1.0), "cohort.fraction", || {
        "expected in (0, 1]".into()
    })?;
    let size = 1..=fold::UPLOADS_MAX;
    require(cohort.size.is_none_or(|n| size.contains(&n)), "cohort.size", || {
        format!("expected 1 to {}", fold::UPLOADS_MAX)
    })?;
    require(size.contains(&cohort.min_updates), "cohort.min_updates", || {
        format!("expected 1 to {}", fold::UPLOADS_MAX)
    })?;
    require(cohort.size.is_none_or(|n| cohort.min_updates <= n), "cohort.min_updates", || {
        "more than the cohort's size: no round could ever commit".into()
    })?;
    check_sampler(spec)?;
    require(cohort.min_workers >= 1, "cohort.min_workers", || "expected at least 1".into())?;
    require((1..=31_536_000).contains(&cohort.wait_s()), "cohort.deadline_s", || {
        "expected 1 second to a year".into()
    })
}

fn check_sampler(spec: &RunSpec) -> Result<(), SpecError> {
    let wrong = |detail: &str| Err(SpecError::new("cohort.sampler", detail));
    let size = spec.cohort.size;
    match spec.cohort.sampler {
        None | Some(CohortSampler::Uniform {}) => return Ok(()),
        Some(CohortSampler::Poisson { .. }) => {
            return wrong("`poisson` is only for private runs; set it in `privacy.sampling`");
        }
        Some(CohortSampler::PowerOfChoice { candidates } | CohortSampler::Diverse { candidates, .. }) => {
            if size.is_none_or(|size| size > candidates) {
                return wrong("expected `cohort.size`, and at least as many `candidates`");
            }
        }
        Some(CohortSampler::WithReplacement {} | CohortSampler::SizeWeighted {}) => {}
    }
    let partial = size.is_some() || spec.cohort.fraction.is_some();
    require(partial, "cohort.sampler", || {
        "a sampler has no effect when all workers take part; set `size` or `fraction`".into()
    })?;
    let repeats = spec.cohort.sampler == Some(CohortSampler::WithReplacement {});
    require(!repeats || spec.cohort.min_updates == 1, "cohort.min_updates", || {
        "a cohort sampled with replacement may contain only one distinct worker; leave the key out".into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        name = "mnist-scaffold"
        rounds = 20
        seed = 7
        [model]
        kind = "lenet"
        [data]
        name = "mnist"
        partition = { kind = "dirichlet", alpha = 0.3 }
        [algorithm]
        kind = "scaffold"
        [local]
        lr = 0.05
        lr_decay = 0.998
        [cohort]
        fraction = 0.1
        min_updates = 2
    "#;

    #[test]
    fn a_run_file_survives_the_wire() {
        let spec = RunSpec::from_toml(GOOD).unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        assert_eq!(spec.local.batch, 50);
        assert_eq!(spec.lr(0), 0.05);
        assert!((f64::from(spec.lr(10)) - 0.05 * 0.998_f64.powi(10)).abs() < 1e-6);
    }

    #[test]
    fn a_schedule_and_a_warm_start_make_the_learning_rate() {
        let keys = "lr_decay = 1.0\nwarmup = 4\nschedule = { kind = \"cosine\" }";
        let spec = RunSpec::from_toml(&GOOD.replacen("lr_decay = 0.998", keys, 1)).unwrap();
        let near = |round, want: f32| assert!((spec.lr(round) - want).abs() < 1e-7, "{}", spec.lr(round));
        // Round 0 uses a fifth of the rate, round 12 is halfway through the decay, and the last is near 0.
        near(0, 0.01);
        near(4, 0.05);
        near(12, 0.025);
        assert!(spec.lr(19) > 0.0 && spec.lr(19) < 0.001);
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (from, to, want) in [
            ("rounds = 20", "rouns = 20", "did you mean `rounds`"),
            ("rounds = 20", "rounds = 0", "rounds"),
            ("rounds = 20", "rounds = 20\nmode = \"decentralised\"", "[topology]"),
            ("kind = \"lenet\"", "kind = \"lennet\"", "did you mean `lenet`"),
            ("kind = \"scaffold\"", "kind = \"scafold\"", "did you mean `scaffold`"),
            ("kind = \"scaffold\"", "kind = \"scaffold\"\nserver_rl = 1.0", "expected `server_lr`"),
            ("lr = 0.05", "lr = -1.0", "local.lr"),
            ("lr = 0.05", "learning = 0.1", "unknown field `learning`"),
            ("lr = 0.05", "lr = 0.05\nwarmup = 20", "local.warmup"),
            ("lr = 0.05", "lr = 0.05\nschedule = { kind = \"step\", every = 0, factor = 0.5 }", "`every`"),
            ("lr = 0.05", "lr = 0.05\nschedule = { kind = \"cosin\" }", "did you mean `cosine`"),
            (
                "lr = 0.05",
                "lr = 0.05\nschedule = { kind = \"constant\", floor = 1.0 }",
                "unknown field `floor`",
            ),
            (
                "fraction = 0.1",
                "fraction = 0.1\nsampler = { kind = \"poisson\", probability = 0.1 }",
                "privacy.sampling",
            ),
            (
                "fraction = 0.1",
                "size = 5\nsampler = { kind = \"power-of-choice\", candidates = 4 }",
                "at least as many",
            ),
            ("fraction = 0.1", "sampler = { kind = \"size-weighted\" }", "has no effect"),
            (
                "fraction = 0.1",
                "fraction = 0.1\nsampler = { kind = \"with-replacement\" }",
                "sampled with replacement",
            ),
            ("[cohort]", "[average]\n[cohort]", "`ema`, `swa` or both"),
            ("[cohort]", "[average]\nema = { decay = 1.0 }\n[cohort]", "average: `ema.decay` is 1"),
            ("[cohort]", "[average]\nswa = { start = 20 }\n[cohort]", "average: `swa.start` is 20"),
            ("[cohort]", "[average]\nswa = { strat = 2 }\n[cohort]", "did you mean `start`"),
            ("[cohort]", "[averages]\nswa = { start = 2 }\n[cohort]", "did you mean `average`"),
            ("fraction = 0.1", "fraction = 0.1\nsize = 3", "exclude"),
            ("fraction = 0.1", "size = 1", "no round could ever commit"),
            ("alpha = 0.3", "alpha = 0.0", "data.partition.alpha"),
            ("alpha = 0.3", "alpha = 0.3, classes = 2", "classes"),
            ("[cohort]", "[privacy]\nepsilon = 1.0\n[cohort]", "missing field `unit`"),
            ("[cohort]", "[cohort]\npopulation = 3", "only a private run"),
            ("[cohort]", "[evaluation]\ndetails = true\n[cohort]", "evaluation.details"),
            ("[cohort]", "[evaluation]\nmatched = true\n[cohort]", "evaluation.matched"),
            ("name = \"mnist-scaffold\"", "name = \"a/b\"", "run id"),
        ] {
            let text = GOOD.replacen(from, to, 1);
            assert_ne!(text, GOOD);
            let error = RunSpec::from_toml(&text).unwrap_err().to_string();
            assert!(error.contains(want), "{to}: {error}");
        }
    }
}
