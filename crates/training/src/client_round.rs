//! Runs one client's round, from the received model to the upload.
//!
//! The worker daemon, the simulator and the tests all call this code, so they produce identical bytes.

use super::{
    LocalNoise, LocalResult, NoiseShareEncoder, PreparedUpload, TrainError, UploadProtection,
    integer_encoding::coarsest_scalar,
    local_runs::{LocalRunFn, LocalRunResults},
    overlap, packing_seed,
    prepare_upload::{UploadPlan, prepare_upload},
    update_warnings::{BufferUpdate, warn_if_rounded},
};
use algorithms::{
    Algorithm, Vectors,
    compress::UploadCodec,
    custom::{RoundContext, client_numbers},
    fold::UploadMetadata,
    model_buffers::BUFFERS,
    personal::PersonalLayers,
    ring::IntegerEncoding,
    sum_format::SumFormat,
};
use privacy::{ClipNorm, sampler::ReleaseKey};
use spec::RunSpec;
use std::sync::Arc;

/// Privacy settings for the upload of one round.
#[derive(Debug, Clone, Copy)]
pub struct UploadPrivacy<'a> {
    /// Generator of this client's noise share, in runs with distributed noise.
    pub maker: Option<&'a NoiseShareEncoder>,
    /// Noise plan and secret key, in runs where each client adds its own noise.
    pub private: Option<&'a LocalNoise>,
    /// Clipping norm of the upload, in runs where the coordinator adds the noise.
    pub clip_norm: Option<ClipNorm>,
    /// Lengths of the model's layers for per-layer clipping. Empty otherwise.
    pub layers: &'a [usize],
    /// Secret key that is used only for this upload.
    pub key: &'a ReleaseKey,
    /// Round number.
    pub round: u64,
}

impl<'a> UploadPrivacy<'a> {
    /// Returns the settings for a run without differential privacy.
    pub fn none(key: &'a ReleaseKey, round: u64) -> Self {
        Self { maker: None, private: None, clip_norm: None, layers: &[], key, round }
    }

    /// Returns the clipping and noise to apply before the upload is sent.
    pub fn protection(&self) -> UploadProtection<'a> {
        match (self.maker, self.private, self.clip_norm) {
            (Some(maker), ..) => UploadProtection::Shared { maker, key: self.key, round: self.round },
            (None, Some(private), _) => private.protection(self.layers),
            (None, None, Some(norm)) => UploadProtection::Clipped(norm, self.layers),
            (None, None, None) => UploadProtection::Open,
        }
    }

    /// Returns whether the run has no privacy guarantee, so that all statistics of the local run may be
    /// reported.
    pub fn is_non_private(&self) -> bool {
        self.maker.is_none() && self.private.is_none() && self.clip_norm.is_none()
    }
}

/// Inputs of a client's round.
#[derive(Debug, Clone, Copy)]
pub struct ClientRound<'a> {
    /// Run specification: the model, the data and the local training settings.
    pub spec: &'a Arc<RunSpec>,
    /// Federated algorithm of the run.
    pub algorithm: &'a dyn Algorithm,
    /// Upload compression, if the run uses it.
    pub packing: Option<&'a UploadCodec>,
    /// Personalised parts of the model, which stay on the client.
    pub own: Option<&'a PersonalLayers>,
    /// Client name, which seeds the client's random sampling.
    pub client: &'a str,
    /// Learning rate of the round.
    pub lr: f32,
    /// Privacy settings for the upload.
    pub privacy: UploadPrivacy<'a>,
}

/// Metadata that a client reports with its update. In a private run, it holds only values that are public or
/// charged to the privacy budget.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ReportedMetadata {
    /// Number of training examples, used as the client's aggregation weight.
    pub examples: u64,
    /// Number of local steps.
    pub steps: u32,
    /// Mean loss over the steps, or NaN if it is unknown.
    pub train_loss: f64,
}

/// Result of a client's round.
#[derive(Debug, Clone, PartialEq)]
pub struct ClientUpdate {
    /// Vectors to upload, and the client state to store.
    pub vectors: PreparedUpload,
    /// Metadata about the local run that is reported to the coordinator.
    pub told: ReportedMetadata,
    /// Mean loss over the steps, for local use only. `None` means that the local run failed, which must not
    /// be revealed.
    pub own_loss: Option<f64>,
}

