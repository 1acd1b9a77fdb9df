//! A site's part of an analysis: it holds the rows, applies the disclosure rules and answers questions, with noise if the
//! run is private. Workers and the simulator both use it.

use crate::{LocalNoise, TrainError};
use analyses::{
    AnalysisError, AnalysisSettings, Cache, Columns, Question, SiteRules,
    disclosure::{
        Audit, CountScope, Figure, RowSelection, SiteLimits, SizeLayout,
        levels::{AnalysedRun, CellFindings},
    },
    study::NamedAnalysis,
};
use data::MemoryFootprint;
use spec::{PlannedAnalysis, RunSpec};
use std::{collections::BTreeSet, sync::Arc};

/// Bytes per cell: its value, and its sort key or its bins.
const CELL_BYTES: u64 = 20;
/// Bytes per row for hashes, indices and a copy of one column.
const ROW_BYTES: u64 = 48;
/// Bytes per row for each class of a tree model or each gate: scores, gradients and positions.
const OUTPUT_BYTES: u64 = 32;
/// Bytes per word of an answer, which is held as computed, as pending, as stored and as masked.
const WORD_BYTES: u64 = 4 * 8;
/// The most rows that a site leaves out of its table, as a multiple of its minimum.
const LEFT_OUT_MINIMUMS: usize = 20;
/// For the sake of a later run, a site leaves out at most one in this many rows.
const ROWS_PER_LEFT_OUT_EARLY: usize = 50;

/// Estimates the peak memory of an analysis at a site, in bytes. Without a schema, the table is only described.
pub(crate) fn estimate_memory(spec: &RunSpec, table: &MemoryFootprint) -> u64 {
    let (Ok(PlannedAnalysis { context, analysis, .. }), Some(study)) =
        (PlannedAnalysis::new(spec), spec::study(spec))
    else {
        return table.loading;
    };
    let outputs = |analysis: &NamedAnalysis| match analysis.settings() {
        Some(AnalysisSettings::Trees(trees)) => context
            .find("outcome", &trees.outcome)
            .map_or(1, |index| context.columns[index].levels().len().max(1)),
        Some(AnalysisSettings::Thresholds(thresholds)) => thresholds.gates.len(),
        _ => 0,
    };
    // Each analysis has its own working copies.
    let bytes = |analysis| {
        ROW_BYTES + CELL_BYTES * context.columns.len() as u64 + OUTPUT_BYTES * outputs(analysis) as u64
    };
    let row: u64 = study.analyses().iter().map(|one| bytes(one) * one.table_copies(&context) as u64).sum();
    let answer = WORD_BYTES * analysis.limits().answer_words as u64;
    table.records.saturating_mul(row).saturating_add(table.loading).saturating_add(answer)
}

/// What a site knows about the counts of all sites together.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum PooledCounts<'a> {
    /// The run has no size round.
    Unavailable,
    /// The size round is still open.
    Pending(&'a SizeLayout),
    /// The sum of the size round.
    Known(&'a SizeLayout, &'a [i64]),
}

/// One site's rows, ready to answer the questions of one analysis.
#[derive(Debug)]
pub struct SiteAnalysis {
    plan: Arc<PlannedAnalysis>,
    rows: Columns,
    cache: Cache,
    limits: SiteLimits,
    selection: RowSelection,
    audit: Audit,
    /// The incomplete rows behind each small difference that the last check has refused.
    refused_rows: Vec<Vec<usize>>,
    /// Whether the rows have passed all limits, so that questions may be answered.
    is_cleared: bool,
    is_masked: bool,
    has_asked_sets: bool,
}

impl SiteAnalysis {
    /// Takes the values of the plan's columns, in the form of [`data::TableColumns::values`].
    ///
    /// # Errors
    /// Fails if the rows do not fit the analysis, or if answering would break `rules`.
    pub fn new(
        plan: Arc<PlannedAnalysis>,
        values: Vec<Vec<f64>>,
        rules: &SiteRules,
    ) -> Result<Self, TrainError> {
        let rows = Self::columns(&plan, values, None, analyses::Identifiers::new())?.with_full_profile(false);
        plan.analysis.check_site(&rows, rules).map_err(failure)?;
        Ok(Self {
            plan,
            rows,
            cache: Cache::default(),
            limits: SiteLimits::new(*rules),
            selection: RowSelection::default(),
            audit: Audit::default(),
            refused_rows: Vec::new(),
            is_cleared: true,
            is_masked: false,
            has_asked_sets: false,
        })
    }

