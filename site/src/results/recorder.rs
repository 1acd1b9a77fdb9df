//! Writes a site's results as its jobs run.
//!
//! A failure to write is only logged, so it never changes what the worker sends. A final model is accepted only
//! for a run of which the site has admitted a job, and only with the size that the site's own trainer reported.

use super::{
    METRICS, ModelKind, RECORD, ResultsError, SiteMetrics, SiteResults, SiteRun, SiteRunState, StoredModel,
};
use crate::{Config, config::memory::limit_bytes, json_lines, message::FinalModel};
use algorithms::{
    Vector,
    evaluation::{Coverage, EvaluationSummary, SitePanel},
};
use causes::{Note, RowTally};
use platform::files;
use proto::{
    digest::Digest,
    model::ModelError,
    model_file::{self, ModelValues, PERSONALISED_FOR, RUN_FILE},
    v1::{ExportHeader, VectorRef},
};
use spec::{ExternalModel, ModelSpec, RunSpec, names::RunId};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{self, Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

/// Environment variable that gives a custom model's process the path of its run's final model.
pub(crate) const FINAL_MODEL_VARIABLE: &str = "STARLING_FINAL_MODEL";

/// The size of the largest report that a site accepts.
const REPORT_BYTES: u64 = 256 << 20;

/// The values of a final model.
#[derive(Debug, Clone)]
pub struct ModelVectors {
    pub weights: Vector,
    pub buffers: Option<Vector>,
    pub constants: Option<Vector>,
}

/// Writes the results of a worker's runs. The caller holds the state directory's lock.
pub struct ResultRecorder {
    config: Config,
    results: SiteResults,
    /// Returns the history id of the current coordinator.
    history: Box<dyn Fn() -> u64 + Send>,
    /// The history id and specification with which each active run was last recorded.
    active: BTreeMap<RunId, (u64, Arc<RunSpec>)>,
    /// The row counts and the warnings about the data that were last recorded for each active run.
    facts: BTreeMap<RunId, (Option<RowTally>, Vec<Note>)>,
}

impl ResultRecorder {
    pub fn new(config: &Config, history: impl Fn() -> u64 + Send + 'static) -> Self {
        let results = SiteResults::new(&config.state_dir);
        Self {
            config: config.clone(),
            results,
            history: Box::new(history),
            active: BTreeMap::new(),
            facts: BTreeMap::new(),
        }
    }

    /// Records that the site has admitted a job of a run whose model has `length` parameters. Only training
    /// reopens a finished run, because an evaluation can arrive after the end.
    pub fn begin(&mut self, run: &RunId, spec: &Arc<RunSpec>, length: usize, is_training: bool) {
        // A benchmark's `flat` model is of no use to a site.
        let is_kept = self.config.keeps_results() && !matches!(spec.model, ModelSpec::Flat { .. });
        let current = ((self.history)(), Arc::clone(spec));
        if is_training && spec.external().is_some() {
            let dir = &self.config.state_dir;
            let claimed = crate::model_states::claim(dir, run.as_str(), current.0);
            warn_on_error(run, claimed.map_err(ResultsError::io(dir)));
        }
        if is_kept && self.active.get(run) != Some(&current) {
            warn_on_error(run, self.open_run(run, spec, length, is_training));
            self.active.insert(run.clone(), current);
        }
    }

    fn open_run(
        &self,
        run: &RunId,
        spec: &RunSpec,
        length: usize,
        is_training: bool,
    ) -> Result<(), ResultsError> {
        let history = (self.history)();
        let is_same = |known: &SiteRun| {
            let trains_alike = |mut old: RunSpec| {
                // A survey replaces the schema within one run.
                if spec::survey::is_pending(&old) {
                    old.data.schema.clone_from(&spec.data.schema);
                }
                (&old.model, &old.data, &old.algorithm, &old.analysis, old.seed)
                    == (&spec.model, &spec.data, &spec.algorithm, &spec.analysis, spec.seed)
            };
            known.history == history && RunSpec::from_json(&known.spec).is_ok_and(trains_alike)
        };
        let known = match self.results.run(run.as_str()) {
            Ok(None) => None,
            Ok(Some(known)) if is_same(&known) => Some(known),
            Ok(Some(_)) | Err(ResultsError::Damaged { .. }) => self.set_aside(run).map(|()| None)?,
            Err(error) => return Err(error),
        };
        if known.is_some() && !is_training {
            return Ok(());
        }
        if let Some(link) = self.link(spec) {
            remove(&link)?;
        }
        let record = known.unwrap_or_else(|| SiteRun {
            id: run.to_string(),
            name: spec.name.clone(),
            coordinator: self.config.coordinator.clone(),
            started: SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs()),
            state: SiteRunState::Unfinished,
            parameters: length as u64,
            is_personalised: spec.is_personalised(),
            shared: None,
            personal: None,
            history,
            spec: String::new(),
            warnings: Vec::new(),
            pooled_metrics: BTreeMap::new(),
        });
        let folder = self.folder(run);
        let create = || {
            fs::create_dir_all(&folder)?;
            files::remove_partial(&folder)
        };
        create().map_err(ResultsError::io(&folder))?;
        // A survey of values changes the model's length.
        let parameters =
            if spec::surveyed_values::is_needed(spec) { length as u64 } else { record.parameters };
        self.save(&SiteRun { state: SiteRunState::Unfinished, spec: spec.to_json(), parameters, ..record })
    }

    /// Renames the results of an earlier run with the same id. A new coordinator numbers its runs from 1 again.
    fn set_aside(&self, run: &RunId) -> Result<(), ResultsError> {
        let mut names = (1..=u32::MAX).map(|number| self.results.folder.join(format!("{run}~{number}")));
        let aside = names.find(|name| !name.exists()).unwrap_or_default();
        tracing::info!(%run, to = %aside.display(), "moving the results of an earlier run with the same id");
        platform::fs::rename(self.folder(run), &aside).map_err(ResultsError::io(&aside))
    }

    /// Appends a metrics record.
    pub fn record(&mut self, run: &RunId, metrics: &SiteMetrics) {
        if !self.active.contains_key(run) {
            return;
        }
        let path = self.folder(run).join(METRICS);
        if let Err(error) = json_lines::append(&path, files::SECRET, metrics) {
            warn_on_error(run, Err(ResultsError::Io { path, error }));
            // The owner may have deleted the folder, so the next job creates it again.
            self.active.remove(run);
        }
    }

    /// Appends an evaluation to the metrics, and keeps it in the form that the checks of a summary read.
    pub fn record_evaluation(
        &mut self,
        run: &RunId,
        spec: &RunSpec,
        round: u64,
        scores: &training::EvaluationResult,
    ) {
        self.record(run, &SiteMetrics::from_evaluation(round, scores, spec.is_personalised()));
        if self.active.contains_key(run) && spec.evaluation.details {
            let training::EvaluationScores { predictions, correct, loss_sum } = scores.scores;
            let metrics = scores.metrics.clone().with_totals(predictions, correct, loss_sum);
            let own =
                EvaluationSummary::new(&metrics, |_| Coverage::new(SitePanel::from_count(1), predictions));
            self.results.keep_own_evaluation(run, spec, round, &own);
        }
    }

    /// Records the model that the site has received, if `round` is the run's first.
    pub fn record_first_model(&self, run: &RunId, round: u64, model: &[f32]) {
        if round == 0 {
            self.results.keep_beside(run, super::FIRST_MODEL, &Digest::hash_vector(model));
        }
    }

    /// Records what became of the rows of this site's table, and the warnings among the notes on its data.
    pub(crate) fn record_own_facts(&mut self, run: &RunId, rows: Option<&RowTally>, notes: &[Note]) {
        let (known_rows, known_notes) = self.facts.entry(run.clone()).or_default();
        if let Some(rows) = rows.filter(|rows| known_rows.as_ref() != Some(*rows)) {
            self.results.keep_beside(run, super::ROWS, rows);
            *known_rows = Some(rows.clone());
        }
        let warnings: Vec<Note> = notes.iter().filter(|note| summary::is_shown(note)).cloned().collect();
        if *known_notes != warnings {
            self.results.keep_beside(run, super::NOTES, &warnings);
            *known_notes = warnings;
        }
    }

    /// Records that a run has finished, or was cancelled or deleted.
    pub fn end(&mut self, run: &RunId, finished: bool) {
        self.active.remove(run);
        self.facts.remove(run);
        let state = if finished { SiteRunState::AwaitingModel } else { SiteRunState::Cancelled };
        let ended = self.current(run).and_then(|known| match known {
            Some(known) if matches!(known.state, SiteRunState::Unfinished | SiteRunState::AwaitingModel) => {
                self.save(&SiteRun { state, ..known })
            }
            _ => Ok(()),
        });
        warn_on_error(run, ended);
    }

    /// Validates an announcement before anything is allocated for it. Returns the run's specification, or `None`
    /// if the site took no part in the run.
    pub fn expect(&self, announced: &FinalModel) -> Result<Option<RunSpec>, ResultsError> {
        let Some(known) = self.current(&announced.run)? else { return Ok(None) };
        let spec = RunSpec::from_json(&known.spec)
            .map_err(|error| ResultsError::damaged(&self.folder(&announced.run).join(RECORD), error))?;
        let limit = limit_bytes(&self.config.policy.memory)
            .map_err(|error| ResultsError::Mismatch(error.to_string()))?;
        if spec.pipeline().is_analysis() {
            let fits = announced.model.length.saturating_mul(4) <= limit.min(REPORT_BYTES);
            if fits && announced.buffers.is_none() && announced.constants.is_none() {
                return Ok(Some(spec));
            }
            return Err(ResultsError::Mismatch("the report is too large".to_owned()));
        }
        let [weights, _, constants] = announced.parts.vector_lengths().map_err(mismatch)?;
        let buffers = spec.external().map_or(0, ExternalModel::buffer_scalars) as u64;
        let lengths = [
            (announced.model.length, known.parameters),
            (weights as u64, known.parameters),
            (announced.buffers.as_ref().map_or(buffers, |vector| vector.length), buffers),
            (announced.constants.as_ref().map_or(0, |vector| vector.length), constants as u64),
        ];
        if let Some((got, expected)) = lengths.into_iter().find(|(got, expected)| got != expected) {
            return Err(mismatch(ModelError::Length { got, expected }));
        }
        if constants as u64 * 4 > limit {
            return Err(ResultsError::Mismatch(format!(
                "its constants exceed `policy.memory` ({limit} bytes)"
            )));
        }
        Ok(Some(spec))
    }

    /// Stores a final model that [`Self::expect`] has accepted.
    pub fn keep(
        &self,
        spec: &RunSpec,
        announced: &FinalModel,
        shared: &ModelVectors,
        personal: Option<&ModelVectors>,
    ) -> Result<(), ResultsError> {
        let run = &announced.run;
        let Some(known) = self.current(run)? else { return Ok(()) };
        let shared = Some(self.write(spec, announced, ModelKind::Shared, shared)?);
        let personal =
            personal.map(|values| self.write(spec, announced, ModelKind::Personal, values)).transpose()?;
        let kind = if personal.is_some() { ModelKind::Personal } else { ModelKind::Shared };
        if known.is_personalised && personal.is_none() {
            tracing::warn!(%run, "this site has no personalised model: no update of it was accepted, or its client state is lost");
        }
        let file = self.folder(run).join(kind.file_name());
        // Deliver the copies first, so that they exist as soon as the run is shown as finished.
        let delivered = self.deliver(spec, &file);
        self.save(&SiteRun { state: SiteRunState::Finished, shared, personal, ..known })?;
        self.results.prune_evaluations(run, announced.round);
        tracing::info!(%run, file = %file.display(), "kept the final model; `starling worker export` writes a copy");
        if let Err(error) = delivered {
            tracing::error!(%run, %error, "cannot copy the final model; use `starling worker export`");
        }
        Ok(())
    }

    /// Returns the state of a run of the current coordinator, and its run file if the site has its personalised model.
    pub fn personalised_run(&self, run: &RunId) -> Option<(SiteRunState, Option<RunSpec>)> {
        let known = self.current(run).ok()??;
        Some((known.state, known.personal.as_ref().and_then(|_| self.results.run_file(&known).ok())))
    }

    /// Stores the report of an analysis that [`Self::expect`] has accepted.
    /// `evaluate` scores its model on this site's rows.
    pub fn keep_report(
        &self,
        run: &RunId,
        vector: &[f32],
        evaluate: impl FnOnce(&analyses::Report) -> Option<EvaluationSummary>,
    ) -> Result<(), ResultsError> {
        let Some(known) = self.current(run)? else { return Ok(()) };
        let parsed = proto::analysis::unpack(vector)
            .ok()
            .and_then(|it| Some((it, analyses::Report::from_bytes(it).ok()?)));
        let (bytes, report) =
            parsed.ok_or_else(|| ResultsError::Mismatch("it is not the report of an analysis".to_owned()))?;
        evaluate(&report).inspect(|own| self.results.keep_beside(run, super::OWN_EVALUATION, own));
        let file = self.folder(run).join(super::REPORT);
        files::replace_file(&file, files::SECRET, |out| out.write_all(bytes))
            .map_err(ResultsError::io(&file))?;
        tracing::info!(%run, "kept the analysis; `starling worker results` shows it");
        self.save(&SiteRun { state: SiteRunState::Finished, ..known })
    }

    /// Stores the final model on which peers have agreed. `notes` goes into the file's metadata.
    pub fn keep_agreed(
        &self,
        run: &RunId,
        spec: &RunSpec,
        header: &ExportHeader,
        values: ModelValues<'_>,
        notes: &[(&str, String)],
    ) -> Result<(), ResultsError> {
        let dir = &self.config.state_dir;
        let archived = crate::model_states::archive(dir, run.as_str(), SystemTime::now());
        warn_on_error(run, archived.map_err(ResultsError::io(dir)));
        let Some(known) = self.current(run)? else { return Ok(()) };
        let file = self.folder(run).join(ModelKind::Shared.file_name());
        let own = crate::data_description::with_own_spellings(&self.config, spec);
        let schema = own.model_metadata().remove("schema").unwrap_or_else(|| header.schema.clone());
        let shared = Some(write_model(
            &file,
            files::SECRET,
            &ExportHeader { schema, ..header.clone() },
            values,
            notes,
        )?);
        self.deliver(spec, &file)?;
        self.save(&SiteRun { state: SiteRunState::Finished, shared, ..known })
    }

    /// Records the warnings and the pooled metrics of a run's final model.
    pub fn annotate(&self, run: &RunId, warnings: Vec<String>, pooled_metrics: BTreeMap<String, f64>) {
        let save = |known| self.save(&SiteRun { warnings, pooled_metrics, ..known });
        warn_on_error(run, self.current(run).and_then(|known| known.map_or(Ok(()), save)));
    }

    fn write(
        &self,
        spec: &RunSpec,
        announced: &FinalModel,
        kind: ModelKind,
        vectors: &ModelVectors,
    ) -> Result<StoredModel, ResultsError> {
        let FinalModel { run, round, parts, .. } = announced;
        let spec = &crate::data_description::with_own_spellings(&self.config, spec);
        let mut header = ExportHeader {
            round: *round,
            buffers: vectors.buffers.as_ref().map(|_| VectorRef::default()),
            ..model_file::describe(run.as_str(), spec, &parts.tensors, parts.file.clone())
        };
        let mut notes =
            Vec::from_iter(spec::guarantee::model_guarantee(spec).map(|it| ("privacy", it.to_string())));
        if spec.external().is_none() {
            notes.push((RUN_FILE, spec.to_json()));
        }
        if kind == ModelKind::Personal {
            header.untrained.clear();
            notes.push((PERSONALISED_FOR, self.config.name.to_string()));
        }
        let values = ModelValues {
            weights: &vectors.weights,
            buffers: vectors.buffers.as_deref().map_or(&[], Vec::as_slice),
            constants: vectors.constants.as_deref().map_or(&[], Vec::as_slice),
        };
        write_model(&self.folder(run).join(kind.file_name()), files::SECRET, &header, values, &notes)
    }

    /// Makes a stored model available at `final_model` and to the process of its custom model.
    fn deliver(&self, spec: &RunSpec, file: &Path) -> Result<(), ResultsError> {
        if let Some(link) = self.link(spec) {
            remove(&link)?;
            let create = || {
                link.parent().map_or(Ok(()), fs::create_dir_all)?;
                platform::fs::link_file(&path::absolute(file)?, &link)
            };
            create().map_err(ResultsError::io(&link))?;
        }
        let run = file.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
        if let Some(copy) = crate::code::final_model_path(&self.config, &run) {
            files::replace_file(&copy, files::SECRET, |out| io::copy(&mut File::open(file)?, out).map(drop))
                .map_err(ResultsError::io(&copy))?;
        }
        let Some(copy) = &self.config.final_model else { return Ok(()) };
        files::replace_file(copy, files::SHARED, |out| io::copy(&mut File::open(file)?, out).map(drop))
            .map_err(ResultsError::io(copy))
    }

    fn link(&self, spec: &RunSpec) -> Option<PathBuf> {
        model_link(&self.config, &spec.external()?.name)
    }

    /// Reads a run's record, if it belongs to the current coordinator.
    fn current(&self, run: &RunId) -> Result<Option<SiteRun>, ResultsError> {
        let known = self.results.run(run.as_str())?;
        Ok(known.filter(|known| self.config.keeps_results() && known.history == (self.history)()))
    }

    fn folder(&self, run: &RunId) -> PathBuf {
        self.results.folder.join(run.as_str())
    }

    fn save(&self, run: &SiteRun) -> Result<(), ResultsError> {
        let path = self.results.folder.join(&run.id).join(RECORD);
        files::replace_file(&path, files::SECRET, |out| Ok(serde_json::to_writer(out, run)?))
            .map_err(ResultsError::io(&path))
    }
}

