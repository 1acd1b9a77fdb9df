//! The interface to black-box models, which return scores for inputs but expose no weights or gradients.
//!
//! [`FrozenModel`] is a local implementation: a built-in model with fixed weights. It backs `starling provider`,
//! and replaces a paid API in simulations.

use super::{EngineError, Model, load_safetensors};
use data::{Batch, BatchInputs, DataInfo};
use platform::sync::lock;
use spec::{ModelSpec, RunSpec};
use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

/// A batch of images to send to a black-box model.
#[derive(Debug, Clone, Copy)]
pub struct ScoreQuery<'a> {
    /// The concatenated row-major images, normalised by the data set.
    pub inputs: &'a [f32],
    /// Channels, height and width of an image.
    pub shape: [usize; 3],
    /// Number of scores expected per image.
    pub classes: usize,
}

/// The reason that a query returned no scores.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The query is in progress or queued. This is not a failure.
    #[error("there is no answer yet")]
    Wait {
        /// How long to wait before polling again.
        after: Duration,
    },
    /// A temporary failure. Any scores already received for the query are kept for the retry.
    #[error("{why}")]
    Later {
        /// How long to wait before retrying.
        after: Duration,
        /// Cause of the failure.
        why: String,
    },
    /// The model's version has changed since [`ScoreProvider::begin`].
    #[error("the model changed from version `{before}` to `{now}` between two losses that are compared")]
    Changed {
        /// The version that gave the earlier responses.
        before: String,
        /// The version that gave this response.
        now: String,
    },
    /// A permanent failure. Retrying will not help.
    #[error("{0}")]
    Refused(String),
}

/// A provider of scores from a black-box model.
pub trait ScoreProvider: Send + Sync + fmt::Debug {
    /// Returns the scores of each input in row-major order, as log-probabilities or logits.
    ///
    /// # Errors
    /// If the query failed or has not completed yet.
    fn scores(&self, question: ScoreQuery<'_>) -> Result<Vec<f32>, QueryError>;

    /// Selects the run that subsequent queries belong to.
    ///
    /// # Errors
    /// If the run's data may not be sent to this provider.
    fn serve(&self, _run: &RunSpec) -> Result<(), QueryError> {
        Ok(())
    }

    /// Starts a comparison of losses. All responses until the next call must come from the same model
    /// version.
    fn begin(&self) {}

    /// Returns whether the provider has yet to be tested for determinism in the current run.
    fn is_untried(&self) -> bool {
        false
    }

    /// Sets whether repeated queries are sent again instead of being served from the cache.
    fn repeat(&self, _is_repeating: bool) {}

    /// Cancels the query in progress, because its result is no longer needed.
    fn give_up(&self) {}

    /// Checks that the query budget allows this many more inputs.
    ///
    /// # Errors
    /// Reports the remaining and total budget.
    fn admit(&self, _queries: u64) -> Result<(), QueryError> {
        Ok(())
    }
}

/// The input shape that a model was built for, and the model with its weights.
type LoadedModel = (DataInfo, Arc<(Model, Vec<f32>)>);

/// A built-in model with fixed weights, used as a black box.
pub struct FrozenModel {
    network: ModelSpec,
    file: Vec<u8>,
    opened: Mutex<Option<LoadedModel>>,
}

impl fmt::Debug for FrozenModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frozen").field("network", &self.network).finish_non_exhaustive()
    }
}

impl FrozenModel {
    /// Creates a provider from a network and its weights in safetensors format. The weights are loaded at the
    /// first query, which determines the input shape.
    pub fn new(network: ModelSpec, file: Vec<u8>) -> Self {
        Self { network, file, opened: Mutex::default() }
    }

    fn open(&self, info: &DataInfo) -> Result<Arc<(Model, Vec<f32>)>, EngineError> {
        let mut opened = lock(&self.opened);
        if let Some((_, model)) = opened.as_ref().filter(|(known, _)| known == info) {
            return Ok(Arc::clone(model));
        }
        let model = Model::new(&self.network, info)?;
        let w = load_safetensors(&model, &self.file)?;
        let both = Arc::new((model, w));
        *opened = Some((info.clone(), Arc::clone(&both)));
        Ok(both)
    }
}

impl ScoreProvider for FrozenModel {
    fn scores(&self, question: ScoreQuery<'_>) -> Result<Vec<f32>, QueryError> {
        let ScoreQuery { inputs, shape: [channels, height, width], classes } = question;
        let refused = |error: EngineError| QueryError::Refused(format!("the provider's model: {error}"));
        let both = self.open(&DataInfo::Images { channels, height, width, classes }).map_err(refused)?;
        let size = inputs.len() / (channels * height * width).max(1);
        let batch = Batch { size, inputs: BatchInputs::Dense(inputs.to_vec()), labels: vec![0; size] };
        both.0.logits(&both.1, &batch).map_err(refused)
    }
}
