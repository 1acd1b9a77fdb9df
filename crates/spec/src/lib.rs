//! The run file: what one run trains, on which data, by which algorithm and under which limits.
//!
//! One schema serves the file that a person writes (TOML), the record that the coordinator keeps and
//! the assignment that a worker receives (JSON), so that the three cannot drift apart. Unknown keys
//! are errors that name the nearest known key, because a misspelt `clip` that is silently ignored
//! costs a week of training.

use algorithms::{
    average::Averages,
    cohort::draw::Sampler,
    combine::Combiner,
    evaluation::{Criterion, Patience},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

mod algorithm;
mod asynchronous;
mod buffers;
mod check;
mod combiner;
mod compression;
mod derived;
mod estimate;
mod external;
mod history;
pub mod limits;
mod local;
mod masked_noise;
mod method;
mod model;
pub mod names;
pub mod nearest;
mod optimizer;
mod personal;
mod predicts;
mod private;
mod private_peers;
pub mod schema;
pub mod secure;
mod selection;
mod shares;
mod simulated;
mod stragglers;
mod topology;

pub use algorithm::AlgorithmSpec;
pub use asynchronous::AsyncSpec;
pub use check::SpecError;
pub use combiner::{AttackKind, AttackSpec};
pub use compression::CompressionSpec;
pub use estimate::{EstimateSpec, Queries};
pub use external::ExternalModel;
pub use history::HistorySpec;
pub use local::{ClipMode, LocalSpec};
pub use model::{ModelSpec, PromptSpec, Stem};
pub use optimizer::Optimizer;
pub use personal::{Order, PersonalSpec};
pub use predicts::Predicts;
pub use schema::{Fit, Size};
pub use secure::SecureSpec;
pub use shares::SHARES;
pub use stragglers::StragglerSpec;
pub use topology::{BarrierSpec, Mixing, TopologySpec};

/// A run as a person writes it. See `deploy/samples/run.toml` for every key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunSpec {
    /// Name of the run, for people; letters, digits, `-`, `_` and `.`, at most 48.
    pub name: String,
    /// Place of the aggregation.
    #[serde(default)]
    pub mode: Mode,
    /// How many rounds are committed before the run is finished; at least 1.
    pub rounds: u64,
    /// Everything random in the run derives from this number.
    #[serde(default)]
    pub seed: u64,
    /// The network that is trained.
    pub model: ModelSpec,
    /// The data set, by the name that workers know it by; a model of one's own may do without.
    #[serde(default)]
    pub data: DataSpec,
    /// The algorithm and its hyper-parameters.
    #[serde(default)]
    pub algorithm: AlgorithmSpec,
    /// Local training on a worker.
    #[serde(default)]
    pub local: LocalSpec,
    /// Cohort of a round, and how long a round may last.
    #[serde(default)]
    pub cohort: CohortSpec,
    /// Evaluation of the global model: when, and on what.
    #[serde(default)]
    pub evaluation: EvaluationSpec,
    /// Averages of the global model over rounds, which are evaluated and exported beside it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub average: Option<Averages>,
    /// Older server vectors that a coordinator keeps, to train the run again without a worker; absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<HistorySpec>,
    /// Conditions that an update must satisfy before it is counted.
    #[serde(default)]
    pub vetting: VettingSpec,
    /// Parts of the model that each worker keeps for itself; absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub personal: Option<PersonalSpec>,
    /// How updates are made smaller on their way; absent: not at all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<CompressionSpec>,
    /// How the updates of a round become one; absent: their mean, as the algorithm weighs them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub combiner: Option<Combiner>,
    /// Clients that lie, in a simulation alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attack: Option<AttackSpec>,
    /// How the speeds of clients differ, in a simulation alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stragglers: Option<StragglerSpec>,
    /// Differential privacy: what is promised and by which mechanism; absent: no promise. See
    /// `deploy/samples/run-private.toml` for every key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub privacy: Option<privacy::PrivacySpec>,
    /// Secure aggregation; absent: the coordinator sees each update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secure: Option<SecureSpec>,
    /// How updates are taken in without rounds that anybody waits for; absent: in rounds.
    #[serde(default, rename = "async", skip_serializing_if = "Option::is_none")]
    pub asynchronous: Option<AsyncSpec>,
    /// How peers mix, for `mode = "decentralised"` alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology: Option<TopologySpec>,
}

