//! Runs one trial: prepares its folder, simulates it and writes its results.

use super::{
    BlackBoxModel, ProgressFactory,
    claims::is_claim,
    clients, peers,
    plan::Trial,
    result_summary::{check_comparable, compare, summarise},
    scale_survey::FILE as SURVEY,
};
use crate::{
    experiments::{
        Notify,
        by_class::{ClassReport, ONLY_PREDICTED_CLASS, by_class, constant_prediction},
        storage,
        trial_files::{POINT, SUMMARY, is_unfinished},
    },
    training::{
        self, BestModel, CustomModelInfo, CustomModelPool, FinalEvaluation, SimulatedRoundMetrics,
        SimulationEvent, SimulationOutcome, SimulationSetup, StartOverrides, StopSignal,
        participation::read_participation,
    },
};
use ::training::objective::ServerProcess;
use algorithms::custom::ServerStep;
use causes::{CommandError, FailureCode};
use data::Dataset;
use engine::cuda::Placement;
use page::{events, plot};
use platform::files;
use proto::event::{RoundMetrics, RunEvent};
use serde_json::{Value, json};
use spec::{
    pretrained::{recorded_commit, without_base_record},
    schema::{Schema, SchemaContent},
};
use std::{
    ffi::OsString,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};
use summary::FinalScores;

/// Resource and reporting settings for running a trial.
#[derive(Debug, Clone)]
pub(super) struct TrialOptions {
    pub(super) threads: usize,
    pub(super) placement: Placement,
    /// The kind of GPU and the precision, which a resumed trial must keep. Their number may change.
    pub(super) device: Option<String>,
    pub(super) checkpoint: Duration,
    pub(super) memory: u64,
    pub(super) quiet: bool,
    /// Whether to compare the result with training alone.
    pub(super) compares: bool,
    /// The table that the comparison may cross-validate.
    pub(super) table: Option<data::DataSource>,
    pub(super) reproducible_noise: bool,
    pub(super) stop: StopSignal,
    pub(super) notify: Notify,
    pub(super) progress: ProgressFactory,
}

/// Training and evaluation data of a trial, with its custom or black-box model if it has one.
#[derive(Debug, Clone)]
pub(super) struct TrialData {
    pub(super) train: Dataset,
    pub(super) test: Dataset,
    /// Number of clients across which the data is partitioned.
    pub(super) clients: usize,
    /// Digest of the source data files.
    pub(super) digest: Option<String>,
    pub(super) own: Option<Arc<(CustomModelPool, CustomModelInfo)>>,
    /// The black-box model, if the run queries one.
    pub(super) answers: Option<BlackBoxModel>,
}

const MODEL: &str = "model.safetensors";
/// The last round's model, if the result is the best round.
const LAST: &str = "last.safetensors";
/// The best round's model, if it is not the result. Before 0.2.0, every run wrote its best round here.
const BEST: &str = "best.safetensors";
/// Advice appended to file errors.
const RESUME_ADVICE: &str = "once that is fixed, run the same command to resume";

