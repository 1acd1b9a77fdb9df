//! Selects the backend for a black-box prompt model: a saved model that stands in for the provider, or a
//! provider from a worker's configuration, within its query budget.

use super::frozen::FrozenArgs;
use crate::{runtime::config::ConfigLayers, terminal::output};
use ::site::provider::InteractiveProvider;
use causes::{CommandError, FailureCode};
use engine::ScoreProvider;
use page::table::count;
use simulation::experiments::sweep::BlackBoxModel;
use spec::{ModelSpec, QueryCounts, RunSpec};
use std::{path::PathBuf, sync::Arc};

/// Flags that select the provider for a black-box prompt model.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ProviderSourceArgs {
    #[command(flatten)]
    frozen: FrozenArgs,
    /// For a black-box prompt model: worker configuration whose [provider.NAME] is queried, and billed, for
    /// each example
    #[arg(long, value_name = "FILE", conflicts_with = "provider")]
    worker_config: Option<PathBuf>,
}

impl ProviderSourceArgs {
    /// Returns true if queries are charged to a worker's budget.
    pub(crate) fn has_budget(&self) -> bool {
        self.worker_config.is_some()
    }

    /// Returns the provider for a saved model's network, or `None` if the network runs locally. If `run` is
    /// given, its data must be allowed to go to that provider.
    ///
    /// # Errors
    /// Fails if the model needs a provider and none was given, or if the budget does not cover `examples`.
    pub(crate) fn answers(
        &self,
        network: &ModelSpec,
        run: Option<&RunSpec>,
        examples: usize,
    ) -> Result<Option<Arc<dyn ScoreProvider>>, CommandError> {
        let ModelSpec::BlackBox { provider, .. } = network else { return Ok(None) };
        Ok(Some(self.find(provider, run, examples as u64, Some(examples))?.answers))
    }

    /// Returns the provider for a simulation, or `None` if the run needs none. `is_new` is true if no queries
    /// have been charged for the run yet.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::answers`].
    pub(crate) fn for_simulation(
        &self,
        run: &RunSpec,
        clients: usize,
        is_new: bool,
    ) -> Result<Option<BlackBoxModel>, CommandError> {
        let Some(name) = run.provider() else { return Ok(None) };
        let all = run.queries().filter(|_| is_new).map_or(0, |QueryCounts { always, .. }| {
            let size = algorithms::cohort::cohort_size(clients, run.cohort.fraction, run.cohort.size);
            always.saturating_mul(size as u64)
        });
        self.find(name, Some(run), all, None).map(Some)
    }

    /// Opens the provider. `evaluation_examples` is the number of examples if the caller only evaluates, querying each
    /// example once.
    fn find(
        &self,
        name: &str,
        run: Option<&RunSpec>,
        examples: u64,
        evaluation_examples: Option<usize>,
    ) -> Result<BlackBoxModel, CommandError> {
        if let Some((answers, version)) = self.frozen.model()? {
            return Ok(BlackBoxModel { answers, version });
        }
        let Some(file) = &self.worker_config else {
            return Err(CommandError::usage(format!(
                "the model is a prompt for the provider `{name}`: pass a saved stand-in model with \
                 --provider FILE, or the configuration of a worker that may query the provider with \
                 --worker-config FILE"
            )));
        };
        let config = crate::runtime::worker_config::configure(&ConfigLayers::read(file)?)?;
        let refused = |why: String| CommandError::new(FailureCode::Failed, why);
        // A simulation checks its own cost, which also depends on its evaluations and its checkpoint.
        let due = evaluation_examples.map_or(0, |_| examples);
        let patient = InteractiveProvider::open(&config, name, due, output::note);
        let mut patient = patient.map_err(|error| refused(error.to_string()))?;
        if let Some(evaluation_examples) = evaluation_examples {
            patient = patient.with_cache_size(evaluation_examples);
        }
        run.map_or(Ok(()), |run| patient.serve(run)).map_err(|error| refused(error.to_string()))?;
        if examples > 0 {
            let about = count(examples);
            output::note(format!(
                "`{name}` will be queried with about {about} examples, and sees their \
                inputs"
            ));
        }
        Ok(BlackBoxModel { answers: Arc::new(patient), version: name.to_owned() })
    }
}