    /// Converts the values of the plan's columns. With the person of each row, an exact analysis counts people.
    ///
    /// # Errors
    /// Fails if the values do not fit the plan.
    pub fn columns(
        plan: &PlannedAnalysis,
        values: Vec<Vec<f64>>,
        people: Option<Vec<u64>>,
        identifiers: analyses::Identifiers,
    ) -> Result<Columns, TrainError> {
        let mut rows = Columns::from_numbers(&plan.context.columns, values).map_err(failure)?;
        if let Some(people) = people.filter(|_| plan.context.privacy.is_none()) {
            rows = rows.with_people(people).map_err(failure)?;
        }
        rows.with_identifiers(identifiers).map_err(failure)
    }

    /// Describes what the run would reveal about `rows`. Questions are answered only after [`Self::check`].
    ///
    /// # Errors
    /// Fails if the rows do not fit the analysis.
    pub fn open(
        spec: &RunSpec,
        plan: Arc<PlannedAnalysis>,
        mut rows: Columns,
        selection: RowSelection,
        limits: SiteLimits,
    ) -> Result<Self, TrainError> {
        let selection = selection.completed(&rows);
        // A private analysis has no figures, because no refusal may depend on single rows.
        let audit = match spec::study(spec).filter(|_| plan.context.privacy.is_none()) {
            Some(study) => Audit::for_study(&study, &plan.context, &*plan.analysis, &rows, &selection)
                .map_err(failure)?,
            None => Audit::default(),
        };
        rows.set_policy(&limits);
        let is_masked = spec.pipeline().is_masked();
        Ok(Self {
            plan,
            rows,
            cache: Cache::default(),
            limits,
            selection,
            audit,
            refused_rows: Vec::new(),
            is_cleared: false,
            is_masked,
            has_asked_sets: false,
        })
    }

    /// Applies the site's limits. While the pooled counts are pending, it applies those that do not depend on them.
    ///
    /// # Errors
    /// Explains the first limit that the run would break.
    pub fn check(&mut self, pooled: PooledCounts<'_>) -> Result<(), TrainError> {
        self.is_cleared = false;
        let mut assumed;
        let audit = match pooled {
            PooledCounts::Unavailable => &self.audit,
            PooledCounts::Pending(layout) => {
                assumed = self.audit.clone();
                layout.apply(&vec![i64::MAX; layout.words()], &mut assumed).map_err(failure)?;
                &assumed
            }
            PooledCounts::Known(layout, totals) => {
                layout.apply(totals, &mut self.audit).map_err(failure)?;
                &self.audit
            }
        };
        self.refused_rows = audit.incomplete_differences(&self.limits);
        audit.check(&self.limits).map_err(failure)?;
        self.is_cleared = !matches!(pooled, PooledCounts::Pending(_));
        Ok(())
    }

    /// Returns the site's limits.
    pub fn limits(&self) -> &SiteLimits {
        &self.limits
    }

    /// Replaces the site's limits. Questions are answered only after the next [`Self::check`].
    pub fn set_limits(&mut self, limits: SiteLimits) {
        self.rows.set_policy(&limits);
        (self.limits, self.is_cleared) = (limits, false);
    }

    /// Returns whether the run's result may show this site's own sums in spite of masks.
    pub fn exposes_site(&self, spec: &RunSpec) -> bool {
        spec::names_site(spec) || self.audit.exposes_site()
    }