/// Runs or resumes a trial and returns its summary.
pub(super) fn run(
    point: &Trial,
    folder: &Path,
    examples: TrialData,
    how: &TrialOptions,
    host: &dyn super::SweepHost,
    library: &std::sync::Mutex<super::DatasetCache>,
) -> Result<Value, CommandError> {
    let TrialData { train, test, clients, digest, own, answers } = examples;
    let mut identity = json!({
        "point": point.name, "spec": point.spec.with_explicit_lr(), "clients": clients, "examples": train.len(),
    });
    if let Some(label) = &point.label {
        identity["label"] = json!(label);
    }
    if let Some(absent) = point.absent {
        identity["absent"] = json!(absent);
    }
    if let Some(weights) = &point.weights {
        identity["weights"] = json!(blake3::hash(bytemuck::cast_slice(weights)).to_hex().as_str());
    }
    if let Some(respondent) = &answers {
        identity["provider"] = json!(respondent.version);
    }
    if let Some(device) = &how.device {
        identity["device"] = json!(device);
    }
    if let Some(digest) = digest {
        let is_table =
            train.schema().is_some_and(|schema| matches!(schema.content(), SchemaContent::Table(_)));
        identity[if is_table { "table" } else { "data" }] = json!(digest);
        identity["context"] = json!(train.context_digest());
    }
    if let Some(digest) = data::partition_file_digest(point.spec.data.partition.as_ref()) {
        identity["division"] = json!(digest);
    }
    if let Some((_, info)) = own.as_deref()
        && let Some(model) = info.spec.external()
    {
        if let Some(commit) = recorded_commit(&model.frozen) {
            identity["base_commit"] = json!(commit);
        }
        let parts =
            json!([model.tensors, model.buffers, without_base_record(&model.frozen), info.architecture()]);
        identity["architecture"] = json!(blake3::hash(parts.to_string().as_bytes()).to_hex().as_str());
    }
    if how.compares {
        check_comparable(&point.spec)?;
    }
    let is_new = !folder.join(POINT).exists();
    let finished = claim(folder, &identity)?;
    let names = train.schema().map_or_else(|| ::summary::class_names(&point.spec), Schema::classes);
    let mut setup = SimulationSetup {
        spec: own.as_ref().map_or_else(|| point.spec.clone(), |own| own.1.spec.clone()),
        clients,
        train,
        test: Some(test),
        // Use one more thread than there are processes, so that a client can train while the previous update
        // is being finished.
        threads: own.as_ref().map_or(how.threads, |own| how.threads.min(own.0.processes()) + 1),
        folder: folder.to_owned(),
        placement: how.placement.clone(),
        checkpoint: how.checkpoint,
        memory: how.memory,
        reproducible_noise: how.reproducible_noise,
        stop: how.stop.clone(),
        own: own.clone(),
        answers: answers.map(|respondent| respondent.answers),
    };
    if spec::survey::is_pending(&setup.spec) && point.weights.is_none() {
        super::scale_survey::apply(&mut setup, library)
            .map_err(|failure| clean_up(failure, folder, is_new))?;
    }
    let mut summary = if let Some(summary) = finished {
        summary
    } else {
        // Ignore errors, because partial files are never read.
        let _ = files::remove_partial(folder);
        finish(point, &setup, &names, how).map_err(|failure| clean_up(failure, folder, is_new))?
    };
    // A process that was killed just after writing the summary also leaves its state behind.
    remove_state(folder, how.notify);
    let is_stored_earlier = spec::selects_result(&setup.spec) && folder.join(BEST).exists();
    let path = folder.join(if is_stored_earlier { BEST } else { MODEL });
    if is_stored_earlier {
        summary["model_file"] = json!(path);
    }
    if how.compares {
        let model = std::fs::read(&path).map_err(|error| unwritable(&path, &error))?;
        // The run may have stopped early.
        let rounds = summary["rounds"].as_u64().unwrap_or(setup.spec.rounds);
        // A run that is trained again would start without these.
        let table = how.table.as_ref().filter(|_| point.weights.is_none() && point.absent.is_none());
        let comparison = compare(&setup, &model, rounds, table)?;
        summary["comparison"] = json!(comparison.sites);
        if let Some(other) = host.compare_other_model(&setup, &comparison) {
            summary["other_model"] = other;
        }
    }
    Ok(summary)
}

/// Runs a trial to completion and writes its results, with the summary last. `names` holds the class names.
fn finish(
    point: &Trial,
    setup: &SimulationSetup,
    names: &[String],
    how: &TrialOptions,
) -> Result<Value, CommandError> {
    let mut summary = if point.spec.pipeline().is_gossip() {
        peers::run(point, setup, how)?
    } else {
        // Peers with an exact sum compute a coordinator's models.
        with_coordinator(point, setup, names, how)?
    };
    if let Some((own, peak)) = setup.own.as_ref().zip(summary["peak_bytes"].as_u64()) {
        let models: u64 =
            own.0.idle_process_ids().into_iter().filter_map(platform::system::peak_memory).sum();
        summary["peak_bytes"] = json!(peak + models);
    }
    if let Some(test) = &setup.test
        && let Ok(model) = std::fs::read(setup.folder.join(MODEL))
        && let Some(class) = constant_prediction(&setup.spec.model, &model, test, names)
    {
        summary[ONLY_PREDICTED_CLASS] = json!(class);
    }
    storage::write_file(&setup.folder.join(SUMMARY), format!("{summary:#}\n").as_bytes())?;
    Ok(summary)
}

/// Frees the folder of a trial that failed before its first round. `is_new` is false if the trial was resumed.
fn clean_up(failure: CommandError, folder: &Path, is_new: bool) -> CommandError {
    if is_new && failure.code == FailureCode::Usage && !folder.join("metrics.jsonl").exists() {
        // If this fails, the next command says to delete the folder.
        let _ = training::remove_state(folder);
    }
    release(folder);
    with_resume_advice(failure, folder)
}

