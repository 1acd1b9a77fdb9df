//! The run file: the model, data, algorithm and limits of one training run.
//!
//! The same types describe the TOML file that a user writes, the record that the coordinator stores and the
//! JSON that a worker receives, so the three cannot drift apart. An unknown key is an error that suggests the
//! nearest known key, because silently ignoring a misspelt `clip` could waste a week of training.

use algorithms::{
    average::AveragingConfig,
    cohort::sampler::CohortSampler,
    combine::Combiner,
    compress::DownloadFormat,
    evaluation::{BestMetric, EarlyStopping},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

mod algorithm;
pub mod aliases;
pub mod all_keys;
mod analysis;
mod asynchronous;
mod buffer_hashes;
mod buffers;
mod check;
pub mod code;
pub mod cohort;
mod combiner;
mod compression;
pub mod custom_loop;
mod defaults;
mod derived;

mod evaluation_only;
pub mod external;
mod gradient_estimate;
pub mod guarantee;
pub mod held_out;
mod history;
pub mod json_schema;
pub mod key_faults;
pub mod limits;
mod local;
mod masked_noise;
mod methods;
mod model;
mod model_metadata;
mod model_selection;
pub mod names;
pub mod nearest;
mod noise_shares;
pub mod noised_totals;
mod omitted_lr;
mod optimizer;

mod data_section;
mod peer_algorithm;
mod peer_machine;
pub mod peer_sum;
mod person_bound;
pub mod personal;
pub mod plan;
pub mod prediction_target;
pub mod pretrained;
mod printable;
pub mod private;
pub mod private_evaluation;
mod private_peers;
pub mod project;
pub mod run_file;
pub mod schema;
pub mod secure;
mod simulated;
mod stored_form;
mod stragglers;
mod study;
pub mod survey;
pub mod surveyed_values;
pub mod timeouts;
mod topology;
mod weighting;
pub mod worker_selection;

pub use algorithm::AlgorithmSpec;
pub use analysis::{
    ColumnRequest, ColumnRole, ColumnSelection, PlannedAnalysis, analysis_file_schema, remove_training_keys,
};
pub use asynchronous::AsyncSpec;
pub use buffer_hashes::{FIXED_BUFFER_PREFIX, buffer_hashes, is_buffer_hash, with_buffer_hashes};
pub use check::SpecError;
pub use cohort::{Cohort, ParsedCohort, SITE, analyses_site, names_site};
pub use combiner::{AttackKind, AttackSpec};
pub use compression::CompressionSpec;
pub use data_section::{DataSpec, PartitionSpec};
pub use external::ExternalModel;
pub use gradient_estimate::{EstimateSpec, QueryCounts};
pub use history::HistorySpec;
pub use local::{ClipMode, LocalSpec};
pub use model::{ModelSpec, PromptSpec, ResnetStem, model_name};
pub use model_selection::selects_result;
pub use noise_shares::SHARES;
pub use omitted_lr::OmittedLr;
pub use optimizer::Optimizer;
pub use peer_machine::MachineStart;
pub use person_bound::rows_per_person;
pub use personal::{PersonalSpec, TrainingOrder};
pub use prediction_target::PredictionTarget;
pub use printable::escape_control_characters;
pub use schema::{ImageFit, ImageSize};
pub use secure::SecureSpec;
pub use stragglers::StragglerSpec;
pub use study::{clusters_by_person, study, with_labels};
pub use topology::{BarrierSpec, MixingSpec, PeerWeighting, TopologySpec};

/// The specification of a training run. `deploy/samples/run.toml` shows every key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, remote = "Self")]
#[schemars(!remote)]
pub struct RunSpec {
    /// Name of the run: at most 48 letters, digits, `-`, `_` and `.`.
    pub name: String,
    /// Whether a coordinator aggregates updates or peers exchange models directly. Default: `federated`.
    #[serde(default)]
    pub mode: RunMode,
    /// Number of rounds to train, from 1 to 10,000,000.
    pub rounds: u64,
    /// Random seed of the run. Default: 0.
    #[serde(default)]
    pub seed: u64,
    /// The model to train.
    #[serde(
        deserialize_with = "pretrained::deserialize_model",
        serialize_with = "stored_form::serialize_model"
    )]
    pub model: ModelSpec,
    /// Statistics, a regression or boosted trees over the sites' tables, instead of training. Such a run file has
    /// no `rounds` and no `[model]`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub analysis: Option<analyses::AnalysisSettings>,
    /// The dataset and its preprocessing. Optional for a custom model.
    #[serde(default)]
    pub data: DataSpec,
    /// The training algorithm and its hyperparameters. Default: `fedavg`.
    #[serde(default)]
    pub algorithm: AlgorithmSpec,
    /// Local training on each worker.
    #[serde(default)]
    pub local: LocalSpec,
    /// Which workers take part in a round, and how long a round may last.
    #[serde(default)]
    pub cohort: CohortSpec,
    /// When the global model is evaluated, and on which data.
    #[serde(default)]
    pub evaluation: EvaluationSpec,
    /// Averages of the global model over rounds. They are evaluated and exported along with the model.
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub average: Option<AveragingConfig>,
    /// Checkpoints that the coordinator retains so that a worker can be unlearned. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<HistorySpec>,
    /// Checks that an update must pass before it is aggregated.
    #[serde(default)]
    pub vetting: UpdateValidationSpec,
    /// Personalisation: tensors that stay local to each worker. Default: all tensors are shared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub personal: Option<PersonalSpec>,
    /// Compression of uploaded updates. Default: no compression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<CompressionSpec>,
    /// Compression of the model that workers download. Default: no compression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download: Option<DownloadFormat>,
    /// Aggregation rule for the updates of a round, such as a Byzantine-robust rule. Default: the mean,
    /// weighted as the algorithm specifies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub combiner: Option<Combiner>,
    /// Byzantine clients. Simulation only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attack: Option<AttackSpec>,
    /// Differences in client speed. Simulation only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stragglers: Option<StragglerSpec>,
    /// Differential privacy: the guarantee and the mechanism that provides it. Default: no differential
    /// privacy. `deploy/samples/run-private.toml` shows every key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub privacy: Option<privacy::PrivacySpec>,
    /// Secure aggregation. Without this section, the coordinator sees each individual update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secure: Option<SecureSpec>,
    /// Asynchronous training. Default: synchronous rounds.
    #[serde(default, rename = "async", skip_serializing_if = "Option::is_none")]
    pub asynchronous: Option<AsyncSpec>,
    /// The peers' communication graph and synchronisation. Only for `mode = "decentralised"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology: Option<TopologySpec>,
    /// The project that the run belongs to. Signatures and approvals cover it. Default: `default`.
    #[serde(deserialize_with = "crate::project::unless_default")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// A note for the project's members, in at most 2,000 characters. It is not sent to sites. Default: none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Why the run is needed, in at most 2,000 characters. Site owners read it before they approve, and a signature
    /// covers it. Default: none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub purpose: String,
    /// Whether the sites receive the result of an analysis, or the model of the best round instead of the last. Default:
    /// true if the best round is the result of the run, otherwise false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share_result: Option<bool>,
    /// The id of a finished run whose result the sites hold and start from: that of peers, or their personalised models.
    /// `--from RUN` sets it. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_from: Option<String>,
    /// Up to 32 labels by which runs can be filtered, each of 1 to 64 letters, digits and `-_.:=/`. They are not sent to
    /// sites. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Up to 50 named analyses of the same rows, each with the keys of `[analysis]`. Set either this key or `analysis`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub analyses: Option<analyses::study::Definitions>,
    /// Adds `[secure]` at submission if the run has at least three sites, and all have joined with the masking secret. A signed
    /// run is left as it is. Default: false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub prefer_secure: bool,
}

