//! What a site knows about the model that it has received: its own evaluation, and whether training alone does as well.
//!
//! A site learns which round was the best only when the run ends, so it keeps each round's evaluation until then.

use super::{OWN_EVALUATION, ResultsError, SiteMetrics, SiteResults, SiteRun};
use algorithms::evaluation::EvaluationSummary;
use platform::files;
use proto::digest::Digest;
use serde::{Serialize, de::DeserializeOwned};
use spec::{RunSpec, names::RunId};
use std::{fs, path::Path};
use training::comparison::SiteComparison;

const EVALUATIONS: &str = "evaluations";
const COMPARISON: &str = "comparison.json";

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn write(path: &Path, content: &impl Serialize) -> std::io::Result<()> {
    files::replace_file(path, files::SECRET, |out| Ok(serde_json::to_writer(out, content)?))
}

fn file_of(round: u64) -> String {
    format!("{round}.json")
}

impl SiteResults {
    /// Stores the site's own evaluation of a round's model.
    pub(super) fn keep_own_evaluation(
        &self,
        run: &RunId,
        spec: &RunSpec,
        round: u64,
        own: &EvaluationSummary,
    ) {
        self.keep_beside(run, OWN_EVALUATION, own);
        let folder = self.folder.join(run.as_str()).join(EVALUATIONS);
        if spec.evaluation.best.is_some()
            && (folder.is_dir() || fs::create_dir(&folder).is_ok())
            && let Err(error) = write(&folder.join(file_of(round)), own)
        {
            tracing::warn!(%run, %error, "cannot write to {}", folder.display());
        }
    }

    /// Deletes the evaluations of all rounds but the delivered one. If the run is extended, none of them can be its best.
    pub(super) fn prune_evaluations(&self, run: &RunId, delivered: Option<u64>) {
        let kept = delivered.map_or_default(file_of);
        let files = fs::read_dir(self.folder.join(run.as_str()).join(EVALUATIONS)).into_iter().flatten();
        for file in files.flatten().filter(|file| file.file_name() != *kept) {
            // A leftover file only takes space.
            let _ = fs::remove_file(file.path());
        }
    }

    /// Returns the evaluation of the site's model on its own held-out rows, and its round. Until a model has arrived, it is
    /// the latest one. `rounds` holds the run's metrics.
    pub fn evaluation_at_site(
        &self,
        run: &SiteRun,
        rounds: &[SiteMetrics],
    ) -> Option<(Option<u64>, EvaluationSummary)> {
        let folder = self.folder.join(&run.id);
        let latest = rounds.iter().rfind(|line| line.predictions.is_some()).map(|line| line.round);
        let delivered = run.shared.as_ref().and_then(|model| model.round);
        match delivered.filter(|round| Some(*round) < latest) {
            Some(round) => Some((Some(round), read(&folder.join(EVALUATIONS).join(file_of(round)))?)),
            None => Some((latest, read(&folder.join(OWN_EVALUATION))?)),
        }
    }

    /// Returns the stored comparison, unless another model has arrived since it was made.
    pub fn comparison(&self, run: &SiteRun) -> Option<SiteComparison> {
        let (model, comparison): (Option<Digest>, _) = read(&self.folder.join(&run.id).join(COMPARISON))?;
        (model == run.shared.as_ref().map(|model| model.digest)).then_some(comparison)
    }

    /// Stores the comparison of a run's model.
    pub fn keep_comparison(&self, run: &SiteRun, comparison: &SiteComparison) -> Result<(), ResultsError> {
        let path = self.folder.join(&run.id).join(COMPARISON);
        write(&path, &(run.shared.as_ref().map(|model| model.digest), comparison))
            .map_err(ResultsError::io(&path))
    }
}
