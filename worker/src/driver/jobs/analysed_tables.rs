//! The rows that this site's analyses work on: it loads them, applies the site's limits and answers questions.

use super::{
    Contents, JobError,
    analysis_record::{AnalysisRecord, FILE, PinnedRows},
    data_description::{DataDescriber, read, write},
    screening::{Screening, comparison, has_vector, precedes_sums},
    site_table::SiteTable,
};
use algorithms::Vectors;
use analyses::{
    Limits, Question,
    disclosure::{Figure, RowSelection, earlier_runs::Audience},
};
use causes::Note;
use data::{DataSource, FileInventory, MemoryFootprint, RowFingerprint, SelectedData};
use proto::{
    analysis::{ANSWER, CELL_REQUEST},
    digest::Digest,
    v1::DeclineReason,
};
use site::{
    Config,
    analysed_rows::uncompared_analyses,
    client_state::{PendingUpload, UpdateMetadata},
    config::{memory::limit_bytes, policy::SitePolicy},
    expressions::{check_site_variable, compare_cohorts},
    left_out,
    message::Assignment,
    one_stage_fits, spec_error,
};
use spec::{PlannedAnalysis, RunSpec, names::RunId};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};
use training::{
    LocalNoise, PooledCounts, SiteAnalysis, TrainError,
    memory::{Workload, check_workload},
};

/// The fingerprints of models, and the sites of the masked run that fitted them.
type FittedModels = (Vec<u64>, Vec<String>);

/// The rows of the active analyses.
pub(in crate::driver) struct AnalysedTables {
    config: Config,
    policy: SitePolicy,
    file: PathBuf,
    /// Returns the history id of the current coordinator.
    history: Box<dyn Fn() -> u64 + Send>,
    loaded: BTreeMap<RunId, LoadedAnalysis>,
    /// The runs for which this process has sent schema statistics, which therefore need not be stored again.
    pub(super) described: BTreeSet<RunId>,
}

struct LoadedAnalysis {
    /// The [`PinnedRows::run`] that the rows were read for.
    identity: Digest,
    /// The estimate of its peak memory.
    bytes: u64,
    rows: OpenRows,
    stage: Stage,
}

/// What a site may send for an analysis.
enum Stage {
    Unchecked,
    /// Only these words, in this round.
    Screening(u64, Vec<i64>),
    Answers,
}

/// A run's rows, before the site's limits are applied.
struct OpenRows {
    site: SiteAnalysis,
    digest: Digest,
    fingerprint: Option<RowFingerprint>,
    noised: Option<Figure>,
    notes: Vec<Note>,
    /// The number of rows that the site had left out for good when these were read.
    left_out: usize,
}

impl AnalysedTables {
    pub(in crate::driver) fn new(config: &Config, history: impl Fn() -> u64 + Send + 'static) -> Self {
        let file = config.state_dir.join(FILE);
        Self {
            config: config.clone(),
            policy: config.policy.clone(),
            file,
            history: Box::new(history),
            loaded: BTreeMap::new(),
            described: BTreeSet::new(),
        }
    }