/// Where aggregation takes place.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RunMode {
    /// A coordinator aggregates the workers' updates.
    #[default]
    Federated,
    /// Peers average their models over a graph, without a coordinator. Start each peer with `starling peer`.
    Decentralised,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(value: &f64) -> bool {
    *value == 0.0
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_no_epoch(epochs: &u32) -> bool {
    *epochs == 0
}

/// Which workers take part in a round, and how long a round may last.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CohortSpec {
    /// Names of the workers that may take part. `*` matches any number of characters, as in `["hospital-*",
    /// "lab"]`. Default: every worker that has the run's data or model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workers: Option<Vec<String>>,
    /// Fraction of the eligible workers sampled for each round: above 0 and at most 1. Cannot be combined
    /// with `size`. Default: all workers.
    pub fraction: Option<f64>,
    /// Number of workers sampled for each round. Cannot be combined with `fraction`. Default: all workers.
    pub size: Option<usize>,
    /// How the workers of a round are sampled. Default: uniform sampling.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sampler: Option<CohortSampler>,
    /// Total number of clients in the federation (N), which determines the denominator of a differentially
    /// private mean. It is declared so that ε and the model do not depend on which workers happen to be
    /// connected.
    pub population: Option<u64>,
    /// Minimum number of updates needed to commit a round. In a decentralised run, the quorum: peers pause while fewer
    /// members can reach each other. An exact sum also needs a majority. Default: 1, or a majority in gossip.
    pub min_updates: usize,
    /// Number of eligible workers that must be connected before the first round starts. Default: 1.
    pub min_workers: usize,
    /// Round timeout in seconds. After it, the round closes with the updates received so far, if there are at
    /// least `min_updates`. Peers wait this long for a member whose training makes no progress. Default: a round waits for
    /// every site that is still working, and the other waits last 600 seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_s: Option<u64>,
    /// Seconds that a round or an evaluation waits for a disconnected worker or peer to reconnect. Default: 30.
    pub rejoin_s: u64,
    /// Whether the run needs every expected site in every round and evaluation. It then waits for invited sites, for
    /// approvals and for disconnected sites without a timeout. It is not sent to sites. Default: true for an analysis, otherwise false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub require_all: Option<bool>,
}

