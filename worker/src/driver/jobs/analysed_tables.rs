//! The rows that this site's analyses work on, and the record that keeps them consistent.
//!
//! All rounds of an analysis must see the same rows, or the result would be silently wrong. The worker therefore stores a
//! digest of them before its first answer, and compares it whenever it reads the table again.
//!
//! Under secure aggregation, the worker also stores the sites of its first answer. The sums of two different groups over
//! one question would reveal the answers of the sites in which they differ.

use super::{
    Contents, JobError,
    data_description::{read, write},
};
use crate::{
    Config,
    client_state::{PendingUpload, UpdateMetadata},
    memory::limit_bytes,
    message::Assignment,
    site::analysed_rows::{AnalysedRows, check_descriptions},
};
use algorithms::Vectors;
use analyses::{Limits, Question, disclosure::Figure};
use data::{AnalysisTables, DataSource, FileInventory, MemoryFootprint, RowFingerprint, TableColumns};
use proto::{
    analysis::{ANSWER, COUNTS_PEOPLE},
    digest::Digest,
    names::RunId,
    spec::{PlannedAnalysis, RunSpec},
    v1::DeclineReason,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf, sync::Arc};
use training::{
    LocalNoise, SiteAnalysis, TrainError,
    memory::{Workload, check_workload},
};

/// File in the state directory that holds the [`AnalysisRecord`].
const FILE: &str = "analyses.json";

/// What the worker stores about its analyses. It is derived from the records, so it never leaves the site.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct AnalysisRecord {
    /// The versions of each data set that an earlier release analysed. [`AnalysedRows`] has all later ones.
    versions: BTreeMap<String, Vec<RowFingerprint>>,
    /// The rows of each unfinished analysis, by run id.
    pins: BTreeMap<String, PinnedRows>,
    /// The sites of each unfinished masked analysis, by run id.
    #[serde(default)]
    members: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct PinnedRows {
    /// Digest of the coordinator's history id and the run file, because another coordinator may reuse a run id.
    run: Digest,
    rows: Digest,
}

/// The rows of the active analyses.
pub(in crate::driver) struct AnalysedTables {
    config: Config,
    file: PathBuf,
    /// Returns the history id of the current coordinator.
    history: Box<dyn Fn() -> u64 + Send>,
    loaded: BTreeMap<RunId, LoadedAnalysis>,
}

struct LoadedAnalysis {
    /// The [`PinnedRows::run`] that the rows were read for.
    identity: Digest,
    /// The estimate of its peak memory.
    bytes: u64,
    site: SiteAnalysis,
    contents: Contents,
}

struct SiteTable {
    columns: TableColumns,
    people: Option<Vec<u64>>,
    fingerprint: Option<RowFingerprint>,
    /// The one figure of a private analysis.
    noised: Option<Figure>,
}

impl AnalysedTables {
    pub(in crate::driver) fn new(config: &Config, history: impl Fn() -> u64 + Send + 'static) -> Self {
        let file = config.state_dir.join(FILE);
        Self { config: config.clone(), file, history: Box::new(history), loaded: BTreeMap::new() }
    }

    /// Reads and checks the rows of an assignment's analysis, unless they are in memory. Returns its limits.
    pub(super) fn load(&mut self, order: &Assignment) -> Result<Limits, JobError> {
        let counts_people =
            !order.spec.pipeline().is_private() && self.source(&order.spec)?.person_column().is_some();
        if counts_people && order.vectors.iter().all(|vector| vector.name != COUNTS_PEOPLE) {
            let detail =
                "this site counts people rather than rows, which the coordinator cannot do: upgrade it";
            return Err(JobError::Declined(DeclineReason::Privacy, detail.to_owned()));
        }
        let identity = Digest::hash(format!("{}\n{}", (self.history)(), order.spec.to_json()).as_bytes());
        if self.loaded.get(&order.run).is_none_or(|loaded| loaded.identity != identity) {
            self.loaded.remove(&order.run);
            let bytes = self.reserve_memory(&order.spec)?;
            let (site, contents) = self.read_rows(order, identity)?;

            self.loaded.insert(order.run.clone(), LoadedAnalysis { identity, bytes, site, contents });
        }
        let plan = self.loaded[&order.run].site.plan();
        if order.round >= plan.round_limit {
            let detail = format!("the run file allows at most {} questions", plan.round_limit);
            return Err(JobError::Declined(DeclineReason::Spec, detail));
        }
        Ok(plan.analysis.limits())
    }

