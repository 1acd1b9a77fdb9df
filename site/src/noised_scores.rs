//! A site's evaluation in a private run.
//!
//! As with an update, the noised sums are first stored, then charged under their digest, and only then sent. A repeated
//! request gets the same sums at no cost. The noise key is never stored.

use super::{
    JobError,
    budget::RunCost,
    description::Contents,
    gateway::JobPermit,
    privacy_account::{PrivacyAccount, PrivacySpent},
    scores::check_held_out,
    spec_error,
};
use algorithms::evaluation::Metrics;
use data::Split;
use platform::files;
use proto::{digest::Digest, v1::DeclineReason};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use spec::private_evaluation::PrivateEvaluation;
use std::{
    fs,
    io::{self, Write},
    path::Path,
};
use training::{EvaluateJob, ProgressCallback, Train, generate_key};

/// Folder in the state directory, with the latest sums of each run.
const FOLDER: &str = "noised-scores";

#[derive(Serialize, Deserialize)]
struct StoredSums<T> {
    task: Digest,
    sums: T,
}

/// A request for noised sums.
pub struct NoisedEvaluation {
    pub permit: JobPermit,
    pub round: u64,
    pub task: Digest,
    pub job: EvaluateJob,
    pub settings: PrivateEvaluation,
}

/// Noised sums that the ledger has recorded.
pub struct ChargedSums {
    pub sums: Vec<i64>,
    pub spent: Option<PrivacySpent>,
    pub contents: Contents,
}

impl NoisedEvaluation {
    /// Returns the sums to send. `keep` receives the metrics without noise, which must stay at the site.
    pub fn run(
        &self,
        trainer: &mut dyn Train,
        account: &mut PrivacyAccount,
        report: ProgressCallback<'_>,
        keep: impl FnOnce(Metrics),
    ) -> Result<ChargedSums, JobError> {
        let Self { permit, round, task, job, settings } = self;
        let (plan, cost) = account.evaluation_cost(&permit.run, *round, &permit.plan, job.model.len())?;
        // DP-SGD treats the number of records as public.
        let people = trainer.count_records(&job.spec, Split::Test)?.unwrap_or(0);
        if people == 0 {
            return Err(JobError::failed(DeclineReason::Data, "it has no held-out records".to_owned()));
        }
        let mut contents = Contents::new(vec![check_held_out(permit, people)?]);
        contents.columns = trainer.columns_used(&job.spec);

        let sums = release_once(account, permit.run.as_str(), *task, &cost, || {
            let mut sums = trainer.measure_bounded(job, &settings.layout, report)?;
            keep(settings.layout.decode(&sums, 0.0));
            settings.noise(plan.numbers()).map_err(spec_error)?.add_to(&mut sums, &generate_key()?);
            Ok(sums)
        })?;
        Ok(ChargedSums { sums, spent: account.spent(&job.spec), contents })
    }
}

/// Returns the noised result of `task`, which is stored under `name` and charged. `measure` computes a new one.
pub(crate) fn release_once<T: Serialize + DeserializeOwned>(
    account: &mut PrivacyAccount,
    name: &str,
    task: Digest,
    cost: &RunCost,
    measure: impl FnOnce() -> Result<T, JobError>,
) -> Result<T, JobError> {
    let file = account.state_dir().join(FOLDER).join(format!("{name}.json"));
    // Without a readable copy, the sums get new noise and are charged again.
    let known = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice::<StoredSums<T>>(&bytes).ok());
    let stored = if let Some(known) = known.filter(|known| known.task == task) {
        known
    } else {
        account.admit_evaluation(cost)?;
        let stored = StoredSums { task, sums: measure()? };
        store(account.state_dir(), &file, &stored).map_err(|error| {
            tracing::error!(%error, "cannot write {}", file.display());
            JobError::declined(DeclineReason::State, "this worker cannot store its noised sums".to_owned())
        })?;
        stored
    };
    account.record(cost, Digest::hash(serde_json::json!(stored).to_string().as_bytes()))?;
    Ok(stored.sums)
}

fn store(state_dir: &Path, file: &Path, sums: &impl Serialize) -> io::Result<()> {
    fs::create_dir_all(state_dir.join(FOLDER))?;
    files::sync_folder(state_dir)?;
    files::replace_file(file, files::SECRET, |out| out.write_all(&serde_json::to_vec(sums)?))
}
