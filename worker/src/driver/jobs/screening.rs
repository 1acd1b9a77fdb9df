//! Applies the site's disclosure rules to an exact analysis, in the rounds up to its first sums.
//!
//! A size round pools the counts, and in a round of agreement each site checks the totals. Nothing is remembered until the
//! first sums, so a run that any site refuses blocks no other.

use super::{
    JobError,
    analysis_record::{AnalysisRecord, FILE},
    data_description::read,
    pooled_differences::Blinding,
};
use analyses::disclosure::{
    CountScope, CountTable, HiddenCells, SizeLayout,
    earlier_runs::{Audience, RunComparison},
    levels::CellFindings,
};
use data::RowFingerprint;
use proto::{
    analysis::{AGREEMENT_REQUEST, CELL_REQUEST, DIFFERENCE_REQUEST, POOLED_COUNTS, SIZE_REQUEST},
    v1::DeclineReason,
};
use site::{
    Config, analysed_rows::compare_with_earlier, cell_history, left_out, message::Assignment, spec_error,
};
use spec::{RunSpec, names::RunId};
use std::collections::BTreeSet;
use training::{PooledCounts, SiteAnalysis};

/// The last round in which a site may have the size round repeated. The run's limit of rounds allows for that.
const LAST_CHANGE: u64 = 12;

/// One run at this site.
pub(super) struct Screening<'a> {
    pub(super) config: &'a Config,
    pub(super) run: &'a RunId,
    pub(super) spec: &'a RunSpec,
    /// The whole table, for the comparison with those that an earlier release analysed.
    pub(super) fingerprint: Option<&'a RowFingerprint>,
}

/// What the sites know together in one round.
struct Pooling<'a> {
    counts: PooledCounts<'a>,
    members: &'a [String],
    /// `None` if each site counts its own differences.
    audience: Option<Audience>,
    /// The totals of the differences between cohorts, and between cells.
    totals: [Option<Vec<i64>>; 2],
    pools_cells: bool,
}

/// The comparisons of rows that have passed.
struct Passed {
    cohorts: RunComparison,
    cell_table: Option<CountTable>,
    cells: CellFindings,
}

/// The outcome of one attempt.
enum Verdict {
    Passed(Box<Passed>),
    LeaveOut(BTreeSet<usize>),
}

pub(super) fn has_vector(order: &Assignment, name: &str) -> bool {
    order.vectors.iter().any(|vector| vector.name == name)
}

/// Returns whether an assignment asks for something other than sums.
pub(super) fn precedes_sums(order: &Assignment) -> bool {
    has_vector(order, SIZE_REQUEST) || has_vector(order, AGREEMENT_REQUEST)
}

pub(super) fn comparison(
    run: &RunId,
    spec: &RunSpec,
    audience: Audience,
    totals: Option<Vec<i64>>,
) -> RunComparison {
    let count_limit = spec::study(spec).map_or(1, |study| study.min_count());
    RunComparison::new(&format!("{run}\n{}", spec.to_json()), audience, count_limit, totals)
}

