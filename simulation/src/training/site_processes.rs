//! One process for each simulated site, for a script that loads its own site's data. Each is served like a real worker's.

use algorithms::evaluation::Metrics;
use data::Split;
use spec::RunSpec;
use std::{
    collections::BTreeSet,
    ops::ControlFlow,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};
use training::{
    LocalResult, StepProgress, Train, TrainError, TrainJob,
    objective::{ClientData, ModelProcess, Objective, ObjectiveTrainer},
};

type Trainer = ObjectiveTrainer<ModelProcess>;

/// The id of the run that the sites serve.
const RUN: &str = "simulation";

fn lock(process: &Mutex<Trainer>) -> std::sync::MutexGuard<'_, Trainer> {
    process.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
pub(super) struct SiteProcesses {
    sites: Vec<(String, Mutex<Trainer>)>,
    /// Each site's numbers of training and held-out examples.
    counts: OnceLock<Vec<[usize; 2]>>,
    last_round: AtomicU64,
    /// The metrics that a warning has named.
    reported: Mutex<BTreeSet<String>>,
}

impl SiteProcesses {
    pub(super) fn new(sites: Vec<(String, Trainer)>) -> Self {
        let sites = sites.into_iter().map(|(name, trainer)| (name, Mutex::new(trainer))).collect();
        Self { sites, counts: OnceLock::new(), last_round: AtomicU64::new(0), reported: Mutex::default() }
    }

    /// Compares each site's model with the run's, and returns its numbers of training and held-out examples.
    pub(super) fn open(&self, spec: &RunSpec) -> Result<Vec<[usize; 2]>, TrainError> {
        let count = |number| {
            self.serve(ClientData { name: "", number: Some(number), examples: None }, |process, _| {
                process.open_model(spec)?;
                match [Split::Train, Split::Test].map(|split| process.objective().examples(None, split)) {
                    [Ok(0), _] => Err(TrainError::Data("the model has no training examples".to_owned())),
                    [train, held_out] => Ok([train?, held_out?]),
                }
            })
        };
        let counts = (0..self.sites.len()).map(count).collect::<Result<Vec<_>, _>>()?;
        Ok(self.counts.get_or_init(|| counts).clone())
    }

    pub(super) fn train(
        &self,
        job: &TrainJob,
        client: ClientData<'_>,
        go: &mut dyn FnMut(StepProgress) -> ControlFlow<()>,
    ) -> Result<LocalResult, TrainError> {
        self.last_round.store(job.round, Ordering::Relaxed);
        self.serve(ClientData { examples: None, ..client }, |process, client| {
            process.train_client(job, client, go)
        })
    }

    pub(super) fn begin(&self, spec: &RunSpec) -> Result<(), TrainError> {
        self.sites.iter().try_for_each(|(_, process)| lock(process).begin_job(RUN, spec))
    }

    pub(super) fn name(&self, number: usize) -> &str {
        &self.sites[number].0
    }

    pub(super) fn notes(&self, spec: &RunSpec) -> Vec<causes::Note> {
        self.sites.iter().flat_map(|(_, process)| lock(process).objective().notes(spec)).collect()
    }

    pub(super) fn devices(&self) -> Vec<(&str, &'static str)> {
        let sites = self.sites.iter();
        sites
            .filter_map(|(name, process)| Some((name.as_str(), lock(process).objective().device()?)))
            .collect()
    }

    /// Discards each model's state, such as an optimiser's moments, and stores no further state.
    pub(super) fn start_again(&self) {
        for (_, process) in &self.sites {
            let mut process = lock(process);
            process.set_state_folder(None);
            process.release_run(RUN);
        }
    }

    /// Warns once about each of the totals that is not the pooled value, as a real run's summary does.
    pub(super) fn report_inexact(&self, totals: &Metrics) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        for (name, _) in
            totals.iter().filter(|(name, _)| self.sites.len() > 1 && !totals.is_pooled_exactly(name))
        {
            if reported.insert(name.to_owned()) {
                tracing::warn!(target: training::UPDATE_WARNINGS, "metric `{name}` is a mean over sites, which differs from its value on the pooled records");
            }
        }
    }

    /// Calls `work` with the process of the client's site, and names that site in an error.
    pub(super) fn serve<T>(
        &self,
        client: ClientData<'_>,
        work: impl FnOnce(&mut Trainer, ClientData<'_>) -> Result<T, TrainError>,
    ) -> Result<T, TrainError> {
        let number = client
            .number
            .ok_or_else(|| TrainError::Model("the sites' code has no shared data set".to_owned()))?;
        let (name, process) = &self.sites[number];
        let held_out = self.counts.get().map(|counts| counts[number][1]);
        let examples = client.examples.filter(|rows| Some(rows.len()) != held_out);
        let mut process = lock(process);
        process.set_evaluated_round(self.last_round.load(Ordering::Relaxed));
        work(&mut process, ClientData { name, number: None, examples }).map_err(|error| match error {
            TrainError::Data(text) => TrainError::Data(format!("site `{name}`: {text}")),
            TrainError::Model(text) => TrainError::Model(format!("site `{name}`: {text}")),
            TrainError::Training(text) => TrainError::Training(format!("site `{name}`: {text}")),
            other => other,
        })
    }
}
