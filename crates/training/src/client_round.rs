//! A client's round, from what it received to what it sends: the one function that daemon, simulator and tests call,
//! so that all send the same bytes.

use super::{
    LocalNoise, LocalResult, Outgoing, ShareMaker, TrainError, UploadProtection,
    local_runs::{Engine, Trained},
    outgoing::{UploadPlan, outgoing},
    packing_seed,
};
use algorithms::{Algorithm, Vectors, compress::Packing, personal::Own};
use privacy::{ClipNorm, sampler::ReleaseKey};
use spec::RunSpec;
use std::sync::Arc;

/// Protection of an upload in one round.
#[derive(Debug, Clone, Copy)]
pub struct UploadPrivacy<'a> {
    /// Maker of this client's share of the noise, where clients add the noise together.
    pub maker: Option<&'a ShareMaker>,
    /// Plan and secret, where each client adds noise of its own.
    pub private: Option<&'a LocalNoise>,
    /// Norm to which the upload is clipped, where the coordinator adds the noise.
    pub clip_norm: Option<ClipNorm>,
    /// Lengths of the model's layers, if they are clipped apart; otherwise none.
    pub layers: &'a [usize],
    /// Secret of this upload alone.
    pub key: &'a ReleaseKey,
    /// The round.
    pub round: u64,
}

impl<'a> UploadPrivacy<'a> {
    /// No protection, for a run that promises nothing.
    pub fn none(key: &'a ReleaseKey, round: u64) -> Self {
        Self { maker: None, private: None, clip_norm: None, layers: &[], key, round }
    }

    /// Clipping and noise that the upload gets before it leaves.
    pub fn protection(&self) -> UploadProtection<'a> {
        match (self.maker, self.private, self.clip_norm) {
            (Some(maker), ..) => UploadProtection::Shared { maker, key: self.key, round: self.round },
            (None, Some(private), _) => private.protection(self.layers),
            (None, None, Some(norm)) => UploadProtection::Clipped(norm, self.layers),
            (None, None, None) => UploadProtection::Open,
        }
    }

    /// Whether everything about the local run may be told.
    pub fn promises_nothing(&self) -> bool {
        self.maker.is_none() && self.private.is_none() && self.clip_norm.is_none()
    }
}

/// Inputs of a client's round.
#[derive(Debug, Clone, Copy)]
pub struct ClientRound<'a> {
    /// Model, data and local training.
    pub spec: &'a Arc<RunSpec>,
    /// The rule.
    pub algorithm: &'a dyn Algorithm,
    /// Compression of uploads, if there is any.
    pub packing: Option<&'a Packing>,
    /// Parts of the model that are the client's own.
    pub own: Option<&'a Own>,
    /// Name of the client, from which its random draws derive.
    pub client: &'a str,
    /// Learning rate of the round.
    pub lr: f32,
    /// Protection of the upload.
    pub privacy: UploadPrivacy<'a>,
}

/// Facts that a client tells beside the vectors; in a private run, only those that are public or paid for.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ReportedFacts {
    /// Number of training examples: the client's weight.
    pub examples: u64,
    /// Number of local steps.
    pub steps: u32,
    /// Mean loss over the steps; not a number if it is unknown.
    pub train_loss: f64,
}

/// Result of a client's round.
#[derive(Debug, Clone, PartialEq)]
pub struct ClientUpdate {
    /// Vectors that travel, and those that are kept.
    pub vectors: Outgoing,
    /// Facts about the local run that the coordinator learns.
    pub told: ReportedFacts,
    /// Mean loss over the steps, for this machine alone; `None`: the local run failed, and nobody may learn it.
    pub own_loss: Option<f64>,
}

impl ClientRound<'_> {
    /// Trains from what was received and the client state, and makes the upload. `train` does the local runs, `seen`
    /// gets the payload, vector after vector, block after block.
    ///
    /// # Errors
    /// That of the local run, unless nobody may learn it, or if a vector is not finite.
    pub fn run(
        &self,
        received: Vectors,
        state: &Vectors,
        train: Engine<'_>,
        seen: &mut dyn FnMut(&[f32]),
    ) -> Result<ClientUpdate, TrainError> {
        let Self { spec, algorithm, own, privacy, .. } = *self;
        let Trained { result, down, kept } = self.train(received, state, train);
        let told = self.told(result.as_ref().ok());
        let own_loss = result.as_ref().ok().map(|run| run.loss);
        // Masked updates are added up as they are packed: all keep the same places.
        let packer = if spec.secure.is_some() { "" } else { self.client };
        let plan = UploadPlan {
            round: privacy.round,
            protection: privacy.protection(),
            packing: self.packing.map(|packing| (packing, packing_seed(spec.seed, packer))),
            own: own.map(|own| (own, &kept)),
        };
        let vectors = outgoing(algorithm, result.map(|trained| trained.run), &down, state, &plan, seen)?;
        Ok(ClientUpdate { vectors, told, own_loss })
    }

    fn told(&self, result: Option<&LocalResult>) -> ReportedFacts {
        let pays = self.spec.privacy.as_ref().is_some_and(|privacy| privacy.metrics().is_some());
        let public =
            ReportedFacts { examples: 1, steps: self.spec.local.steps.unwrap_or(1), train_loss: 0.0 };
        match result {
            Some(LocalResult { run, examples, loss }) if self.privacy.promises_nothing() => {
                ReportedFacts { examples: *examples, steps: run.steps, train_loss: *loss }
            }
            Some(LocalResult { loss, .. }) if pays => ReportedFacts { train_loss: *loss, ..public },
            _ => public,
        }
    }
}