/// Extends a write error of an unfinished simulation with the advice to rerun the command.
fn with_resume_advice(failure: CommandError, folder: &Path) -> CommandError {
    if failure.code != FailureCode::Create || !is_unfinished(folder) {
        return failure;
    }
    // Store errors name a vector only by its digest, so add the folder to show which disk is affected.
    // Allowed text match: a path.
    let names_a_file = failure.message.contains(&folder.join("").display().to_string());
    let named = if names_a_file { failure.message } else { format!("{}: {failure}", folder.display()) };
    CommandError::new(FailureCode::Create, format!("{named}; {RESUME_ADVICE}"))
}

/// Returns the error for an unwritable trial folder. Suggests another folder only if that would not abandon a
/// started simulation.
pub(super) fn unwritable(folder: &Path, error: &std::io::Error) -> CommandError {
    let advice = if is_unfinished(folder) { RESUME_ADVICE } else { "choose another --out" };
    CommandError::new(FailureCode::Create, format!("{}: {error}; {advice}", folder.display()))
}

/// Removes the state of a finished trial. A failure only produces a warning.
fn remove_state(folder: &Path, notify: Notify) {
    if let Err(error) = training::remove_state(folder) {
        notify(format!("{error}; the simulation is finished, and that folder may be deleted"));
    }
}

/// Runs a federated trial, writes its results and returns its summary. `names` holds the class names.
fn with_coordinator(
    point: &Trial,
    setup: &SimulationSetup,
    names: &[String],
    how: &TrialOptions,
) -> Result<Value, CommandError> {
    let started = Instant::now();
    let (outcome, resumed) = train_with_progress(setup, point, how)?;
    let seconds = started.elapsed().as_secs_f64();
    let mut summary = results(point, &setup.folder, &outcome, seconds, resumed)?;
    summary["clients"] = json!(setup.clients);
    summary["by_class"] = json!(classes(&outcome, names));
    if setup.spec.is_personalised() {
        describe_own_models(&mut summary, &setup.spec, &outcome, names);
    }
    let lines: Vec<RoundMetrics> = outcome.lines.iter().map(|line| line.metrics.clone()).collect();
    let is_central = |line: &&RoundMetrics| {
        line.eval_loss.or(line.eval_accuracy).is_some() && !setup.spec.is_personalised()
    };
    let last = summary::scored_round(&lines, outcome.selected.map(|selected| selected.round));
    let federated =
        serde_json::from_value::<algorithms::evaluation::EvaluationSummary>(summary["federated"].clone())
            .ok()
            .filter(|_| !last.as_ref().is_some_and(is_central));
    // The summary's copy has no curves, and only the clients can score their own models.
    let own = setup.spec.is_personalised().then(|| pooled_evaluation(&setup.folder, &outcome));
    let federated = own.flatten().or(federated);
    let mut scores = last.and_then(|line| FinalScores::for_result(&setup.spec, line, federated.as_ref()));
    if let Some(scores) = scores.as_mut().filter(|_| last.as_ref().is_some_and(is_central)) {
        scores.confusion = outcome.evaluation.as_ref().and_then(|evaluation| evaluation.confusion.clone());
        // A custom model's curves exist only in the clients' pooled scores, which may cover other rows.
        let pooled = setup.own.as_ref().and_then(|_| pooled_evaluation(&setup.folder, &outcome));
        let curves = pooled.filter(|pooled| !pooled.noised).and_then(|pooled| pooled.curves);
        scores.curves =
            curves.filter(|curves| curves.confusion.is_some() && curves.confusion == scores.confusion);
    }
    let scores = scores.zip(Some(federated.map_or_default(|federated| federated.unscored)));
    summary["summary"] = json!(summarise(
        setup,
        &read_participation(&setup.folder),
        &lines,
        scores,
        outcome.result_model(),
        outcome.selected,
        None
    ));
    Ok(summary)
}

