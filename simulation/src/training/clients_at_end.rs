//! Evaluates the final model on each client's held-out examples, optionally after fine-tuning. This includes
//! clients that never took part.

use super::{absent::ExcludedClients, client_name, evaluator::Evaluator};
use crate::parallel::parallel_map;
use algorithms::{
    Vector,
    evaluation::{ACCURACY, LOSS},
    local::LocalPlan,
    personal::PersonalTraining,
};
use data::{Dataset, sample_matching_labels};
use serde::{Deserialize, Serialize};
use spec::PartitionSpec;
use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};
use training::{TrainJob, local_run, measure};

/// Maximum number of named clients that are evaluated individually by default.
const NAMED: usize = 1_000;

/// Final evaluation results of one client.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FinalClientMetrics {
    /// Name of the client in the run.
    pub client: String,
    /// The client's names in the data set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Number of training examples.
    pub examples: usize,
    /// Number of held-out examples used for evaluation.
    pub held_out: usize,
    /// Whether the client was excluded from training.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unseen: bool,
    /// Loss, accuracy or errors of the final model, by name.
    pub metrics: BTreeMap<String, f64>,
    /// Metrics after fine-tuning on the client's data, if the run requests it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tuned: BTreeMap<String, f64>,
}

impl Evaluator<'_> {
    /// Evaluates the final model on each client, if the run requests it or the data set has at most `NAMED`
    /// named clients.
    pub(super) fn clients_at_end(&self, w: &Vector, absent: &ExcludedClients) -> Vec<FinalClientMetrics> {
        let spec = &self.spec;
        let clients = self.shares.clients();
        let asked = spec.evaluation.tuned > 0 || spec.evaluation.held_out_clients > 0.0;
        let named = clients <= NAMED && !self.shares.names(0).is_empty();
        let built_in = spec.model.is_built_in();
        let Some(test) = self.test.filter(|test| !test.is_empty() && built_in && (asked || named)) else {
            return Vec::new();
        };
        let parts = held_out_parts(self, test);
        let evaluate_client = |client: usize| {
            let examples = self.shares.with_client_noise(client, test.subset(&parts[client]));
            let tuned = (spec.evaluation.tuned > 0).then(|| self.tuned(client, w)).flatten();
            FinalClientMetrics {
                client: client_name(client),
                names: self.shares.names(client).to_vec(),
                examples: self.shares.size(client),
                held_out: examples.len(),
                is_unseen: absent.contains(&client),
                metrics: self.metrics_on(&examples, w),
                tuned: tuned.map_or_default(|w| self.metrics_on(&examples, &w)),
            }
        };
        parallel_map(self.threads, clients, evaluate_client)
    }

    /// Fine-tunes the model on a client's data. Returns `None` if training diverged.
    fn tuned(&self, client: usize, w: &Vector) -> Option<Vector> {
        let effort =
            PersonalTraining { epochs: Some(self.spec.evaluation.tuned), ..PersonalTraining::default() };
        let spec = Arc::new(self.spec.for_effort(&effort));
        let job = TrainJob {
            // Use an unused round number to get fresh random batches.
            round: spec.rounds,
            lr: spec.local.lr,
            model: Arc::clone(w),
            plan: spec.with_optimizer(LocalPlan::default()),
            buffers: None,
            private: None,
            spec,
        };
        let examples = self.shares.shard(client);
        let go = &mut |_| ControlFlow::Continue(());
        Some(Arc::new(local_run(self.model, &examples, &job, &client_name(client), go).ok()?.run.end))
    }

    fn metrics_on(&self, examples: &Dataset, w: &[f32]) -> BTreeMap<String, f64> {
        if examples.is_empty() {
            return BTreeMap::new();
        }
        let go = &mut |_| ControlFlow::Continue(());
        let Ok(measured) = measure(self.model, examples, w, go) else { return BTreeMap::new() };
        let own = [(LOSS, measured.loss()), (ACCURACY, measured.accuracy())];
        let own = own.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        own.chain(measured.metrics.others()).filter(|(_, value)| value.is_finite()).collect()
    }
}

/// Selects each client's held-out examples. Uses its own examples if the data set records owners, otherwise a
/// sample that matches its label distribution, otherwise an equal shard.
fn held_out_parts(evaluator: &Evaluator<'_>, test: &Dataset) -> Vec<Vec<usize>> {
    let shares = evaluator.shares;
    let clients = evaluator.shares.clients();
    let seed = evaluator.spec.partition_seed();
    let is_natural = matches!(evaluator.spec.data.partition, Some(PartitionSpec::Natural {}));
    let divided = evaluator.held_out.filter(|_| is_natural || test.labels().is_none());
    let part = |client: usize| match divided {
        Some(divided) => divided.range(client).iter().map(|example| *example as usize).collect(),
        None => sample_matching_labels(
            test,
            &shares.shard(client).class_histogram(),
            clients,
            &[seed, client as u64],
        ),
    };
    (0..clients).map(part).collect()
}
