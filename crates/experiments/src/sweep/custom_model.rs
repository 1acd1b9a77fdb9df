//! Connects simulations to custom models, which are served by `--model COMMAND` or by the parent process.

use super::{SweepHost, SweepOptions, plan::Trial, trial::TrialData};
use crate::{ExperimentError, FailureKind};
use simulation::training::CustomModelPool;
use std::{collections::BTreeMap, sync::Arc};
use training::{
    TrainError,
    objective::{ModelProcess, ObjectiveTrainer, ProcessCommand},
};

/// Returns true if the parent process serves the model for all trials. It handles one request at a time.
pub(super) fn is_shared(points: &[Trial], options: &SweepOptions) -> bool {
    options.model.is_none() && points.iter().any(|point| point.spec.external().is_some())
}

/// Starts the model processes for one trial and queries the model's structure.
pub(super) fn open(
    point: &Trial,
    options: &SweepOptions,
    host: &dyn SweepHost,
) -> Result<TrialData, ExperimentError> {
    let clients = point.clients.unwrap_or_default();
    let model = point.spec.external().map_or("", |model| model.name.as_str());
    let failed = |error: TrainError| ExperimentError::new(FailureKind::Failed, error.to_string());
    let trainer = |process| ObjectiveTrainer::new(model, process, "");
    let processes = if let Some(command) = &options.model {
        let command = ProcessCommand {
            command: command.split_whitespace().map(str::to_owned).collect(),
            dir: None,
            env: BTreeMap::new(),
        };
        let threads = (options.threads / usize::from(options.processes)).max(1);
        let start = |_| ModelProcess::start(model, command.clone(), threads).map(trainer);
        let started: Result<Vec<_>, _> = (0..options.processes).map(start).collect();
        started.map_err(|error| failed(error.into()))?
    } else {
        let parent = host.parent_socket()?.ok_or_else(|| {
            ExperimentError::usage(format!(
                "`{model}` is a custom model: give the command that serves it, e.g. --model \
                 \"python client.py\""
            ))
        })?;
        let process = ModelProcess::from_socket(model, parent, host.requested_threads())
            .map_err(|error| failed(error.into()))?;
        vec![trainer(process.keep_connection_open())]
    };
    let processes = CustomModelPool::new(processes);
    let opened = processes.open(&point.spec, clients).map_err(failed)?;
    let train = opened.train.clone();
    let test = opened.test.clone();
    let own = Some(Arc::new((processes, opened)));
    Ok(TrialData { train, test, clients, digest: None, own, answers: None })
}