/// Replaces the figures of the central evaluation, which sees only the shared model, by those of the clients' own models.
fn describe_own_models(
    summary: &mut Value,
    spec: &spec::RunSpec,
    outcome: &SimulationOutcome,
    names: &[String],
) {
    let mut lines = outcome.lines_of_result().iter().map(|line| &line.metrics);
    let scored = lines.rfind(|line| line.has_federated_scores());
    if scored.is_none() && !spec.has_personal_tensors() {
        return;
    }
    let clients = scored.and_then(|line| line.clients.as_ref()).filter(|clients| !clients.auc.is_empty());
    let by_class =
        clients.and_then(|clients| Some(by_class(clients.confusion.as_ref()?, names, &clients.auc)));
    summary["accuracy"] = json!(scored.and_then(|line| line.federated_accuracy));
    summary["loss"] = json!(scored.and_then(|line| line.federated_loss));
    summary["best_accuracy"] =
        json!(outcome.lines.iter().filter_map(|line| line.metrics.federated_accuracy).reduce(f64::max));
    summary["by_class"] = json!(by_class.unwrap_or_default());
    for key in ["ece", "ece_low", "ece_high", "evaluation"] {
        summary[key] = Value::Null;
    }
}

/// Returns the final per-class metrics, or nothing if there are too many classes.
fn classes(outcome: &SimulationOutcome, names: &[String]) -> Vec<ClassReport> {
    let Some(FinalEvaluation { confusion: Some(confusion), auc, .. }) = &outcome.evaluation else {
        return Vec::new();
    };
    if auc.is_empty() { Vec::new() } else { by_class(confusion, names, auc) }
}

/// Removes the identity file if nothing was simulated, so that another run file can use the folder.
fn release(folder: &Path) {
    if files_of(folder).is_ok_and(|files| files.iter().all(|file| file == POINT || file == SURVEY)) {
        let _ = std::fs::remove_file(folder.join(SURVEY));
        let _ = std::fs::remove_file(folder.join(POINT));
    }
}

/// Returns true if the folder contains no simulation files.
pub(super) fn is_unused(folder: &Path) -> bool {
    files_of(folder).is_ok_and(|files| files.is_empty())
}

/// Lists the file names in a folder, excluding claim files and partially written files.
fn files_of(folder: &Path) -> std::io::Result<Vec<OsString>> {
    let names: Result<Vec<OsString>, _> =
        std::fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.file_name())).collect();
    Ok(names?.into_iter().filter(|name| !is_claim(name) && !files::is_partial(name)).collect())
}

/// Assigns the folder to this simulation, or checks that it already belongs to it. Returns the summary if the
/// simulation has finished.
fn claim(folder: &Path, identity: &Value) -> Result<Option<Value>, CommandError> {
    let refuse = |why: &str| {
        CommandError::new(FailureCode::Create, format!("{}: {why}; choose another --out", folder.display()))
    };
    let cannot = |error: std::io::Error| unwritable(folder, &error);
    std::fs::create_dir_all(folder).map_err(cannot)?;
    let file = folder.join(POINT);
    let damaged = |error: serde_json::Error| {
        CommandError::new(FailureCode::Data, format!("{}: {error}", folder.display()))
    };
    if !file.exists() {
        if files_of(folder).map_err(cannot)?.iter().any(|name| name != super::SiteCode::FOLDER) {
            return Err(refuse("not empty, and holds no simulated training run"));
        }
        storage::write_file(&file, format!("{identity:#}\n").as_bytes())?;
        return Ok(None);
    }
    let known: Value = serde_json::from_str(&storage::read_text(&file)?).map_err(damaged)?;
    let mut identity = identity.clone();
    for key in ["data", "context", "division", "label", "architecture", "base_commit"] {
        if known.get(key).is_none() {
            // Older versions did not record these keys. The `table` key is not exempt, because those versions
            // read tables differently.
            identity.as_object_mut().and_then(|identity| identity.remove(key));
        }
    }
    if known["spec"] == identity["spec"] && known["architecture"] != identity["architecture"] {
        return Err(refuse(
            "holds a simulation of a model with another architecture or other frozen weights (delete it to rerun this trial)",
        ));
    }
    if known["device"] != identity["device"] {
        let [was, now] = [&known, &identity].map(|of| of["device"].as_str().unwrap_or("the CPU"));
        return Err(refuse(&format!(
            "holds a simulation that ran on {was}, but this one would run on {now}; to resume it, pass the same --device and \
             --precision"
        )));
    }
    if known != identity {
        return Err(refuse(
            "holds a simulation with other settings or other data (delete it to rerun this trial)",
        ));
    }
    let summary = folder.join(SUMMARY);
    if !summary.exists() {
        return Ok(None);
    }
    let mut summary: Value = serde_json::from_str(&storage::read_text(&summary)?).map_err(damaged)?;
    summary["resumed_rounds"] = std::mem::replace(&mut summary["resumed"], json!("finished"));
    Ok(Some(summary))
}