/// Place of the aggregation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// A coordinator aggregates.
    #[default]
    Federated,
    /// Peers mix over a graph, without a coordinator: `starling peer`.
    Decentralised,
}

/// The data, and how simulation and demo share it out.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataSpec {
    /// The name under which workers and the coordinator configure the data set.
    #[serde(default)]
    pub name: String,
    /// How one data set is divided among workers that were given a share number (demo, simulation).
    #[serde(default)]
    pub partition: Option<PartitionSpec>,
    /// Seed of the division alone, so that runs with other seeds have the same one; absent: the run's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition_seed: Option<u64>,
    /// Feature noise, in a simulation alone: variance of what is added to the inputs of the last client, of which client
    /// i of N has the share i / N.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub noise: f64,
    /// Random flips and crops of training images.
    #[serde(default)]
    pub augment: bool,
    /// Characters in one training sequence of a text data set.
    #[serde(default = "default_sequence")]
    pub sequence: usize,
    /// Schema of the data, such as a table's columns with order and scale; absent: as each source has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<schema::Schema>,
    /// Rows and columns that images are scaled to; absent: all have one size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Size>,
    /// How images of another form get that size; absent: the middle is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fit: Option<Fit>,
    /// Whether the column to predict holds classes or a number, where sites' whole numbers could be either; absent: the
    /// schema says it, or each site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicts: Option<Predicts>,
    /// Weight of each class in the training loss, by name or number; 1 for classes that are left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub class_weights: BTreeMap<String, f64>,
}

impl DataSpec {
    /// Weights of these classes in the training loss; none where all are 1. Classes without a name are numbered from 0.
    ///
    /// # Errors
    /// If a class is named that there is not.
    pub fn weights_of(&self, classes: &[String]) -> Result<Vec<f32>, SpecError> {
        if self.class_weights.is_empty() {
            return Ok(Vec::new());
        }
        let mut weights = vec![1.0; classes.len()];
        for (name, weight) in &self.class_weights {
            let at = classes.iter().position(|class| schema::fold(class) == schema::fold(name));
            let Some(at) = at else {
                let text = format!("`{name}` is no class; expected {}", classes.join(", "));
                return Err(SpecError::new("data.class_weights", text));
            };
            weights[at] = *weight as f32;
        }
        Ok(weights)
    }
}

impl Default for DataSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            partition: None,
            partition_seed: None,
            noise: 0.0,
            augment: false,
            sequence: default_sequence(),
            schema: None,
            size: None,
            fit: None,
            predicts: None,
            class_weights: BTreeMap::new(),
        }
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_zero(value: &f64) -> bool {
    *value == 0.0
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_no_epoch(epochs: &u32) -> bool {
    *epochs == 0
}

fn default_sequence() -> usize {
    80
}

/// How a data set is divided among clients.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum PartitionSpec {
    /// Shuffled, equal sizes.
    Iid {},
    /// Label skew by a symmetric Dirichlet distribution.
    Dirichlet {
        /// Concentration; small is heterogeneous.
        alpha: f64,
        /// `true`: equal sizes, each client draws classes from its prior and exhausted classes
        /// refill (FL-Simulator). `false`: each class is divided among clients, sizes differ (pFedPT).
        #[serde(default)]
        replacement: bool,
    },
    /// Each client holds a few classes only.
    Pathological {
        /// Classes per client.
        classes: usize,
    },
    /// Division by the key that the data carries (speaker of a text, folder of an image, column of a CSV).
    Natural {},
    /// Division that a file gives, for simulations: a client's name for each example, or each client's examples.
    File {
        /// Text with a name in each line, or JSON with a list of numbers for each name.
        path: String,
    },
    /// IID labels, sizes by a power law: client `i` gets a share proportional to `(i+1)^-exponent`.
    Size {
        /// Exponent of the power law; 0 gives equal sizes.
        exponent: f64,
    },
    /// IID labels, sizes by a symmetric Dirichlet distribution (quantity skew of NIID-Bench).
    Quantity {
        /// Concentration; small makes sizes differ much.
        alpha: f64,
    },
}

