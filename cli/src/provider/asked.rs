//! Whoever answers for a prompt that a person judges or uses: a saved model in the provider's place, or the provider that a
//! worker's configuration knows, within its budget.

use super::frozen::FrozenArgs;
use crate::{
    config::Layers,
    exit::{Code, Failure},
    output,
};
use ::worker::provider::Patient;
use engine::Answers;
use experiments::sweep::Respondent;
use page::table::count;
use proto::spec::{ModelSpec, Queries, RunSpec};
use std::{path::PathBuf, sync::Arc};

/// Where the answers come from, if the model is a prompt.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct AskedArgs {
    #[command(flatten)]
    frozen: FrozenArgs,
    /// A worker's configuration, whose [provider.NAME] is asked for each example and paid for it, if the model is a prompt
    #[arg(long, value_name = "FILE", conflicts_with = "provider")]
    worker_config: Option<PathBuf>,
}

impl AskedArgs {
    /// Whether somebody's budget is used.
    pub(crate) fn has_budget(&self) -> bool {
        self.worker_config.is_some()
    }

    /// Gives whoever answers for the network of a saved model; `None`: it is computed here. `run`: the one that it was
    /// trained by, whose data must be allowed to go there.
    ///
    /// # Errors
    /// If the model is a prompt and nobody was named, or may not be asked for so many examples.
    pub(crate) fn answers(
        &self,
        network: &ModelSpec,
        run: Option<&RunSpec>,
        examples: usize,
    ) -> Result<Option<Arc<dyn Answers>>, Failure> {
        let ModelSpec::BlackBox { provider, .. } = network else { return Ok(None) };
        Ok(Some(self.find(provider, run, examples as u64, Some(examples))?.answers))
    }

    /// Gives whoever answers in a simulation; `None`: the run asks nobody. `is_new`: nothing of it was paid for yet.
    ///
    /// # Errors
    /// Those of [`Self::answers`].
    pub(crate) fn of_simulation(
        &self,
        run: &RunSpec,
        clients: usize,
        is_new: bool,
    ) -> Result<Option<Respondent>, Failure> {
        let Some(name) = run.provider() else { return Ok(None) };
        let all = run.queries().filter(|_| is_new).map_or(0, |Queries { run, always, .. }| {
            run.unwrap_or_else(|| always.saturating_mul(clients as u64))
        });
        self.find(name, Some(run), all, None).map(Some)
    }

    /// `judged`: examples that are all that is asked for, each once.
    fn find(
        &self,
        name: &str,
        run: Option<&RunSpec>,
        examples: u64,
        judged: Option<usize>,
    ) -> Result<Respondent, Failure> {
        if let Some((answers, version)) = self.frozen.model()? {
            return Ok(Respondent { answers, version });
        }
        let Some(file) = &self.worker_config else {
            return Err(Failure::usage(format!(
                "the model is a prompt for the provider `{name}`: give a saved model that answers in its place with \
                 --provider FILE, or with --worker-config FILE the configuration of a worker that may ask it"
            )));
        };
        let config = crate::worker::configure(&Layers::read(file)?)?;
        let refused = |why: String| Failure::new(Code::Failed, why);
        let patient = Patient::open(&config, name, examples, output::note);
        let mut patient = patient.map_err(|error| refused(error.to_string()))?;
        if let Some(judged) = judged {
            patient = patient.keeping(judged);
        }
        run.map_or(Ok(()), |run| patient.serve(run)).map_err(|error| refused(error.to_string()))?;
        if examples > 0 {
            let about = count(examples);
            output::note(format!("`{name}` is asked for about {about} examples, whose inputs it sees"));
        }
        Ok(Respondent { answers: Arc::new(patient), version: name.to_owned() })
    }
}
