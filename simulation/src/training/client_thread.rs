//! Client threads, which train one simulated client after another with the real worker's code.

use super::{
    SimulationError,
    custom_model::{ClientRows, CustomModelInfo, CustomModelPool},
    job_queue::JobQueue,
    secrets::Secrets,
    shards::ClientShards,
    states::{ClientStates, load},
};
use crate::replicas::ModelReplicas;
use algorithms::{
    Algorithm, Vector, Vectors, compress::UploadCodec, local::LocalPlan, personal::PersonalLayers,
};
use coordinator::store::BlobStore;
use data::Dataset;
use engine::Model;
use privacy::ClipNorm;
use proto::digest::Digest;
use spec::RunSpec;
use std::{
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
};
use training::{
    ClientRound, ClientUpdate, LocalNoise, LocalResult, NoiseShareEncoder, PreparedUpload, PrivacyPlan,
    ReportedMetadata, StepProgress, TrainError, TrainJob, UploadPrivacy, clips_layers, local_run,
};

/// A client's training assignment for one round.
#[derive(Debug, Clone)]
pub(super) struct ClientAssignment {
    pub(super) client: usize,
    pub(super) name: String,
    pub(super) round: u64,
    pub(super) lr: f32,
    /// Clipping norm for the upload, in a private run.
    pub(super) clip_norm: Option<ClipNorm>,
    /// Vectors that every cohort member receives.
    pub(super) down: Vectors,
    /// Names and digests of vectors from earlier rounds that this client receives again.
    pub(super) recalled: Vec<(String, Digest)>,
}

/// Upload and next state of a client.
#[derive(Debug)]
pub(super) struct TrainedUpdate {
    pub(super) examples: u64,
    pub(super) steps: u32,
    /// The mean training loss, or NaN if the client withholds it.
    pub(super) loss: f64,
    /// The upload as the coordinator decompresses it, or in a secure run as the worker passes it on for masking.
    pub(super) upload: Vectors,
    pub(super) next: Vectors,
}

/// Result of an assignment.
#[derive(Debug)]
pub(super) enum AssignmentResult {
    Done(Box<TrainedUpdate>),
    Declined(TrainError),
    Broken(SimulationError),
}

/// Data that all client threads share.
#[derive(Debug)]
pub(super) struct SimulationContext<'a> {
    pub(super) spec: Arc<RunSpec>,
    pub(super) algorithm: &'a dyn Algorithm,
    pub(super) packing: Option<&'a UploadCodec>,
    /// Personalised parts of the model, which stay on the client.
    pub(super) own: Option<&'a PersonalLayers>,
    pub(super) model: &'a Model,
    pub(super) replicas: ModelReplicas,
    /// The custom model and the processes that train it, if the run has one.
    pub(super) trained_by: Option<&'a (CustomModelPool, CustomModelInfo)>,
    pub(super) shares: &'a ClientShards,
    pub(super) states: &'a Mutex<ClientStates>,
    pub(super) blobs: &'a BlobStore,
    pub(super) queue: &'a JobQueue,
    /// Generator of noise shares, for distributed differential privacy.
    pub(super) maker: Option<&'a NoiseShareEncoder>,
    pub(super) privacy_plan: Option<Arc<PrivacyPlan>>,
    pub(super) secrets: &'a Secrets,
}

