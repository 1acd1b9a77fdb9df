//! Connects simulations to custom models, which are served by `--model COMMAND`, by the parent process or by
//! `starling-pretrained`.

use super::{DatasetCache, SelectedDevices, SweepHost, SweepOptions, plan::Trial, trial::TrialData};
use crate::{parallel::parallel_map, training::CustomModelPool};
use causes::{CommandError, FailureCode};
use spec::{
    RunSpec,
    plan::{RunPlan, Target},
    pretrained::{BaseModelSources, is_pretrained, protocol::Request},
};
use std::{collections::BTreeMap, fs::File, sync::Arc};
use training::{
    TrainError,
    device::CUDA,
    objective::{
        ModelProcess, ObjectiveError, ObjectiveTrainer, ProcessCommand, compute_precision, request_command,
        serve_action,
    },
};

/// Returns true if the parent process serves the model for all trials. It handles one request at a time.
pub(super) fn is_shared(points: &[Trial], options: &SweepOptions) -> bool {
    options.model.is_none()
        && points.iter().any(|point| point.spec.external().is_some() && !is_pretrained(&point.spec))
}

/// Returns the command that serves a pretrained model on the data set from `--data`, and a digest of that data.
fn pretrained(
    spec: &RunSpec,
    options: &SweepOptions,
    devices: &SelectedDevices,
) -> Result<(ProcessCommand, Option<String>), CommandError> {
    if options.model.is_some() {
        return Err(CommandError::usage("--model does not apply to a pretrained model; leave the flag out"));
    }
    let datasets =
        DatasetCache::new(&options.data, options.examples, options.table_keys.clone(), options.notify);
    let source = datasets.source(spec)?;
    let missing = |error: ObjectiveError| CommandError::new(FailureCode::NotFound, error.to_string());
    let (device, precision) = devices.request();
    let request = Request {
        action: serve_action(spec, &source, u64::MAX)
            .map_err(|error| CommandError::usage(error.to_string()))?,
        sources: BaseModelSources::unrestricted(None),
        device: device.to_string(),
        threads: options.threads,
        precision: compute_precision(precision),
    };
    let digest = datasets.path(&spec.data.name)?.and_then(|path| {
        let mut hasher = blake3::Hasher::new();
        hasher.update(serde_json::to_string(&options.table_keys).ok()?.as_bytes());
        Some(hasher.update_reader(File::open(path).ok()?).ok()?.finalize().to_string())
    });
    let mut command = request_command(&request).map_err(missing)?;
    command.env.insert("STARLING_PRETRAINED_SIMULATION".to_owned(), "1".to_owned());
    Ok((command, digest))
}

/// Starts the model processes for one trial and queries the model's structure.
pub(super) fn open(
    point: &Trial,
    options: &SweepOptions,
    host: &dyn SweepHost,
    base_commit: Option<&str>,
    devices: &SelectedDevices,
) -> Result<TrialData, CommandError> {
    let clients = point.clients.unwrap_or_default();
    let model = point.spec.external().map_or("", |model| model.name.as_str());
    let failed = |error: TrainError| CommandError::new(FailureCode::Failed, error.to_string());
    let (device, precision) = devices.request();
    let trainer = |process: ModelProcess| {
        let mut trainer = ObjectiveTrainer::new(model, process.with_device(device, precision), "");
        trainer.pin_base(base_commit.map(str::to_owned));
        trainer
    };
    let (command, digest) = if is_pretrained(&point.spec) {
        pretrained(&point.spec, options, devices).map(|(command, digest)| (Some(command), digest))?
    } else if options.table_keys.person_column().is_some() {
        return Err(CommandError::usage(
            "--read person does not apply to a custom model, which reads its own records; use a built-in model",
        ));
    } else {
        let parse = |line: &String| ProcessCommand {
            command: line.split_whitespace().map(str::to_owned).collect(),
            dir: None,
            env: BTreeMap::new(),
        };
        (options.model.as_ref().map(parse), None)
    };
    let start = |command: &ProcessCommand, index: usize| {
        let mut command = command.clone();
        devices.assign(index, &mut command);
        // The pool opens the model in the first process, and the others would repeat that one's messages.
        if is_pretrained(&point.spec) && index > 0 {
            command.env.insert("STARLING_PRETRAINED_QUIET".to_owned(), "1".to_owned());
        }
        let threads = (options.threads / usize::from(options.processes.max(1))).max(1);
        ModelProcess::start(model, command, threads).map(trainer).map_err(|error| failed(error.into()))
    };
    let first = if let Some(command) = &command {
        start(command, 0)?
    } else {
        let parent = host.parent_socket()?.ok_or_else(|| {
            CommandError::usage(format!(
                "`{model}` is a custom model: give its folder with --code DIR --data SITES, or the command that \
                 serves it, e.g. --model \"python client.py\""
            ))
        })?;
        let process = ModelProcess::from_socket(model, parent, host.requested_threads())
            .map_err(|error| failed(error.into()))?;
        trainer(process.keep_connection_open())
    };
    let mut processes = CustomModelPool::new(vec![first]);
    let opened = processes.open(&point.spec, clients).map_err(failed)?;
    let has_idle_gpus = options.processes == 0 && devices.gpu_count() > 1 && processes.device() == Some(CUDA);
    match &command {
        Some(command) if !has_idle_gpus || processes.is_stateless() => {
            let count = if has_idle_gpus { devices.gpu_count() } else { usize::from(options.processes) };
            // The processes import their frameworks at the same time.
            let others = count.saturating_sub(1);
            for process in parallel_map(others, others, |index| start(command, index + 1)) {
                processes.add(process?);
            }
        }
        _ if has_idle_gpus => (options.notify)(format!(
            "note: the clients train on 1 of {} GPUs, because {}",
            devices.gpu_count(),
            if command.is_some() {
                "processes would not share the model's state; run several trials with --parallel, or use --code"
            } else {
                "one script serves them all; let the simulation start the script, with --model or --code"
            }
        )),
        _ => {}
    }
    let train = opened.train.clone();
    let clients = point.client_count(&train)?;
    let test = opened.test.clone();
    let own = Some(Arc::new((processes, opened)));
    Ok(TrialData { train, test, clients, digest, own, answers: None })
}