/// Returns the absolute path at which the process of a `[model]` section finds its run's final model.
pub(crate) fn model_link(config: &Config, model: &str) -> Option<PathBuf> {
    let link = config.state_dir.join("final-models").join(format!("{model}.safetensors"));
    path::absolute(link).ok().filter(|_| config.keeps_results() && config.models.contains_key(model))
}

/// Atomically writes a model as a safetensors file with this `mode`.
pub fn write_model(
    path: &Path,
    mode: u32,
    header: &ExportHeader,
    values: ModelValues<'_>,
    notes: &[(&str, String)],
) -> Result<StoredModel, ResultsError> {
    let digest = Digest::hash_vector(values.weights);
    let parts = model_file::encode(header, digest, values, notes).map_err(mismatch)?;
    let mut hasher = blake3::Hasher::new();
    let written = files::replace_file(path, mode, |out| {
        parts.iter().try_for_each(|part| {
            hasher.update(part);
            out.write_all(part)
        })
    });
    written.map_err(ResultsError::io(path))?;
    let checksum = Digest(*hasher.finalize().as_bytes());
    Ok(StoredModel { round: header.round, digest, untrained: header.untrained.clone(), checksum })
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn mismatch(error: ModelError) -> ResultsError {
    ResultsError::Mismatch(error.to_string())
}

fn remove(path: &Path) -> Result<(), ResultsError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(ResultsError::io(path)),
    }
}

fn warn_on_error(run: &RunId, written: Result<(), ResultsError>) {
    if let Err(error) = written {
        tracing::warn!(%run, %error, "cannot record this site's results; training continues");
    }
}