impl SimulationContext<'_> {
    /// Runs assignments from the queue until it closes.
    pub(super) fn serve(&self) {
        while let Some((key, order, flag)) = self.queue.next() {
            let mut go = |_: StepProgress| {
                if flag.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            // As in the real worker, an engine panic loses one update and does not end the run.
            let caught = catch_unwind(AssertUnwindSafe(|| self.work(order, &mut go)));
            let report = caught.unwrap_or_else(|panic| {
                let text = panic.downcast_ref::<String>().cloned().unwrap_or_else(|| "no message".into());
                AssignmentResult::Declined(TrainError::Training(format!("internal error: {text}")))
            });
            self.queue.done(key, report);
        }
    }

    fn work(
        &self,
        mut order: ClientAssignment,
        go: &mut dyn FnMut(StepProgress) -> ControlFlow<()>,
    ) -> AssignmentResult {
        let found = self.states.lock().unwrap_or_else(PoisonError::into_inner).find(order.client);
        let state = match load(found) {
            Ok(state) => state,
            Err(error) => return AssignmentResult::Broken(error),
        };
        let mut down = std::mem::take(&mut order.down);
        for (under, digest) in std::mem::take(&mut order.recalled) {
            match self.blobs.get(digest, Vec::new) {
                Ok(vector) => drop(down.insert(under, vector)),
                Err(error) => return AssignmentResult::Broken(error.into()),
            }
        }
        let trained = self.train(&order, down, &state, go);
        if let Err(error) = engine::cuda::check_sticky_error() {
            return AssignmentResult::Broken(SimulationError::Failed(error.to_string()));
        }
        match trained {
            Ok(update) => AssignmentResult::Done(Box::new(update)),
            Err(error) => AssignmentResult::Declined(error),
        }
    }

    fn train(
        &self,
        order: &ClientAssignment,
        received: Vectors,
        state: &Vectors,
        go: &mut dyn FnMut(StepProgress) -> ControlFlow<()>,
    ) -> Result<TrainedUpdate, TrainError> {
        let ClientAssignment { client, name, round, lr, clip_norm, .. } = order;
        let secret = self.secrets.client(*client, *round);
        let key = secret.release(0);
        let private = self.privacy_plan.as_ref().map(|plan| LocalNoise::new(Arc::clone(plan), secret));
        let layers = if clips_layers(&self.spec) { self.model.layers() } else { Vec::new() };
        let client_round = ClientRound {
            spec: &self.spec,
            algorithm: self.algorithm,
            packing: self.packing,
            own: self.own,
            client: name,
            lr: *lr,
            privacy: UploadPrivacy {
                maker: self.maker,
                private: private.as_ref(),
                clip_norm: *clip_norm,
                layers: &layers,
                key: &key,
                round: *round,
            },
        };
        let examples = self.shares.shard(*client);
        let mut engine = |job: &TrainJob| match self.trained_by {
            None => {
                self.replicas.with_least_busy(self.model, |model| local_run(model, &examples, job, name, go))
            }
            Some((processes, model)) => {
                let member = ClientRows { name, number: *client, rows: &examples.rows() };
                processes.train(model, job, member, go)
            }
        };
        let done = client_round.run(received, state, &mut engine, &mut |_| ())?;
        let ClientUpdate { vectors: PreparedUpload { payload, read, next }, told: reported, own_loss } = done;
        let ReportedMetadata { examples, steps, train_loss } = reported;
        // A simulation can show the loss that clients withhold from the coordinator under central DP.
        let loss =
            if private.is_none() && self.maker.is_none() { own_loss.unwrap_or(train_loss) } else { f64::NAN };
        let upload = if self.spec.pipeline().is_masked() { payload } else { read };
        Ok(TrainedUpdate { examples, steps, loss, upload, next })
    }
}

/// Inputs for local training without a federation.
#[derive(Debug, Clone, Copy)]
pub struct LocalWork<'a> {
    /// Run specification with the local training settings.
    pub spec: &'a Arc<RunSpec>,
    /// The network.
    pub model: &'a Model,
    /// A client's examples.
    pub examples: &'a Dataset,
    /// Initial weights.
    pub w: &'a Vector,
}

/// Runs only the training steps of a client's round, without state, upload or aggregation. This is the
/// baseline for measuring the overhead of federation.
///
/// # Errors
/// As for the worker's local training.
pub fn train_locally(work: &LocalWork<'_>, client: usize, round: u64) -> Result<LocalResult, TrainError> {
    let job = TrainJob {
        spec: Arc::clone(work.spec),
        round,
        lr: work.spec.lr(round),
        model: Arc::clone(work.w),
        plan: work.spec.with_optimizer(LocalPlan::default()),
        buffers: None,
        private: None,
    };
    let name = super::client_name(client);
    local_run(work.model, work.examples, &job, &name, &mut |_| ControlFlow::Continue(()))
}