    /// Reads and checks the rows of an assignment's analysis, unless they are in memory. Returns its limits.
    pub(super) fn load(&mut self, order: &Assignment) -> Result<Limits, JobError> {
        let identity = Digest::hash(format!("{}\n{}", (self.history)(), order.spec.to_json()).as_bytes());
        let is_current = |loaded: &LoadedAnalysis| {
            let has_all_changes = || {
                left_out::count(&self.config, &order.spec.data.name)
                    .is_ok_and(|count| count == loaded.rows.left_out)
            };
            loaded.identity == identity && (matches!(loaded.stage, Stage::Answers) || has_all_changes())
        };
        if !self.loaded.get(&order.run).is_some_and(is_current) {
            self.loaded.remove(&order.run);
            let bytes = self.reserve_memory(&order.spec)?;
            let rows = self.read_rows(&order.run, &order.spec)?;
            self.loaded
                .insert(order.run.clone(), LoadedAnalysis { identity, bytes, rows, stage: Stage::Unchecked });
        }
        // Rows that fail are dropped, so that the next attempt reads the table again.
        let mut loaded = self.loaded.remove(&order.run).ok_or(JobError::Cancelled)?;
        let is_checked = match loaded.stage {
            Stage::Unchecked => false,
            Stage::Screening(round, _) => round == order.round && precedes_sums(order),
            Stage::Answers => !precedes_sums(order),
        };
        if !is_checked {
            loaded.stage = self.apply_limits(order, identity, &mut loaded.rows)?;
        }
        let plan = self.loaded.entry(order.run.clone()).or_insert(loaded).rows.site.plan();
        if order.round >= plan.round_limit {
            let detail = format!("the run file allows at most {} questions", plan.round_limit);
            return Err(JobError::declined(DeclineReason::Spec, detail));
        }
        Ok(plan.analysis.limits())
    }

    /// Describes the answers of an analysis whose rows are in memory.
    pub(super) fn contents(&self, order: &Assignment) -> Result<Option<Contents>, JobError> {
        let Some(LoadedAnalysis { rows, stage, .. }) = self.loaded.get(&order.run) else { return Ok(None) };
        Ok(Some(match (stage, &rows.noised) {
            (Stage::Screening(..), _) if has_vector(order, proto::analysis::SIZE_REQUEST) => {
                Contents::without_figures("only counts, to check the pooled size")
            }
            (Stage::Screening(..), _) => Contents::without_figures("only that this site accepts the run"),
            (_, Some(figure)) => Contents::new(vec![figure.clone()]),
            _ => {
                let mut contents = Contents::new(rows.site.audit().figures());
                if let Some(marks) = rows.site.rows().held_out() {
                    let held_out = marks.iter().filter(|is_held_out| **is_held_out).count();
                    contents
                        .notes
                        .push(format!("the last answers score the model on up to {held_out} held-out rows"));
                }
                contents.notes.extend(read::<AnalysisRecord>(&self.file)?.warning_notes(order));
                contents
            }
        }))
    }

    /// Returns the notes on the table of an analysis whose rows are in memory.
    pub(super) fn notes(&self, run: &RunId) -> Option<&[Note]> {
        Some(&self.loaded.get(run)?.rows.notes)
    }

    /// Evaluates the model of a run's report on this site's held-out rows, for its owner.
    pub(super) fn evaluate_locally(
        &self,
        run: &RunId,
        spec: &RunSpec,
        report: &analyses::Report,
    ) -> Option<algorithms::evaluation::EvaluationSummary> {
        report.model.as_ref().filter(|_| spec::held_out::ContentSplit::for_run(spec).is_some())?;
        let OpenRows { site, .. } = (self.read_rows(run, spec))
            .inspect_err(
                |error| tracing::warn!(%run, %error, "the model cannot be evaluated on this site's rows"),
            )
            .ok()?;
        analyses::evaluation::evaluate_at_site(report, &site.plan().context, site.rows())
    }

    /// Checks that an analysis fits in `policy.memory`, and unloads others to make room. Returns its estimate.
    pub(super) fn reserve_memory(&mut self, spec: &RunSpec) -> Result<u64, JobError> {
        let limit = limit_bytes(&self.policy.memory)
            .map_err(|why| JobError::declined(DeclineReason::Model, why.to_string()))?;
        let source = self.source(spec)?;
        let data = MemoryFootprint::new(source, &FileInventory::new(source), spec);
        let bytes = check_workload(spec, &Workload { data, ..Workload::smallest(spec) }, limit)?;
        while self.loaded.values().map(|loaded| loaded.bytes).sum::<u64>() > limit - bytes {
            self.loaded.pop_first();
        }
        Ok(bytes)
    }