    /// Describes the run `id` for the comparison of cells. `sites` are those of a masked run, once they are known.
    pub fn analysed_run<'a>(&'a self, id: &'a str, spec: &RunSpec, sites: &'a [String]) -> AnalysedRun<'a> {
        let cohort = spec::Cohort::for_run(spec);
        AnalysedRun {
            id,
            key: algorithms::seed::hash_name(&format!("{id}\n{}", spec.to_json())),
            columns: &self.plan.context.columns,
            rows: &self.rows,
            audit: &self.audit,
            filters: cohort.filters().join("\n"),
            derived: cohort.derived().iter().map(|(name, text)| (name.clone(), text.clone())).collect(),
            sites,
            exposes_site: self.exposes_site(spec),
        }
    }

    /// Chooses the few incomplete rows to leave out, because they cause hidden cells, or a refusal if `is_refused`. Returns
    /// their positions in the table. `are_unused` decides whether no earlier release has used some rows.
    pub fn rows_to_leave_out(
        &self,
        cells: &CellFindings,
        is_refused: bool,
        are_unused: &mut dyn FnMut(&[usize]) -> bool,
    ) -> BTreeSet<usize> {
        let refused = self.refused_rows.iter().chain(&cells.behind_refusals).filter(|_| is_refused);
        // Once this run has used them, these rows would rule out a meta-analysis or a validation by site.
        let mut alone = self.limits;
        alone.counts = CountScope::Site;
        let mut later =
            if self.limits.may_expose_later { self.audit.incomplete_differences(&alone) } else { Vec::new() };
        let is_used = if later.is_empty() { Vec::new() } else { self.audit.used_rows() };
        later.retain(|rows| {
            rows.len() <= self.rows.rows() / ROWS_PER_LEFT_OUT_EARLY && rows.iter().any(|&row| is_used[row])
        });
        let groups = refused.chain(&cells.behind_hidden).chain(&later).filter(|rows| are_unused(rows));
        let rows: BTreeSet<usize> =
            groups.flatten().filter(|row| !self.selection.left_out.contains(row)).copied().collect();
        let most = LEFT_OUT_MINIMUMS * self.limits.rules.min_count as usize;
        if self.selection.left_out.len() + rows.len() > most { BTreeSet::new() } else { rows }
    }

    /// Returns whether the site leaves out any row.
    pub fn has_left_out_rows(&self) -> bool {
        !self.selection.left_out.is_empty()
    }

    /// Returns whether the site leaves out the rows at all these positions of its table.
    pub fn leaves_out(&self, positions: &BTreeSet<usize>) -> bool {
        positions.is_subset(&self.selection.left_out)
    }

    /// Returns the site without the rows at these positions of its table.
    ///
    /// # Errors
    /// Those of [`Self::open`].
    pub fn without_rows(&self, spec: &RunSpec, positions: &BTreeSet<usize>) -> Result<Self, TrainError> {
        let mut selection = self.selection.clone();
        let rows = selection.leave_out_of(&self.rows, positions);
        Self::open(spec, Arc::clone(&self.plan), rows, selection, self.limits)
    }

    /// Returns the site's rows.
    pub fn rows(&self) -> &Columns {
        &self.rows
    }

    /// Returns what [`Self::open`] found that the run reveals.
    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Returns whether the last question selected rows of its own, which the audit now includes.
    pub fn has_asked_sets(&self) -> bool {
        self.has_asked_sets
    }

    /// Returns the plan of the analysis.
    pub fn plan(&self) -> &PlannedAnalysis {
        &self.plan
    }

    /// Describes what the answer to a question of an exact analysis would add to the audit.
    ///
    /// # Errors
    /// Those of [`Self::answer`].
    pub fn question_figures(&mut self, question: &Question) -> Result<Vec<Figure>, TrainError> {
        self.plan.analysis.question_figures(question, &self.rows, &mut self.cache).map_err(failure)
    }

    /// Validates a question and answers it. A private run needs `noise` with a key that was never used before.
    ///
    /// # Errors
    /// Fails if the question does not fit the run file, or if the rows cannot be analysed.
    pub fn answer(
        &mut self,
        question: &Question,
        noise: Option<&LocalNoise>,
    ) -> Result<Vec<i64>, TrainError> {
        let analysis = &self.plan.analysis;
        if !self.is_cleared {
            return Err(TrainError::Model("the site's limits have not been checked".to_owned()));
        }
        // This site would add zeros, so the masks would not hide the other sites' profiles.
        if self.is_masked && !self.limits.sends_profiles && analyses::site_comparison::is_full(question) {
            let text = "a masked analysis asks for the full profile, which this site withholds (`policy.send_profiles`); submit the run again";
            return Err(TrainError::Model(text.to_owned()));
        }
        if self.plan.context.privacy.is_none() {
            let figures =
                analysis.question_figures(question, &self.rows, &mut self.cache).map_err(failure)?;
            self.limits.check_all(&figures, self.rows.people().is_some()).map_err(failure)?;
            self.has_asked_sets = self.audit.add_asked_sets(&figures, &self.limits).map_err(failure)?;
        }
        let mut words = analysis.answer(question, &self.rows, &mut self.cache).map_err(failure)?;
        if self.plan.context.privacy.is_some() {
            let (Some(noise), Some(sensitivity)) = (noise, analysis.sensitivity(question)) else {
                return Err(TrainError::Model("the answer of a private analysis has no noise".to_owned()));
            };
            let multiplier = noise.plan().numbers().noise_multiplier;
            analyses::private::add_noise(&mut words, sensitivity, multiplier, &noise.key().release(0))
                .map_err(failure)?;
        }
        Ok(words)
    }
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn failure(error: AnalysisError) -> TrainError {
    match error {
        AnalysisError::Setting { .. } | AnalysisError::Message(_) => TrainError::Model(error.to_string()),
        AnalysisError::Disclosure(text) => TrainError::Disclosure(text),
        _ => TrainError::Data(error.to_string()),
    }
}