impl Screening<'_> {
    fn pools_differences(&self) -> bool {
        self.config.policy.limits(self.spec).counts == CountScope::PooledAcrossRuns
    }

    /// Applies all rules once. With `may_change`, it proposes to leave out a few incomplete rows where that helps.
    fn attempt(
        &self,
        site: &mut SiteAnalysis,
        pooling: &Pooling,
        may_change: bool,
        remember: bool,
    ) -> Result<Verdict, JobError> {
        let Self { config, run, spec, fingerprint } = *self;
        let [cohort_totals, cell_totals] = pooling.totals.clone();
        let mut cell_table = pooling.pools_cells.then(|| CountTable::new(cell_totals));
        let analysed = site.analysed_run(run.as_str(), spec, pooling.members);
        let cells = cell_history::load(config, &spec.data.name)?.compare(
            &analysed,
            site.limits(),
            cell_table.as_mut(),
        );
        let mut unused = None;
        let mut few_rows = |site: &SiteAnalysis, is_refused: bool| {
            let rows = site.rows_to_leave_out(&cells, is_refused, &mut |rows| {
                may_change && {
                    let unused = unused.get_or_insert_with(|| left_out::unused_rows(config, spec));
                    unused.as_ref().is_ok_and(|unused| rows.iter().all(|row| unused.contains(row)))
                }
            });
            unused.take_if(|read| read.is_err()).transpose()?;
            Ok::<_, JobError>((!rows.is_empty()).then_some(Verdict::LeaveOut(rows)))
        };
        if let Some(verdict) = few_rows(site, false)? {
            return Ok(verdict);
        }
        let mut cohorts = comparison(run, spec, pooling.audience.unwrap_or(Audience::Local), cohort_totals);
        let checked = self.check_counts(site, pooling.counts).and_then(|()| {
            if let Some(rows) = fingerprint.filter(|_| config.policy.compare_analyses) {
                let record: AnalysisRecord = read(&config.state_dir.join(FILE))?;
                record.check_versions(&spec.data.name, rows, config.policy.min_records)?;
            }
            compare_with_earlier(config, run, spec, site, &cells, &mut cohorts, remember)
        });
        match checked {
            Ok(()) => Ok(Verdict::Passed(Box::new(Passed { cohorts, cell_table, cells }))),
            Err(error) => few_rows(site, true)?.ok_or(error),
        }
    }

    fn check_counts(&self, site: &mut SiteAnalysis, counts: PooledCounts<'_>) -> Result<(), JobError> {
        site.check(counts).map_err(|error| {
            // The coordinator has the totals, so a cause that follows from them alone is not hidden.
            let PooledCounts::Known(layout, totals) = counts else { return error.into() };
            match layout.check_totals(totals, &self.config.policy.limits(self.spec)) {
                Err(cause) => JobError::declined(DeclineReason::Data, cause.to_string()),
                Ok(()) => error.into(),
            }
        })
    }

    fn layout(&self, site: &SiteAnalysis, is_needed: bool) -> Result<Option<SizeLayout>, JobError> {
        let is_possible = is_needed && self.spec.pipeline().is_masked();
        is_possible.then(|| site.plan().size_layout(self.spec)).transpose().map_err(spec_error)
    }

    /// Applies every rule that needs no other site. With `remember`, later runs are compared with this one, unless it would
    /// depend on the other sites or leave out rows.
    pub(super) fn check_alone(&self, mut site: SiteAnalysis, remember: bool) -> Result<(), JobError> {
        let layout = self.layout(&site, true)?;
        let pooling = Pooling {
            counts: layout.as_ref().map_or(PooledCounts::Unavailable, PooledCounts::Pending),
            members: &[],
            audience: self.pools_differences().then_some(Audience::Check),
            totals: [None, None],
            pools_cells: false,
        };
        let mut remember = remember && site.check(PooledCounts::Unavailable).is_ok();
        while let Verdict::LeaveOut(rows) = self.attempt(&mut site, &pooling, true, remember)? {
            (site, remember) = (site.without_rows(self.spec, &rows)?, false);
        }
        Ok(())
    }

    /// Applies the rules for an assignment. Returns its answer, unless it asks for sums.
    pub(super) fn screen(
        &self,
        order: &Assignment,
        site: &mut SiteAnalysis,
        record: &mut AnalysisRecord,
    ) -> Result<Option<Vec<i64>>, JobError> {
        let Self { config, run, spec, .. } = *self;
        let (is_size_round, is_agreement) =
            (has_vector(order, SIZE_REQUEST), has_vector(order, AGREEMENT_REQUEST));
        let stored = record.pooled.get(run.as_str()).filter(|_| has_vector(order, POOLED_COUNTS)).cloned();
        let layout = self.layout(site, is_size_round || stored.is_some())?;
        let stored = layout
            .as_ref()
            .zip(stored.as_ref())
            .map(|(layout, all)| all.split_at(layout.words().min(all.len())));
        let counts = match (&layout, stored) {
            (None, _) => PooledCounts::Unavailable,
            (Some(layout), None) => PooledCounts::Pending(layout),
            (Some(layout), Some((totals, _))) => PooledCounts::Known(layout, totals),
        };
        let mut changes = record.left_out.get(run.as_str()).cloned().unwrap_or_default();
        if !site.leaves_out(&changes.positions) {
            *site = site.without_rows(spec, &changes.positions)?;
        }
        if record.is_accepted(run) && !precedes_sums(order) {
            return self.check_counts(site, counts).map(|()| None);
        }
        if is_agreement && changes.round == Some(order.round) {
            return Ok(Some(vec![1]));
        }
        let members = record.members.get(run.as_str()).cloned().unwrap_or_default();
        let is_asked = is_size_round && has_vector(order, DIFFERENCE_REQUEST);
        let totals =
            stored.map_or_default(|(_, tables)| Blinding::read_totals(config, run, spec, tables, &members));
        let pools = |totals: &Option<_>| self.pools_differences() && (is_asked || totals.is_some());
        let pooling = Pooling {
            counts,
            members: &members,
            audience: pools(&totals[0])
                .then(|| Audience::masked((!is_asked).then_some(&members[..]), site.exposes_site(spec))),
            pools_cells: pools(&totals[1]) && config.policy.pools_levels(spec),
            totals,
        };
        // Rows that change after the size round need another one.
        let may_change =
            !record.is_accepted(run) && (stored.is_none() || is_agreement && order.round <= LAST_CHANGE);
        let passed = loop {
            match self.attempt(site, &pooling, may_change, !precedes_sums(order))? {
                Verdict::Passed(passed) => break passed,
                Verdict::LeaveOut(rows) => {
                    *site = site.without_rows(spec, &rows)?;
                    changes.positions.extend(rows);
                }
            }
            changes.round = stored.map(|_| order.round);
            record.left_out.insert(run.to_string(), changes.clone());
            if stored.is_some() {
                return Ok(Some(vec![1]));
            }
        };
        if let Some(layout) = layout.as_ref().filter(|_| is_size_round) {
            let mut answer = layout.answer(site.audit());
            if is_asked {
                answer.extend(self.differences(order, &passed));
            }
            return Ok(Some(answer));
        }
        if precedes_sums(order) {
            return Ok(Some(vec![0]));
        }
        self.accept(order, site, &passed.cells, &changes.positions, record)?;
        // Only the counts are needed to check the rows again.
        record.pooled.extend(stored.map(|(totals, _)| (run.to_string(), totals.to_vec())));
        Ok(None)
    }

    /// Returns this site's padded words for the differences in a size round.
    fn differences(&self, order: &Assignment, passed: &Passed) -> Vec<i64> {
        let has_cells = has_vector(order, CELL_REQUEST);
        let cells = has_cells.then(|| {
            passed.cell_table.as_ref().map_or_else(|| vec![0; CountTable::WORDS], CountTable::answer)
        });
        let words = [passed.cohorts.answer(), cells.unwrap_or_default()].concat();
        let blinding = Blinding::new(self.config, self.run, self.spec, has_cells.then_some(order.round));
        blinding.map_or_default(|blinding| blinding.apply(words, self.config.name.as_str()))
    }

    /// Remembers a run whose first sums are due.
    fn accept(
        &self,
        order: &Assignment,
        site: &SiteAnalysis,
        cells: &CellFindings,
        new_rows: &BTreeSet<usize>,
        record: &mut AnalysisRecord,
    ) -> Result<(), JobError> {
        let Self { config, run, spec, .. } = *self;
        if !cells.hidden.is_empty() && !has_vector(order, CELL_REQUEST) {
            let text =
                "the result must hide cells, but this run was started by an earlier release: submit it again";
            return Err(JobError::disclosure(text.to_owned()));
        }
        let lines = left_out::record_analysis(config, spec, &site.audit().used_rows(), new_rows)?;
        cell_history::remember(config, &spec.data.name, cells)?;
        record.flags.insert(run.to_string(), HiddenCells::positions(&cells.hidden.words()));
        let lines: Vec<String> = lines.iter().map(u64::to_string).collect();
        record.notices.extend((!lines.is_empty()).then(|| {
            let text = format!(
                "the incomplete rows in these lines of `{}` are left out of this and every later result, because results with \
                 and without them would reveal those people: {}",
                spec.data.name,
                lines.join(", ")
            );
            (run.to_string(), text)
        }));
        Ok(())
    }
}