    fn source(&self, spec: &RunSpec) -> Result<&DataSource, TrainError> {
        let name = &spec.data.name;
        self.config
            .datasets
            .get(name)
            .ok_or_else(|| TrainError::Data(format!("this worker has no data set `{name}`")))
    }

    fn read_rows(&self, run: &RunId, spec: &RunSpec) -> Result<OpenRows, JobError> {
        let plan = PlannedAnalysis::new(spec).map_err(spec_error)?;
        check_site_variable(&self.config, &self.policy, spec)?;
        // Left-out rows are removed after reading, so that all rows keep their positions.
        let left_out = left_out::count(&self.config, &spec.data.name)?;
        let source = self.source(spec)?.clone();
        let source = if left_out > 0 { source.leaving_out(None) } else { source };
        let selection = if spec.pipeline().is_private() {
            RowSelection::default()
        } else {
            let names: Vec<String> = plan.columns.iter().map(|column| column.name.clone()).collect();
            SelectedData::read(&source, spec, Some(self.config.name.as_str()), &names)
                .map_err(TrainError::from)?
                .selection
        };
        let SiteTable { columns, exclusions, people, identifiers, fingerprint, noised, notes } =
            self.read_table(&source, spec, &plan)?;
        for (column, cells) in &columns.unmatched {
            tracing::warn!(%run, column, cells, "values that do not match the run's schema count as missing");
        }
        let mut hasher = blake3::Hasher::new();
        for values in &columns.values {
            hasher.update(bytemuck::cast_slice(values));
        }
        hasher.update(bytemuck::cast_slice(people.as_deref().unwrap_or_default()));
        for hashes in identifiers.values() {
            hasher.update(bytemuck::cast_slice(hashes));
        }
        let rows =
            SiteAnalysis::columns(&plan, columns.values, people, identifiers)?.with_exclusions(exclusions);
        let mut limits = self.policy.limits(spec);
        // A column of the table, such as the site of a tumour, separates no more than any other.
        limits.reveals_site = limits.reveals_site
            && data::uses_built_in_site(self.source(spec)?, spec).map_err(TrainError::from)?;
        let mut site = SiteAnalysis::open(spec, Arc::new(plan), rows, selection, limits)?;
        if left_out > 0 && !spec.pipeline().is_private() {
            site = site.without_rows(spec, &left_out::positions(&self.config, spec)?)?;
        }
        Ok(OpenRows {
            site,
            digest: Digest(*hasher.finalize().as_bytes()),
            fingerprint,
            noised,
            notes,
            left_out,
        })
    }

    /// Pins the rows, applies the site's limits, and returns what may be sent for the assignment.
    fn apply_limits(
        &self,
        order: &Assignment,
        identity: Digest,
        rows: &mut OpenRows,
    ) -> Result<Stage, JobError> {
        let Assignment { run, spec, .. } = order;
        let stored: AnalysisRecord = read(&self.file)?;
        let mut record = stored.clone();
        record.pin(order, PinnedRows { run: identity, rows: rows.digest })?;
        let words = if spec.pipeline().is_private() {
            rows.site.check(PooledCounts::Unavailable).map(|()| None)?
        } else {
            let screening =
                Screening { config: &self.config, run, spec, fingerprint: rows.fingerprint.as_ref() };
            screening.screen(order, &mut rows.site, &mut record)?
        };
        if record != stored {
            write(&self.file, &record)?;
        }
        Ok(words.map_or(Stage::Answers, |words| Stage::Screening(order.round, words)))
    }

    /// Applies every rule that needs no other site, and pins nothing. With `remember`, later runs are compared with this one.
    pub(super) fn check_rows(&mut self, run: &RunId, spec: &RunSpec, remember: bool) -> Result<(), JobError> {
        self.reserve_memory(spec)?;
        let OpenRows { site, fingerprint, .. } = self.read_rows(run, spec)?;
        Screening { config: &self.config, run, spec, fingerprint: fingerprint.as_ref() }
            .check_alone(site, remember)
    }