impl ClientRound<'_> {
    /// Trains from the received vectors and the client state, then builds the upload.
    ///
    /// `train` performs the local runs. `seen` is called with each block of each payload vector, in order.
    ///
    /// # Errors
    /// Returns the local run's error, unless the privacy mechanism must hide it. Also fails if a vector is
    /// not finite.
    pub fn run(
        &self,
        received: Vectors,
        state: &Vectors,
        train: LocalRunFn<'_>,
        seen: &mut dyn FnMut(&[f32]),
    ) -> Result<ClientUpdate, TrainError> {
        let Self { spec, algorithm, own, privacy, .. } = *self;
        let bound = algorithm.for_round(RoundContext::client(spec.seed, privacy.round, self.client));
        let algorithm = bound.as_deref().unwrap_or(algorithm);
        let current = algorithm.overlaps().then(|| overlap::without_stale_start(state, privacy.round));
        let state = current.as_ref().unwrap_or(state);
        let LocalRunResults { mut result, down, kept } =
            ClientRound { algorithm, ..*self }.train(received, state, train);
        let reported = self.reported_metadata(result.as_ref().ok());
        if spec.algorithm.is_custom()
            && let Ok(trained) = &mut result
        {
            // The algorithm gets only what the run may release, whatever its formulas ask for.
            client_numbers::provide(&mut trained.run, client_numbers::EXAMPLES, reported.examples as f64);
            if privacy.is_non_private() {
                client_numbers::provide(&mut trained.run, client_numbers::LOSS, trained.loss);
            }
        }
        let own_loss = result.as_ref().ok().map(|run| run.loss);
        let buffers = result.as_ref().ok().and_then(|trained| trained.run.carried.get(BUFFERS).cloned());
        // Masked updates are summed in compressed form, so all clients must select the same indices.
        let packer = if spec.pipeline().is_masked() { "" } else { self.client };
        let plan = UploadPlan {
            round: privacy.round,
            protection: privacy.protection(),
            packing: self.packing.map(|packing| (packing, packing_seed(spec.seed, packer))),
            own: own.map(|own| (own, &kept)),
        };
        let mut vectors =
            prepare_upload(algorithm, result.map(|trained| trained.run), &down, state, &plan, seen)?;
        if let (Some(received), Some(trained), Some(uploaded)) =
            (down.get(BUFFERS), &buffers, vectors.read.get(BUFFERS))
        {
            BufferUpdate { received, trained, uploaded, examples: reported.examples }
                .check(spec, privacy.round)?;
        }
        if !spec.pipeline().is_masked() && vectors.read.values().any(|vector| vector.len() == 1) {
            let metadata = UploadMetadata { examples: reported.examples, steps: reported.steps, lr: self.lr };
            let format = SumFormat::new(IntegerEncoding::Wide);
            if let Some(scalar) = coarsest_scalar(spec, algorithm, &format, &vectors.read, metadata) {
                warn_if_rounded(spec, &scalar);
            }
        }
        if algorithm.overlaps() {
            overlap::prepare_next_round(&mut vectors.next, privacy.round, buffers);
        }
        Ok(ClientUpdate { vectors, told: reported, own_loss })
    }

    fn reported_metadata(&self, result: Option<&LocalResult>) -> ReportedMetadata {
        let pays = self.spec.privacy.as_ref().is_some_and(|privacy| privacy.metrics().is_some());
        let public =
            ReportedMetadata { examples: 1, steps: self.spec.local.steps.unwrap_or(1), train_loss: 0.0 };
        match result {
            Some(LocalResult { run, examples, loss }) if self.privacy.is_non_private() => {
                ReportedMetadata { examples: *examples, steps: run.steps, train_loss: *loss }
            }
            Some(LocalResult { examples, .. }) if spec::private::weights_private_sites(self.spec) => {
                ReportedMetadata { examples: *examples, ..public }
            }
            Some(LocalResult { loss, .. }) if pays => ReportedMetadata { train_loss: *loss, ..public },
            _ => public,
        }
    }
}
