//! Lets an analysis run while another run's job downloads, trains, evaluates or uploads.
//!
//! Analyses have their own job runner. Both runners read and rewrite the site's records of earlier descriptions and
//! cohorts, so a job holds the turn from its start. The main lane gives it up once its data are loaded, after which it uses
//! only the ledgers, the masks and the disclosure record, which have their own locks.
//!
//! An analysis still waits if both jobs together exceed `policy.memory`, or if both read a database snapshot, because only
//! one snapshot can be selected.

use data::{FileInventory, MemoryFootprint};
use platform::sync::lock;
use site::{Config, config::memory::limit_bytes, privacy_account::PrivacyAccount};
use spec::RunSpec;
use std::sync::{Arc, MutexGuard};
use tokio::sync::{Mutex, OwnedMutexGuard};
use training::{
    EvaluateJob, EvaluationScores, LocalResult, ProgressCallback, Train, TrainError, TrainJob,
    memory::{Workload, estimate},
};

/// Bytes per parameter that a custom model needs at least: its weights, gradients, download and upload.
const CUSTOM_MODEL_BYTES: u64 = 16;

/// A job of the main lane that has given up the turn.
#[derive(Clone)]
pub(super) struct RunningJob {
    pub(super) spec: Arc<RunSpec>,
    /// The number of model parameters.
    length: usize,
}

/// One job runner's access to the state that both share.
pub(super) struct Lane {
    is_main: bool,
    /// The configuration with which data are read.
    config: Arc<Config>,
    /// Held for each whole job of the main lane, and by an analysis that must run alone. Lock it before `turn`.
    main: Arc<Mutex<()>>,
    turn: Arc<Mutex<()>>,
    running: Arc<std::sync::Mutex<Option<RunningJob>>>,
    held_main: Option<OwnedMutexGuard<()>>,
    held_turn: Option<OwnedMutexGuard<()>>,
}

impl Lane {
    pub(super) fn main(config: &Config) -> Self {
        let (config, main, turn) =
            (site::snapshots::redirected(config).into(), Arc::default(), Arc::default());
        Self { is_main: true, config, main, turn, running: Arc::default(), held_main: None, held_turn: None }
    }

    pub(super) fn for_analyses(&self) -> Self {
        Self {
            is_main: false,
            config: Arc::clone(&self.config),
            main: Arc::clone(&self.main),
            turn: Arc::clone(&self.turn),
            running: Arc::clone(&self.running),
            held_main: None,
            held_turn: None,
        }
    }

    fn running(&self) -> MutexGuard<'_, Option<RunningJob>> {
        lock(&self.running)
    }

    /// Waits until a job may start.
    pub(super) async fn begin(&mut self) {
        if self.is_main {
            self.held_main = Some(Arc::clone(&self.main).lock_owned().await);
        }
        self.held_turn = Some(Arc::clone(&self.turn).lock_owned().await);
    }

    pub(super) fn end(&mut self) {
        if self.is_main {
            *self.running() = None;
        }
        (self.held_turn, self.held_main) = (None, None);
    }

    /// Lets analyses run for the rest of a job of the main lane, whose data are loaded.
    pub(super) fn share(&mut self, spec: &Arc<RunSpec>, length: usize) {
        if self.is_main {
            *self.running() = Some(RunningJob { spec: Arc::clone(spec), length });
            self.held_turn = None;
        }
    }

    /// Returns the job that runs concurrently with this analysis.
    pub(super) fn concurrent_job(&self) -> Option<RunningJob> {
        self.running().clone().filter(|_| !self.is_main)
    }

    /// Waits until the main lane's job has ended, and keeps the next from starting until this job ends.
    pub(super) async fn run_alone(&mut self) {
        self.held_turn = None;
        self.held_main = Some(Arc::clone(&self.main).lock_owned().await);
        self.held_turn = Some(Arc::clone(&self.turn).lock_owned().await);
    }

    /// Returns whether an analysis and another job fit in `policy.memory` together.
    pub(super) async fn fits_with(&self, analysis: &Arc<RunSpec>, other: RunningJob) -> bool {
        let (config, analysis) = (Arc::clone(&self.config), Arc::clone(analysis));
        let fits = tokio::task::spawn_blocking(move || {
            let needed = |spec: &RunSpec| {
                let source = config.datasets.get(&spec.data.name);
                let data =
                    source.map(|source| MemoryFootprint::new(source, &FileInventory::new(source), spec));
                let threads = config.training_threads();
                estimate(
                    spec,
                    &Workload { data: data.unwrap_or_default(), threads, ..Workload::smallest(spec) },
                )
            };
            let other = needed(&other.spec).max((other.length as u64).saturating_mul(CUSTOM_MODEL_BYTES));
            limit_bytes(&config.policy.memory)
                .is_ok_and(|limit| other.saturating_add(needed(&analysis)) <= limit)
        });
        fits.await.unwrap_or(false)
    }
}

/// The site's one privacy account, which both lanes charge.
#[derive(Clone)]
pub(in crate::driver) struct SharedAccount(Arc<std::sync::Mutex<PrivacyAccount>>);

impl SharedAccount {
    pub(in crate::driver) fn new(account: PrivacyAccount) -> Self {
        Self(Arc::new(account.into()))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PrivacyAccount> {
        lock(&self.0)
    }
}

/// The trainer of the lane for analyses, whose jobs have no model.
pub(in crate::driver) struct NoModel;

fn no_model<T>() -> Result<T, TrainError> {
    Err(TrainError::Model("an analysis has no model".to_owned()))
}

impl Train for NoModel {
    fn prepare(&mut self, _: &RunSpec) -> Result<usize, TrainError> {
        no_model()
    }

    fn train(&mut self, _: &TrainJob, _: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        no_model()
    }

    fn evaluate(&mut self, _: &EvaluateJob, _: ProgressCallback<'_>) -> Result<EvaluationScores, TrainError> {
        no_model()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn lanes() -> (Lane, Lane, Arc<RunSpec>) {
        let config = serde_json::json!({ "name": "a", "coordinator": "http://127.0.0.1:1", "policy": { "memory": "1 GB" } });
        let main = Lane::main(&serde_json::from_value(config).unwrap());
        let training =
            RunSpec::from_toml("name = 't'\nrounds = 1\nmodel = { kind = 'external', name = 'm' }").unwrap();
        (main.for_analyses(), main, training.into())
    }

    #[tokio::test]
    async fn an_analysis_starts_once_the_other_job_has_loaded_its_data() {
        let (mut analyses, mut main, training) = lanes();
        main.begin().await;
        assert!(analyses.begin().now_or_never().is_none());
        main.share(&training, 1);
        assert!(analyses.begin().now_or_never().is_some());
        main.end();
        assert!(main.begin().now_or_never().is_none(), "the next job must not load data during the analysis");
    }

    #[tokio::test]
    async fn an_analysis_waits_if_both_jobs_exceed_the_memory() {
        let (mut analyses, mut main, training) = lanes();
        let analysis =
            Arc::new(RunSpec::from_toml("name = 'a'\ndata.name = 'd'\nanalysis.kind = 'describe'").unwrap());
        main.begin().await;
        for (length, fits) in [(1_000, true), (62_500_001, false)] {
            main.share(&training, length);
            assert_eq!(analyses.fits_with(&analysis, analyses.concurrent_job().unwrap()).await, fits);
        }
        assert!(analyses.run_alone().now_or_never().is_none());
        main.end();
        assert!(analyses.run_alone().now_or_never().is_some());
    }
}