/// Starts each site's process for one trial of a code bundle.
pub(super) fn open_sites(
    point: &Trial,
    options: &SweepOptions,
    mut code: super::SiteCode,
    devices: &SelectedDevices,
) -> Result<TrialData, CommandError> {
    let (spec, clients) = (&point.spec, code.sites.len());
    let model = spec.external().map_or("", |model| model.name.as_str());
    let failed = |error: String| CommandError::new(FailureCode::Failed, error);
    let (device, precision) = devices.request();
    for (index, (_, command, _)) in code.sites.iter_mut().enumerate() {
        devices.assign(index, command);
    }
    // The processes import their frameworks at the same time.
    let started = std::thread::scope(|scope| {
        let start = |(name, command, states): (String, ProcessCommand, std::path::PathBuf)| {
            let process = ModelProcess::start(model, command, (options.threads / clients).max(1));
            let process = process.map_err(|error| failed(format!("site `{name}`: {error}")))?;
            let mut trainer = ObjectiveTrainer::new(model, process.with_device(device, precision), &name);
            trainer.set_state_folder(Some(states));
            Ok((name, trainer))
        };
        let threads: Vec<_> = code.sites.into_iter().map(|site| scope.spawn(move || start(site))).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        threads.into_iter().map(join).collect::<Result<Vec<_>, CommandError>>()
    });
    let processes = CustomModelPool::for_sites(started?);
    let opened = match &code.weights {
        Some(weights) => open_with_weights(&processes, spec, clients, weights),
        None => processes.open(spec, clients),
    };
    let opened = opened.map_err(|error| failed(error.to_string()))?;
    // As at a coordinator, the model's buffers rule out some settings.
    RunPlan::compile(opened.spec.clone(), Target::Simulator)
        .map_err(|error| CommandError::usage(error.to_string()))?;
    let (train, test) = (opened.train.clone(), opened.test.clone());
    Ok(TrialData {
        train,
        test,
        clients,
        digest: Some(code.digest),
        own: Some(Arc::new((processes, opened))),
        answers: None,
    })
}

/// Opens a model as the sites of a run with these initial weights would.
fn open_with_weights(
    processes: &CustomModelPool,
    spec: &RunSpec,
    clients: usize,
    first: &proto::model::InitialModelData,
) -> Result<crate::training::CustomModelInfo, TrainError> {
    let (mut spec, parts) = (spec.clone(), &first.parts);
    if let spec::ModelSpec::External(model) = &mut spec.model {
        (model.tensors, model.buffers, model.frozen) =
            (parts.tensors.clone(), parts.buffers.clone(), parts.frozen.clone());
    }
    let mut opened = processes.open(&spec, clients)?;
    // The sites have accepted the file's names and shapes, but the simulation uses the model's order.
    let mut given = BTreeMap::new();
    for (tensors, mut rest) in [(&parts.tensors, &first.weights[..]), (&parts.buffers, &first.buffers[..])] {
        for (name, shape) in tensors {
            given.extend(rest.split_off(..shape.iter().product()).map(|values| (name, values)));
        }
    }
    let collect = |tensors: &[(String, Vec<usize>)]| -> Vec<f32> {
        tensors.iter().filter_map(|(name, _)| given.get(name)).copied().flatten().copied().collect()
    };
    if let Some(model) = opened.spec.external() {
        (opened.initial, opened.buffers) = (collect(&model.tensors).into(), collect(&model.buffers).into());
    }
    Ok(opened)
}