    /// Stores the totals of a size round, so that a pending answer can be checked again after a restart.
    pub(super) fn store_pooled_counts(&self, run: &RunId, totals: Vec<i64>) -> Result<(), JobError> {
        let mut record: AnalysisRecord = read(&self.file)?;
        if !record.pooled.get(run.as_str()).is_some_and(|known| *known == totals || record.is_accepted(run)) {
            record.pooled.insert(run.to_string(), totals);
            write(&self.file, &record)?;
        }
        Ok(())
    }

    fn read_table(
        &self,
        source: &DataSource,
        spec: &RunSpec,
        plan: &PlannedAnalysis,
    ) -> Result<SiteTable, TrainError> {
        let source = source.for_run(spec, Some(self.config.name.as_str()))?;
        let has_versions = !spec.pipeline().is_private()
            && read::<AnalysisRecord>(&self.file)?.versions.contains_key(&spec.data.name);
        SiteTable::read(&source, spec, plan, has_versions)
    }

    /// Returns the risks of an accepted run that only the owner learns. With `remember`, later runs and schema statistics are
    /// compared with this one.
    fn review(
        &self,
        run: &RunId,
        spec: &RunSpec,
        site: &SiteAnalysis,
        remember: bool,
    ) -> Result<Vec<String>, JobError> {
        if spec.pipeline().is_private() {
            return Ok(Vec::new());
        }
        let (config, policy) = (&self.config, &self.policy);
        let mut warnings = Vec::new();
        if policy.min_records > 1 && policy.compare_analyses {
            let has_versions = read::<AnalysisRecord>(&self.file)?.versions.contains_key(&spec.data.name);
            warnings.extend(uncompared_analyses(config, spec, site, has_versions)?);
            if remember
                && !self.described.contains(run)
                && let Err(error) = DataDescriber::new(config).remember_analysed(spec)
            {
                warnings.push(format!(
                    "later schema statistics cannot be compared with this run, and may reveal a small change of the table: {error}"
                ));
            }
        }
        Ok(warnings)
    }

    /// Returns the warnings that the owner would get for a run, and stores nothing.
    pub(super) fn preview_warnings(&self, run: &RunId, spec: &RunSpec) -> Result<Vec<String>, JobError> {
        self.review(run, spec, &self.read_rows(run, spec)?.site, false)
    }

    /// Reviews the rows of a run for its owner, at its first sums.
    fn warn_owner(&self, order: &Assignment) -> Result<(), JobError> {
        let Some(LoadedAnalysis { rows, stage: Stage::Answers, .. }) = self.loaded.get(&order.run) else {
            return Ok(());
        };
        let mut record: AnalysisRecord = read(&self.file)?;
        if !record.warnings.contains_key(order.run.as_str()) {
            let mut warnings = Vec::from_iter(record.notices.remove(order.run.as_str()));
            warnings.extend(self.review(&order.run, &order.spec, &rows.site, true)?);
            record.warn_owner(order, warnings);
            write(&self.file, &record)?;
        }
        Ok(())
    }