/// Cohort of a round, and how long a round may last.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CohortSpec {
    /// Share of the eligible workers that takes part in a round; exclusive with `size`.
    pub fraction: Option<f64>,
    /// Number of workers that take part in a round; exclusive with `fraction`.
    pub size: Option<usize>,
    /// How a cohort is drawn; absent: uniformly.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sampler: Option<Sampler>,
    /// Number of clients of the whole federation, N: what a private run divides by. Declared, so that
    /// ε and the model do not depend on who happens to be connected.
    pub population: Option<u64>,
    /// A round commits with at least so many updates.
    pub min_updates: usize,
    /// The first round opens when so many eligible workers are connected.
    pub min_workers: usize,
    /// A round closes after so many seconds with the updates that it has, if they are enough.
    pub deadline_s: u64,
    /// How long a round waits for a cohort member whose connection is lost.
    pub rejoin_s: u64,
}

impl Default for CohortSpec {
    fn default() -> Self {
        Self {
            fraction: None,
            size: None,
            sampler: None,
            population: None,
            min_updates: 1,
            min_workers: 1,
            deadline_s: 600,
            rejoin_s: 30,
        }
    }
}

/// Evaluation of the global model: when, and on what.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[allow(clippy::struct_excessive_bools, reason = "keys of a file")]
pub struct EvaluationSpec {
    /// Evaluate after every so many rounds, and after the last; 0: never.
    pub every: u64,
    /// Whether the coordinator's held-out set is used, if it has one for this data set.
    pub central: bool,
    /// Whether the workers' held-out sets are used.
    pub federated: bool,
    /// Workers also tell which classes they took for which and sums from which the calibration error and the areas under
    /// the ROC curves follow. The coordinator then learns how many held-out examples of each class a worker has, and about
    /// how high they score.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub details: bool,
    /// Where a held-out set is divided among workers, each gets examples with its own mix of training labels
    /// instead of the whole set's: what personal models are for.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub matched: bool,
    /// Epochs that each client trains the final model on its own data before it is judged once more, in a simulation
    /// alone; 0: none.
    #[serde(skip_serializing_if = "is_no_epoch")]
    pub tuned: u32,
    /// Share of the clients that never take part, and on which the final model is judged, in a simulation alone.
    #[serde(skip_serializing_if = "is_zero")]
    pub held_out_clients: f64,
    /// How long federated evaluation waits for reports.
    pub deadline_s: u64,
    /// Criterion of the best round; absent: no round is named.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "selection::criterion")]
    pub best: Option<Criterion>,
    /// Condition on which the run stops before its last round; absent: never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop: Option<Patience>,
}

impl Default for EvaluationSpec {
    fn default() -> Self {
        Self {
            every: 1,
            central: true,
            federated: false,
            details: false,
            matched: false,
            tuned: 0,
            held_out_clients: 0.0,
            deadline_s: 120,
            best: None,
            stop: None,
        }
    }
}

/// Conditions that an update must satisfy before it is counted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct VettingSpec {
    /// Largest L2 norm of an uploaded vector; absent: only the range of the fixed-point format.
    pub max_norm: Option<f64>,
    /// A worker is quarantined after so many rejected updates in a row.
    pub quarantine_after: u32,
}

impl Default for VettingSpec {
    fn default() -> Self {
        Self { max_norm: None, quarantine_after: 3 }
    }
}