impl Default for CohortSpec {
    fn default() -> Self {
        Self {
            workers: None,
            fraction: None,
            size: None,
            sampler: None,
            population: None,
            min_updates: 1,
            min_workers: 1,
            deadline_s: None,
            rejoin_s: 30,
            require_all: None,
        }
    }
}

/// When the global model is evaluated, and on which data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[allow(clippy::struct_excessive_bools, reason = "keys of a file")]
pub struct EvaluationSpec {
    /// Number of rounds between evaluations. The last round is also evaluated. 0 disables evaluation.
    /// Default: 1.
    pub every: u64,
    /// Evaluates on the coordinator's held-out set, if it has one for this dataset. Default: `true`.
    pub central: bool,
    /// Evaluates on the workers' held-out sets. Their sums are masked under `[secure]`, and noised under `dp_sgd`.
    /// Default: true for a built-in model without `[privacy]`, `data.partition` and `central = true`. With a coordinator, `dp_sgd`
    /// on a table with an ε of up to 10 is evaluated once, after its last round. Otherwise false.
    pub federated: bool,
    /// Evaluates the model given by `run submit --from` or `--weights`, without training it. Requires `rounds = 1`,
    /// and `federated` at a coordinator. Peers evaluate the model of `peer propose --from`, or their `weights`. Default: `false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub only: bool,
    /// Makes workers also report a confusion matrix and the sums needed for AUROC, average precision and calibration.
    /// This reveals to the coordinator how many held-out examples of each class a worker has, and how
    /// they score. A Python model reports them whenever it returns scores and targets.
    /// Requires `federated`, except between peers. Default: true with `federated` for a built-in model without `[privacy]` and
    /// `data.partition`, otherwise false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub details: bool,
    /// When a held-out set is partitioned among workers, gives each worker the same label distribution as its
    /// training data. Use this to evaluate personalised models. Requires `federated`. Default: `false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub matched: bool,
    /// Number of epochs for which each client fine-tunes the final model on its own data before one more
    /// evaluation, at most 1000. Simulation only. Default: 0 (no fine-tuning).
    #[serde(skip_serializing_if = "is_no_epoch")]
    #[schemars(!skip_serializing_if)]
    pub tuned: u32,
    /// Fraction of clients that never train and are used to evaluate the final model: at least 0 and below 1.
    /// Simulation only. Default: 0.
    #[serde(skip_serializing_if = "is_zero")]
    #[schemars(!skip_serializing_if)]
    pub held_out_clients: f64,
    /// Seconds that federated evaluation waits for the workers' results. Default: it waits for every site that is still
    /// working.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_s: Option<u64>,
    /// Metric that selects the best round: a name such as `"loss"`, or a table such as `{ metric = "loss",
    /// goal = "min" }`. With `"none"`, the last round is the result. Default: `"loss"` where `details` is on by default,
    /// otherwise `"none"`.
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "model_selection::deserialize_criterion"
    )]
    pub best: Option<BestMetric>,
    /// Early stopping: ends the run when the `best` metric stops improving. Default: train for all rounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop: Option<EarlyStopping>,
    /// For federated evaluation with `dp_sgd`, the fraction of the run's privacy cost that all evaluations and `privacy.survey` use, from
    /// 0.01 to 0.5. Default: 0.2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub budget_share: Option<f64>,
    /// For federated evaluation with `dp_sgd`, the means that sites send, each with the range to which one record's value is
    /// clipped. Default: `{ loss = [0, 5], accuracy = [0, 1] }`, or with `privacy.survey` the sums that give the skill and the bias.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bounds: Option<BTreeMap<String, [f64; 2]>>,
    /// For `details` with `dp_sgd`, the number of classes, from 2 to 20. Default: that of `[data.schema]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub classes: Option<usize>,
    /// For a decentralised run, lets the members send each other their scores during the run, which `best` and `stop` need.
    /// With `dp_sgd`, they send noised scores. Otherwise members send only the final model's scores, and none in a private run.
    /// Default: `federated` in an exact sum, and false in gossip.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share_scores: Option<bool>,
}

impl Default for EvaluationSpec {
    fn default() -> Self {
        Self {
            every: 1,
            central: true,
            federated: false,
            only: false,
            details: false,
            matched: false,
            tuned: 0,
            held_out_clients: 0.0,
            deadline_s: None,
            best: None,
            stop: None,
            budget_share: None,
            bounds: None,
            classes: None,
            share_scores: None,
        }
    }
}

/// Checks that an update must pass before it is aggregated.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct UpdateValidationSpec {
    /// Maximum L2 norm of an uploaded vector, above 0. By default, an update is rejected only if it has an element
    /// above 128 that is over 100 times the largest element of the model and of most other updates.
    pub max_norm: Option<f64>,
    /// Number of consecutive rejected updates after which a worker or peer is quarantined. Default: 3.
    pub quarantine_after: u32,
}

impl Default for UpdateValidationSpec {
    fn default() -> Self {
        Self { max_norm: None, quarantine_after: 3 }
    }
}