    /// Answers a question of an analysis that [`Self::load`] has accepted.
    pub(super) fn answer(
        &mut self,
        order: &Assignment,
        question: &Question,
        noise: Option<&LocalNoise>,
    ) -> Result<PendingUpload, JobError> {
        let LoadedAnalysis { rows, stage, .. } =
            self.loaded.get_mut(&order.run).ok_or(JobError::Cancelled)?;
        let mut words = if let Stage::Screening(_, words) = stage {
            words.clone()
        } else {
            let (config, policy) = (&self.config, &self.policy);
            let question =
                one_stage_fits::admit(config, policy, &order.run, &order.spec, &mut rows.site, question)?;
            rows.site.answer(&question, noise)?
        };
        let is_flagged = has_vector(order, CELL_REQUEST) && !precedes_sums(order);
        if let Some(flags) = is_flagged.then(|| rows.site.plan().hidden_cells(&order.spec)).flatten() {
            let positions = read::<AnalysisRecord>(&self.file)?.flags.remove(order.run.as_str());
            words.extend(flags.with_positions(&positions.unwrap_or_default()).words());
        }
        if rows.site.has_asked_sets() {
            let policy = &self.policy;
            // The round of counts came before these sets were known, so the local rule applies.
            let (run, spec) = (&order.run, &*order.spec);
            let mut local = comparison(run, spec, Audience::Local, None);
            compare_cohorts(
                &self.config,
                policy,
                run,
                spec,
                &rows.site.audit().asked_only(),
                &mut local,
                true,
            )?;
        }
        self.warn_owner(order)?;
        let payload: Vec<f32> = bytemuck::cast_slice(&words).to_vec();
        Ok(PendingUpload {
            round: order.round,
            basis: order.basis(),
            // The header reveals neither the number of rows nor the computing time.
            facts: UpdateMetadata { examples: 1, steps: 1, lr: order.lr, train_loss: f64::NAN, seconds: 0.0 },
            digest: Digest::hash_vector(&payload),
            upload: Vectors::from([(ANSWER.to_owned(), Arc::new(payload))]),
            next: Vectors::new(),
        })
    }

    /// Returns the models whose losses the answer to a question includes, and the sites of a masked run that has any.
    pub(super) fn fitted_models(
        &self,
        run: &RunId,
        question: &Question,
    ) -> Result<Option<FittedModels>, JobError> {
        let loaded = self.loaded.get(run).ok_or(JobError::Cancelled)?;
        let models = loaded.rows.site.plan().analysis.fitted_models(question);
        if models.is_empty() {
            return Ok(None);
        }
        Ok(read::<AnalysisRecord>(&self.file)?.members.remove(run.as_str()).map(|sites| (models, sites)))
    }

    /// Stores the masking group of a run's first answer, and declines any other group afterwards.
    pub(super) fn pin_members(&self, run: &RunId, members: Vec<String>) -> Result<(), JobError> {
        let mut record: AnalysisRecord = read(&self.file)?;
        if record.pin_members(run, members)? {
            write(&self.file, &record)?;
        }
        Ok(())
    }

    /// Checks that the table has the columns of a private analysis. The rows are not pinned, so that a later change of
    /// one row does not affect the next check.
    pub(super) fn check_header(&mut self, spec: &RunSpec) -> Result<(), JobError> {
        self.reserve_memory(spec)?;
        let plan = PlannedAnalysis::new(spec).map_err(spec_error)?;
        check_site_variable(&self.config, &self.policy, spec)?;
        self.read_table(self.source(spec)?, spec, &plan)?;
        Ok(())
    }

    /// Frees the rows of a run that may be resumed later.
    pub(super) fn release(&mut self, run: &RunId) {
        self.loaded.remove(run);
    }

    /// Frees the rows of a run that has ended, and deletes their digest.
    pub(super) fn forget(&mut self, run: &RunId) -> Result<(), JobError> {
        self.release(run);
        self.described.remove(run);
        let mut record: AnalysisRecord = read(&self.file)?;
        if record.forget(run) {
            write(&self.file, &record)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_masked_analysis_keeps_its_first_members_across_restarts() {
        let folder = tempfile::tempdir().unwrap();
        let config: Config =
            toml::from_str(&format!("name = 'a'\nstate_dir = '{}'", folder.path().display())).unwrap();
        let pin = |run: &str, members: &str| {
            let members = members.split(' ').map(str::to_owned).collect();
            AnalysedTables::new(&config, || 1).pin_members(&run.parse().unwrap(), members)
        };
        assert!(pin("study-1", "a b c d").is_ok());
        for other in ["a b c", "a b c e", "a b c d e"] {
            assert!(matches!(pin("study-1", other), Err(JobError::Declined(DeclineReason::Privacy, _))));
        }
        assert!(pin("study-1", "a b c d").is_ok() && pin("study-2", "a b c").is_ok());
    }
}