fn train_with_progress(
    setup: &SimulationSetup,
    point: &Trial,
    how: &TrialOptions,
) -> Result<(SimulationOutcome, u64), CommandError> {
    let mut board = (how.progress)(setup.spec.rounds, how.quiet);
    let mut resumed = 0;
    let mut alerts = std::collections::BTreeSet::new();
    let mut watch = |notice: SimulationEvent<'_>| match notice {
        SimulationEvent::Started { rounds } => {
            resumed = rounds;
            board.resume(rounds, how.quiet);
        }
        SimulationEvent::Event(event) => {
            board.event(event);
            let is_notable = matches!(
                event,
                RunEvent::UpdateRejected { .. }
                    | RunEvent::WorkerDeclined { .. }
                    | RunEvent::Late { .. }
                    | RunEvent::RoundVoid { .. }
                    | RunEvent::MetricMissing { .. }
                    | RunEvent::Quarantined { .. }
            );
            let is_new_alert =
                matches!(event, RunEvent::Alert { alert, .. } if alerts.insert(alert.detail.clone()));
            if (is_notable || is_new_alert) && !how.quiet {
                board.note(&describe_event(event));
            }
        }
        SimulationEvent::Round(line) => {
            board.event(&RunEvent::RoundMetrics { metrics: line.metrics.clone().into() });
        }
    };
    let server_process = point.beside.clone().map(ServerProcess::new);
    let server_step = server_process.as_ref().map(|process| process as &dyn ServerStep);
    let start = StartOverrides { absent: point.absent, weights: point.weights.as_ref(), server_step };
    let done = training::run_from(setup, start, &mut watch);
    board.finish();
    let outcome = done?;
    Ok((outcome, resumed))
}

/// Describes an event of a simulation, in which no operator can release a client from quarantine.
fn describe_event(event: &RunEvent) -> String {
    match event {
        RunEvent::Quarantined { worker, rejections } => {
            format!("{worker} takes no further part, after {rejections} rejected updates in a row")
        }
        other => events::line(other),
    }
}

/// Returns the federated evaluation of the run's result. A record's type has no field for it, so it is read from the file.
fn pooled_evaluation(
    folder: &Path,
    outcome: &SimulationOutcome,
) -> Option<algorithms::evaluation::EvaluationSummary> {
    if let Some(kept) = outcome.selected_model().and_then(|best| best.evaluation.clone()) {
        return Some(kept);
    }
    let records = std::fs::read_to_string(folder.join("metrics.jsonl")).ok()?;
    let records = records.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let is_result =
        |record: &Value| outcome.selected.is_none_or(|selected| record["round"] == selected.round);
    records.filter(is_result).find_map(|record| proto::event::read_summary(&record))
}

