//! Models that are asked and not computed: somebody has the network, and gives scores for inputs.
//!
//! [`Frozen`] is such a somebody on this machine: a built-in model whose weights nobody trains. It stands behind
//! `starling provider`, and in simulations in the place of a paid one.

use super::{EngineError, Model, load_safetensors};
use data::{Batch, DataInfo, Inputs};
use spec::{ModelSpec, RunSpec};
use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

/// Inputs to be scored.
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// Row-major images, one after the other, as the data set normalises them.
    pub inputs: &'a [f32],
    /// Channels, height and width of an image.
    pub shape: [usize; 3],
    /// Scores to be given for each.
    pub classes: usize,
}

/// Why there are no scores.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unanswered {
    /// Nothing went wrong: the answer is under way, or the question has to wait for its turn.
    #[error("there is no answer yet")]
    Wait {
        /// Time after which to ask again.
        after: Duration,
    },
    /// The question may be answered later. What was answered of it already is kept until then.
    #[error("{why}")]
    Later {
        /// Time to wait.
        after: Duration,
        /// Cause of the failure.
        why: String,
    },
    /// The answer came from another version of the model than those since [`Answers::begin`].
    #[error("the model changed from version `{before}` to `{now}` between two losses that are compared")]
    Changed {
        /// Version of the earlier answers.
        before: String,
        /// Version of this one.
        now: String,
    },
    /// Asking again would not help.
    #[error("{0}")]
    Refused(String),
}

/// Somebody who answers for a model.
pub trait Answers: Send + Sync + fmt::Debug {
    /// Scores of each input, row-major: log-probabilities or logits.
    ///
    /// # Errors
    /// If there are none, or not yet.
    fn scores(&self, question: Question<'_>) -> Result<Vec<f32>, Unanswered>;

    /// Turns to a run, for which everything is asked until the next call.
    ///
    /// # Errors
    /// If the examples of its data set may not be sent there.
    fn serve(&self, _run: &RunSpec) -> Result<(), Unanswered> {
        Ok(())
    }

    /// Begins a comparison: all answers until the next one must come from one version of the model.
    fn begin(&self) {}

    /// Whether nobody has seen yet, in the run that is served, if the same question gets the same answer.
    fn is_untried(&self) -> bool {
        false
    }

    /// Asks what was asked before once more, until it is called with `false`, where the known answer would be given.
    fn repeat(&self, _is_repeating: bool) {}

    /// Drops a question whose answer is under way, since nobody waits for it.
    fn give_up(&self) {}

    /// Whether so many inputs can be asked for.
    ///
    /// # Errors
    /// Says how many are left of how many.
    fn admit(&self, _queries: u64) -> Result<(), Unanswered> {
        Ok(())
    }
}

/// A model with its weights, and what inputs it was opened for.
type Opened = (DataInfo, Arc<(Model, Vec<f32>)>);

/// A built-in model whose weights stay as they are.
pub struct Frozen {
    network: ModelSpec,
    file: Vec<u8>,
    opened: Mutex<Option<Opened>>,
}

impl fmt::Debug for Frozen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frozen").field("network", &self.network).finish_non_exhaustive()
    }
}

impl Frozen {
    /// A network with weights in the safetensors format. They are read at the first question, which tells the inputs.
    pub fn new(network: ModelSpec, file: Vec<u8>) -> Self {
        Self { network, file, opened: Mutex::default() }
    }

    fn open(&self, info: &DataInfo) -> Result<Arc<(Model, Vec<f32>)>, EngineError> {
        let mut opened = self.opened.lock().unwrap_or_else(PoisonError::into_inner);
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

impl Answers for Frozen {
    fn scores(&self, question: Question<'_>) -> Result<Vec<f32>, Unanswered> {
        let Question { inputs, shape: [channels, height, width], classes } = question;
        let refused = |error: EngineError| Unanswered::Refused(format!("the provider's model: {error}"));
        let both = self.open(&DataInfo::Images { channels, height, width, classes }).map_err(refused)?;
        let size = inputs.len() / (channels * height * width).max(1);
        let batch = Batch { size, inputs: Inputs::Dense(inputs.to_vec()), labels: vec![0; size] };
        both.0.logits(&both.1, &batch).map_err(refused)
    }
}
