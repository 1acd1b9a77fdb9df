//! The final model on each client: on its own held-out examples, also after it was trained on the client's data for a
//! few epochs, and on clients that never took part.

use super::{absent::Absent, client_name, judging::Evaluator};
use crate::parallel::in_order;
use algorithms::{
    Vector,
    evaluation::{ACCURACY, LOSS},
    local::LocalPlan,
    personal::Effort,
};
use data::{Dataset, matched};
use proto::spec::{ModelSpec, PartitionSpec};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};
use training::{TrainJob, local_run, measure};

/// Most clients that are judged without being asked for.
const NAMED: usize = 1_000;

/// A client when the run is over.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClientAtEnd {
    /// Name of the client in the run.
    pub client: String,
    /// Names that the data have for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Training examples.
    pub examples: usize,
    /// Held-out examples on which it is judged.
    pub held_out: usize,
    /// Whether it never took part.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unseen: bool,
    /// Loss, accuracy or errors of the final model, by name.
    pub metrics: BTreeMap<String, f64>,
    /// Metrics after training on the client's data, if the run asks for it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tuned: BTreeMap<String, f64>,
}

impl Evaluator<'_> {
    /// Judges the final model on each client, if the run asks for it or the data name a few clients.
    pub(super) fn clients_at_end(&self, w: &Vector, absent: &Absent) -> Vec<ClientAtEnd> {
        let spec = &self.spec;
        let clients = self.shares.clients();
        let asked = spec.evaluation.tuned > 0 || spec.evaluation.held_out_clients > 0.0;
        let named = clients <= NAMED && !self.shares.names(0).is_empty();
        let built_in = !matches!(spec.model, ModelSpec::Flat { .. } | ModelSpec::External(_));
        let Some(test) = self.test.filter(|test| !test.is_empty() && built_in && (asked || named)) else {
            return Vec::new();
        };
        let parts = held_out_parts(self, test);
        let judge = |client: usize| {
            let examples = self.shares.as_seen_by(client, test.subset(&parts[client]));
            let tuned = (spec.evaluation.tuned > 0).then(|| self.tuned(client, w)).flatten();
            ClientAtEnd {
                client: client_name(client),
                names: self.shares.names(client).to_vec(),
                examples: self.shares.size(client),
                held_out: examples.len(),
                is_unseen: absent.contains(&client),
                metrics: self.metrics_on(&examples, w),
                tuned: tuned.map(|w| self.metrics_on(&examples, &w)).unwrap_or_default(),
            }
        };
        in_order(self.threads, clients, judge)
    }

    /// The model after a client's epochs of fine-tuning; `None` if it diverged.
    fn tuned(&self, client: usize, w: &Vector) -> Option<Vector> {
        let effort = Effort { epochs: Some(self.spec.evaluation.tuned), ..Effort::default() };
        let spec = Arc::new(self.spec.for_effort(&effort));
        let job = TrainJob {
            // The draws of a round that no client has trained in.
            round: spec.rounds,
            lr: spec.local.lr,
            model: Arc::clone(w),
            plan: spec.with_optimizer(LocalPlan::default()),
            buffers: None,
            private: None,
            spec,
        };
        let examples = self.shares.of(client);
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

/// Held-out examples of each client: its own where the data say whose they are, else some with its mix of labels, else an
/// equal part.
fn held_out_parts(evaluator: &Evaluator<'_>, test: &Dataset) -> Vec<Vec<usize>> {
    let shares = evaluator.shares;
    let clients = evaluator.shares.clients();
    let seed = evaluator.spec.division_seed();
    let is_natural = matches!(evaluator.spec.data.partition, Some(PartitionSpec::Natural {}));
    let divided = evaluator.held_out.filter(|_| is_natural || test.labels().is_none());
    let part = |client: usize| match divided {
        Some(divided) => divided.range(client).iter().map(|example| *example as usize).collect(),
        None => matched(test, &shares.of(client).class_histogram(), clients, &[seed, client as u64]),
    };
    (0..clients).map(part).collect()
}