fn results(
    point: &Trial,
    folder: &Path,
    outcome: &SimulationOutcome,
    seconds: f64,
    resumed: u64,
) -> Result<Value, CommandError> {
    let path = |name: &str| folder.join(name);
    let spec = toml::to_string(&point.spec).map_err(CommandError::internal)?;
    storage::write_file(&path("run.toml"), spec.as_bytes())?;
    storage::write_file(&path(MODEL), outcome.result_model())?;
    if outcome.selected.is_some() {
        storage::write_file(&path(LAST), &outcome.model)?;
    }
    let mut averages = serde_json::Map::new();
    let last_scores = outcome.lines.last().map(|line| &line.metrics.averages);
    for (name, file) in &outcome.averages {
        let to = path(&format!("model-{name}.safetensors"));
        storage::write_file(&to, file)?;
        let scores = last_scores.and_then(|scores| scores.get(name)).copied().unwrap_or_default();
        let found = json!({"accuracy": scores.eval_accuracy, "loss": scores.eval_loss, "model_file": to});
        averages.insert(name.clone(), found);
    }
    let best = outcome.best.as_ref().map(|BestModel { found, model, .. }| -> Result<Value, CommandError> {
        let to = path(if outcome.selected.is_some() { MODEL } else { BEST });
        if outcome.selected.is_none() {
            storage::write_file(&to, model)?;
        }
        let digest = outcome.lines.iter().find(|line| line.metrics.round == found.round).map(|line| line.metrics.model_digest);
        Ok(json!({"round": found.round, "model_digest": digest, "metric": found.metric, "value": found.value, "model_file": to}))
    });
    let best = best.transpose()?;
    let metrics: Vec<RoundMetrics> = outcome.lines.iter().map(|line| line.metrics.clone()).collect();
    let title = if point.name.is_empty() { &point.spec.name } else { &point.name };
    // The `flat` model has no metrics to plot.
    let plot = plot::svg(title, &metrics).ok();
    if let Some(plot) = &plot {
        storage::write_file(&path("plot.svg"), plot.as_bytes())?;
    }
    let sum = |part: fn(&RoundMetrics) -> u64| metrics.iter().map(part).sum::<u64>();
    let accuracies = || metrics.iter().filter_map(|line| line.eval_accuracy);
    let is_evaluated =
        |line: &&SimulatedRoundMetrics| line.metrics.eval_accuracy.or(line.metrics.eval_loss).is_some();
    let lines = outcome.lines_of_result();
    let last = lines.iter().rev().find(is_evaluated);
    let of = |value: fn(&SimulatedRoundMetrics) -> Option<f64>| last.and_then(value);
    let mut summary = json!({
        "point": point.name, "name": point.spec.name, "algorithm": point.spec.algorithm.label(),
        "seed": point.spec.seed, "rounds": metrics.len(),
        "accuracy": of(|line| line.metrics.eval_accuracy), "best_accuracy": accuracies().reduce(f64::max),
        "loss": of(|line| line.metrics.eval_loss), "epsilon": metrics.last().and_then(|line| line.epsilon),
        "ece": of(|line| line.ece), "ece_low": of(|line| line.ece_low), "ece_high": of(|line| line.ece_high),
        "client_accuracy": of(|line| line.client_accuracy),
        "client_accuracy_worst_decile": of(|line| line.client_accuracy_worst_decile),
        "client_accuracy_variance": of(|line| line.client_accuracy_variance),
        "eval_metrics": lines.iter().rev().map(|line| &line.metrics.eval_metrics).find(|named| !named.is_empty()),
        "client_scores": lines.iter().rev().find_map(|line| line.metrics.clients.clone()),
        "best": best, "stopped": outcome.stopped, "averages": averages, "evaluation": outcome.evaluation, "bytes_down": sum(|line| line.bytes_down),
        "bytes_up": sum(|line| line.bytes_up), "parameters": outcome.parameters,
        "model_digest": outcome.digest, "seconds": seconds, "resumed": resumed,
        "peak_bytes": platform::system::peak_memory(std::process::id()), "model_file": path(MODEL),
        "metrics_file": path("metrics.jsonl"), "plot_file": plot.map(|_| path("plot.svg")),
    });
    if let Some(mut pooled) = pooled_evaluation(folder, outcome) {
        (pooled.curves, pooled.selection_panel) = (None, None);
        summary["federated"] = json!(pooled);
    }
    clients::add_to_summary(&mut summary, &outcome.clients);
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_failure_in_an_unfinished_simulation_advises_resuming() {
        let folder = tempfile::tempdir().unwrap();
        let advice = || unwritable(folder.path(), &std::io::ErrorKind::StorageFull.into()).message;
        assert!(advice().ends_with("choose another --out"), "{}", advice());
        claim(folder.path(), &json!({"spec": 1})).unwrap();
        assert!(advice().ends_with("run the same command to resume"), "{}", advice());
    }

    #[test]
    fn the_failure_of_a_file_names_its_folder_once() {
        let folder = tempfile::tempdir().unwrap();
        claim(folder.path(), &json!({"spec": 1})).unwrap();
        let place = folder.path().display().to_string();
        for failure in ["vector ada2: no space".to_owned(), format!("{place}/metrics.jsonl: no space")] {
            let message =
                with_resume_advice(CommandError::new(FailureCode::Create, failure), folder.path()).message;
            assert_eq!(message.matches(&place).count(), 1, "{message}");
        }
    }

    #[test]
    fn a_folder_belongs_to_one_simulation() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("a");
        let (one, other) = (json!({"spec": 1}), json!({"spec": 2}));
        assert_eq!(claim(&folder, &one).unwrap(), None);
        assert_eq!(claim(&folder, &one).unwrap(), None, "interrupted");
        assert!(claim(&folder, &other).unwrap_err().message.contains("other settings"));
        std::fs::write(folder.join(SUMMARY), "{\"accuracy\": 1}").unwrap();
        assert_eq!(claim(&folder, &one).unwrap().unwrap()["accuracy"], json!(1));
        let strange = parent.path().join("b");
        std::fs::create_dir(&strange).unwrap();
        std::fs::write(strange.join("thesis.tex"), "x").unwrap();
        assert!(claim(&strange, &one).unwrap_err().message.contains("not empty"));
    }
}