    /// Describes the answers of an analysis whose rows are in memory.
    pub(super) fn contents(&self, run: &RunId) -> Option<Contents> {
        self.loaded.get(run).map(|loaded| loaded.contents.clone())
    }

    /// Checks that an analysis fits in `policy.memory`, and unloads others to make room. Returns its estimate.
    pub(super) fn reserve_memory(&mut self, spec: &RunSpec) -> Result<u64, JobError> {
        let limit = limit_bytes(&self.config.effective_policy().memory)
            .map_err(|why| JobError::Declined(DeclineReason::Model, why))?;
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

    fn read_rows(&self, order: &Assignment, identity: Digest) -> Result<(SiteAnalysis, Contents), JobError> {
        let spec = &order.spec;
        let plan = PlannedAnalysis::new(spec)
            .map_err(|error| JobError::Declined(DeclineReason::Spec, error.to_string()))?;
        let SiteTable { columns, people, fingerprint, noised } = self.read_table(spec, &plan)?;
        for (column, cells) in &columns.unmatched {
            tracing::warn!(run = %order.run, column, cells, "values that do not match the run's schema count as missing");
        }
        let mut hasher = blake3::Hasher::new();
        for values in &columns.values {
            hasher.update(bytemuck::cast_slice(values));
        }
        hasher.update(bytemuck::cast_slice(people.as_deref().unwrap_or_default()));
        let pin = PinnedRows { run: identity, rows: Digest(*hasher.finalize().as_bytes()) };
        let stored: AnalysisRecord = read(&self.file)?;
        let mut record = stored.clone();
        let policy = self.config.effective_policy();
        let is_new = record.pin(order, pin)?;
        let unit = if people.is_some() { "people" } else { "rows" };
        let site =
            SiteAnalysis::with_people(Arc::new(plan), columns.values, people, &policy.analysis_rules(spec))?;
        if let Some(fingerprint) = fingerprint.filter(|_| is_new) {
            let minimum = if policy.added_keys().compare_analyses { policy.min_records } else { 1 };
            record.check_versions(&spec.data.name, &fingerprint, minimum)?;
            let PlannedAnalysis { context, analysis, .. } = site.plan();
            AnalysedRows::new(
                order.run.to_string(),
                &context.columns,
                site.rows(),
                &analysis.rows_used(site.rows()),
            )
            .remember(&self.config.state_dir, &spec.data.name, minimum, unit, || {
                check_descriptions(&self.config, &spec.data.name, &context.columns, site.rows(), minimum)
            })?;
        }
        if record != stored {
            write(&self.file, &record)?;
        }
        let figures = noised.map_or_else(|| site.figures(), |figure| Ok(vec![figure]))?;
        Ok((site, Contents::new(figures)))
    }

    /// Reads the columns. A private analysis has no fingerprint, because no refusal may depend on single rows.
    fn read_table(&self, spec: &RunSpec, plan: &PlannedAnalysis) -> Result<SiteTable, TrainError> {
        let source = self.source(spec)?;
        if spec.pipeline().is_private() {
            let (columns, people) =
                TableColumns::read_bounded(source, &plan.columns, spec::rows_per_person(spec))?;
            return Ok(SiteTable {
                columns,
                people: None,
                fingerprint: None,
                noised: Some(Figure::total("usable rows", people)),
            });
        }
        let tables = AnalysisTables::open(source)?;
        let (people, fingerprint) = (tables.people()?, Some(tables.fingerprint()));
        Ok(SiteTable { columns: tables.into_columns(&plan.columns)?, people, fingerprint, noised: None })
    }

    /// Answers a question of an analysis that [`Self::load`] has accepted.
    pub(super) fn answer(
        &mut self,
        order: &Assignment,
        question: &Question,
        noise: Option<&LocalNoise>,
    ) -> Result<PendingUpload, JobError> {
        let LoadedAnalysis { site, .. } = self.loaded.get_mut(&order.run).ok_or(JobError::Cancelled)?;
        let words = site.answer(question, noise)?;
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

    /// Stores the masking group of a run's first answer, and declines any other group afterwards.
    pub(super) fn pin_members(&self, run: &RunId, members: Vec<String>) -> Result<(), JobError> {
        let mut record: AnalysisRecord = read(&self.file)?;
        let Some(pinned) = record.members.get(run.as_str()) else {
            record.members.insert(run.to_string(), members);
            return Ok(write(&self.file, &record)?);
        };
        if *pinned == members {
            return Ok(());
        }
        let detail = format!(
            "the analysis started with the sites {}, but this round has {}: submit the analysis again",
            pinned.join(", "),
            members.join(", ")
        );
        Err(JobError::Declined(DeclineReason::Privacy, detail))
    }

    /// Checks that the table has the columns of a private analysis. The rows are not pinned, so that a later change of
    /// one row does not affect the next check.
    pub(super) fn check_header(&mut self, spec: &RunSpec) -> Result<(), JobError> {
        self.reserve_memory(spec)?;
        let plan = PlannedAnalysis::new(spec).map_err(crate::site::spec_error)?;
        self.read_table(spec, &plan)?;
        Ok(())
    }

    /// Frees the rows of a run that may be resumed later.
    pub(super) fn release(&mut self, run: &RunId) {
        self.loaded.remove(run);
    }

    /// Frees the rows of a run that has ended, and deletes their digest.
    pub(super) fn forget(&mut self, run: &RunId) -> Result<(), JobError> {
        self.release(run);
        let mut record: AnalysisRecord = read(&self.file)?;
        record.members.remove(run.as_str());
        if record.pins.remove(run.as_str()).is_some() {
            write(&self.file, &record)?;
        }
        Ok(())
    }
}

impl AnalysisRecord {
    /// Checks the rows against those of the run's earlier rounds. Returns true if the run is new.
    fn pin(&mut self, order: &Assignment, pin: PinnedRows) -> Result<bool, JobError> {
        match self.pins.insert(order.run.to_string(), pin).filter(|earlier| earlier.run == pin.run) {
            Some(earlier) if earlier == pin => Ok(false),
            Some(_) => Err(JobError::Failed(
                DeclineReason::Data,
                "this site's rows have changed since the analysis started: restore the table, or submit the analysis again"
                    .to_owned(),
            )),
            None if order.committed.is_some() => Err(JobError::Declined(
                DeclineReason::State,
                "this worker has lost its record of the rows that the analysis started with: submit the analysis again"
                    .to_owned(),
            )),
            None => { self.members.remove(order.run.as_str()); Ok(true) }
        }
    }

    /// Fails if a table is too close to one that an earlier release analysed.
    fn check_versions(&self, dataset: &str, rows: &RowFingerprint, minimum: u64) -> Result<(), JobError> {
        let versions = self.versions.get(dataset).map(Vec::as_slice).unwrap_or_default();
        if !versions.contains(rows) && versions.iter().any(|earlier| rows.differs_slightly(earlier, minimum))
        {
            let detail = format!(
                "fewer than {minimum} of this site's rows have changed since an earlier analysis, and comparing the \
                 results would reveal them (`policy.min_records`): use the earlier table until more rows have changed"
            );
            return Err(JobError::Failed(DeclineReason::Data, detail));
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
